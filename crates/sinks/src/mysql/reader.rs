//! A read-only connection, for `tenure verify` and for catalogs.

use std::{fmt, time::Duration};

use mysql_async::prelude::Queryable as _;
use tenure_document::flow::{Reason, reason::Code, spec::Secret};
use tenure_system::secret;

use super::{
    address::Address,
    error::{SqlError, or_empty},
    pool::reason,
    session::{MySqlRow, Session},
    sql::table_name,
};

/// A connection whose queries all see one snapshot. It is to a replica only if no listed primary can be reached.
pub struct MySqlReader {
    address: Address,
    session: Session,
    timeout: Duration,
}

impl MySqlReader {
    /// Connects and takes the snapshot. `timeout` applies to each query.
    ///
    /// # Errors
    /// Fails if the secret cannot be read, or the server cannot be reached.
    pub async fn open(url: &Secret, application_name: &str, timeout: Duration) -> Result<MySqlReader, Reason> {
        let address = Address::parse(&secret::resolve_async(url).await?, application_name);
        let address = address.map_err(|why| Reason::new(Code::SinkRefuses, why))?;
        // A former primary may still respond, but no longer receives new rows.
        let has_choice = address.hosts.len() > 1;
        let session = match Session::connect(&address, 0, has_choice).await {
            Err(_) if has_choice => Session::connect(&address, 0, false).await,
            session => session,
        };
        let session = session.map_err(|error| reason(&address, &error))?;
        let limit = if session.is_mariadb {
            format!("max_statement_time = {}", timeout.as_secs_f64())
        } else {
            format!("max_execution_time = {}", timeout.as_millis())
        };
        let setup = [
            &*format!(
                "SET SESSION {limit}, lock_wait_timeout = {0}, wait_timeout = {0}",
                timeout.as_secs().clamp(10, 3600)
            ),
            "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY",
        ]
        .map(str::to_owned);
        let mut reader = MySqlReader { address, session, timeout };
        in_time(&reader.address, timeout, reader.session.run(&setup)).await?;
        Ok(reader)
    }

    /// Returns the names of a table's columns. The list is empty if the table does not exist.
    ///
    /// # Errors
    /// Fails if the server returns an error or does not respond in time.
    pub async fn columns(&mut self, table: &str) -> Result<Vec<String>, Reason> {
        let query = async { or_empty(self.session.run(&[format!("SHOW COLUMNS FROM {}", table_name(table))]).await) };
        let replies = in_time(&self.address, self.timeout, query).await?;
        Ok(replies.iter().flat_map(|reply| &reply.rows).filter_map(|row| row.text(0)).collect())
    }

    /// Runs a single query, and passes each row to `take` as it arrives.
    ///
    /// # Errors
    /// Fails if the query or `take` fails. The reader must then be dropped.
    pub async fn each<E: ToString>(
        &mut self,
        query: &str,
        mut take: impl FnMut(MySqlRow) -> Result<(), E>,
    ) -> Result<(), Reason> {
        let connection = &mut self.session.connection;
        let read = async {
            // Only a single statement can be prepared, so no second statement can end the read-only transaction.
            connection.prep(query).await?;
            let mut rows = connection.query_iter(query).await?;
            while let Some(row) = rows.next().await? {
                take(MySqlRow(row)).map_err(|error| SqlError::refused(error.to_string()))?;
            }
            Ok(rows.drop_result().await?)
        };
        in_time(&self.address, self.timeout, read).await
    }
}

async fn in_time<T>(
    address: &Address,
    timeout: Duration,
    query: impl Future<Output = Result<T, SqlError>>,
) -> Result<T, Reason> {
    let late = |_| Err(SqlError::refused(format!("the query timed out after {timeout:?}")));
    tokio::time::timeout(timeout, query).await.unwrap_or_else(late).map_err(|error| reason(address, &error))
}

/// Shows the hosts and the database, without the login.
impl fmt::Display for MySqlReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}
