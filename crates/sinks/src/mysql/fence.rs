//! The statements for the table `tenure_flow_fence`.

use std::collections::{BTreeMap, BTreeSet};

use tenure_connector::committer::{Member, Nonce, StoredFence};
use tenure_document::{id::FlowId, token::Holder};
use tenure_flow_rules::{
    gap::{FenceBefore, SinkTime},
    grant::Grant,
    scope::{NOTE_HOLDER, NOTE_TOKEN, TableFacts, TableSwitch, TableSwitched},
};
use tracing::{info, warn};

use super::{
    error::{ErrorClass, NO_SUCH_CONNECTION, NO_SUCH_TABLE, NULL_NOT_ALLOWED, SqlError},
    load::Load,
    pool::Pool,
    session::{MAX_REQUEST_BYTES, MySqlRow},
    sql,
    sql::{Inserts, flow_in, literal, or_null, table_name},
};
use crate::own_tables::OwnRow as _;

pub(super) const TABLE: &str = "tenure_flow_fence";
pub(super) const COLUMNS: &str = "flow varbinary(128) NOT NULL PRIMARY KEY,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL, holder varchar(32) NOT NULL,
    seq bigint NOT NULL DEFAULT 0, nonce bigint NOT NULL DEFAULT 0, position mediumtext, about text,
    origin bigint NOT NULL DEFAULT 0, at datetime(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
    session bigint NOT NULL DEFAULT 0";

/// Number of fences that one query reads.
const MAX_FLOWS_PER_QUERY: usize = 2_000;

pub(super) struct Fence {
    pub(super) stored: StoredFence,
    pub(super) position: Option<String>,
    about: Option<String>,
    origin: u64,
    at: SinkTime,
    /// The ID of the connection that wrote the last batch.
    session: i64,
}

pub(super) type Fences = BTreeMap<FlowId, Fence>;

impl Fence {
    pub(super) fn is_held_by(&self, grant: &Grant) -> bool {
        (self.stored.token, self.stored.holder) == (grant.token, grant.holder)
    }

    /// Returns the change of scope that must follow, if `grant` has claimed this fence and has another scope.
    pub(super) fn switch_to<'s>(&'s self, grant: &'s Grant, to: Option<&'s str>) -> Option<TableSwitch<'s>> {
        let (to, from) = to.zip(self.about.as_deref()).filter(|(to, from)| to != from && self.is_held_by(grant))?;
        Some(grant.table_switch(to, from, self.position.as_deref(), self.origin))
    }

    pub(super) fn before_claim(&self) -> FenceBefore {
        FenceBefore { token: self.stored.token, seq: self.stored.seq, at: self.at, position: self.position.clone() }
    }
}

fn select(flows: &[FlowId]) -> String {
    let (at, flows) = (sql::to_millis("at"), flow_in(flows));
    format!(
        "SELECT flow, lineage, epoch, attempt, holder, seq, nonce, position, {at}, session, about, origin \
         FROM {TABLE} WHERE {flows}"
    )
}

fn parsed(row: &MySqlRow) -> Option<(FlowId, Fence)> {
    let holder = Holder(u128::from_str_radix(&row.text(4)?, 16).unwrap_or_default());
    let stored = StoredFence {
        token: row.token_at(1)?,
        holder,
        seq: row.integer(5)? as u64,
        nonce: Nonce(row.integer(6)? as u64),
    };
    let (about, origin) = (row.text(10), row.integer(11)? as u64);
    let fence = Fence { stored, position: row.text(7), about, origin, at: row.integer(8)?, session: row.integer(9)? };
    Some((FlowId::new(&row.text(0)?).ok()?, fence))
}

pub(super) async fn read(pool: &Pool, flows: &[FlowId]) -> Result<Fences, SqlError> {
    let queries = Vec::from_iter(flows.chunks(MAX_FLOWS_PER_QUERY).map(select));
    Ok(pool.run(&queries).await?.iter().flat_map(|reply| &reply.rows).filter_map(parsed).collect())
}

/// Returns the statements that raise each fence unless it is higher. Each grant comes with the scope of its flow's
/// position, unless the flow is being stopped. A fence keeps the scope that it has; see [`switch_scope`].
pub(super) fn claim(claims: &[(&Grant, Option<&str>)]) -> Vec<String> {
    // An assignment sees the results of the earlier ones. In this order, none of them changes the condition.
    let (new, old) = ("(VALUES(lineage), VALUES(epoch), VALUES(attempt))", "(lineage, epoch, attempt)");
    let assignments = [
        ("position", "IF(VALUES(origin) > origin, NULL, position)"),
        ("origin", "GREATEST(VALUES(origin), origin)"),
        ("about", "IFNULL(about, VALUES(about))"),
        ("at", "NOW(3)"),
        ("holder", "VALUES(holder)"),
        ("attempt", "VALUES(attempt)"),
        ("epoch", "VALUES(epoch)"),
        ("lineage", "VALUES(lineage)"),
    ]
    .map(|(name, value)| {
        format!("{name} = IF({new} > {old} OR {new} = {old} AND VALUES(holder) = holder, {value}, {name})")
    });
    let tail = format!("ON DUPLICATE KEY UPDATE {}", assignments.join(", "));
    let head = "INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, origin, about)";
    let mut inserts = Inserts::new(head, &tail, MAX_REQUEST_BYTES);
    for (Grant { flow, token, holder, origin, .. }, about) in claims {
        let (flow, token, about) = (literal(flow.as_str()), sql::token(*token), or_null(about.map(literal)));
        inserts.push(&format!("{flow},{token},'{holder}',{},{about}", *origin as i64));
    }
    inserts.finish()
}

/// Gives a fence that `holder` has claimed the scope of its flow. Returns `None` if the fence has changed since it was read.
pub(super) async fn switch_scope(
    pool: &Pool,
    switch: TableSwitch<'_>,
    holder: Holder,
) -> Result<Option<TableSwitched>, SqlError> {
    let switched = switch.decide(&table_facts(pool, switch).await?);
    let (flow, token) = (literal(switch.flow.as_str()), sql::token(switch.token));
    let (to, position) = (literal(switch.to), or_null(switched.position.as_deref().map(literal)));
    let mut rows = vec![format!("({flow},{token},'{holder}',{},{to},{position})", switched.origin as i64)];
    for (key, text) in &switched.notes {
        let (key, token, text) = (literal(key.as_str()), sql::token(NOTE_TOKEN), literal(text));
        rows.push(format!("({key},{token},'{NOTE_HOLDER}',0,{text},NULL)"));
    }
    // This is one statement, so that a fence with unexpected values leaves the notes unchanged too.
    let statement = format!(
        "INSERT INTO {TABLE} (flow, lineage, epoch, attempt, holder, origin, about, position) VALUES {} \
         ON DUPLICATE KEY UPDATE seq = IF(flow <> {flow} OR (lineage, epoch, attempt, holder, about) = \
         ({token}, '{holder}', {}), seq, NULL), origin = VALUES(origin), about = VALUES(about), \
         position = VALUES(position), at = NOW(3)",
        rows.join(","),
        literal(switch.from)
    );
    match pool.query(statement).await {
        Ok(_) => Ok(Some(switched)),
        Err(error) if error.code == NULL_NOT_ALLOWED => Ok(None),
        Err(error) => Err(error),
    }
}

async fn table_facts(pool: &Pool, switch: TableSwitch<'_>) -> Result<TableFacts, SqlError> {
    let is_empty = match switch.table() {
        None => false,
        Some(table) => match pool.query(format!("SELECT 1 FROM {} LIMIT 1", table_name(table))).await {
            Ok(rows) => rows.is_empty(),
            Err(error) if error.class == ErrorClass::Unavailable => return Err(error),
            // A table that is locked, or that the user may not read, is assumed to have rows.
            Err(error) => error.code == NO_SUCH_TABLE,
        },
    };
    let mut facts = TableFacts { is_empty, ..TableFacts::default() };
    let settings = pool.query("SELECT DATABASE(), @@lower_case_table_names".to_owned()).await?;
    let database = settings.first().and_then(|row| row.text(0)).unwrap_or_default();
    let ignores_case = settings.first().and_then(|row| row.integer(1)).is_some_and(|setting| setting != 0);
    for name in switch.tables() {
        let unique = if name.contains('.') { name.to_owned() } else { format!("{database}.{name}") };
        facts.names.insert(name.to_owned(), if ignores_case { unique.to_lowercase() } else { unique });
    }
    let keys = switch.note_keys(&facts);
    for (key, note) in read(pool, &keys).await? {
        facts.notes.extend(note.about.map(|text| (key, text)));
    }
    Ok(facts)
}

/// Returns the statements that advance each fence by one batch. They are upserts, which are much faster than an
/// `UPDATE` with a join. A fence with unexpected values fails with `NULL_NOT_ALLOWED`. An updated fence counts as two
/// affected rows, and a missing one as one, in which case the caller must roll back.
pub(super) fn advance(members: &[Member<Load>], nonce: Nonce) -> Vec<String> {
    let head = "INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, position)";
    let tail = "ON DUPLICATE KEY UPDATE seq = IF((lineage, epoch, attempt, holder, seq + 1) = (VALUES(lineage), \
         VALUES(epoch), VALUES(attempt), VALUES(holder), VALUES(seq)), seq + 1, NULL), \
         position = IFNULL(VALUES(position), position), nonce = VALUES(nonce), at = NOW(3), session = CONNECTION_ID()";
    let mut inserts = Inserts::new(head, tail, MAX_REQUEST_BYTES);
    for Member { submission: batch, .. } in members {
        let position = or_null(batch.load.batch.position.as_ref().map(|position| literal(&position.0)));
        let (flow, token) = (literal(batch.flow.as_str()), sql::token(batch.token));
        let nonce = batch.stored_nonce(nonce).0 as i64;
        inserts.push(&format!("{flow},{token},'{}',{},{nonce},{position}", batch.holder, batch.seq));
    }
    inserts.finish()
}

/// Kills the connections that have an uncommitted batch of one of `flows`. The caller must have a token that is at
/// least as high as each fence's. Returns the flows whose fences are locked for another reason.
pub(super) async fn unlock(pool: &Pool, flows: &[FlowId]) -> Result<Vec<FlowId>, SqlError> {
    let replies = pool
        .run(&[
            "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED".to_owned(),
            select(flows),
            select(flows),
            select(flows) + " FOR UPDATE SKIP LOCKED",
        ])
        .await?;
    let [written, committed, unlocked] =
        [1, 2, 3].map(|at| Fences::from_iter(replies[at].rows.iter().filter_map(parsed)));
    let (mut writers, mut locked) = (BTreeMap::<i64, BTreeSet<FlowId>>::new(), Vec::new());
    for (flow, fence) in committed.into_iter().filter(|(flow, _)| !unlocked.contains_key(flow)) {
        // An ID that another client has left unchanged is old, and may belong to any connection since a restart.
        let is_batch = |it: &&Fence| it.stored.seq == fence.stored.seq + 1 && it.stored.nonce != fence.stored.nonce;
        match written.get(&flow).filter(is_batch) {
            Some(batch) => writers.entry(batch.session).or_default().extend([flow]),
            None => locked.push(flow),
        }
    }
    for (connection, flows) in writers {
        let sink = &pool.address;
        match pool.query(format!("KILL CONNECTION {connection}")).await {
            Ok(_) => info!(%sink, connection, "killed a connection whose transaction was blocking a fence"),
            Err(error) if error.code == NO_SUCH_CONNECTION => (),
            Err(SqlError { message: error, .. }) => {
                warn!(%sink, connection, error, "cannot kill a connection that blocks a fence; it must time out");
                locked.extend(flows);
            }
        }
    }
    Ok(locked)
}

pub(super) fn locked_error() -> SqlError {
    SqlError::refused(format!("the flow's row in {TABLE} is locked by another transaction"))
}
