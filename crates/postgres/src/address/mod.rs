//! The address of a PostgreSQL sink: the connection string, TLS, and the search for the server that accepts writes.

mod conninfo;
mod dial;
mod iam;
mod passfile;
mod password;
#[cfg(test)]
mod tests;
mod tls;

use std::{
    fmt,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use tenure_document::flow::{Reason, reason::Code};
use tenure_net::reach::Reach;
use tokio_postgres::{
    Config,
    config::{ChannelBinding, SslNegotiation},
};

pub use self::dial::{LoginError, ServerAccess};
use self::{conninfo::ConnectionParameters, iam::Iam, password::PasswordSource, tls::Tls};

/// Timeout for connecting and logging in to one host, unless `connect_timeout` is set.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const DEFAULT_PORT: u16 = 5432;

/// The address and login settings of a PostgreSQL database. The password is never displayed.
pub struct Address {
    /// The user, the database and the other login settings.
    login: Config,
    password: PasswordSource,
    hosts: Vec<Host>,
    /// The kind of server that is required.
    wanted: ServerKind,
    /// The timeout for one host, from resolving its name to the end of the login, if one is configured.
    connect_timeout: Option<Duration>,
    tls: Arc<Tls>,
    /// The index of the host that last worked. It is tried first, so that all connections go to the same server.
    last_good_host: AtomicUsize,
    reach: Reach,
}

/// One of the hosts in a connection string.
struct Host {
    /// The host name as written. The server's certificate is checked against it.
    name: String,
    at: HostKind,
    port: u16,
}

enum HostKind {
    /// A host name that must be resolved.
    Named,
    Ip(IpAddr),
    /// The directory of a Unix socket.
    Socket(PathBuf),
}

/// The values of `target_session_attrs` that a sink supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ServerKind {
    Any,
    Writes,
    Primary,
}

/// A connection string is invalid, or a file that it names cannot be used. The message never contains the password.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidConnectionString(pub String);

impl Address {
    /// Parses a connection string and reads the files that it names.
    pub fn parse(text: &str) -> Result<Address, Reason> {
        let address = Address::parse_without_files(text).map_err(|error| refuses(error.0))?;
        // Report a bad certificate file now, before any time is spent waiting for a server.
        address.tls.connector().map_err(refuses)?;
        Ok(address)
    }

    /// Parses a connection string without reading any files.
    pub fn parse_without_files(text: &str) -> Result<Address, InvalidConnectionString> {
        let given = ConnectionParameters::read(text).map_err(InvalidConnectionString)?;
        if given.get("passfile").is_some() {
            return Err(InvalidConnectionString(
                "cannot use the connection string parameter passfile: it is supported only for the store; \
                put the password in the connection string"
                    .to_owned(),
            ));
        }
        Address::from_parameters(&given).map_err(InvalidConnectionString)
    }

    /// Reads the store's connection string, and the files that it names. The password may also come from
    /// `password_file`, from a `passfile`, or from libpq's environment variables, which `variable` looks up.
    pub(crate) fn of_store(
        text: &str,
        password_file: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Address, String> {
        let given = ConnectionParameters::read(text)?;
        let mut address = Address::from_parameters(&given)?;
        address.password = address.password.for_store(&given, password_file, variable)?;
        if let PasswordSource::File(path) = &address.password {
            password::read_password_file(path)?;
        }
        address.tls.connector()?;
        Ok(address)
    }

    /// Prevents flows and catalogs from reading the variable or file that the password comes from.
    pub(crate) fn protect_password(&self) {
        self.password.protect();
    }

    fn from_parameters(given: &ConnectionParameters) -> Result<Address, String> {
        let connect_timeout = match given.get("connect_timeout").map(str::parse::<i64>) {
            None => None,
            Some(Ok(seconds)) => u64::try_from(seconds).ok().filter(|s| *s > 0).map(Duration::from_secs),
            Some(Err(_)) => return Err("connect_timeout must be a number of seconds".to_owned()),
        };
        let servers = [("any", ServerKind::Any), ("read-write", ServerKind::Writes), ("primary", ServerKind::Primary)];
        let wanted = given.one_of("target_session_attrs", &servers);
        let wanted = wanted.map_err(|error| format!("{error} (a sink needs a server that accepts writes)"))?;
        let (login, hosts) = (login(given)?, hosts(given)?);
        let iam = Iam::configured(given, &hosts)?;
        let tls = Arc::new(Tls::configured(given, iam.is_some())?);
        Ok(Address {
            login,
            password: iam.map_or(PasswordSource::ConnectionString, PasswordSource::Iam),
            hosts,
            wanted: wanted.unwrap_or(ServerKind::Writes),
            connect_timeout,
            tls,
            last_good_host: AtomicUsize::new(0),
            reach: Reach::anywhere(),
        })
    }

    /// Limits the addresses, for a connection string that a catalog's row may have chosen.
    #[must_use]
    pub fn within(self, reach: Reach) -> Address {
        Address { reach, ..self }
    }

    /// Sets the per-host timeout, unless the connection string has a `connect_timeout`.
    pub(crate) fn with_default_timeout(mut self, connect_timeout: Duration) -> Address {
        self.connect_timeout.get_or_insert(connect_timeout);
        self
    }

    /// Returns the password and whether TLS is required. Used for fuzzing.
    pub fn secrets(&self) -> (Option<&[u8]>, bool) {
        (self.login.get_password(), self.tls.is_required())
    }
}

fn login(given: &ConnectionParameters) -> Result<Config, String> {
    let mut login = Config::new();
    if let Some(user) = given.get("user") {
        login.user(user);
    }
    if let Some(database) = given.get("dbname") {
        login.dbname(database);
    }
    if let Some(options) = given.get("options") {
        login.options(options);
    }
    if let Some(password) = &given.password {
        login.password(password);
    }
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    if let Some(binding) = given.one_of("channel_binding", &bindings)? {
        login.channel_binding(binding);
    }
    let ways = [("postgres", SslNegotiation::Postgres), ("direct", SslNegotiation::Direct)];
    if let Some(way) = given.one_of("sslnegotiation", &ways)? {
        login.ssl_negotiation(way);
    }
    Ok(login)
}

/// Builds the list of hosts from `host`, `hostaddr` and `port`, which are parallel lists.
fn hosts(given: &ConnectionParameters) -> Result<Vec<Host>, String> {
    let (names, addresses, ports) = (given.list("host"), given.list("hostaddr"), given.list("port"));
    let count = names.len().max(addresses.len());
    if count == 0 {
        return Err("the connection string names no host; for the local socket write host=/run/postgresql".to_owned());
    }
    if [&names, &addresses].iter().any(|list| !list.is_empty() && list.len() != count) {
        return Err("host and hostaddr must list the same number of servers".to_owned());
    }
    if ports.len() > 1 && ports.len() != count {
        return Err(
            "port and host list different numbers of servers; give one port for all hosts, or one for each".to_owned()
        );
    }
    let host = |n: usize| {
        let port = match ports.get(n).or(ports.first()) {
            None | Some(&"") => DEFAULT_PORT,
            Some(port) => port.parse().map_err(|_| "a port is not a number from 0 to 65535")?,
        };
        let name = names.get(n).or(addresses.get(n)).copied().unwrap_or_default().to_owned();
        let at = match addresses.get(n) {
            Some(address) => HostKind::Ip(address.parse().map_err(|_| "hostaddr must contain only IP addresses")?),
            None if name.starts_with('/') => HostKind::Socket(name.clone().into()),
            None => HostKind::Named,
        };
        Ok(Host { name, at, port })
    };
    (0..count).map(host).collect()
}

/// Formats the address as `host:port/database`. Several hosts are separated by commas.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, host) in self.hosts.iter().enumerate() {
            write!(f, "{}{host}", if n == 0 { "" } else { "," })?;
        }
        write!(f, "/{}", self.login.get_dbname().unwrap_or_default())
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.port)
    }
}

/// Builds a `sink_refuses` reason. The caller adds the name of the sink.
fn refuses(detail: impl Into<String>) -> Reason {
    Reason::new(Code::SinkRefuses, detail.into())
}
