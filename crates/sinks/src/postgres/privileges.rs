//! Finds the privileges that a role lacks, for a dry run, and prints the SQL that provides them.

use tenure_connector::sink::archive::TableCheck;
use tenure_document::flow::{Reason, Spec, spec::Sink};
use tokio_postgres::types::Type;

use super::{
    fence, gaps, packed,
    session::{Session, unreachable},
    shared::Shared,
    sql::quoted,
    usage,
};

/// Query that takes tables and a privilege for each. It returns whether each table is absent, the missing privilege, and
/// the role's name. A table that the role would create needs no privilege.
const SELECT_MISSING: &str = "SELECT at, class IS NULL, current_user::text FROM (
        SELECT at, privilege, is_own, CASE WHEN schema = '' THEN to_regclass(quote_ident(name))
               WHEN EXISTS (SELECT FROM pg_namespace WHERE nspname = schema AND has_schema_privilege(oid, 'USAGE'))
               THEN to_regclass(format('%I.%I', schema, name)) END AS class
          FROM unnest($1::text[], $2::text[], $3::text[], $4::boolean[]) WITH ORDINALITY AS w(schema, name, privilege, is_own, at)
    ) AS wanted
    WHERE CASE WHEN class IS NULL THEN is_own AND NOT coalesce(has_schema_privilege(current_schema()::text, 'CREATE'), false)
               ELSE NOT has_any_column_privilege(class, privilege) END ORDER BY at";
/// The privileges on Tenure's own tables without which no flow runs.
const OWN_PRIVILEGES: [(&str, &str); 4] =
    [(fence::TABLE, "SELECT"), (fence::TABLE, "INSERT"), (fence::TABLE, "UPDATE"), ("tenure_rejected", "INSERT")];

/// Statement that adds the columns of release 0.4.0. It locks the table only if one of them is missing.
const ADD_DETAILS: &str = "DO $tenure$ BEGIN
    IF (SELECT count(*) < 3 FROM pg_attribute
         WHERE attrelid = 'tenure_rejected'::regclass AND attname IN ('stage', 'original', 'context')) THEN
        ALTER TABLE tenure_rejected ADD COLUMN IF NOT EXISTS stage text, ADD COLUMN IF NOT EXISTS original bytea,
            ADD COLUMN IF NOT EXISTS context text;
    END IF;
END $tenure$;
";

/// Returns an entry for each table that one of `flows` could not write. Each flow must have only one table.
pub(super) async fn check(shared: &Shared, session: &Session, flows: &[Spec]) -> Result<Vec<TableCheck>, Reason> {
    let mut wanted = Vec::new();
    for flow in flows {
        let Some(table) = flow.sink.table() else { continue };
        let updates =
            matches!(&flow.sink, Sink::Postgres(it) if it.on_conflict.is_some()) && !flow.sink.skips_conflicts();
        let of_table = ["INSERT"].into_iter().chain(updates.then_some("UPDATE")).map(|it| (table.name, it, false));
        wanted
            .extend(OWN_PRIVILEGES.map(|(name, it)| (name, it, true)).into_iter().chain(of_table).map(|it| (flow, it)));
    }
    let (schemas, names): (Vec<&str>, Vec<&str>) =
        wanted.iter().map(|(_, (name, ..))| name.split_once('.').unwrap_or(("", name))).unzip();
    let (privileges, are_own): (Vec<&str>, Vec<bool>) = wanted.iter().map(|(_, it)| (it.1, it.2)).unzip();
    let texts = [&schemas, &names, &privileges].map(|texts| (texts as _, Type::TEXT_ARRAY));
    let values = [&texts[..], &[(&are_own as _, Type::BOOL_ARRAY)]].concat();
    let rows = session.query(SELECT_MISSING, &values).await.map_err(|error| unreachable(&shared.address, &error))?;
    let mut checks = Vec::<TableCheck>::new();
    for row in &rows {
        let (flow, (table, privilege, is_own)) = wanted[row.get::<_, i64>(0) as usize - 1];
        if checks.iter().any(|it| it.flow == flow.id && it.table == table) {
            continue;
        }
        let (is_absent, role): (bool, &str) = (row.get(1), row.get(2));
        let lack = if is_absent { String::new() } else { format!("the role {role} lacks {privilege}; ") };
        let remedy = match is_own {
            true => format!("run the SQL from `tenure schema sink postgres --role {role}` as the owner of the schema"),
            false => "grant that privilege".to_owned(),
        };
        let (flow, table, cause) = (flow.id.clone(), table.to_owned(), Some(lack + &remedy));
        checks.push(TableCheck { flow, table, is_absent, missing: Vec::new(), is_fixed_by_flow: false, cause });
    }
    Ok(checks)
}

/// Returns a script that creates or updates Tenure's own tables, and lets `role` use them.
pub fn schema(role: &str) -> String {
    let (role, packed) = (quoted(role), packed::script());
    let tables = "tenure_flow_fence, tenure_rejected, tenure_gaps, tenure_usage,\n    \
        tenure_packed_writers, tenure_packed_slots, tenure_packed_entries";
    format!(
        "-- Tenure's own tables. Run this in the first schema of the sink's search path. It can be run again.
BEGIN;
-- If a backup has locked a table, fail instead of making the flows wait.
SET LOCAL lock_timeout = '2s';{}{ADD_DETAILS}{}{}{}
{packed}
GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {role};
GRANT SELECT ON tenure_flow_progress TO {role};
COMMIT;
",
        fence::TABLES,
        gaps::TABLE,
        gaps::COMMENT,
        usage::TABLE,
    )
}
