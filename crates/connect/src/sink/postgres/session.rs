//! One connection to the server, and the transactions on it.
//!
//! Between it and the server there may be a pooler that gives each transaction to another of the server's
//! processes. So nothing outlives a transaction: no setting, no prepared statement, no lock; and who serves
//! it is asked each time.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI32, Ordering},
    },
};

use futures_util::future::join3;
use tenure_core::flow::{Reason, reason::Code};
use tokio::task::AbortHandle;
use tokio_postgres::{
    Client, Row, SimpleQueryMessage,
    types::{ToSql, Type},
};
use tracing::debug;

use super::{
    address::{Address, Need},
    sqlstate::remedy,
};

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// Batches. May be ended by a claim that it stands in the way of.
    Write,
    /// Claims.
    Claim,
    /// Looks, and clearing the way.
    Aside,
}

/// A client that is frozen within a transaction is ended by the server after two seconds; one that is gone
/// is noticed. A server that is slow may work on a batch for minutes.
const WRITER: &str = "SET LOCAL idle_in_transaction_session_timeout = '2s'; SET LOCAL statement_timeout = '10min';
    SET LOCAL lock_timeout = '4s';";
/// Above the two seconds after which the server ends a frozen writer that we may not end.
const CLAIMER: &str = "SET LOCAL lock_timeout = '2500ms'; SET LOCAL statement_timeout = '10s';";
const ASIDE: &str = "SET LOCAL statement_timeout = '2s';";
/// At other levels a fence that moved on is a serialisation failure; at this one it is seen.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;";
/// A commit counts when it is durable, whatever this user's default is; stronger defaults stay.
const DURABLE: &str = "SELECT set_config('synchronous_commit', 'on', true)
    WHERE current_setting('synchronous_commit') IN ('off', 'local', 'remote_write');";
/// Not known to every version and platform.
const OPTIONAL: [&str; 2] =
    ["SET LOCAL tcp_user_timeout = '5s';", "SET LOCAL client_connection_check_interval = '1s';"];

/// A live connection. Dropping it closes the socket at once.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) backend: Backend,
    driver: AbortHandle,
    spoiled: AtomicBool,
    /// True if the database can hold any text.
    pub(super) holds_unicode: bool,
    /// How its transactions begin, without the last statement.
    begin: String,
}

/// The server's process that serves a session's transaction.
#[derive(Clone)]
pub(super) struct Backend {
    pid: Arc<AtomicI32>,
    own: Arc<OwnPids>,
}

/// The backends that serve this process now, so that it never ends its own.
#[derive(Default)]
pub(super) struct OwnPids(Mutex<BTreeMap<i32, usize>>);

impl OwnPids {
    pub(super) fn all(&self) -> Vec<i32> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }
}

impl Backend {
    /// Its process id; none while there is no transaction, or before the server has said who serves it.
    pub(super) fn pid(&self) -> Option<i32> {
        Some(self.pid.load(Ordering::Acquire)).filter(|pid| *pid != 0)
    }

    fn is(&self, pid: i32) {
        let mut own = self.own.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A pooler may have given it to another session of ours before this one took note of its end.
        if let Some(count) = own.get_mut(&self.pid.swap(pid, Ordering::AcqRel)) {
            *count -= 1;
        }
        own.retain(|_, count| *count > 0);
        if pid != 0 {
            *own.entry(pid).or_default() += 1;
        }
    }

    /// The transaction is over.
    pub(super) fn rests(&self) {
        self.is(0);
    }
}

impl Session {
    pub(super) async fn open(
        address: &Address,
        application_name: &str,
        purpose: Purpose,
        own: &Arc<OwnPids>,
    ) -> Result<Session, Reason> {
        let (client, driver) = address.connect(&name_for(application_name, purpose), Need::Write).await?;
        // From here on a failure closes the socket again.
        let backend = Backend { pid: Arc::default(), own: Arc::clone(own) };
        let (spoiled, begin) = (AtomicBool::new(false), BEGIN.to_owned());
        let mut session = Session { client, backend, driver, spoiled, holds_unicode: true, begin };
        let encoding = session.client.simple_query("SHOW server_encoding").await;
        let encoding = encoding.map_err(|error| unreachable(address, &error))?;
        session.holds_unicode =
            encoding.iter().any(|m| matches!(m, SimpleQueryMessage::Row(row) if row.get(0) == Some("UTF8")));
        session.begin.push_str(match purpose {
            Purpose::Write => WRITER,
            Purpose::Claim => CLAIMER,
            Purpose::Aside => ASIDE,
        });
        session.begin.push_str(DURABLE);
        for optional in OPTIONAL {
            match session.client.batch_execute(&format!("BEGIN; {optional} ROLLBACK")).await {
                Ok(()) => session.begin.push_str(optional),
                Err(error) => {
                    debug!(%error, optional, "the server does not know this setting");
                    session.client.batch_execute("ROLLBACK").await.map_err(|error| unreachable(address, &error))?;
                }
            }
        }
        Ok(session)
    }

    /// True if nothing more should be sent through it.
    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed() || self.spoiled.load(Ordering::Acquire)
    }

    /// It may stand, but what is at its other end is not what it should be.
    pub(super) fn spoil(&self) {
        self.spoiled.store(true, Ordering::Release);
    }

    /// Begins a transaction and learns who serves it.
    pub(super) async fn begin(&self) -> Result<(), tokio_postgres::Error> {
        self.begin_with("").await
    }

    /// The same under further settings.
    pub(super) async fn begin_with(&self, settings: &str) -> Result<(), tokio_postgres::Error> {
        let said = self.client.simple_query(&format!("{} {settings} SELECT pg_backend_pid()", self.begin)).await?;
        let pid = said.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
            _ => None,
        });
        self.backend.is(pid.unwrap_or(0));
        Ok(())
    }

    /// If even that fails, the connection is gone, and the next attempt finds out.
    pub(super) async fn roll_back(&self) {
        let _closed = self.client.batch_execute("ROLLBACK").await;
        self.backend.rests();
    }

    /// One statement in a transaction of its own, in one round trip.
    pub(super) async fn query(&self, sql: &str, values: &Values<'_>) -> Result<Vec<Row>, tokio_postgres::Error> {
        self.query_with("", sql, values).await
    }

    /// The same under further settings.
    pub(super) async fn query_with(
        &self,
        settings: &str,
        sql: &str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let commit = self.client.batch_execute("COMMIT");
        let (begun, rows, ended) = join3(self.begin_with(settings), self.client.query_typed(sql, values), commit).await;
        self.backend.rests();
        begun?;
        let rows = rows?;
        ended.map(|()| rows)
    }
}

/// Values with their types, so that no statement has to be prepared.
pub(super) type Values<'v> = [(&'v (dyn ToSql + Sync), Type)];

impl Drop for Session {
    fn drop(&mut self) {
        self.backend.rests();
        self.driver.abort();
    }
}

/// Only writers carry the name that a claim looks for when something stands in its way. The server
/// keeps 63 bytes.
fn name_for(application_name: &str, purpose: Purpose) -> String {
    let name = match purpose {
        Purpose::Write => application_name.to_owned(),
        Purpose::Claim => format!("tenure-claims{}", application_name.trim_start_matches("tenure")),
        Purpose::Aside => format!("tenure-looks{}", application_name.trim_start_matches("tenure")),
    };
    name.chars().take(63).collect()
}

/// What to tell a flow whose sink cannot be reached.
pub(super) fn unreachable(address: &Address, error: &tokio_postgres::Error) -> Reason {
    Reason::new(Code::SinkUnreachable, format!("postgres {address}: {}", spoken(error)))
}

/// What is wrong and, where somebody knows it, what to do. The library's errors hide the interesting part
/// in their source.
pub(super) fn spoken(error: &tokio_postgres::Error) -> String {
    use std::error::Error as _;
    let Some(db) = error.as_db_error() else {
        return error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
    };
    let mut said = format!("{} ({})", db.message(), db.code().code());
    if let Some(more) = db.hint().or_else(|| remedy(db)) {
        // Writing to a String cannot fail.
        let _infallible = write!(said, "; {}", more.trim_end_matches('.'));
    }
    said
}
