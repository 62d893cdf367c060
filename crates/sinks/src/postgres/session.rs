//! One connection to the server, and the transactions on it.
//!
//! The connection may go through a pooler that runs each transaction on a different backend process. This module
//! therefore keeps no setting, prepared statement or lock beyond the end of a transaction. Each transaction also
//! queries the process ID of its backend.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, Ordering},
    },
};

use futures_util::future::join3;
use parking_lot::Mutex;
use tenure_document::flow::{Reason, reason::Code};
use tenure_postgres::{
    address::{Address, LoginError, ServerAccess},
    error::error_message,
};
use tokio::task::AbortHandle;
use tokio_postgres::{
    Client, Row, SimpleQueryMessage,
    types::{ToSql, Type},
};
use tracing::debug;

use crate::budget::Connection;

/// The purpose of a connection, which determines its timeouts and its application name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// Writes batches. If this connection blocks a claim by another process, that process may terminate the connection.
    Write,
    /// Claims fences, and prepares the tables for claims.
    Claim,
    /// Runs short queries and terminates blocking transactions.
    Auxiliary,
    /// Reads gaps and rejected records.
    Read,
}

/// Timeouts for the connections that write batches. If a client freezes inside a transaction, the server terminates the
/// connection after two seconds. The server also detects a client that has disappeared. The statement timeout is long,
/// because a slow server may spend minutes on a batch.
const WRITER_TIMEOUTS_SQL: &str =
    "SET LOCAL idle_in_transaction_session_timeout = '2s'; SET LOCAL statement_timeout = '10min';
    SET LOCAL lock_timeout = '4s';";
/// Timeouts for the connection that claims fences. The lock timeout is longer than two seconds, which is how long the
/// server takes to terminate a frozen writer that holds a lock. A claim may have to wait for that, because its database
/// role may lack the privilege to terminate the writer.
const CLAIMER_TIMEOUTS_SQL: &str = "SET LOCAL lock_timeout = '2500ms'; SET LOCAL statement_timeout = '10s';";
const AUXILIARY_TIMEOUTS_SQL: &str = "SET LOCAL statement_timeout = '2s';";
const READER_TIMEOUTS_SQL: &str = "SET LOCAL lock_timeout = '2s'; SET LOCAL statement_timeout = '10s';";
/// Makes the planner use an index, whatever the table's statistics are.
const BY_INDEX_SQL: &str =
    "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_indexscan = on;";
/// Disables just-in-time compilation if the server has it, because that takes longer than the sink's statements.
const NO_JIT_SQL: &str = "SELECT set_config('jit', 'off', true) WHERE current_setting('jit', true) = 'on';";
/// Begins a transaction at `READ COMMITTED`, so that the transaction sees concurrent changes to a fence row. At
/// stricter isolation levels, such a change would cause a serialisation failure.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;";
/// Makes commits durable by setting `synchronous_commit` to `on`. If the database role's default is already stronger
/// than `on`, that default is kept.
const DURABLE: &str = "SELECT set_config('synchronous_commit', 'on', true)
    WHERE current_setting('synchronous_commit') IN ('off', 'local', 'remote_write');";
/// Settings that some server versions and platforms do not support.
const OPTIONAL_SETTINGS: [&str; 2] =
    ["SET LOCAL tcp_user_timeout = '5s';", "SET LOCAL client_connection_check_interval = '1s';"];

/// An open connection. Dropping it closes the socket immediately.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) backend: Backend,
    driver: Option<AbortHandle>,
    broken: AtomicBool,
    /// Whether the database's encoding is UTF-8, so that it can store any text.
    pub(super) holds_unicode: bool,
    /// The SQL that begins each transaction, without the final query for the backend's process ID.
    begin: String,
    max_connections: Option<usize>,
}

/// The PostgreSQL server process that runs a connection's current transaction.
#[derive(Clone)]
pub(super) struct Backend {
    pid: Arc<AtomicI32>,
    own: Arc<OwnPids>,
}

/// The process IDs of the PostgreSQL backends that are running this node's transactions. They are tracked so that the
/// node never terminates one of its own backends.
#[derive(Default)]
pub(super) struct OwnPids(Mutex<BTreeMap<i32, usize>>);

impl OwnPids {
    pub(super) fn all(&self) -> Vec<i32> {
        self.0.lock().keys().copied().collect()
    }
}

impl Backend {
    /// Returns the backend's process ID, or `None` outside a transaction or before the server has reported it.
    pub(super) fn pid(&self) -> Option<i32> {
        Some(self.pid.load(Ordering::Acquire)).filter(|pid| *pid != 0)
    }

    fn set_pid(&self, pid: i32) {
        let mut own = self.own.0.lock();
        // Process IDs are reference-counted, because two of this node's connections can briefly have the same ID. A
        // pooler may give the backend to another connection before this connection has recorded the end of its
        // transaction.
        if let Some(count) = own.get_mut(&self.pid.swap(pid, Ordering::AcqRel)) {
            *count -= 1;
        }
        own.retain(|_, count| *count > 0);
        if pid != 0 {
            *own.entry(pid).or_default() += 1;
        }
    }

    /// Records that the transaction has ended.
    pub(super) fn clear(&self) {
        self.set_pid(0);
    }
}

impl Session {
    pub(super) async fn open(
        address: &Address,
        application_name: &str,
        purpose: Purpose,
        own: &Arc<OwnPids>,
    ) -> Result<Session, LoginError> {
        let (client, driver) = address.log_in(&name_for(application_name, purpose), ServerAccess::Write).await?;
        // Create the `Session` before running any query. An early return then drops the `Session`, which closes the
        // socket.
        let backend = Backend { pid: Arc::default(), own: Arc::clone(own) };
        let (broken, begin) = (AtomicBool::new(false), BEGIN.to_owned());
        let mut session = Session {
            client,
            backend,
            driver: Some(driver),
            broken,
            holds_unicode: true,
            begin,
            max_connections: None,
        };
        let encoding = session.client.simple_query("SHOW server_encoding").await;
        let encoding = encoding.map_err(|error| unreachable(address, &error))?;
        session.holds_unicode =
            encoding.iter().any(|m| matches!(m, SimpleQueryMessage::Row(row) if row.get(0) == Some("UTF8")));
        // Some compatible servers lack this setting.
        let limit = session.client.simple_query("SHOW max_connections").await.unwrap_or_default();
        session.max_connections = limit.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
            _ => None,
        });
        session.begin.push_str(match purpose {
            Purpose::Write => WRITER_TIMEOUTS_SQL,
            Purpose::Claim => CLAIMER_TIMEOUTS_SQL,
            Purpose::Auxiliary => AUXILIARY_TIMEOUTS_SQL,
            Purpose::Read => READER_TIMEOUTS_SQL,
        });
        session.begin.push_str(DURABLE);
        for optional in OPTIONAL_SETTINGS {
            match session.client.batch_execute(&format!("BEGIN; {optional} ROLLBACK")).await {
                Ok(()) => session.begin.push_str(optional),
                Err(error) => {
                    debug!(%error, optional, "the server does not support an optional setting; continuing without it");
                    session.client.batch_execute("ROLLBACK").await.map_err(|error| unreachable(address, &error))?;
                }
            }
        }
        Ok(session)
    }

    /// Returns whether the connection is closed or broken, and must not be used again.
    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed() || self.broken.load(Ordering::Acquire)
    }

    /// Marks the connection as broken, so that it is not used again. The socket may still be open, but the server is
    /// not in the expected state.
    pub(super) fn mark_broken(&self) {
        self.broken.store(true, Ordering::Release);
    }

    /// Begins a transaction and records the process ID of its backend.
    pub(super) async fn begin(&self) -> Result<(), tokio_postgres::Error> {
        self.begin_with("").await
    }

    /// Begins a transaction with the extra `settings`, and records the process ID of its backend.
    pub(super) async fn begin_with(&self, settings: &str) -> Result<(), tokio_postgres::Error> {
        let messages = self.client.simple_query(&format!("{} {settings} SELECT pg_backend_pid()", self.begin)).await?;
        let pid = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
            _ => None,
        });
        self.backend.set_pid(pid.unwrap_or(0));
        Ok(())
    }

    /// Rolls back the transaction. A failure is ignored, because it means that the connection is closed, which the next
    /// use of the connection will detect.
    pub(super) async fn roll_back(&self) {
        let _closed = self.client.batch_execute("ROLLBACK").await;
        self.backend.clear();
    }

    /// Runs statements in a transaction of their own. They are sent as one message, so that this process cannot freeze
    /// while it holds their locks.
    pub(super) async fn execute(&self, statements: &str) -> Result<(), tokio_postgres::Error> {
        let done = self.client.batch_execute(&format!("{} {statements}; COMMIT", self.begin)).await;
        if done.is_err() {
            self.roll_back().await;
        }
        done
    }

    /// Runs one statement in its own transaction, in one round trip.
    pub(super) async fn query(&self, sql: &str, values: &Values<'_>) -> Result<Vec<Row>, tokio_postgres::Error> {
        self.query_with("", sql, values).await
    }

    /// Runs one statement in its own transaction, with the extra `settings` applied.
    pub(super) async fn query_with(
        &self,
        settings: &str,
        sql: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let commit = self.client.batch_execute("COMMIT");
        let (begun, rows, ended) = join3(self.begin_with(settings), self.client.query_typed(sql, values), commit).await;
        self.backend.clear();
        begun?;
        let rows = rows?;
        ended.map(|()| rows)
    }

    /// Like [`Session::query_with`], for a statement that must find its rows through an index.
    pub(super) async fn query_by_index(
        &self,
        settings: &str,
        sql: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        self.query_with(&format!("{settings} {BY_INDEX_SQL} {NO_JIT_SQL}"), sql, values).await
    }

    /// Runs a query for each value of its text parameter `$1`. The queries form one statement, because planning a
    /// catalog query takes ten times as long as running it. Each row has one more column at its end.
    pub(super) async fn query_each(&self, sql: &str, values: &[&str]) -> Result<Vec<Vec<Row>>, tokio_postgres::Error> {
        if values.is_empty() {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT found.*, given.at FROM unnest($1) WITH ORDINALITY AS given(value, at), LATERAL ({}) AS found",
            sql.replace("$1", "given.value")
        );
        let mut results = vec![Vec::new(); values.len()];
        for row in self.query_with(NO_JIT_SQL, &sql, &[(&values, Type::TEXT_ARRAY)]).await? {
            results[row.get::<_, i64>(row.len() - 1) as usize - 1].push(row);
        }
        Ok(results)
    }
}

/// Statement parameters with their types, so that the statement need not be prepared.
pub(super) type Values<'v> = [(&'v (dyn ToSql + Sync), Type)];

impl Drop for Session {
    fn drop(&mut self) {
        self.backend.clear();
        if let Some(driver) = &self.driver {
            driver.abort();
        }
    }
}

impl Connection for Session {
    fn server_limit(&self) -> Option<usize> {
        self.max_connections
    }

    fn is_usable(&self) -> bool {
        !self.is_closed()
    }

    /// Lets the driver end the session properly once the client is dropped, so that the server logs no error.
    fn close(mut self: Box<Self>) {
        drop(self.driver.take());
    }
}

/// Returns the application name for a connection, truncated to the server's limit of 63 bytes. Only writer connections
/// get the prefix `tenure/`. The prefix marks the backends that may be terminated if they block a claim.
fn name_for(application_name: &str, purpose: Purpose) -> String {
    let name = match purpose {
        Purpose::Write => application_name.to_owned(),
        Purpose::Claim => format!("tenure-claims{}", application_name.trim_start_matches("tenure")),
        Purpose::Auxiliary => format!("tenure-looks{}", application_name.trim_start_matches("tenure")),
        Purpose::Read => format!("tenure-reads{}", application_name.trim_start_matches("tenure")),
    };
    name.chars().take(63).collect()
}

/// Builds the [`Reason`] that a flow reports when its sink is unreachable.
pub(super) fn unreachable(address: &Address, error: &tokio_postgres::Error) -> Reason {
    Reason::new(Code::SinkUnreachable, format!("postgres {address}: {}", error_message(error)))
}
