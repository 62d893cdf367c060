//! Processes the claims of many flows together, in rounds.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_codec::record::{Position, PositionTag};
use tenure_connector::{
    committer::RETRY_TIMEOUT,
    sink::{ClaimError, Claimed, ledger::Ledger},
};
use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::{gap::FenceBefore, grant::Grant};
use tokio::sync::{mpsc, oneshot};

use super::{
    error::{ErrorClass, SqlError},
    fence::{self, Fence, Fences},
    load::Destination,
    pool::Pool,
    rejected,
    table::{Shape, ensure},
};
use crate::repeat_key::RepeatKey;

/// Maximum number of claims in one round.
const MAX_CLAIMS: usize = 500;
/// Delay after a round in which no claim made progress.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A claim that is waiting for its result.
pub(super) struct Claim {
    pub(super) grant: Grant,
    /// The flow's tables. Empty if the claim only raises the fence.
    pub(super) tables: Box<[Destination]>,
    /// The scope of the flow's position. `None` if the claim only raises the fence.
    pub(super) about: Option<Arc<str>>,
    pub(super) ledger: Ledger,
    pub(super) reply: oneshot::Sender<Result<Claimed, ClaimError>>,
    pub(super) progress: Progress,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The fence as the claim first found it. The inner value is `None` if there was no fence.
    before: Option<Option<FenceBefore>>,
    /// Whether a statement with this claim has timed out on a lock.
    was_blocked: bool,
    failing_since: Option<Moment>,
}

impl Claim {
    fn about(&self) -> Option<&str> {
        self.about.as_deref()
    }

    fn table(&self, shape: &Shape) -> Option<&Destination> {
        self.tables.iter().find(|table| table.shape.target == shape.target)
    }

    /// Returns the flow's need for a unique key, if it has one and writes to this table.
    fn key_for(&self, shape: &Shape) -> Option<&RepeatKey> {
        self.table(shape)?.repeat_key.as_deref()
    }

    /// Sends the result that follows from the flow's current `fence`.
    fn finish(self, fence: &Fence) {
        if !fence.is_held_by(&self.grant) {
            return drop(self.reply.send(Err(ClaimError::Higher(fence.stored.token))));
        }
        // The former holder may have committed after the fence was first read.
        let updated = |before: FenceBefore| match before.seq == fence.stored.seq {
            true => before,
            false => FenceBefore { token: before.token, ..fence.before_claim() },
        };
        self.ledger.claimed(&self.grant, self.progress.before.flatten().map(updated));
        let position = fence.position.as_deref().map(|text| Position(text.into()));
        let tag = PositionTag::of_nonce(fence.stored.nonce.0);
        drop(self.reply.send(Ok(Claimed { seq: fence.stored.seq, position, tag })));
    }
}

/// Processes claims until the channel is closed.
pub(super) async fn run(pool: Arc<Pool>, mut incoming: mpsc::UnboundedReceiver<Claim>) {
    let mut waiting: Vec<Claim> = Vec::new();
    while !waiting.is_empty() || incoming.recv_many(&mut waiting, MAX_CLAIMS).await > 0 {
        waiting.extend(std::iter::from_fn(|| incoming.try_recv().ok()));
        let mut flows = HashSet::new();
        let is_next = |claim: &mut Claim| flows.len() < MAX_CLAIMS && flows.insert(claim.grant.flow.clone());
        let mut claims = Vec::from_iter(waiting.extract_if(.., is_next));
        // Writers lock the fences in the same order, which avoids deadlocks.
        claims.sort_by(|a, b| a.grant.flow.cmp(&b.grant.flow));
        let result = round(&pool, &mut claims).await;
        let now = pool.world.now();
        let is_late = |claim: &mut Claim| now.since(*claim.progress.failing_since.get_or_insert(now)) >= RETRY_TIMEOUT;
        if result.is_ok() {
            fail(&pool, &mut claims, &fence::locked_error(), is_late);
        }
        waiting.splice(..0, claims);
        if let Err(error) = result {
            fail(&pool, &mut waiting, &error, |claim| !error.is_transient() || is_late(claim));
            pool.world.sleep(RETRY_DELAY).await;
        }
    }
}

fn fail(pool: &Pool, claims: &mut Vec<Claim>, error: &SqlError, which: impl FnMut(&mut Claim) -> bool) {
    claims.extract_if(.., which).for_each(|claim| drop(claim.reply.send(Err(ClaimError::Failed(pool.reason(error))))));
}

fn flows_of(claims: &[Claim], which: impl Fn(&Claim) -> bool) -> Vec<FlowId> {
    claims.iter().filter(|claim| which(claim)).map(|claim| claim.grant.flow.clone()).collect()
}

/// Tries each claim once. The claims that have no result yet remain in `claims`.
async fn round(pool: &Pool, claims: &mut Vec<Claim>) -> Result<(), SqlError> {
    prepare_tables(pool, claims).await?;
    let found = fence::read(pool, &flows_of(claims, |_| true)).await?;
    for mut claim in std::mem::take(claims) {
        match found.get(&claim.grant.flow) {
            Some(fence) if fence.stored.token >= claim.grant.token && !fence.is_held_by(&claim.grant) => {
                claim.finish(fence)
            }
            fence => {
                claim.progress.before.get_or_insert_with(|| fence.map(Fence::before_claim));
                claims.push(claim);
            }
        }
    }
    let blocked = flows_of(claims, |claim| claim.progress.was_blocked);
    let locked = if blocked.is_empty() { blocked } else { fence::unlock(pool, &blocked).await? };
    let is_ready = |claim: &Claim| !locked.contains(&claim.grant.flow);
    let ready = Vec::from_iter(claims.iter().filter(|it| is_ready(it)).map(|it| (&it.grant, it.about())));
    if ready.is_empty() && !locked.is_empty() {
        pool.world.sleep(RETRY_DELAY).await;
    }
    match pool.run(&fence::claim(&ready)).await {
        Err(error) if error.class == ErrorClass::Locked => {
            claims.iter_mut().for_each(|claim| claim.progress.was_blocked = true);
            return Ok(());
        }
        result => drop(result?),
    }
    let flows = flows_of(claims, is_ready);
    let mut found = fence::read(pool, &flows).await?;
    if Box::pin(switch_scopes(pool, claims, &found)).await? {
        found = fence::read(pool, &flows).await?;
    }
    for claim in std::mem::take(claims) {
        // The token is lower if the database has failed over in the meantime.
        match found.get(&claim.grant.flow).filter(|fence| fence.stored.token >= claim.grant.token) {
            Some(fence) if fence.switch_to(&claim.grant, claim.about()).is_none() => claim.finish(fence),
            _ => claims.push(claim),
        }
    }
    Ok(())
}

/// Gives the claimed fences the scopes of their flows. Returns whether any of them had another scope.
async fn switch_scopes(pool: &Pool, claims: &mut [Claim], found: &Fences) -> Result<bool, SqlError> {
    let mut has_switched = false;
    for claim in claims {
        let Some(fence) = found.get(&claim.grant.flow) else { continue };
        let Some(switch) = fence.switch_to(&claim.grant, claim.about()) else { continue };
        let switched = fence::switch_scope(pool, switch, claim.grant.holder).await?;
        if let Some(switched) = switched {
            switched.correct(claim.progress.before.as_mut().and_then(Option::as_mut));
        }
        has_switched = true;
    }
    Ok(has_switched)
}

/// Returns one shape for each target.
fn distinct<'d>(tables: impl Iterator<Item = &'d Destination>) -> Vec<Arc<Shape>> {
    BTreeMap::from_iter(tables.map(|table| (&table.shape.target, &table.shape))).into_values().cloned().collect()
}

/// Creates the missing tables. An unusable table fails only the claims that need it.
async fn prepare_tables(pool: &Pool, claims: &mut Vec<Claim>) -> Result<(), SqlError> {
    ensure(pool, fence::TABLE, fence::COLUMNS).await?;
    ensure(pool, rejected::TABLE, rejected::COLUMNS).await?;
    rejected::add_details(pool).await;
    if !pool.usage.is_available() {
        // Flows also run if the user may not have this table.
        super::usage::check(pool).await.or_else(|error| if error.is_transient() { Err(error) } else { Ok(()) })?;
    }
    refuse_missing_tables(pool, claims).await?;
    let shapes = distinct(claims.iter().filter(|claim| claim.progress.before.is_none()).flat_map(|it| &it.tables));
    // Checking a locked table takes a second, which delays every claim, so do that only once.
    let mut has_waited = false;
    for shape in shapes {
        let was_locked = shape.is_locked.load(Ordering::Relaxed);
        let result =
            if has_waited || was_locked { shape.prepare_without_lock(pool).await } else { shape.prepare(pool).await };
        claims.iter().take(1).for_each(|claim| shape.report_creation(&claim.ledger));
        has_waited |= !was_locked && shape.is_locked.load(Ordering::Relaxed);
        let result = if result.is_ok() { check_keys(pool, &shape, claims).await } else { result };
        match result {
            Err(error) if error.class != ErrorClass::Unavailable => {
                fail(pool, claims, &error, |claim| claim.table(&shape).is_some() && claim.tables.len() == 1);
                fail(pool, claims, &shape.locate(&error), |claim| claim.table(&shape).is_some());
            }
            result => result?,
        }
    }
    Ok(())
}

/// Fails the claims whose table is missing, and would be created without the key that their flow needs.
async fn refuse_missing_tables(pool: &Pool, claims: &mut Vec<Claim>) -> Result<(), SqlError> {
    let has_error =
        |table: &&Destination| table.repeat_key.as_ref().is_some_and(|it| it.missing_table_error().is_some());
    for shape in distinct(claims.iter().flat_map(|claim| &claim.tables).filter(has_error)) {
        match shape.is_missing(pool).await {
            Ok(true) => (),
            Err(error) if error.class == ErrorClass::Unavailable => return Err(error),
            // Any other error occurs again when the table is prepared, and then fails only this table's claims.
            Ok(false) | Err(_) => continue,
        }
        for claim in std::mem::take(claims) {
            match claim.key_for(&shape).and_then(RepeatKey::missing_table_error) {
                None => claims.push(claim),
                Some(why) => drop(claim.reply.send(Err(ClaimError::Failed(pool.reason(&SqlError::refused(why)))))),
            }
        }
    }
    Ok(())
}

/// Fails the claims for this table whose flow needs a unique key that the table lacks.
async fn check_keys(pool: &Pool, shape: &Shape, claims: &mut Vec<Claim>) -> Result<(), SqlError> {
    if !claims.iter().any(|claim| claim.key_for(shape).is_some()) {
        return Ok(());
    }
    let indexes = shape.unique_indexes(pool).await?;
    for claim in std::mem::take(claims) {
        match claim.key_for(shape).map_or(Ok(()), |key| key.choose(&indexes)) {
            Ok(()) => claims.push(claim),
            Err(why) => drop(claim.reply.send(Err(ClaimError::Failed(pool.reason(&SqlError::refused(why)))))),
        }
    }
    Ok(())
}
