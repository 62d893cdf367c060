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
use tenure_core::flow::{Reason, reason::Code};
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

use super::{Address, Host, HostKind, PATIENCE, Wanted, password::Passwords, refuses};
use crate::{attempts::first_of, certificate, sink::postgres::session::spoken};

/// TCP keepalive idle time and user timeout. A peer that acknowledges nothing for this long is considered dead.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// Maximum time to wait for one host before the next host is tried in parallel.
const HEAD_START_MAX: Duration = Duration::from_secs(1);

/// The kind of access that a connection needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::sink::postgres) enum Need {
    /// Only a server that accepts writes will do.
    Write,
    /// A server that accepts writes is preferred, but a standby will do.
    Read,
}

/// A logged-in client, and the future that drives its connection. Dropping both closes the socket.
type LoggedIn = (Client, Pin<Box<dyn Future<Output = ()> + Send>>);

/// The error for a host that cannot be used.
struct Refusal {
    why: String,
    /// Whether the host is reachable but read-only.
    reads: bool,
}

impl Refusal {
    fn new(why: impl ToString) -> Refusal {
        Refusal { why: why.to_string(), reads: false }
    }
}

/// The settings for one login: credentials, TLS, the required kind of server, and the timeout.
struct Login {
    config: Config,
    passwords: Passwords,
    tls: MakeRustlsConnect,
    /// The TLS modes to try, in order.
    ways: &'static [SslMode],
    wanted: Wanted,
    patience: Duration,
}

/// A host, and the password to send to it in place of the connection string's.
#[derive(Clone, Copy)]
struct Target<'a> {
    host: &'a Host,
    password: Option<&'a str>,
}

impl Address {
    /// Connects and logs in as `application_name`. Returns the client and a handle to the task that drives the
    /// connection; aborting the task closes the socket immediately.
    ///
    /// Takes at most twice the per-host timeout, however many hosts there are, and as long again if only a standby is
    /// found. Fetching AWS credentials for an IAM token takes additional time.
    pub(in crate::sink::postgres) async fn connect(
        &self,
        application_name: &str,
        need: Need,
    ) -> Result<(Client, AbortHandle), Reason> {
        let mut login = self.login(application_name).await?;
        let mut found = self.search(&login).await;
        if need == Need::Read && matches!(&found, Err(refusals) if refusals.iter().any(|(_, refusal)| refusal.reads)) {
            login.wanted = Wanted::Any;
            found = self.search(&login).await;
        }
        let (client, driver) = found.map_err(|refusals| self.unreachable(&refusals))?;
        Ok((client, tokio::spawn(driver).abort_handle()))
    }

    /// Returns whether the most recently used host still accepts logins. A connection pooler accepts them even if no
    /// server is behind it.
    pub(in crate::sink::postgres) async fn is_anybody_there(&self) -> bool {
        let Ok(login) = self.login("tenure-looks").await else { return false };
        let login = Login { wanted: Wanted::Any, ..login };
        let good = self.good.load(Ordering::Relaxed);
        login.within_patience(self.target(&login, good % self.hosts.len())).await.is_ok()
    }

    async fn login(&self, application_name: &str) -> Result<Login, Reason> {
        let mut config = self.login.clone();
        config.application_name(application_name);
        let tls = Arc::clone(&self.tls);
        let read = tokio::task::spawn_blocking(move || tls.connector()).await;
        let tls = read.unwrap_or_else(|gone| Err(format!("cannot read the certificates: {gone}"))).map_err(refuses)?;
        let passwords = self.passwords().await.map_err(|why| self.unreachable(&[(0, Refusal::new(why))]))?;
        Ok(Login {
            config,
            passwords,
            tls,
            ways: self.tls.ways(),
            wanted: self.wanted,
            patience: self.patience.unwrap_or(PATIENCE),
        })
    }

    fn target<'a>(&'a self, login: &'a Login, index: usize) -> Target<'a> {
        Target { host: &self.hosts[index], password: login.passwords.of_host(index) }
    }

    async fn search(&self, login: &Login) -> Result<LoggedIn, Vec<(usize, Refusal)>> {
        let (count, good) = (self.hosts.len(), self.good.load(Ordering::Relaxed));
        let attempts = (0..count).map(|n| (good + n) % count).map(|n| async move {
            match login.within_patience(self.target(login, n)).await {
                Ok(logged_in) => Ok((n, logged_in)),
                Err(refusal) => Err((n, refusal)),
            }
        });
        let (n, logged_in) = first_of(attempts, login.head_start(count)).await?;
        self.good.store(n, Ordering::Relaxed);
        Ok(logged_in)
    }

    fn unreachable(&self, refusals: &[(usize, Refusal)]) -> Reason {
        let told: Vec<String> = match refusals {
            [(_, refusal)] => vec![refusal.why.clone()],
            several => several.iter().map(|(n, refusal)| format!("{}: {}", self.hosts[*n], refusal.why)).collect(),
        };
        Reason::new(Code::SinkUnreachable, format!("postgres {self}: {}", told.join("; ")))
    }
}

impl Login {
    /// Returns the delay between attempts on `count` hosts. It is short enough that the last attempt starts before the
    /// first one times out.
    fn head_start(&self, count: usize) -> Duration {
        (self.patience / count.max(1) as u32).min(HEAD_START_MAX)
    }

    async fn within_patience(&self, target: Target<'_>) -> Result<LoggedIn, Refusal> {
        let accepted = AtomicBool::new(false);
        timeout(self.patience, self.at(target, &accepted)).await.unwrap_or_else(|_| {
            let what = if accepted.into_inner() {
                "the server accepted the connection but did not respond"
            } else {
                "no response"
            };
            Err(Refusal::new(format!("{what} within {:?}", self.patience)))
        })
    }

    async fn at(&self, target: Target<'_>, accepted: &AtomicBool) -> Result<LoggedIn, Refusal> {
        let host = target.host;
        let addresses: Vec<SocketAddr> = match &host.at {
            HostKind::Socket(directory) => {
                let socket = directory.join(format!(".s.PGSQL.{}", host.port));
                let stream = UnixStream::connect(socket).await.map_err(Refusal::new)?;
                accepted.store(true, Ordering::Relaxed);
                // A Unix socket cannot be intercepted, and PostgreSQL does not support TLS on one.
                let logged_in = self.over(stream, target, SslMode::Disable).await;
                return suited(logged_in.map_err(|error| Refusal::new(self.failure(&error)))?, self.wanted).await;
            }
            HostKind::Ip(ip) => vec![(*ip, host.port).into()],
            HostKind::Named => lookup_host((host.name.as_str(), host.port)).await.map_err(Refusal::new)?.collect(),
        };
        let head_start = self.head_start(addresses.len());
        let attempts = addresses
            .into_iter()
            .map(|address| async move { suited(self.at_address(address, target, accepted).await?, self.wanted).await });
        first_of(attempts, head_start).await.map_err(|refusals| {
            let mut whys: Vec<&str> = refusals.iter().map(|refusal| refusal.why.as_str()).collect();
            whys.dedup();
            Refusal { why: whys.join("; "), reads: refusals.iter().any(|refusal| refusal.reads) }
        })
    }

    async fn at_address(
        &self,
        address: SocketAddr,
        target: Target<'_>,
        accepted: &AtomicBool,
    ) -> Result<LoggedIn, Refusal> {
        let mut whys: Vec<String> = Vec::new();
        for way in self.ways {
            let stream = TcpStream::connect(address).await.map_err(Refusal::new)?;
            accepted.store(true, Ordering::Relaxed);
            attentive(&stream).map_err(Refusal::new)?;
            match self.over(stream, target, *way).await {
                Ok(logged_in) => return Ok(logged_in),
                Err(error) => {
                    whys.push(self.failure(&error));
                    if !is_about_encryption(&error) {
                        break;
                    }
                }
            }
        }
        whys.dedup();
        Err(Refusal::new(whys.join("; ")))
    }

    async fn over<S>(&self, stream: S, target: Target<'_>, way: SslMode) -> Result<LoggedIn, tokio_postgres::Error>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut config = self.config.clone();
        config.ssl_mode(way);
        if let Some(password) = target.password {
            config.password(password);
        }
        let Ok(tls) = MakeTlsConnect::<S>::make_tls_connect(&mut self.tls.clone(), &target.host.name);
        let (client, connection) = Box::pin(config.connect_raw(stream, tls)).await?;
        Ok((client, Box::pin(drive(connection))))
    }

    /// Describes a failed login. If authentication failed, it adds where the password came from.
    fn failure(&self, error: &tokio_postgres::Error) -> String {
        let why = told(error);
        // The driver has no code for a server that asks for a password when there is none.
        let is_authentication =
            error.code().map_or(why.contains("password missing"), |code| code.code().starts_with("28"));
        match is_authentication.then(|| self.passwords.rejected()).flatten() {
            Some(origin) => format!("{why} ({origin})"),
            None => why,
        }
    }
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
async fn suited((client, mut driver): LoggedIn, wanted: Wanted) -> Result<LoggedIn, Refusal> {
    let (question, unsuited) = match wanted {
        Wanted::Any => return Ok((client, driver)),
        Wanted::Writes => ("SHOW transaction_read_only", "on"),
        Wanted::Primary => ("SELECT pg_is_in_recovery()", "t"),
    };
    let answer = tokio::select! {
        answer = client.simple_query(question) => answer,
        () = &mut driver => return Err(Refusal::new("the server closed the connection after the login")),
    };
    let answers = match answer {
        Ok(answers) => answers,
        // A server that does not support this query has no standbys of this kind.
        Err(error) if error.as_db_error().is_some() => return Ok((client, driver)),
        Err(error) => return Err(Refusal::new(told(&error))),
    };
    let is_unsuited =
        |answer: &SimpleQueryMessage| matches!(answer, SimpleQueryMessage::Row(row) if row.get(0) == Some(unsuited));
    match answers.iter().any(is_unsuited) {
        true => Err(Refusal {
            why: "the server does not accept writes: it is a standby or read-only".to_owned(),
            reads: true,
        }),
        false => Ok((client, driver)),
    }
}

/// Configures the socket to send small messages immediately and to detect a dead peer.
fn attentive(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, SILENT_MAX)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, SILENT_MAX.as_millis() as u32)?;
    Ok(())
}

/// Returns whether the login might succeed with the other TLS mode. This is false for a wrong password, because a retry
/// would send the password again, unencrypted.
fn is_about_encryption(error: &tokio_postgres::Error) -> bool {
    // 28000 means that no entry in `pg_hba.conf` matches. Connection poolers report class 08.
    error.code().is_none_or(|code| code.code() == "28000" || code.code().starts_with("08"))
}

fn told(error: &tokio_postgres::Error) -> String {
    certificate::refusal(error).unwrap_or_else(|| spoken(error))
}
