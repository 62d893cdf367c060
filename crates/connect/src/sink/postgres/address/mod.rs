//! Where a PostgreSQL sink is, and how it is reached: the connection string, TLS, and the way to the one
//! server that takes writes.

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

use tenure_core::flow::{Reason, reason::Code};
use tokio_postgres::{
    Config,
    config::{ChannelBinding, SslNegotiation},
};

pub(super) use self::dial::Need;
use self::{conninfo::Given, iam::Iam, password::PasswordSource, tls::Tls};

/// How long a server may take until somebody is logged in, unless `connect_timeout` says else.
const PATIENCE: Duration = Duration::from_secs(3);
const PORT: u16 = 5432;

/// Where a PostgreSQL sink is. Never shows its password.
pub(super) struct Address {
    /// Who logs in, and to which database.
    login: Config,
    password: PasswordSource,
    hosts: Vec<Host>,
    /// What a server must be able to do.
    wanted: Wanted,
    /// How long one host may take, from looking up its name to the end of the login, if somebody says so.
    patience: Option<Duration>,
    tls: Arc<Tls>,
    /// The host that was good last. It is asked first, so that all connections go to one server.
    good: AtomicUsize,
}

/// One of the places where the server may be.
struct Host {
    /// As it was given; certificates speak of it.
    name: String,
    at: HostKind,
    port: u16,
}

enum HostKind {
    /// The name has to be looked up.
    Named,
    Ip(IpAddr),
    /// The directory of a Unix socket.
    Socket(PathBuf),
}

/// `target_session_attrs`, as far as a sink can use it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wanted {
    Any,
    Writes,
    Primary,
}

impl Address {
    /// Reads a connection string, and the files that it names.
    pub(super) fn parse(text: &str) -> Result<Address, Reason> {
        let address = Address::understood(text).map_err(refuses)?;
        // What is wrong with a file is known before anybody waits for a server.
        address.tls.connector().map_err(refuses)?;
        Ok(address)
    }

    /// Reads a connection string and no file.
    pub(super) fn understood(text: &str) -> Result<Address, String> {
        let given = Given::read(text)?;
        if given.get("passfile").is_some() {
            return Err(
                "the connection string has the parameter passfile: that file is not read here, but only for the \
                        store; write the password into the connection string"
                    .to_owned(),
            );
        }
        Address::from_parameters(&given)
    }

    /// Reads the store's connection string, and the files that it names. The password may also come from
    /// `password_file`, from a `passfile`, or from libpq's environment variables, which `variable` looks up.
    pub(super) fn of_store(
        text: &str,
        password_file: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Address, String> {
        let given = Given::read(text)?;
        let mut address = Address::from_parameters(&given)?;
        address.password = address.password.for_store(&given, password_file, variable)?;
        if let PasswordSource::File(path) = &address.password {
            password::read_password_file(path)?;
        }
        address.tls.connector()?;
        Ok(address)
    }

    /// From now on, flows and catalogs cannot read the variable or the file that the password comes from.
    pub(super) fn protect_password(&self) {
        self.password.protect();
    }

    fn from_parameters(given: &Given) -> Result<Address, String> {
        let patience = match given.get("connect_timeout").map(str::parse::<i64>) {
            None => None,
            Some(Ok(seconds)) => u64::try_from(seconds).ok().filter(|s| *s > 0).map(Duration::from_secs),
            Some(Err(_)) => return Err("connect_timeout is no number of seconds".to_owned()),
        };
        let servers = [("any", Wanted::Any), ("read-write", Wanted::Writes), ("primary", Wanted::Primary)];
        let wanted = given.one_of("target_session_attrs", &servers);
        let wanted = wanted.map_err(|error| format!("{error}: a sink writes"))?;
        let (login, hosts) = (login(given)?, hosts(given)?);
        let iam = Iam::asked(given, &hosts)?;
        let tls = Arc::new(Tls::asked(given, iam.is_some())?);
        Ok(Address {
            login,
            password: iam.map_or(PasswordSource::ConnectionString, PasswordSource::Iam),
            hosts,
            wanted: wanted.unwrap_or(Wanted::Writes),
            patience,
            tls,
            good: AtomicUsize::new(0),
        })
    }

    /// The same, but a host has only so long, unless the string says else.
    pub(super) fn within(mut self, patience: Duration) -> Address {
        self.patience.get_or_insert(patience);
        self
    }

    /// The password, and whether nothing is sent without encryption. For fuzzing.
    pub(super) fn secrets(&self) -> (Option<&[u8]>, bool) {
        (self.login.get_password(), self.tls.is_required())
    }
}

fn login(given: &Given) -> Result<Config, String> {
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

/// `host`, `hostaddr` and `port` are lists that belong together.
fn hosts(given: &Given) -> Result<Vec<Host>, String> {
    let (names, addresses, ports) = (given.list("host"), given.list("hostaddr"), given.list("port"));
    let count = names.len().max(addresses.len());
    if count == 0 {
        return Err("the connection string names no host; for the local socket write host=/run/postgresql".to_owned());
    }
    if [&names, &addresses].iter().any(|list| !list.is_empty() && list.len() != count) {
        return Err("host and hostaddr do not name the same number of servers".to_owned());
    }
    if ports.len() > 1 && ports.len() != count {
        return Err("port names another number of servers than host; give one for all, or one for each".to_owned());
    }
    let host = |n: usize| {
        let port = match ports.get(n).or(ports.first()) {
            None | Some(&"") => PORT,
            Some(port) => port.parse().map_err(|_| "a port is no number from 0 to 65535")?,
        };
        let name = names.get(n).or(addresses.get(n)).copied().unwrap_or_default().to_owned();
        let at = match addresses.get(n) {
            Some(address) => {
                HostKind::Ip(address.parse().map_err(|_| "hostaddr holds something else than IP addresses")?)
            }
            None if name.starts_with('/') => HostKind::Socket(name.clone().into()),
            None => HostKind::Named,
        };
        Ok(Host { name, at, port })
    };
    (0..count).map(host).collect()
}

/// `host:port/database`, for people; with several hosts parted by commas.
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

/// Whose flow it is adds which sink that was.
fn refuses(detail: impl Into<String>) -> Reason {
    Reason::new(Code::SinkRefuses, detail.into())
}
