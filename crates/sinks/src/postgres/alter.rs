//! Finds out which columns the users' tables have, and adds missing ones.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_document::flow::Reason;
use tenure_postgres::{
    error::error_message,
    sqlstate::{ErrorClass, error_class},
};
use tokio_postgres::{Row, types::Type};

use super::{
    session::{Purpose, Session, unreachable},
    shared::{FOR_ALTERS, Shared},
    sql::quoted,
    table::other_spelling,
};
use crate::{
    column_adder::{AlterError, TableAlterer},
    wanted_table::{AlterObstacle, FoundTable, WantedColumn, WantedTable},
};

/// The lock timeout of the first attempt. It is below that of a transaction with several tables.
const MIN_LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// Query for the first of the types `$1` that is a domain.
const FIND_DOMAIN: &str = "SELECT w.name FROM unnest($1::text[]) AS w(name)
    JOIN pg_type t ON t.oid = to_regtype(w.name) WHERE t.typtype = 'd' LIMIT 1";

/// Describes the tables, which are named as in a document. Takes no lock on them, and needs no privilege.
pub(super) async fn find_tables(
    shared: &Shared,
    session: &Session,
    names: &[String],
) -> Result<Vec<FoundTable>, Reason> {
    // `to_regclass` raises an error for a schema that the role may not use.
    let sql = format!(
        "SELECT c.relkind::text,
                ARRAY(SELECT a.attname::text FROM pg_attribute a
                       WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum),
                c.relispartition, pg_has_role(c.relowner, 'USAGE'),
                CASE WHEN c.oid IS NULL AND has_schema_privilege(s.oid, 'CREATE') THEN ({}) IS NULL ELSE false END
           FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS w(schema, name, at)
           LEFT JOIN pg_namespace s ON s.nspname = coalesce(nullif(w.schema, ''), current_schema())
                AND has_schema_privilege(s.oid, 'USAGE')
           LEFT JOIN pg_class c ON c.oid = CASE WHEN w.schema = '' THEN to_regclass(quote_ident(w.name))
                WHEN s.oid IS NOT NULL THEN to_regclass(format('%I.%I', w.schema, w.name)) END
          ORDER BY w.at",
        other_spelling("w.schema", "w.name")
    );
    let (schemas, tables): (Vec<&str>, Vec<&str>) =
        names.iter().map(|name| name.split_once('.').unwrap_or(("", name.as_str()))).unzip();
    match session.query(&sql, &[(&schemas, Type::TEXT_ARRAY), (&tables, Type::TEXT_ARRAY)]).await {
        Ok(rows) => Ok(rows.iter().map(found_table).collect()),
        Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server) => {
            session.mark_broken();
            Err(unreachable(&shared.address, &error))
        }
        Err(error) => Err(shared.sink_error(&format!("cannot read the tables' columns: {}", error_message(&error)))),
    }
}

/// Returns why a column of this type cannot be added. Returns `None` if the server cannot parse the type, because it
/// may end with a valid clause such as `collate`.
pub(super) async fn type_refusal(shared: &Shared, session: &Session, sql_type: &str) -> Result<Option<String>, Reason> {
    let sql = "SELECT typtype = 'd' FROM pg_type WHERE oid = to_regtype($1)";
    match session.query(sql, &[(&sql_type, Type::TEXT)]).await {
        Ok(rows) => Ok(match rows.first() {
            Some(row) => row.get::<_, bool>(0).then(|| domain_refusal(sql_type)),
            None => Some(format!("the type {sql_type} does not exist")),
        }),
        Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server) => {
            session.mark_broken();
            Err(unreachable(&shared.address, &error))
        }
        Err(_) => Ok(None),
    }
}

fn domain_refusal(domain: &str) -> String {
    format!("the type {domain} is a domain, for which PostgreSQL may lock and rewrite the entire table")
}

fn found_table(row: &Row) -> FoundTable {
    let Some(kind) = row.get::<_, Option<&str>>(0) else { return FoundTable::Absent { can_create: row.get(4) } };
    let (is_partition, is_owned): (bool, bool) = (row.get(2), row.get(3));
    let obstacle = match kind {
        "v" | "m" => Some(AlterObstacle::View),
        "f" => Some(AlterObstacle::Foreign),
        _ if is_partition => Some(AlterObstacle::Partition),
        _ if !is_owned => Some(AlterObstacle::NotOwner),
        _ => None,
    };
    FoundTable::Present { columns: row.get(1), implicit: &[], obstacle }
}

impl TableAlterer for Shared {
    fn min_lock_timeout(&self) -> Duration {
        MIN_LOCK_TIMEOUT
    }

    fn find_table<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<FoundTable, Reason>> {
        Box::pin(async move {
            let session = self.connect(Purpose::Claim, FOR_ALTERS).await?;
            let found = find_tables(self, &session, &[name.to_owned()]).await;
            session.release();
            found?.pop().ok_or_else(|| self.sink_error("the query for a table's columns returned no row"))
        })
    }

    fn add_columns<'a>(
        &'a self,
        table: &'a WantedTable,
        columns: &'a [&'a WantedColumn],
        lock_timeout: Duration,
    ) -> BoxFuture<'a, Result<(), AlterError>> {
        Box::pin(async move {
            let session = self.connect(Purpose::Claim, FOR_ALTERS).await.map_err(AlterError::Unreachable)?;
            let altered = alter(self, &session, table, columns, lock_timeout).await;
            session.release();
            altered
        })
    }
}

async fn alter(
    shared: &Shared,
    session: &Session,
    table: &WantedTable,
    columns: &[&WantedColumn],
    lock_timeout: Duration,
) -> Result<(), AlterError> {
    let failed = |error: tokio_postgres::Error| match error_class(&error) {
        ErrorClass::Blocked => AlterError::Locked,
        ErrorClass::Lost | ErrorClass::Server => {
            session.mark_broken();
            AlterError::Unreachable(unreachable(&shared.address, &error))
        }
        ErrorClass::Row | ErrorClass::Flow | ErrorClass::Table => AlterError::Refused(error_message(&error)),
    };
    let types: Vec<String> = columns.iter().filter_map(|column| column.nullable_type()).collect();
    let types: Vec<&str> = types.iter().filter_map(|sql_type| sql_type.split([' ', '(']).next()).collect();
    let domains = session.query(FIND_DOMAIN, &[(&types, Type::TEXT_ARRAY)]).await.map_err(failed)?;
    if let Some(domain) = domains.first().map(|row| row.get::<_, &str>(0)) {
        return Err(AlterError::Refused(domain_refusal(domain)));
    }
    // The first lock blocks neither readers nor writers, so it can have the session's longer timeout. That lets one
    // node at a time continue, and is long enough for PostgreSQL to cancel an autovacuum, which could take hours.
    let statements = format!(
        "LOCK TABLE {} IN SHARE UPDATE EXCLUSIVE MODE; SET LOCAL lock_timeout = '{}ms'; {}",
        Vec::from_iter(table.name.split('.').map(quoted)).join("."),
        lock_timeout.as_millis(),
        table.alter_statement(columns)
    );
    session.execute(&statements).await.map_err(failed)
}
