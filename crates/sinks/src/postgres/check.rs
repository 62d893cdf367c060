//! Checks that this node could write a flow's table, without writing anything.

use std::sync::Arc;

use tenure_document::flow::Reason;
use tokio::sync::Mutex;
use tokio_postgres::types::Type;

use super::{
    PostgresHub,
    session::{Purpose, Session, unreachable},
};
use crate::budget::{Lease, Usage};

/// A new connection, on which concurrent checks take turns.
pub(super) type CheckSession = Arc<Mutex<Lease<Session>>>;

/// Query that returns, for each table, the reason why it cannot be written, or NULL. A table that does not exist yet
/// passes, because the claim creates it.
const OBSTACLE: &str = "SELECT CASE
    WHEN current_setting('transaction_read_only')::boolean THEN 'the server is a standby, or the role is read-only'
    WHEN fence IS NULL THEN 'the database has no table tenure_flow_fence'
    WHEN NOT (has_any_column_privilege(fence, 'SELECT') AND has_any_column_privilege(fence, 'INSERT')
              AND has_any_column_privilege(fence, 'UPDATE'))
        THEN format('the role %s lacks SELECT, INSERT or UPDATE on tenure_flow_fence', current_user)
    WHEN NOT has_any_column_privilege(target, 'INSERT') THEN format('the role %s lacks INSERT on %s', current_user, target)
    END FROM (SELECT to_regclass('tenure_flow_fence') AS fence, to_regclass(name) AS target
                FROM unnest($1::text[]) AS name) AS tables";

impl PostgresHub {
    /// Checks that this node could write `tables`. The check logs in again, because an open connection does not show
    /// whether the server still accepts the login.
    pub(super) async fn check(&self, tables: &[&str]) -> Result<(), Reason> {
        let shared = Arc::clone(&self.shared);
        let login = Box::pin(async move {
            shared.connect(Purpose::Auxiliary, Usage::CHECK).await.map(|session| Arc::new(Mutex::new(session)))
        });
        let session = self.check_login.join_or(login).await?;
        let rows = session.lock().await.query(OBSTACLE, &[(&tables, Type::TEXT_ARRAY)]).await;
        if let Some(last) = Arc::into_inner(session) {
            last.into_inner().release();
        }
        let rows = rows.map_err(|error| unreachable(&self.shared.address, &error))?;
        let obstacle: Option<String> = rows.iter().find_map(|row| row.get(0));
        obstacle.map_or(Ok(()), |obstacle| Err(self.shared.sink_error(&obstacle)))
    }
}
