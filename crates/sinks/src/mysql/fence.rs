//! The statements for the table `tenure_flow_fence`.

use std::collections::{BTreeMap, BTreeSet};

use tenure_core::{
    flow::gap::{FenceBefore, SinkTime},
    grant::Grant,
    id::FlowId,
    token::Holder,
};
use tenure_pipeline::committer::{Member, Nonce, StoredFence};
use tracing::{info, warn};

use super::{
    error::{NO_SUCH_CONNECTION, SqlError},
    load::Load,
    pool::Pool,
    session::{MAX_REQUEST_BYTES, MySqlRow},
    sql,
    sql::{Inserts, flow_in, literal, or_null},
};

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
    at: SinkTime,
    /// The ID of the connection that wrote the last batch.
    session: i64,
}

pub(super) type Fences = BTreeMap<FlowId, Fence>;

impl Fence {
    pub(super) fn is_held_by(&self, grant: &Grant) -> bool {
        (self.stored.token, self.stored.holder) == (grant.token, grant.holder)
    }

    pub(super) fn before_claim(&self) -> FenceBefore {
        FenceBefore { token: self.stored.token, seq: self.stored.seq, at: self.at, position: self.position.clone() }
    }
}

fn select(flows: &[FlowId]) -> String {
    let (at, flows) = (sql::to_millis("at"), flow_in(flows));
    format!(
        "SELECT flow, lineage, epoch, attempt, holder, seq, nonce, position, {at}, session FROM {TABLE} WHERE {flows}"
    )
}

fn parsed(row: &MySqlRow) -> Option<(FlowId, Fence)> {
    let holder = Holder(u128::from_str_radix(&row.text(4)?, 16).unwrap_or_default());
    let stored =
        StoredFence { token: row.token(1)?, holder, seq: row.integer(5)? as u64, nonce: Nonce(row.integer(6)? as u64) };
    let fence = Fence { stored, position: row.text(7), at: row.integer(8)?, session: row.integer(9)? };
    Some((FlowId::new(&row.text(0)?).ok()?, fence))
}

pub(super) async fn read(pool: &Pool, flows: &[FlowId]) -> Result<Fences, SqlError> {
    let queries = Vec::from_iter(flows.chunks(MAX_FLOWS_PER_QUERY).map(select));
    Ok(pool.run(&queries).await?.iter().flat_map(|reply| &reply.rows).filter_map(parsed).collect())
}

/// Returns the statements that raise each fence unless it is higher. Each grant comes with the scope of its flow's
/// position, unless the flow is being stopped.
pub(super) fn claim(claims: &[(&Grant, Option<&str>)]) -> Vec<String> {
    // An assignment sees the results of the earlier ones. In this order, none of them changes the condition.
    let (new, old) = ("(VALUES(lineage), VALUES(epoch), VALUES(attempt))", "(lineage, epoch, attempt)");
    let assignments = [
        ("position", "IF(VALUES(origin) > origin OR VALUES(about) <> about, NULL, position)"),
        ("origin", "GREATEST(VALUES(origin), origin + IFNULL(VALUES(about) <> about, 0))"),
        ("about", "IFNULL(VALUES(about), about)"),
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

/// Returns the statements that advance each fence by one batch. They are upserts, which are much faster than an
/// `UPDATE` with a join. A fence with unexpected values fails with `NULL_NOT_ALLOWED`. An updated fence counts as two
/// affected rows, and a missing one as one, in which case the caller must roll back.
pub(super) fn advance(members: &[Member<Load>], nonce: Nonce) -> Vec<String> {
    let head = "INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, position)";
    let tail = format!(
        "ON DUPLICATE KEY UPDATE seq = IF((lineage, epoch, attempt, holder, seq + 1) = (VALUES(lineage), \
         VALUES(epoch), VALUES(attempt), VALUES(holder), VALUES(seq)), seq + 1, NULL), \
         position = IFNULL(VALUES(position), position), nonce = {}, at = NOW(3), session = CONNECTION_ID()",
        nonce.0 as i64
    );
    let mut inserts = Inserts::new(head, &tail, MAX_REQUEST_BYTES);
    for Member { submission: batch, .. } in members {
        let position = or_null(batch.load.batch.position.as_ref().map(|position| literal(&position.0)));
        let (flow, token) = (literal(batch.flow.as_str()), sql::token(batch.token));
        inserts.push(&format!("{flow},{token},'{}',{},{position}", batch.holder, batch.seq));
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
