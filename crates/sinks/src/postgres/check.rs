//! Checks that this node could write a flow's table, without writing anything.

use tenure_core::flow::Reason;
use tokio::sync::oneshot;
use tokio_postgres::types::Type;

use super::{
    PostgresHub,
    session::{Session, unreachable},
    shared::Shared,
};

/// Query that returns the reason why the table cannot be written, or NULL. A table that does not exist yet passes,
/// because the claim creates it.
const OBSTACLE: &str = "SELECT CASE
    WHEN current_setting('transaction_read_only')::boolean THEN 'the server is a standby, or the role is read-only'
    WHEN fence IS NULL THEN 'the database has no table tenure_flow_fence'
    WHEN NOT (has_any_column_privilege(fence, 'SELECT') AND has_any_column_privilege(fence, 'INSERT')
              AND has_any_column_privilege(fence, 'UPDATE'))
        THEN format('the role %s lacks SELECT, INSERT or UPDATE on tenure_flow_fence', current_user)
    WHEN NOT has_any_column_privilege(target, 'INSERT') THEN format('the role %s lacks INSERT on %s', current_user, target)
    END FROM (SELECT to_regclass('tenure_flow_fence') AS fence, to_regclass($1) AS target) AS tables";

/// A request to check that a table can be written. The check runs on the database connection that flows use to claim
/// their fences. The request is dropped if that connection is not open.
pub(super) struct CheckRequest {
    /// The table's quoted name.
    pub(super) table: String,
    pub(super) reply: oneshot::Sender<Result<(), Reason>>,
}

impl PostgresHub {
    /// Checks that this node could write `table`. The check first tries to open a new connection. If that fails, it
    /// falls back to the open connection that flows use to claim their fences.
    ///
    /// The fallback is valid because a node that is already logged in can still run flows when new logins fail, for
    /// example after a password rotation.
    pub(super) async fn check(&self, table: &str) -> Result<(), Reason> {
        let no_login = match self.shared.check(table).await {
            Ok(checked) => return checked,
            Err(no_login) => no_login,
        };
        let (reply, result) = oneshot::channel();
        drop(self.checks.send(CheckRequest { table: table.to_owned(), reply }));
        result.await.unwrap_or(Err(no_login))
    }
}

pub(super) async fn check_on(session: &Session, shared: &Shared, table: &str) -> Result<(), Reason> {
    let rows = session.query(OBSTACLE, &[(&table, Type::TEXT)]).await;
    let rows = rows.map_err(|error| unreachable(&shared.address, &error))?;
    let obstacle: Option<String> = rows.first().and_then(|row| row.get(0));
    obstacle.map_or(Ok(()), |obstacle| Err(shared.sink_error(&obstacle)))
}

impl Shared {
    /// Checks that `table` is writable, using the auxiliary connection. Returns `Err` if the login fails, and
    /// `Ok(Err(_))` if the check fails.
    async fn check(&self, table: &str) -> Result<Result<(), Reason>, Reason> {
        let mut auxiliary = self.auxiliary.lock().await;
        self.opened(&mut auxiliary).await?;
        // The connection is kept only if the check passes, so that a hung connection is not reused.
        let session = auxiliary.take().ok_or_else(|| self.reason("not connected"))?;
        Ok(check_on(&session, self, table).await.inspect(|()| *auxiliary = Some(session)))
    }
}
