//! The table `tenure_usage` in PostgreSQL. See [`crate::usage_log`].
//!
//! The table is created apart from Tenure's other tables, because flows must run even if their role may not create it.

use tenure_connector::sink::{archive::DailyUsage, nonce_rng};
use tenure_document::flow::Reason;
use tenure_postgres::{
    error::error_message,
    sqlstate::{ErrorClass, error_class},
};
use tokio_postgres::{Error, error::SqlState, types::Type};
use tracing::{debug, warn};

use super::{
    session::{Purpose, Session, unreachable},
    shared::{Shared, for_writer},
    sql::{SCHEMA_LOCK, SCHEMA_LOCK_TIMEOUT_SQL},
};
use crate::usage_log::{MALFORMED, SELECT_UNFOLDED, UPKEEP_TIMEOUT, Upkeep, folded, sum, today};

/// Most rows exist for only a few seconds, so a row that fits in a page is stored as it is. Every role gets the
/// privileges that it has on the fence table. An existing table is not locked, because every commit writes to it.
pub(super) const TABLE: &str = r#"
DO $tenure$
DECLARE
    given record;
BEGIN
    IF to_regclass('tenure_usage') IS NOT NULL THEN RETURN; END IF;
    CREATE TABLE IF NOT EXISTS tenure_usage (
        id bigint PRIMARY KEY, day text COLLATE "C" NOT NULL, counts text NOT NULL
    ) WITH (toast_tuple_target = 8160);
    ALTER TABLE tenure_usage ALTER counts SET STORAGE EXTERNAL;
    COMMENT ON TABLE tenure_usage IS 'The records and bytes that Tenure flows have stored each day. Read it with `tenure usage`.';
    FOR given IN
        SELECT privilege_type AS privilege, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
          FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
         WHERE oid = to_regclass('tenure_flow_fence') AND privilege_type IN ('SELECT', 'INSERT', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON tenure_usage TO %s', given.privilege, given.grantee);
    END LOOP;
END $tenure$;
"#;
/// Query for whether the table exists, and whether the role may use or create it.
const SELECT_ACCESS: &str = "SELECT class IS NOT NULL, coalesce(CASE
        WHEN class IS NULL THEN has_schema_privilege(current_schema()::text, 'CREATE')
        ELSE has_table_privilege(class, 'SELECT') AND has_table_privilege(class, 'INSERT')
         AND has_table_privilege(class, 'DELETE') END, false)
    FROM (SELECT to_regclass('tenure_usage') AS class) AS tables";

async fn access(session: &Session) -> Result<(bool, bool), Error> {
    Ok(session.query(SELECT_ACCESS, &[]).await?.first().map_or((false, false), |row| (row.get(0), row.get(1))))
}

/// Creates the table if it is missing, and notes whether it can be used.
///
/// # Errors
/// Fails if a later attempt may succeed. No batch must be written until then, because it would not be counted.
pub(super) async fn check(shared: &Shared, session: &Session) -> Result<(), Error> {
    let (exists, mut is_allowed) = access(session).await?;
    if !exists && is_allowed {
        let script = format!("{SCHEMA_LOCK_TIMEOUT_SQL} SELECT pg_advisory_xact_lock({SCHEMA_LOCK}); {TABLE}");
        match session.execute(&script).await {
            Ok(()) => (),
            Err(error) if is_transient(&error) => return Err(error),
            // Another role may have created the table in the meantime.
            Err(_) => is_allowed = access(session).await? == (true, true),
        }
    }
    shared.usage.set_available(is_allowed);
    Ok(())
}

pub(super) fn is_transient(error: &Error) -> bool {
    matches!(error_class(error), ErrorClass::Lost | ErrorClass::Server | ErrorClass::Blocked)
}

/// Adds a row in the current transaction.
async fn insert(session: &Session, id: u64, day: &str, counts: &str) -> Result<(), Error> {
    let (sql, id) = ("INSERT INTO tenure_usage (id, day, counts) VALUES ($1, $2, $3)", id.cast_signed());
    session.client.query_typed(sql, &[(&id, Type::INT8), (&day, Type::TEXT), (&counts, Type::TEXT)]).await.map(drop)
}

/// Adds the counts of the current transaction, if there are any.
pub(super) async fn append(shared: &Shared, session: &Session, counts: Option<String>) -> Result<(), Error> {
    let Some(counts) = counts else { return Ok(()) };
    insert(session, nonce_rng().next_u64(), &today(&*shared.world), &counts).await
}

/// Stops counting after an error that a retry would repeat. A table that was dropped is created again instead.
pub(super) async fn give_up(shared: &Shared, session: &Session, error: &Error) {
    warn!(sink = %shared.address, error = %error_message(error), "cannot write to tenure_usage; records are not counted until the table can be used");
    shared.usage.set_available(false);
    if error.code() == Some(&SqlState::UNDEFINED_TABLE) {
        let _retried_later = check(shared, session).await;
    }
}

/// Does the work that is due after a writer's commit. A failure only delays that work.
pub(super) async fn after_commit(shared: &Shared, writer: usize) {
    let Some(upkeep) = shared.usage.committed(shared.world.now()) else { return };
    let work = async {
        let session = shared.connect(Purpose::Write, for_writer(writer)).await.ok()?;
        let done = match upkeep {
            Upkeep::Check => check(shared, &session).await,
            Upkeep::Fold => fold(&session).await,
        };
        if let Err(error) = done {
            debug!(sink = %shared.address, error = %error_message(&error), "cannot maintain tenure_usage; retrying later");
            session.roll_back().await;
        }
        session.release();
        Some(())
    };
    shared.world.timeout(UPKEEP_TIMEOUT, Box::pin(work)).await;
}

/// Replaces the rows of each day with one row. If two nodes do this at once, each row is deleted by only one of them.
async fn fold(session: &Session) -> Result<(), Error> {
    session.begin_with("SET LOCAL lock_timeout = '100ms'; SET LOCAL synchronous_commit = off;").await?;
    let sql = format!(
        "DELETE FROM tenure_usage WHERE id IN (SELECT id FROM ({SELECT_UNFOLDED}) AS unfolded) RETURNING day, counts"
    );
    let Some(usage) = sum(&session.client.query_typed(&sql, &[]).await?) else {
        return session.client.batch_execute("ROLLBACK").await;
    };
    for (day, counts) in Vec::from_iter(folded(&usage)) {
        insert(session, nonce_rng().next_u64(), day, &counts).await?;
    }
    session.client.batch_execute("COMMIT").await?;
    session.backend.clear();
    Ok(())
}

pub(super) async fn read(shared: &Shared, session: &Session, from: &str, to: &str) -> Result<DailyUsage, Reason> {
    let failed = |error: Error| match is_transient(&error) {
        true => {
            session.mark_broken();
            unreachable(&shared.address, &error)
        }
        false => shared.sink_error(&format!("cannot read tenure_usage: {}", error_message(&error))),
    };
    match access(session).await.map_err(failed)? {
        (_, false) => Err(shared.sink_error(
            "usage is not counted, because the role may not create or use the table tenure_usage; run the SQL from \
             `tenure schema sink postgres`",
        )),
        (false, true) => Ok(DailyUsage::new()),
        (true, true) => {
            let sql = "SELECT day, counts FROM tenure_usage WHERE day BETWEEN $1 AND $2";
            let rows = session.query(sql, &[(&from, Type::TEXT), (&to, Type::TEXT)]).await.map_err(failed)?;
            sum(&rows).ok_or_else(|| shared.sink_error(MALFORMED))
        }
    }
}
