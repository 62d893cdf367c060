//! The audit trail's table and triggers, as SQL scripts that users can review before running them.

use tenure_document::flow::spec::Database;

use super::{VerifyError, no_triggers, queries::FENCE_COLUMNS};

/// Returns the script that starts an audit trail, replacing any existing one. It briefly locks the fence table, so that
/// no change is missed between recording the existing rows and enabling the trigger.
///
/// # Errors
/// The database does not support triggers.
pub fn install(database: &Database) -> Result<String, VerifyError> {
    Ok(match database {
        Database::Sqlite(_) => sqlite_install(),
        Database::Postgres(_) => postgres_install(),
        other => return Err(no_triggers(other.kind())),
    })
}

/// Returns the script that removes the audit trail and its triggers.
///
/// # Errors
/// The database does not support triggers.
pub fn remove(database: &Database) -> Result<String, VerifyError> {
    Ok(match database {
        Database::Sqlite(_) => format!("BEGIN IMMEDIATE;\n{SQLITE_DROP}COMMIT;\n"),
        Database::Postgres(_) => format!(
            "BEGIN;\nSET LOCAL lock_timeout = '2s'; SET LOCAL statement_timeout = '60s';\n{POSTGRES_DROP}COMMIT;\n"
        ),
        other => return Err(no_triggers(other.kind())),
    })
}

const POSTGRES_DROP: &str = "\
DROP TRIGGER IF EXISTS tenure_fence_audit ON tenure_flow_fence;
DROP FUNCTION IF EXISTS tenure_fence_audit_v1();
DROP TABLE IF EXISTS tenure_fence_audit;
";

const SQLITE_DROP: &str = "\
DROP TRIGGER IF EXISTS tenure_fence_audit_insert;
DROP TRIGGER IF EXISTS tenure_fence_audit_update;
DROP TRIGGER IF EXISTS tenure_fence_audit_delete;
DROP TABLE IF EXISTS tenure_fence_audit;
";

fn columns(prefix: &str) -> String {
    FENCE_COLUMNS.map(|column| format!("{prefix}{column}")).join(", ")
}

fn definitions(prefix: &str, number: &str, text: &str) -> String {
    let kind = |column: &str| if matches!(column, "holder" | "position") { text } else { number };
    FENCE_COLUMNS.map(|column| format!("{prefix}{column} {}", kind(column))).join(", ")
}

/// Returns the SQL that copies the existing fence rows into a new audit trail. The SQL first inserts a `began` entry,
/// which marks the start of the trail.
///
/// In PostgreSQL, every transaction with a higher ID than the `began` entry is certain to be audited. The savepoint
/// gives the entry its own transaction ID, which is allocated while the fence table is locked. A transaction with a
/// higher ID cannot update a fence until that lock is released. By then, the audit trigger is installed.
fn baseline() -> String {
    let state = columns("");
    format!(
        "SAVEPOINT began;
INSERT INTO tenure_fence_audit (op, flow) VALUES ('began', '');
RELEASE SAVEPOINT began;
INSERT INTO tenure_fence_audit (op, flow, {state}) SELECT 'seen', flow, {state} FROM tenure_flow_fence;
"
    )
}

/// Returns the install script for PostgreSQL. The trigger function runs with its owner's privileges, so the nodes' role
/// needs no privileges on the trail and cannot alter it.
fn postgres_install() -> String {
    format!(
        "\
-- Every change to a row of tenure_flow_fence appends a row to tenure_fence_audit in the same transaction:
-- one row (about 250 bytes) for each claim and for each batch of each flow. These rows are only deleted when
-- the audit trail is reinstalled or removed. If the trail cannot be written, writing the data fails too.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = '2s';
DO $tenure$ BEGIN
  IF current_setting('server_version_num')::int < 110000 THEN RAISE EXCEPTION 'PostgreSQL 11 or later is needed'; END IF;
END $tenure$;
LOCK TABLE tenure_flow_fence IN ACCESS EXCLUSIVE MODE;
{POSTGRES_DROP}-- Bring the fences of flows with `commits: packed` up to date. They do not pack while the trail is installed.
UPDATE tenure_flow_fence SET holder = holder WHERE to_regclass('tenure_packed_slots') IS NOT NULL;
CREATE TABLE tenure_fence_audit (
  id bigint GENERATED ALWAYS AS IDENTITY, at timestamptz NOT NULL DEFAULT clock_timestamp(),
  op text NOT NULL, flow text COLLATE \"C\" NOT NULL,
  {},
  {}
);
CREATE FUNCTION tenure_fence_audit_v1() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $tenure$
BEGIN
  INSERT INTO tenure_fence_audit (op, flow, {},
    {})
  VALUES (lower(TG_OP), coalesce(NEW.flow, OLD.flow), {},
    {});
  RETURN NULL;
END $tenure$;
CREATE TRIGGER tenure_fence_audit AFTER INSERT OR UPDATE OR DELETE ON tenure_flow_fence
  FOR EACH ROW EXECUTE FUNCTION tenure_fence_audit_v1();
{}COMMIT;
",
        definitions("was_", "bigint", "text"),
        definitions("", "bigint", "text"),
        columns("was_"),
        columns(""),
        columns("OLD."),
        columns("NEW."),
        baseline(),
    )
}

fn sqlite_install() -> String {
    let trigger = |event: &str, old: bool, new: bool| {
        let of =
            |there: bool, prefix: &str| if there { columns(prefix) } else { FENCE_COLUMNS.map(|_| "NULL").join(", ") };
        format!(
            "CREATE TRIGGER tenure_fence_audit_{event} AFTER {} ON tenure_flow_fence BEGIN
  INSERT INTO tenure_fence_audit (op, flow, {},
    {})
  VALUES ('{event}', {}.flow, {},
    {});
END;
",
            event.to_uppercase(),
            columns("was_"),
            columns(""),
            if new { "NEW" } else { "OLD" },
            of(old, "OLD."),
            of(new, "NEW."),
        )
    };
    format!(
        "\
-- Every change to a row of tenure_flow_fence appends a row to tenure_fence_audit in the same transaction:
-- one row (about 250 bytes) for each claim and for each batch of each flow. These rows are only deleted when
-- the audit trail is reinstalled or removed. If the trail cannot be written, writing the data fails too.
BEGIN IMMEDIATE;
{SQLITE_DROP}CREATE TABLE tenure_fence_audit (
  id INTEGER PRIMARY KEY AUTOINCREMENT, at TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
  op TEXT NOT NULL, flow TEXT NOT NULL,
  {},
  {}
);
{}{}{}{}COMMIT;
",
        definitions("was_", "INTEGER", "TEXT"),
        definitions("", "INTEGER", "TEXT"),
        trigger("insert", false, true),
        trigger("update", true, true),
        trigger("delete", true, false),
        baseline(),
    )
}
