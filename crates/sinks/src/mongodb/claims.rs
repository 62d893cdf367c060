//! Processes claims in batches, in a loop. Each iteration is called a round. A round reads the fences, responds to the
//! claims that are complete, and writes the fences for the remaining claims.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use mongodb::{
    bson::{Bson, Document, doc},
    error::Error,
};
use tenure_connector::{
    committer::RETRY_TIMEOUT,
    sink::{ClaimError, Claimed, ledger::Ledger},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::{gap::FenceBefore, grant::Grant};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::{
    collections,
    encoded::Shape,
    error::{DUPLICATE_KEY, ErrorClass, code, error_class, error_message, statement_errors},
    fence::{self, FENCES, Fence, Step},
    rejected,
    shared::{Connected, Shared},
};

/// Maximum number of claims that are processed together.
const MAX_CLAIMS: usize = 200;
/// Time in milliseconds that a claim waits for a locked fence before the holder's transaction is aborted.
const LOCK_TIMEOUT_MS: i32 = 500;
/// Delay before trying again when no claim in the batch made progress.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A claim that is waiting for its result.
pub(super) struct Claim {
    pub(super) grant: Grant,
    /// The flow's collections and fields. Empty if this claim just raises the fence and will not write documents.
    pub(super) shapes: Box<[Arc<Shape>]>,
    /// Receives the claim if it succeeds.
    pub(super) ledger: Ledger,
    pub(super) reply: oneshot::Sender<Result<Claimed, ClaimError>>,
    pub(super) progress: Progress,
}

/// The state that a claim keeps between retries.
#[derive(Default)]
pub(super) struct Progress {
    /// The outcome of the claim's last write, or `None` before the first.
    last_write: Option<Outcome>,
    /// The fence's sequence number at the time when this claim aborted the holder's transaction.
    ///
    /// If the fence is still locked and the number is unchanged, the lock must belong to an external client. Aborting
    /// the holder's transactions again would only disturb the holder's other flows, so the claim does not do that.
    aborted_at_seq: Option<u64>,
    /// The time at which the claim first failed to make progress.
    failing_since: Option<Moment>,
    /// The fence as it was before this claim changed it. The inner value is `None` if there was no fence, and the outer
    /// one if the fence has not been read yet.
    before: Option<Option<FenceBefore>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Completed,
    Blocked,
}

impl Claim {
    /// Returns what the flow writes to the collection `name`, if anything.
    fn shape(&self, name: &str) -> Option<&Arc<Shape>> {
        self.shapes.iter().find(|shape| *shape.collection == *name)
    }

    /// Sends the result to the caller. The result is discarded if the caller has dropped its future.
    fn reply(self, reply: Result<Claimed, ClaimError>) {
        if reply.is_ok() {
            self.ledger.claimed(&self.grant, self.progress.before.flatten());
        }
        drop(self.reply.send(reply));
    }

    /// Remembers the fence for the gap ledger, unless this claim may already have changed it.
    fn note(&mut self, fence: Option<&Fence>) {
        match (&mut self.progress.before, fence.filter(|fence| fence.is_held_by(&self.grant))) {
            (Some(Some(before)), Some(claimed)) => claimed.add_late_commits(before),
            (Some(None), Some(_)) => (),
            (before, _) => *before = Some(fence.map(Fence::before)),
        }
    }

    fn has_timed_out(&mut self, now: Moment) -> bool {
        now.since(*self.progress.failing_since.get_or_insert(now)) >= RETRY_TIMEOUT
    }
}

/// Processes claims until the `incoming` channel is closed.
pub(super) async fn run(shared: Arc<Shared>, mut incoming: mpsc::UnboundedReceiver<Claim>) {
    let mut waiting: Vec<Claim> = Vec::new();
    while !waiting.is_empty() || incoming.recv_many(&mut waiting, MAX_CLAIMS).await > 0 {
        waiting.extend(std::iter::from_fn(|| incoming.try_recv().ok()));
        let mut flows = HashSet::new();
        let is_next = |claim: &mut Claim| flows.len() < MAX_CLAIMS && flows.insert(claim.grant.flow.clone());
        let mut claims: Vec<Claim> = waiting.extract_if(.., is_next).collect();
        let done = watched_round(&shared, &mut claims).await;
        waiting.splice(..0, claims);
        if let Err(reason) = done {
            // Keep retrying until the timeout, so that a short outage does not fail the claims.
            let (now, is_final) = (shared.world.now(), reason.code == Code::SinkRefuses);
            fail(&mut waiting, &reason, |claim| is_final || claim.has_timed_out(now));
            shared.world.sleep(RETRY_DELAY).await;
        }
    }
}

fn fail(claims: &mut Vec<Claim>, reason: &Reason, which: impl FnMut(&mut Claim) -> bool) {
    claims.extract_if(.., which).for_each(|claim| claim.reply(Err(ClaimError::Failed(reason.clone()))));
}

async fn watched_round(shared: &Shared, claims: &mut Vec<Claim>) -> Result<(), Reason> {
    let connected = shared.connected().await?;
    tokio::select! {
        done = round(shared, connected, claims) => done.map_err(|error| connected.client.error_reason(&error)),
        timeout_reason = shared.watch(&connected.client) => Err(timeout_reason),
    }
}

/// Reads the fences once, and writes those that need to change. The claims that have no result yet remain in `claims`.
async fn round(shared: &Shared, connected: &Connected, claims: &mut Vec<Claim>) -> Result<(), Error> {
    let client = &connected.client;
    make_collections(connected, claims).await?;
    let flows: Vec<FlowId> = claims.iter().map(|claim| claim.grant.flow.clone()).collect();
    let mut found = fence::read(&client.database, &flows).await?;
    if Box::pin(switch_scopes(connected, claims, &found)).await? {
        found = fence::read(&client.database, &flows).await?;
    }
    // MongoDB stops processing a batch of statements at the first locked fence, so claims that are being retried go
    // last. Their order is rotated, so that one locked fence cannot block the other retried claims forever.
    let (mut ahead, mut again) = (Vec::new(), Vec::new());
    let mut blocking_sessions: Vec<&Bson> = Vec::new();
    for mut claim in std::mem::take(claims) {
        let fence = found.get(&claim.grant.flow);
        claim.note(fence);
        let about = claim.shapes.first().map(|shape| &*shape.about);
        match (fence::claim(fence, &claim.grant, about, &connected.session_id), claim.progress.last_write) {
            (Step::Done(reply), _) => claim.reply(reply),
            (Step::Write(statement), None) => ahead.push((claim, statement)),
            (Step::Write(_), Some(outcome)) if claim.has_timed_out(shared.world.now()) => {
                claim.reply(Err(ClaimError::Failed(stuck(connected, outcome))));
            }
            (Step::Write(statement), Some(outcome)) => {
                let holder = fence.filter(|_| outcome == Outcome::Blocked);
                let is_untried =
                    |it: &&Fence| claim.progress.aborted_at_seq.replace(it.stored.seq) != Some(it.stored.seq);
                let holder = holder.filter(is_untried).map(|fence| &fence.session);
                blocking_sessions.extend(holder.filter(|session| !blocking_sessions.contains(session)));
                again.push((claim, statement));
            }
        }
    }
    let is_idle = ahead.is_empty() && blocking_sessions.is_empty();
    let first = again.len().min(1);
    again.rotate_left(first);
    let statements: Vec<Document>;
    (*claims, statements) = ahead.into_iter().chain(again).unzip();
    if statements.is_empty() {
        return Ok(());
    }
    if is_idle {
        shared.world.sleep(RETRY_DELAY).await;
    }
    abort_transactions(connected, blocking_sessions).await;
    let outcome = write(connected, statements).await?;
    claims.iter_mut().for_each(|claim| claim.progress.last_write = Some(outcome));
    Ok(())
}

/// Gives the claimed fences the scopes of their flows. Returns whether any of them had another scope.
async fn switch_scopes(
    connected: &Connected,
    claims: &mut [Claim],
    found: &BTreeMap<FlowId, Fence>,
) -> Result<bool, Error> {
    let mut has_switched = false;
    for claim in claims {
        let Some(fence) = found.get(&claim.grant.flow) else { continue };
        let about = claim.shapes.first().map(|shape| &*shape.about);
        let Some(switch) = fence.switch_to(&claim.grant, about) else { continue };
        let (switched, statements) = fence::switch_scope(&connected.client.database, fence, switch).await?;
        for statement in statements {
            if write(connected, vec![statement]).await? == Outcome::Blocked {
                break;
            }
        }
        switched.correct(claim.progress.before.as_mut().and_then(Option::as_mut));
        has_switched = true;
    }
    Ok(has_switched)
}

fn stuck(connected: &Connected, outcome: Outcome) -> Reason {
    let (code, why) = match outcome {
        Outcome::Blocked => (Code::SinkRefuses, "is locked by a long-running transaction"),
        Outcome::Completed => {
            (Code::SinkUnreachable, "was not confirmed by a majority of the replica set, or was edited manually")
        }
    };
    connected.client.reason(code, format!("the flow's document in {FENCES} {why}"))
}

/// Creates the collections that new claims need. An unusable collection fails only the claims that use it.
async fn make_collections(connected: &Connected, claims: &mut Vec<Claim>) -> Result<(), Error> {
    let new = || claims.iter().filter(|claim| claim.progress.last_write.is_none());
    let names: BTreeSet<_> = new().flat_map(|claim| &claim.shapes).map(|it| Arc::clone(&it.collection)).collect();
    let (client, has_new) = (&connected.client, new().next().is_some());
    if has_new {
        rejected::make_collection(&client.database).await?;
    }
    for name in names {
        match prepare_collection(connected, &name, claims).await {
            Err(error) if error_class(&error) == ErrorClass::Permanent => {
                fail(claims, &client.error_reason(&error), |claim| claim.shape(&name).is_some());
            }
            made => made?,
        }
    }
    Ok(())
}

/// Creates the collection if it is missing. Also reads its unique indexes, for the flows that need them.
async fn prepare_collection(connected: &Connected, name: &str, claims: &mut Vec<Claim>) -> Result<(), Error> {
    let client = &connected.client;
    let is_user = |claim: &Claim| claim.shape(name).is_some();
    let if_missing = |claim: &Claim| claim.shape(name)?.repeat_key.as_ref()?.missing_table_error();
    if claims.iter().any(|claim| if_missing(claim).is_some()) && collections::is_missing(&client.database, name).await?
    {
        for claim in std::mem::take(claims) {
            match if_missing(&claim) {
                None => claims.push(claim),
                Some(why) => claim.reply(Err(ClaimError::Failed(client.reason(Code::SinkRefuses, why)))),
            }
        }
    }
    if !claims.iter().any(is_user) {
        return Ok(());
    }
    let index = claims.iter().find_map(|claim| claim.shape(name)?.key_index());
    if collections::ensure(&client.database, name, index.as_slice()).await? {
        claims[0].ledger.note_created(name);
    }
    let needs_keys = |claim: &Claim| claim.shape(name).filter(|it| it.needs_keys()).cloned();
    if !claims.iter().any(|claim| needs_keys(claim).is_some()) {
        return Ok(());
    }
    match collections::unique_indexes(&client.database, name).await {
        Ok(indexes) => {
            let keys = collections::unique_keys(&indexes);
            for claim in std::mem::take(claims) {
                let accept = |shape: Arc<Shape>| {
                    shape.set_keys(&keys)?;
                    shape.repeat_key.as_ref().map_or(Ok(()), |key| key.choose(&indexes))
                };
                match needs_keys(&claim).map_or(Ok(()), accept) {
                    Ok(()) => claims.push(claim),
                    Err(why) => claim.reply(Err(ClaimError::Failed(client.reason(Code::SinkRefuses, why)))),
                }
            }
        }
        Err(error) if error_class(&error) == ErrorClass::Permanent => {
            fail(claims, &client.error_reason(&error), |claim| needs_keys(claim).is_some());
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Writes the fences. A statement that loses a race with another claim is not an error, because the fences are read
/// again afterwards.
async fn write(connected: &Connected, statements: Vec<Document>) -> Result<Outcome, Error> {
    let update = doc! {
        "update": FENCES, "updates": statements, "ordered": false,
        "writeConcern": { "w": "majority" }, "maxTimeMS": LOCK_TIMEOUT_MS,
    };
    let error = match connected.client.database.run_command(update).await {
        Ok(reply) => statement_errors(&reply).find(|error| code(error) != Some(DUPLICATE_KEY)),
        Err(error) => Some(error),
    };
    match error {
        None => Ok(Outcome::Completed),
        Some(error) if error_class(&error) == ErrorClass::Conflict => Ok(Outcome::Blocked),
        Some(error) => Err(error),
    }
}

/// Aborts the open transactions of these MongoDB sessions. A holder that is still running will retry its transaction.
///
/// This node's own MongoDB session can also block a claim, if a commit never reached the database server. That
/// session's transaction is aborted too, unless this node is currently using the session to write.
async fn abort_transactions(connected: &Connected, mut sessions: Vec<&Bson>) {
    sessions.retain(|id| {
        matches!(id, Bson::Binary(_)) && (**id != connected.session_id || connected.session.try_lock().is_ok())
    });
    // `killSessions` with an empty list would kill all of the user's sessions.
    if sessions.is_empty() {
        return;
    }
    let (sink, ids): (_, Vec<Document>) = (&connected.client, sessions.iter().map(|id| doc! { "id": *id }).collect());
    match sink.database.run_command(doc! { "killSessions": ids }).await {
        Ok(_) => info!(%sink, sessions = sessions.len(), "aborted transactions that were blocking a claim"),
        Err(error) => {
            warn!(
                %sink, error = error_message(&error),
                "cannot abort a transaction that is blocking a claim; the server will abort it after a minute"
            );
        }
    }
}
