//! Gives a claimed fence the scope of its flow. See [`TableSwitch`].

use std::collections::BTreeMap;

use tenure_codec::record::Position;
use tenure_connector::sink::Claimed;
use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::{
    gap::FenceBefore,
    grant::Grant,
    scope::{NOTE_HOLDER, NOTE_TOKEN, TableFacts, TableSwitch, TableSwitched},
};
use tokio_postgres::{Error, Row, types::Type};

use crate::postgres::{
    session::{Session, Values},
    sql::quoted,
};

/// Query for whether the role can see all rows of the table `$1`, and whether the table has an empty file and no child
/// tables. The second needs no privilege. There is no result if the table is missing.
const SELECT_READABLE: &str = "SELECT c.relkind IN ('r', 'p') AND has_any_column_privilege(c.oid, 'SELECT')
        AND NOT row_security_active(c.oid),
        coalesce(c.relkind = 'r' AND NOT c.relhassubclass AND pg_relation_size(c.oid) = 0, false)
    FROM pg_class c WHERE c.oid = to_regclass($1)";

/// Query that adds the schema to each of the table names `$1`. `$2` is the flow's table, and `$3` its quoted name if it is
/// empty. It may then have just been created, and hide the table that another name has meant so far.
const SELECT_SCHEMAS: &str = "SELECT w.name, concat(coalesce((
        SELECT n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
         WHERE c.relname = w.name::name AND n.nspname = ANY (current_schemas(false))
         ORDER BY coalesce(w.name <> $2 AND c.oid = to_regclass($3), false),
                  array_position(current_schemas(false), n.nspname) LIMIT 1), current_schema()), '.', w.name)
    FROM unnest($1::text[]) AS w(name) WHERE strpos(w.name, '.') = 0";

const SELECT_NOTES: &str = "SELECT flow, about FROM tenure_flow_fence WHERE flow = ANY ($1::text[])";

/// Statement that changes the fence and writes the notes, unless the fence has changed. It returns a row if it has done so.
fn update_statement() -> String {
    let Token { lineage, epoch, attempt } = NOTE_TOKEN;
    format!(
        "WITH switched AS (
            UPDATE tenure_flow_fence SET about = $7, position = $8, origin = $9
             WHERE flow = $1 AND lineage = $2 AND epoch = $3 AND attempt = $4 AND holder = $5 AND about = $6
            RETURNING flow),
        noted AS (
            INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, origin, about)
            SELECT w.flow, {lineage}, {epoch}, {attempt}, '{NOTE_HOLDER}', 0, 0, 0, w.about
              FROM unnest($10::text[], $11::text[]) AS w(flow, about) WHERE EXISTS (SELECT FROM switched)
            ON CONFLICT (flow) DO UPDATE SET about = excluded.about, at = clock_timestamp())
        SELECT flow FROM switched"
    )
}

/// Completes the `claims` whose fences have another scope. `rows` are the result of [the claim](super::claim_statement).
/// Updates each such flow's entry in `claimed`, or removes it if a later holder has claimed the fence.
pub(in crate::postgres) async fn switch_scopes(
    session: &Session,
    claims: &[(&Grant, Option<&str>)],
    rows: &[Row],
    claimed: &mut BTreeMap<FlowId, (Claimed, Option<FenceBefore>)>,
) -> Result<(), Error> {
    let mut by_flow: BTreeMap<&str, &Row> = BTreeMap::new();
    for row in rows {
        by_flow.insert(row.get(0), row);
    }
    for &(grant, to) in claims {
        if let (Some(to), Some(&row)) = (to, by_flow.get(grant.flow.as_str()))
            && let Some(from) = row.get::<_, Option<&str>>(10)
            && from != to
        {
            let switch = grant.table_switch(to, from, row.get(2), row.get::<_, i64>(11) as u64);
            let switched = Box::pin(switch_scope(session, switch, grant.holder)).await?;
            match (switched, claimed.get_mut(&grant.flow)) {
                (Some(switched), Some((resumed, before))) => {
                    resumed.position = switched.position.as_deref().map(|text| Position(text.into()));
                    switched.correct(before.as_mut());
                }
                _ => drop(claimed.remove(&grant.flow)),
            }
        }
    }
    Ok(())
}

/// Returns `None` if the fence has changed since it was claimed.
async fn switch_scope(
    session: &Session,
    switch: TableSwitch<'_>,
    holder: Holder,
) -> Result<Option<TableSwitched>, Error> {
    let switched = switch.decide(&facts(session, switch).await?);
    let (flow, from, to) = (switch.flow.as_str(), switch.from, switch.to);
    let Token { lineage, epoch, attempt } = switch.token;
    let (lineage, epoch, attempt) = (lineage as i64, epoch as i64, i64::from(attempt));
    let (holder, origin) = (holder.to_string(), switched.origin as i64);
    let keys: Vec<&str> = switched.notes.keys().map(FlowId::as_str).collect();
    let texts: Vec<&str> = switched.notes.values().map(String::as_str).collect();
    let values: &Values<'_> = &[
        (&flow, Type::TEXT),
        (&lineage, Type::INT8),
        (&epoch, Type::INT8),
        (&attempt, Type::INT8),
        (&holder, Type::TEXT),
        (&from, Type::TEXT),
        (&to, Type::TEXT),
        (&switched.position, Type::TEXT),
        (&origin, Type::INT8),
        (&keys, Type::TEXT_ARRAY),
        (&texts, Type::TEXT_ARRAY),
    ];
    let changed = session.query(&update_statement(), values).await?;
    Ok((!changed.is_empty()).then_some(switched))
}

async fn facts(session: &Session, switch: TableSwitch<'_>) -> Result<TableFacts, Error> {
    let (table, tables) = (switch.table(), switch.tables());
    let name = table.map(|table| table.split('.').map(quoted).collect::<Vec<_>>().join("."));
    let mut facts = TableFacts::default();
    if let Some(name) = &name {
        facts.is_empty = is_empty(session, name).await?;
    }
    let hiding = name.as_deref().filter(|_| facts.is_empty);
    let values: &Values<'_> = &[(&tables, Type::TEXT_ARRAY), (&table, Type::TEXT), (&hiding, Type::TEXT)];
    for row in session.query(SELECT_SCHEMAS, values).await? {
        facts.names.insert(row.get(0), row.get(1));
    }
    let keys: Vec<String> = switch.note_keys(&facts).into_iter().map(String::from).collect();
    for row in session.query(SELECT_NOTES, &[(&keys, Type::TEXT_ARRAY)]).await? {
        facts.notes.extend(FlowId::new(row.get(0)).ok().zip(row.get::<_, Option<String>>(1)));
    }
    Ok(facts)
}

async fn is_empty(session: &Session, name: &str) -> Result<bool, Error> {
    let found = session.query(SELECT_READABLE, &[(&name, Type::TEXT)]).await?;
    let (is_readable, has_empty_file): (bool, bool) = match found.first() {
        Some(row) => (row.get(0), row.get(1)),
        None => return Ok(true),
    };
    if !is_readable {
        return Ok(has_empty_file);
    }
    Ok(session.query(&format!("SELECT 1 FROM {name} LIMIT 1"), &[]).await?.is_empty())
}
