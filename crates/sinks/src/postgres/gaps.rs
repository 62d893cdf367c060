//! The table `tenure_gaps`, and the statements that create, read and write it.
//!
//! The table is created apart from Tenure's other tables, because flows must run even if their role may not create it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_connector::sink::ledger::LedgerError;
use tenure_document::id::FlowId;
use tenure_flow_rules::gap::{Gap, MAX_GAPS_PER_FLOW, SinkTime};
use tenure_postgres::{
    error::error_message,
    sqlstate::{ErrorClass, error_class},
};
use tokio_postgres::{
    Error, Row,
    error::SqlState,
    types::{ToSql, Type},
};

use super::{
    rejected::storable,
    session::{Session, Values, unreachable},
    shared::Shared,
    sql::sink_time,
};
use crate::own_tables::{
    OwnRow as _,
    gaps::{COLUMNS, GapField, KEY_COLUMNS, NEWEST_FIRST, OLDEST_FIRST, column_list, read},
};

/// Tells the user how to create the table and to grant its privileges.
const REMEDY: &str = "run the SQL from `tenure schema sink postgres`";

/// Key of the advisory lock that is held while the table is created. It differs from the key for the other tables, so
/// that the ledger and the claims never wait for each other.
const CREATION_LOCK: i64 = 0x7465_6e75_7265_0067;

pub(super) const TABLE: &str = r#"
CREATE TABLE IF NOT EXISTS tenure_gaps (
    flow text COLLATE "C" NOT NULL,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL,
    seq bigint NOT NULL, part bigint NOT NULL,
    kind text NOT NULL, reason text NOT NULL, detail text NOT NULL, last_error text,
    started_at timestamptz NOT NULL, is_start_exact boolean NOT NULL,
    ended_at timestamptz, last_commit_at timestamptz,
    position_before text, position_after text, records text, missing bigint,
    PRIMARY KEY (flow, lineage, epoch, attempt, seq, part)
);
"#;
pub(super) const COMMENT: &str = "COMMENT ON TABLE tenure_gaps IS \
    'Interruptions of Tenure flows: the newest 1,000 per flow. Safe to read and to empty.';";

/// Settings for the statements that run on the connection for claims.
///
/// The timeouts are short, because claims wait for these statements. For the same reason, a commit does not wait for a
/// standby. The idle timeout releases the row locks of a node that freezes before it sends `COMMIT`.
const LEDGER_SETTINGS: &str = "SET LOCAL lock_timeout = '100ms'; SET LOCAL statement_timeout = '2s';
    SET LOCAL idle_in_transaction_session_timeout = '5s'; SET LOCAL synchronous_commit = local;";

/// Query for whether the table exists, whether the role may use or create it, and the role's name.
const SELECT_ACCESS: &str = "SELECT gaps IS NOT NULL, coalesce(CASE
        WHEN gaps IS NULL THEN has_schema_privilege(current_schema()::text, 'CREATE')
        ELSE has_table_privilege(gaps, 'SELECT') AND has_table_privilege(gaps, 'INSERT')
         AND has_table_privilege(gaps, 'UPDATE') AND has_table_privilege(gaps, 'DELETE') END, false), current_user::text
    FROM (SELECT to_regclass('tenure_gaps') AS gaps) AS tables";

/// Returns whether the table exists.
///
/// # Errors
/// Returns [`LedgerError::Unavailable`] if the role may not create the missing table, or may not use the existing one.
pub(super) async fn exists(shared: &Shared, session: &Session) -> Result<bool, LedgerError> {
    let rows = query(shared, session, SELECT_ACCESS, &[]).await?;
    let Some(row) = rows.first() else { return Ok(false) };
    let (exists, is_allowed, role): (bool, bool, &str) = (row.get(0), row.get(1), row.get(2));
    let problem = match (exists, is_allowed) {
        (_, true) => return Ok(exists),
        (false, false) => format!(
            "the table tenure_gaps does not exist, and the role {role} may not create it; create the table as another \
             role, or grant CREATE on the schema"
        ),
        (true, false) => format!(
            "the role {role} lacks privileges on the table tenure_gaps; grant it SELECT, INSERT, UPDATE and DELETE"
        ),
    };
    Err(unavailable(shared, &problem))
}

/// Creates the table if it is missing.
async fn ensure(shared: &Shared, session: &Session) -> Result<(), LedgerError> {
    if exists(shared, session).await? {
        return Ok(());
    }
    let sql = format!(
        "BEGIN READ WRITE; {LEDGER_SETTINGS} SELECT pg_advisory_xact_lock({CREATION_LOCK}); {TABLE} {COMMENT} COMMIT"
    );
    let Err(error) = session.client.batch_execute(&sql).await else { return Ok(()) };
    session.roll_back().await;
    let error = ledger_error(shared, session, &error);
    // An operator, or a node with another role, may have created the table in the meantime.
    if !session.is_closed() && exists(shared, session).await? { Ok(()) } else { Err(error) }
}

/// Creates the table if it is missing. Returns the server's time, and the newest gap of each flow that has one.
pub(super) async fn latest(
    shared: &Shared,
    session: &Session,
    flows: &[FlowId],
) -> Result<(SinkTime, Vec<Gap>), LedgerError> {
    ensure(shared, session).await?;
    let columns = column_list(str::to_owned);
    // The outer join returns a row with the time even if no flow has a gap.
    let sql = format!(
        "SELECT newest.*, clock_timestamp() AS now FROM (SELECT) AS one LEFT JOIN (
            SELECT g.* FROM unnest($1::text[]) AS f(id), LATERAL (
                SELECT {columns} FROM tenure_gaps WHERE flow = f.id ORDER BY {NEWEST_FIRST} LIMIT 1) g) newest ON true"
    );
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let rows = query(shared, session, &sql, &[(&ids, Type::TEXT_ARRAY)]).await?;
    let now = rows.last().map_or(0, |row| sink_time(row.get("now")));
    Ok((now, parse_all(shared, &rows)?))
}

/// Inserts or replaces the gaps in one transaction. Returns the flows that have more gaps than before.
pub(super) async fn upsert(shared: &Shared, session: &Session, gaps: &[Gap]) -> Result<Vec<String>, LedgerError> {
    let (columns, arrays) =
        (column_list(str::to_owned), Vec::from_iter((1..=COLUMNS.len()).map(|at| format!("${at}"))));
    let changes = Vec::from_iter(COLUMNS[KEY_COLUMNS..].iter().map(|(name, _)| format!("{name} = excluded.{name}")));
    // `xmax` is 0 in an inserted row, but not in an updated one.
    let sql = format!(
        "INSERT INTO tenure_gaps ({columns}) SELECT * FROM unnest({})
         ON CONFLICT (flow, {OLDEST_FIRST}) DO UPDATE SET {}
          WHERE tenure_gaps.ended_at IS NULL OR excluded.ended_at IS NOT NULL
         RETURNING flow::text, xmax = 0",
        arrays.join(", "),
        changes.join(", ")
    );
    let arrays = COLUMNS.map(|(_, field)| match field {
        GapField::Text(of) => {
            (array(gaps, |gap| of(gap).map(|text| storable(&text, session.holds_unicode))), Type::TEXT_ARRAY)
        }
        GapField::Integer(of) => (array(gaps, of), Type::INT8_ARRAY),
        GapField::Time(of) => (array(gaps, |gap| of(gap).map(system_time)), Type::TIMESTAMPTZ_ARRAY),
        GapField::Flag(of) => (array(gaps, of), Type::BOOL_ARRAY),
    });
    let values = arrays.each_ref().map(|(array, of)| (&**array as &(dyn ToSql + Sync), of.clone()));
    let rows = query(shared, session, &sql, &values).await?;
    let mut grown: Vec<String> = rows.iter().filter(|row| row.get(1)).map(|row| row.get(0)).collect();
    grown.dedup();
    Ok(grown)
}

/// Deletes the gaps of each flow that are older than its newest [`MAX_GAPS_PER_FLOW`].
pub(super) async fn trim(shared: &Shared, session: &Session, flows: &[String]) -> Result<(), LedgerError> {
    // The index alone is enough to find the newest gap to delete, so the rows that are kept need not be read.
    let sql = format!(
        "DELETE FROM tenure_gaps WHERE ctid = ANY (ARRAY(
            SELECT surplus.place FROM unnest($1::text[]) AS f(id),
                LATERAL (SELECT lineage, epoch, attempt, seq, part FROM tenure_gaps WHERE flow = f.id
                          ORDER BY {NEWEST_FIRST} OFFSET {MAX_GAPS_PER_FLOW} LIMIT 1) edge,
                LATERAL (SELECT g.ctid AS place FROM tenure_gaps g WHERE g.flow = f.id
                            AND (g.lineage, g.epoch, g.attempt, g.seq, g.part)
                             <= (edge.lineage, edge.epoch, edge.attempt, edge.seq, edge.part) OFFSET 0) surplus))"
    );
    query(shared, session, &sql, &[(&flows, Type::TEXT_ARRAY)]).await.map(drop)
}

async fn query(shared: &Shared, session: &Session, sql: &str, values: &Values<'_>) -> Result<Vec<Row>, LedgerError> {
    let rows = session.query_by_index(LEDGER_SETTINGS, sql, values).await;
    rows.map_err(|error| ledger_error(shared, session, &error))
}

/// Classifies the error of a statement on `tenure_gaps`. Marks the connection as broken if it must not be used again.
pub(super) fn ledger_error(shared: &Shared, session: &Session, error: &Error) -> LedgerError {
    let failed = || LedgerError::Failed(shared.sink_error(&format!("tenure_gaps: {}", error_message(error))));
    match error_class(error) {
        ErrorClass::Lost | ErrorClass::Server => {
            session.mark_broken();
            LedgerError::Failed(unreachable(&shared.address, error))
        }
        ErrorClass::Blocked => failed(),
        // The table has just been dropped, and the retry creates it again.
        _ if error.code() == Some(&SqlState::UNDEFINED_TABLE) => failed(),
        ErrorClass::Row | ErrorClass::Flow | ErrorClass::Table => {
            unusable(shared, error.as_db_error().map_or("", |db| db.message()))
        }
    }
}

fn unusable(shared: &Shared, cause: &str) -> LedgerError {
    let remedy = "check the table's definition and privileges";
    unavailable(shared, &format!("cannot use the table tenure_gaps ({cause}); {remedy}"))
}

fn unavailable(shared: &Shared, problem: &str) -> LedgerError {
    LedgerError::Unavailable(shared.sink_error(&format!("{problem} ({REMEDY})")).detail)
}

/// Parses rows that start with [`column_list`]. Rows without a flow are skipped. Fails if a column has the wrong type,
/// which is possible because an operator may have created the table.
pub(super) fn parse_all(shared: &Shared, rows: &[Row]) -> Result<Vec<Gap>, LedgerError> {
    if let Some(row) = rows.iter().find(|row| row.flow_at(0).is_some()) {
        let has_type = |(at, (_, field)): (usize, (&str, GapField))| match field {
            GapField::Text(_) => row.try_get::<_, Option<&str>>(at).map(drop),
            GapField::Integer(_) => row.try_get::<_, Option<i64>>(at).map(drop),
            GapField::Time(_) => row.try_get::<_, Option<SystemTime>>(at).map(drop),
            GapField::Flag(_) => row.try_get::<_, Option<bool>>(at).map(drop),
        };
        COLUMNS.into_iter().enumerate().try_for_each(has_type).map_err(|it| unusable(shared, &error_message(&it)))?;
    }
    Ok(rows.iter().filter_map(read).collect())
}

fn array<T: ToSql + Send + Sync + 'static>(gaps: &[Gap], of: impl Fn(&Gap) -> T) -> Box<dyn ToSql + Send + Sync> {
    Box::new(Vec::from_iter(gaps.iter().map(of)))
}

fn system_time(time: SinkTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(time.max(0) as u64)
}
