//! Finds out which columns a user's table has, and adds missing ones.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_document::flow::Reason;

use super::{
    error::{ErrorClass, NO_SUCH_DATABASE, NO_SUCH_TABLE, SqlError, TABLE_ACCESS_DENIED},
    pool::Pool,
    sql::table_name,
    table::{definition, show_create},
};
use crate::{
    column_adder::{AlterError, TableAlterer},
    wanted_table::{AlterObstacle, FoundTable, WantedColumn, WantedTable},
};

/// The `lock_wait_timeout` of every connection. MySQL allows no shorter one.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes the table, which is named as in a document.
pub(super) async fn find_table(pool: &Pool, name: &str) -> Result<FoundTable, SqlError> {
    let replies = match pool.run(&[show_create(name), format!("SHOW COLUMNS FROM {}", table_name(name))]).await {
        // The server does not reveal whether a table exists to a user who has no privilege on it.
        Err(error) if [NO_SUCH_TABLE, NO_SUCH_DATABASE, TABLE_ACCESS_DENIED].contains(&error.code) => {
            return Ok(FoundTable::Absent { can_create: error.code == NO_SUCH_TABLE });
        }
        replies => replies?,
    };
    Ok(FoundTable::Present {
        columns: replies[1].rows.iter().filter_map(|row| row.text(0)).collect(),
        implicit: &[],
        obstacle: definition(name, &replies[0]).err().map(|error| AlterObstacle::Unusable(error.message)),
    })
}

impl TableAlterer for Pool {
    fn min_lock_timeout(&self) -> Duration {
        LOCK_TIMEOUT
    }

    fn find_table<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<FoundTable, Reason>> {
        Box::pin(async move { find_table(self, name).await.map_err(|error| self.reason(&error)) })
    }

    fn add_columns<'a>(
        &'a self,
        table: &'a WantedTable,
        columns: &'a [&'a WantedColumn],
        _lock_timeout: Duration,
    ) -> BoxFuture<'a, Result<(), AlterError>> {
        // Any other algorithm rebuilds the table. Even an online rebuild can fill the disk and delay the replicas, and
        // a lock timeout at its end would discard all of its work.
        let statement = format!("{}, ALGORITHM=INSTANT", table.alter_statement(columns));
        Box::pin(async move {
            self.query(statement).await.map(drop).map_err(|error| match error.class {
                ErrorClass::Locked => AlterError::Locked,
                ErrorClass::Unavailable => AlterError::Unreachable(self.reason(&error)),
                ErrorClass::Row | ErrorClass::Refused | ErrorClass::Other => AlterError::Refused(error.message),
            })
        })
    }
}
