//! Connects to a server that accepts writes, skipping hosts that are down, unresponsive or read-only.
//!
//! For each host, a single timeout covers everything up to the end of the login. If a server's processes hang, its
//! kernel still accepts connections and acknowledges keepalive probes, so only a timeout detects the problem.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rustix::net::sockopt;
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::reach::Reach;
use tenure_net::{attempts::first_success, certificate};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream, lookup_host},
    task::AbortHandle,
    time::timeout,
};
use tokio_postgres::{
    AsyncMessage, Client, Config, Connection, SimpleQueryMessage,
    config::SslMode,
    tls::{MakeTlsConnect, TlsStream},
};
use tokio_postgres_rustls::MakeRustlsConnect;
use tracing::debug;

use super::{Address, DEFAULT_CONNECT_TIMEOUT, Host, HostKind, ServerKind, password::Passwords, refuses};
use crate::error::error_message;

/// TCP keepalive idle time and user timeout. A peer that acknowledges nothing for this long is considered dead.
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for one host before the next host is tried in parallel.
const MAX_ATTEMPT_DELAY: Duration = Duration::from_secs(1);

/// The kind of access that a connection needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServerAccess {
    /// Only a server that accepts writes will do.
    Write,
    /// A server that accepts writes is preferred, but a standby will do.
    Read,
}

/// A logged-in client, and the future that drives its connection. Dropping both closes the socket.
type LoggedIn = (Client, Pin<Box<dyn Future<Output = ()> + Send>>);

/// The error for a login that failed on every host.
#[derive(Debug, thiserror::Error)]
#[error("{}", reason.detail)]
pub struct LoginError {
    /// The errors of all hosts.
    pub reason: Reason,
    /// Whether a host did not respond in time.
    pub is_timeout: bool,
    /// Whether a host has no connection left for any role.
    pub is_full: bool,
}

impl From<Reason> for LoginError {
    fn from(reason: Reason) -> LoginError {
        LoginError { reason, is_timeout: false, is_full: false }
    }
}

/// The error for a host that cannot be used.
struct HostError {
    why: String,
    /// Whether the host is reachable but read-only.
    is_read_only: bool,
    is_timeout: bool,
    is_full: bool,
}

impl HostError {
    fn new(why: impl ToString) -> HostError {
        HostError { why: why.to_string(), is_read_only: false, is_timeout: false, is_full: false }
    }
}

/// The settings for one login: credentials, TLS, the required kind of server, and the timeout.
struct Login {
    config: Config,
    passwords: Passwords,
    tls: MakeRustlsConnect,
    /// The TLS modes to try, in order.
    ssl_modes: &'static [SslMode],
    wanted: ServerKind,
    connect_timeout: Duration,
    reach: Reach,
}

/// A host, and the password to send to it in place of the connection string's.
#[derive(Clone, Copy)]
struct Target<'a> {
    host: &'a Host,
    password: Option<&'a str>,
}

impl Address {
    /// Connects and logs in as `application_name`. Returns the client and a handle to the task that drives the
    /// connection. Aborting the task closes the socket immediately.
    ///
    /// The search for a server takes at most twice the per-host timeout, however many hosts there are. If only a
    /// standby is found and `access` allows one, a second search of the same length follows. Fetching AWS credentials
    /// for an IAM token takes additional time.
    pub async fn connect(&self, application_name: &str, access: ServerAccess) -> Result<(Client, AbortHandle), Reason> {
        self.log_in(application_name, access).await.map_err(|error| error.reason)
    }

    /// Connects like [`Address::connect`], and also reports the kind of a failure.
    pub async fn log_in(
        &self,
        application_name: &str,
        access: ServerAccess,
    ) -> Result<(Client, AbortHandle), LoginError> {
        let mut login = self.login(application_name).await?;
        let mut found = self.search(&login).await;
        if access == ServerAccess::Read
            && matches!(&found, Err(errors) if errors.iter().any(|(_, error)| error.is_read_only))
        {
            login.wanted = ServerKind::Any;
            found = self.search(&login).await;
        }
        let (client, driver) = found.map_err(|errors| LoginError {
            reason: self.unreachable(&errors),
            is_timeout: errors.iter().any(|(_, error)| error.is_timeout),
            is_full: errors.iter().any(|(_, error)| error.is_full),
        })?;
        Ok((client, tokio::spawn(driver).abort_handle()))
    }

    /// Returns each host as `HOST:PORT`.
    pub fn host_names(&self) -> impl Iterator<Item = String> {
        self.hosts.iter().map(Host::to_string)
    }

    /// Returns whether the most recently used host still accepts logins. This does not prove that the database is up: a
    /// connection pooler accepts logins even if no server is behind it.
    pub async fn accepts_logins(&self) -> bool {
        let Ok(login) = self.login("tenure-looks").await else { return false };
        let login = Login { wanted: ServerKind::Any, ..login };
        let good = self.last_good_host.load(Ordering::Relaxed);
        login.connect_with_timeout(self.target(&login, good % self.hosts.len())).await.is_ok()
    }

    async fn login(&self, application_name: &str) -> Result<Login, Reason> {
        let mut config = self.login.clone();
        config.application_name(application_name);
        let tls = Arc::clone(&self.tls);
        let read = tokio::task::spawn_blocking(move || tls.connector()).await;
        let tls = read.unwrap_or_else(|gone| Err(format!("cannot read the certificates: {gone}"))).map_err(refuses)?;
        let passwords = self.passwords().await.map_err(|why| self.unreachable(&[(0, HostError::new(why))]))?;
        Ok(Login {
            config,
            passwords,
            tls,
            ssl_modes: self.tls.ssl_modes(),
            wanted: self.wanted,
            connect_timeout: self.connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT),
            reach: self.reach.clone(),
        })
    }

    fn target<'a>(&'a self, login: &'a Login, index: usize) -> Target<'a> {
        Target { host: &self.hosts[index], password: login.passwords.of_host(index) }
    }

    async fn search(&self, login: &Login) -> Result<LoggedIn, Vec<(usize, HostError)>> {
        let (count, good) = (self.hosts.len(), self.last_good_host.load(Ordering::Relaxed));
        let attempts = (0..count).map(|n| (good + n) % count).map(|n| async move {
            match login.connect_with_timeout(self.target(login, n)).await {
                Ok(logged_in) => Ok((n, logged_in)),
                Err(error) => Err((n, error)),
            }
        });
        let (n, logged_in) = first_success(attempts, login.attempt_delay(count)).await?;
        self.last_good_host.store(n, Ordering::Relaxed);
        Ok(logged_in)
    }

    fn unreachable(&self, errors: &[(usize, HostError)]) -> Reason {
        let error_text: Vec<String> = match errors {
            [(_, error)] => vec![error.why.clone()],
            several => several.iter().map(|(n, error)| format!("{}: {}", self.hosts[*n], error.why)).collect(),
        };
        Reason::new(Code::SinkUnreachable, format!("postgres {self}: {}", error_text.join("; ")))
    }
}

impl Login {
    /// Returns the delay between attempts on `count` hosts. It is short enough that the last attempt starts before the
    /// first one times out.
    fn attempt_delay(&self, count: usize) -> Duration {
        (self.connect_timeout / count.max(1) as u32).min(MAX_ATTEMPT_DELAY)
    }

    async fn connect_with_timeout(&self, target: Target<'_>) -> Result<LoggedIn, HostError> {
        let accepted = AtomicBool::new(false);
        timeout(self.connect_timeout, self.at(target, &accepted)).await.unwrap_or_else(|_| {
            let what = if accepted.into_inner() {
                "the server accepted the connection but did not respond"
            } else {
                "no response"
            };
            Err(HostError { is_timeout: true, ..HostError::new(format!("{what} within {:?}", self.connect_timeout)) })
        })
    }

    async fn at(&self, target: Target<'_>, accepted: &AtomicBool) -> Result<LoggedIn, HostError> {
        let host = target.host;
        let (name, addresses): (_, Vec<SocketAddr>) = match &host.at {
            HostKind::Socket(_) if !self.reach.is_unlimited() => {
                return Err(HostError::new("a row cannot choose a socket"));
            }
            HostKind::Socket(directory) => {
                let socket = directory.join(format!(".s.PGSQL.{}", host.port));
                let stream = UnixStream::connect(socket).await.map_err(HostError::new)?;
                accepted.store(true, Ordering::Relaxed);
                // A Unix socket cannot be intercepted, and PostgreSQL does not support TLS on one.
                let logged_in = self.over(stream, target, SslMode::Disable).await;
                return check_server_kind(
                    logged_in.map_err(|error| HostError {
                        is_full: is_server_full(&error),
                        ..HostError::new(self.failure(&error))
                    })?,
                    self.wanted,
                )
                .await;
            }
            HostKind::Ip(ip) => (ip.to_string(), vec![(*ip, host.port).into()]),
            HostKind::Named => (
                host.name.clone(),
                lookup_host((host.name.as_str(), host.port)).await.map_err(HostError::new)?.collect(),
            ),
        };
        let named = tenure_document::host::Host::at(&name, host.port);
        let addresses = self.reach.select(&named, addresses, false).map_err(HostError::new)?;
        let attempt_delay = self.attempt_delay(addresses.len());
        let attempts = addresses.into_iter().map(|address| async move {
            check_server_kind(self.at_address(address, target, accepted).await?, self.wanted).await
        });
        first_success(attempts, attempt_delay).await.map_err(|errors| {
            let mut messages: Vec<&str> = errors.iter().map(|error| error.why.as_str()).collect();
            messages.dedup();
            HostError {
                why: messages.join("; "),
                is_read_only: errors.iter().any(|error| error.is_read_only),
                is_timeout: false,
                is_full: errors.iter().any(|error| error.is_full),
            }
        })
    }

    async fn at_address(
        &self,
        address: SocketAddr,
        target: Target<'_>,
        accepted: &AtomicBool,
    ) -> Result<LoggedIn, HostError> {
        let mut messages: Vec<String> = Vec::new();
        let mut is_full = false;
        for ssl_mode in self.ssl_modes {
            let stream = tenure_system::tcp::connect(address).await.map_err(HostError::new)?;
            accepted.store(true, Ordering::Relaxed);
            configure_socket(&stream).map_err(HostError::new)?;
            match self.over(stream, target, *ssl_mode).await {
                Ok(logged_in) => return Ok(logged_in),
                Err(error) => {
                    messages.push(self.failure(&error));
                    is_full |= is_server_full(&error);
                    if !is_about_encryption(&error) {
                        break;
                    }
                }
            }
        }
        messages.dedup();
        Err(HostError { is_full, ..HostError::new(messages.join("; ")) })
    }

    async fn over<S>(&self, stream: S, target: Target<'_>, ssl_mode: SslMode) -> Result<LoggedIn, tokio_postgres::Error>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut config = self.config.clone();
        config.ssl_mode(ssl_mode);
        if let Some(password) = target.password {
            config.password(password);
        }
        let Ok(tls) = MakeTlsConnect::<S>::make_tls_connect(&mut self.tls.clone(), &target.host.name);
        let (client, connection) = Box::pin(config.connect_raw(stream, tls)).await?;
        Ok((client, Box::pin(drive(connection))))
    }

    /// Describes a failed login. If authentication failed, it adds where the password came from.
    fn failure(&self, error: &tokio_postgres::Error) -> String {
        let why = error_text(error);
        let is_authentication = error.code().map_or(is_password_missing(error), |code| code.code().starts_with("28"));
        match is_authentication.then(|| self.passwords.rejected()).flatten() {
            Some(origin) => format!("{why} ({origin})"),
            None => why,
        }
    }
}

/// Whether the server has reached `max_connections`. The SQLSTATE does not show this, because the connection limits of
/// a role and of a database have the same code.
fn is_server_full(error: &tokio_postgres::Error) -> bool {
    error.as_db_error().is_some_and(|db| {
        db.code().code() == "53300" && !matches!(db.routine(), Some("InitializeSessionUserId" | "CheckMyDatabase"))
    })
}

/// Whether the server asked for a password and none is configured. The driver has no error code for this case.
fn is_password_missing(error: &tokio_postgres::Error) -> bool {
    error_text(error).contains("password missing")
}

async fn drive<S, T>(mut connection: Connection<S, T>)
where
    S: AsyncRead + AsyncWrite + Unpin,
    T: TlsStream + Unpin,
{
    while let Some(message) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
        match message {
            Ok(AsyncMessage::Notice(notice)) => debug!(%notice, "received a notice from PostgreSQL"),
            Ok(_) => {}
            // Pending requests get their own error from the client, so logging is enough here.
            Err(error) => return debug!(%error, "connection to PostgreSQL was closed"),
        }
    }
}

/// Returns the connection if the server is of the `wanted` kind, and an error otherwise.
async fn check_server_kind((client, mut driver): LoggedIn, wanted: ServerKind) -> Result<LoggedIn, HostError> {
    let (query, unsuited) = match wanted {
        ServerKind::Any => return Ok((client, driver)),
        ServerKind::Writes => ("SHOW transaction_read_only", "on"),
        ServerKind::Primary => ("SELECT pg_is_in_recovery()", "t"),
    };
    let response = tokio::select! {
        response = client.simple_query(query) => response,
        () = &mut driver => return Err(HostError::new("the server closed the connection after the login")),
    };
    let messages = match response {
        Ok(messages) => messages,
        // If the server rejects this query, accept the server. It does not implement PostgreSQL's standby mode, so it
        // cannot be a standby.
        Err(error) if error.as_db_error().is_some() => return Ok((client, driver)),
        Err(error) => return Err(HostError::new(error_text(&error))),
    };
    let is_unsuited = |response: &SimpleQueryMessage| matches!(response, SimpleQueryMessage::Row(row) if row.get(0) == Some(unsuited));
    match messages.iter().any(is_unsuited) {
        true => Err(HostError {
            why: "the server does not accept writes: it is a standby or read-only".to_owned(),
            is_read_only: true,
            is_timeout: false,
            is_full: false,
        }),
        false => Ok((client, driver)),
    }
}

/// Configures the socket to send small messages immediately and to detect a dead peer.
fn configure_socket(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, TCP_TIMEOUT)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, TCP_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

/// Returns whether a failed login might succeed with TLS switched on or off. Returns false for a wrong password,
/// because a retry would send the password again, unencrypted.
fn is_about_encryption(error: &tokio_postgres::Error) -> bool {
    // These errors may depend on whether TLS is used. SQLSTATE 28000 means that no entry in `pg_hba.conf` matches the
    // connection. Connection poolers report a code of class 08 instead.
    error.code().is_none_or(|code| code.code() == "28000" || code.code().starts_with("08"))
}

fn error_text(error: &tokio_postgres::Error) -> String {
    certificate::handshake_error_message(error).unwrap_or_else(|| error_message(error))
}
