//! One connection to the server. Dropping it closes the connection, which rolls back its transaction.

use std::time::Duration;

use mysql_async::{Conn, DriverError, Error, Row, Value, prelude::Queryable as _};
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    address::{Address, TlsMode},
    error::SqlError,
    kind::JsonNumbers,
};
use crate::budget::Connection;
use crate::own_tables::OwnRow;

/// Timeout for connecting and logging in to one host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The error of a server that has reached `max_connections`. The limits of a single user have other numbers.
pub(super) const SERVER_FULL: u16 = 1040;
/// The size up to which rows and statements are combined in one request. The server parses larger ones more slowly.
pub(super) const MAX_REQUEST_BYTES: usize = 256 * 1024;
/// The smallest `max_allowed_packet` that leaves room for Tenure's own statements.
const MIN_PACKET_BYTES: usize = 4 * MAX_REQUEST_BYTES;

/// Replaces every default that affects values or transactions. `wait_timeout` frees the locks of a frozen process if no
/// claim can kill its connection, as is the case behind some proxies.
const SETUP: [&str; 4] = [
    "SET NAMES utf8mb4",
    "SET SESSION time_zone = '+00:00', autocommit = 1, completion_type = 0, sql_safe_updates = 0, \
     sql_quote_show_create = 1, sql_select_limit = 18446744073709551615, innodb_lock_wait_timeout = 1, \
     lock_wait_timeout = 1, wait_timeout = 10, sql_mode = 'STRICT_ALL_TABLES,NO_ZERO_DATE,NO_ZERO_IN_DATE,\
     NO_AUTO_VALUE_ON_ZERO,NO_ENGINE_SUBSTITUTION,ERROR_FOR_DIVISION_BY_ZERO'",
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    "SELECT CONNECTION_ID(), @@max_allowed_packet, @@read_only, @@innodb_read_only, VERSION(), \
     @@innodb_flush_log_at_trx_commit, JSON_EXTRACT('[985.6941275159799]', '$[0]'), @@max_connections",
];

pub(super) struct Session {
    pub(super) connection: Conn,
    pub(super) id: SessionId,
    /// The server's `max_allowed_packet`.
    pub(super) max_packet: usize,
    pub(super) is_mariadb: bool,
    pub(super) json_numbers: JsonNumbers,
    /// Whether the server confirms a commit before it is on disk. A session cannot change that.
    pub(super) may_lose_commits: bool,
    is_read_only: bool,
    max_connections: Option<usize>,
}

impl Connection for Session {
    fn server_limit(&self) -> Option<usize> {
        self.max_connections
    }
}

#[derive(Clone, Copy)]
pub(super) struct SessionId {
    /// The index of the server in the connection string.
    pub(super) host: usize,
    pub(super) connection: i64,
    /// The random name of a lock that the connection holds for as long as it exists on the server.
    pub(super) lock: u64,
}

/// The result of one statement.
#[derive(Default)]
pub(super) struct Reply {
    pub(super) rows: Vec<MySqlRow>,
    pub(super) affected: u64,
}

/// A row of a query's result. Each method returns `None` for NULL, and for a value of another type.
pub struct MySqlRow(pub Row);

impl MySqlRow {
    /// Returns a column's bytes.
    pub fn bytes(&self, column: usize) -> Option<&[u8]> {
        if let Value::Bytes(bytes) = self.0.as_ref(column)? { Some(bytes) } else { None }
    }

    /// Returns a column as text.
    pub fn text(&self, column: usize) -> Option<String> {
        self.bytes(column).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    /// Returns a column as an integer.
    pub fn integer(&self, column: usize) -> Option<i64> {
        str::from_utf8(self.bytes(column)?).ok()?.parse().ok()
    }
}

impl OwnRow for MySqlRow {
    fn bytes_at(&self, column: usize) -> Option<&[u8]> {
        self.bytes(column)
    }

    fn integer_at(&self, column: usize) -> Option<i64> {
        self.integer(column)
    }
}

impl Session {
    /// Connects to the first usable host, starting with the one at index `first`.
    pub(super) async fn connect(address: &Address, first: usize, must_write: bool) -> Result<Session, SqlError> {
        let mut errors = Vec::new();
        for host in (first..address.hosts.len()).chain(0..first) {
            let error = match Session::connect_to(address, host).await {
                Ok(session) if must_write && session.is_read_only => SqlError::unavailable("the server is read-only"),
                Ok(session) => return Ok(session),
                Err(error) => error,
            };
            let (name, port) = &address.hosts[host];
            errors.push(if address.hosts.len() > 1 { error.within(&format!("{name}:{port}")) } else { error });
        }
        let message = Vec::from_iter(errors.iter().map(|error| &*error.message)).join("; ");
        Err(if errors.iter().any(SqlError::is_transient) {
            let is_full = errors.iter().any(|error| error.code == SERVER_FULL);
            SqlError { code: if is_full { SERVER_FULL } else { 0 }, ..SqlError::unavailable(message) }
        } else {
            SqlError::refused(message)
        })
    }

    pub(super) async fn connect_to(address: &Address, host: usize) -> Result<Session, SqlError> {
        let late = |_| Err(SqlError::unavailable("timed out while connecting and logging in"));
        timeout(CONNECT_TIMEOUT, Box::pin(Session::log_in(address, host))).await.unwrap_or_else(late)
    }

    async fn log_in(address: &Address, host: usize) -> Result<Session, SqlError> {
        let options = address.options(host).await.map_err(|error| SqlError::unavailable(error.to_string()))?;
        let tls = address.tls.clone();
        let tls =
            spawn_blocking(move || tls.options()).await.map_err(|error| SqlError::unavailable(error.to_string()))?;
        let connection = match Conn::new(options.clone().ssl_opts(tls.map_err(SqlError::refused)?)).await {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer)) if address.tls.mode == TlsMode::Preferred => {
                Conn::new(options).await?
            }
            connection => connection?,
        };
        let id = SessionId { host, connection: 0, lock: tenure_connector::sink::nonce_rng().next_u64() };
        let mut session = Session {
            connection,
            id,
            max_packet: 0,
            is_mariadb: false,
            json_numbers: JsonNumbers::Approximate,
            may_lose_commits: false,
            is_read_only: false,
            max_connections: None,
        };
        let facts = session.run(&SETUP.map(str::to_owned)).await?.pop().and_then(|mut reply| reply.rows.pop());
        let facts = facts.ok_or_else(|| SqlError::refused("the server did not report its settings"))?;
        let version = facts.text(4).unwrap_or_default();
        session.id.connection = facts.integer(0).unwrap_or_default();
        session.max_packet = facts.integer(1).unwrap_or_default() as usize;
        session.is_read_only = [2, 3].into_iter().any(|column| !matches!(facts.bytes(column), Some(b"0" | b"OFF")));
        session.may_lose_commits = matches!(facts.integer(5), Some(0 | 2));
        session.max_connections = facts.integer(7).filter(|limit| *limit > 0).map(|limit| limit as usize);
        // MySQL 8 changes the last digit of this number.
        if facts.bytes(6) == Some(b"985.6941275159799") {
            session.json_numbers = JsonNumbers::Nearest;
        }
        session.is_mariadb = version.contains("MariaDB");
        let release = version.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
        if release.lt(if session.is_mariadb { [10, 6, 0] } else { [8, 0, 17] }) {
            return Err(SqlError::refused(format!(
                "version {version} is too old; use MySQL 8.0.17, MariaDB 10.6 or later"
            )));
        }
        if session.max_packet < MIN_PACKET_BYTES {
            return Err(SqlError::refused(format!(
                "raise the server's max_allowed_packet to at least {MIN_PACKET_BYTES}"
            )));
        }
        // Some clusters have no named locks. The watchdog then relies on the process list alone.
        match session.run(&[format!("DO GET_LOCK('tenure {}', 0)", id.lock)]).await {
            Err(error) if error.is_transient() => Err(error),
            _ => Ok(session),
        }
    }

    /// Runs the statements in order with few round trips, and returns one reply for each. Stops at the first error.
    pub(super) async fn run(&mut self, statements: &[String]) -> Result<Vec<Reply>, SqlError> {
        self.run_indexed(statements).await.map_err(|(_, error)| error)
    }

    /// Like [`Session::run`], but an error comes with the index of its statement.
    pub(super) async fn run_indexed(&mut self, statements: &[String]) -> Result<Vec<Reply>, (usize, SqlError)> {
        let mut replies = Vec::with_capacity(statements.len());
        while let [first, others @ ..] = &statements[replies.len()..] {
            let (mut request, mut count) = (first.clone(), 1);
            while let Some(next) = others.get(count - 1).filter(|it| request.len() + it.len() < MAX_REQUEST_BYTES) {
                request.extend([";", next]);
                count += 1;
            }
            self.request(request, count, &mut replies).await.map_err(|error| (replies.len(), error.into()))?;
        }
        Ok(replies)
    }

    async fn request(&mut self, text: String, statements: usize, replies: &mut Vec<Reply>) -> Result<(), Error> {
        let mut results = self.connection.query_iter(text).await?;
        for _ in 0..statements {
            let mut reply = Reply { rows: Vec::new(), affected: results.affected_rows() };
            while let Some(row) = results.next().await? {
                reply.rows.push(MySqlRow(row));
            }
            replies.push(reply);
        }
        results.drop_result().await
    }
}
