//! Checks that this node could write a flow's table, without writing anything.

use tenure_core::flow::Reason;
use tokio_postgres::types::Type;

use super::{
    PostgresHub,
    session::{Purpose, unreachable},
};
use crate::budget::Usage;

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

impl PostgresHub {
    /// Checks that this node could write `table`. The check logs in again, because an open connection does not show
    /// whether the server still accepts the login.
    pub(super) async fn check(&self, table: &str) -> Result<(), Reason> {
        let _exclusive = self.checking.lock().await;
        let session = self.shared.connect(Purpose::Auxiliary, Usage::CHECK).await?;
        let rows = session.query(OBSTACLE, &[(&table, Type::TEXT)]).await;
        session.release();
        let rows = rows.map_err(|error| unreachable(&self.shared.address, &error))?;
        let obstacle: Option<String> = rows.first().and_then(|row| row.get(0));
        obstacle.map_or(Ok(()), |obstacle| Err(self.shared.sink_error(&obstacle)))
    }
}
