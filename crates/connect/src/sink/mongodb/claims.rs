//! Claims, many at once, in rounds: read the fences, answer the claims that are done, write for the others.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use mongodb::{
    bson::{Bson, Document, doc},
    error::Error,
};
use tenure_core::{
    flow::{Reason, reason::Code},
    grant::Grant,
    id::FlowId,
    moment::Moment,
};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::{
    collections,
    encoded::Shape,
    error::{Consequence, DUPLICATE_KEY, code, consequence, spoken, statement_errors},
    fence::{self, FENCES, Fence, Step},
    rejected,
    shared::{Connected, Shared},
};
use crate::sink::{ClaimError, Claimed, committer::PATIENCE};

/// Claims in one round.
const CLAIMS_MAX: usize = 200;
/// A claim that waits this long for its fence has the holder's transaction ended.
const BLOCKED_AFTER_MS: i32 = 500;
/// Between two rounds that lead nowhere.
const PAUSE: Duration = Duration::from_millis(100);

/// A claim that waits for its answer.
pub(super) struct Claim {
    pub(super) grant: Grant,
    /// None: the fence alone, for nothing will be written.
    pub(super) shape: Option<Arc<Shape>>,
    pub(super) tell: oneshot::Sender<Result<Claimed, ClaimError>>,
    pub(super) progress: Progress,
}

/// How far a claim has come.
#[derive(Default)]
pub(super) struct Progress {
    /// What became of its last write; none before the first.
    last_write: Option<Outcome>,
    /// The fence's batch when its holder's transaction was ended. If the fence has not moved since, the lock is a
    /// stranger's, and the holder's other flows are left in peace.
    ended_at: Option<u64>,
    /// Since when it does not get on.
    troubled: Option<Moment>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Answered,
    Blocked,
}

impl Claim {
    /// A caller that dropped its future does not want to know.
    fn answer(self, answer: Result<Claimed, ClaimError>) {
        drop(self.tell.send(answer));
    }

    fn is_out_of_patience(&mut self, now: Moment) -> bool {
        now.since(*self.progress.troubled.get_or_insert(now)) >= PATIENCE
    }
}

/// Ends when the hub does.
pub(super) async fn run(shared: Arc<Shared>, mut incoming: mpsc::UnboundedReceiver<Claim>) {
    let mut waiting: Vec<Claim> = Vec::new();
    while !waiting.is_empty() || incoming.recv_many(&mut waiting, CLAIMS_MAX).await > 0 {
        waiting.extend(std::iter::from_fn(|| incoming.try_recv().ok()));
        let mut flows = HashSet::new();
        let is_next = |claim: &mut Claim| flows.len() < CLAIMS_MAX && flows.insert(claim.grant.flow.clone());
        let mut claims: Vec<Claim> = waiting.extract_if(.., is_next).collect();
        let done = watched_round(&shared, &mut claims).await;
        waiting.splice(..0, claims);
        if let Err(reason) = done {
            // A short outage is ridden through.
            let (now, is_final) = (shared.world.now(), reason.code == Code::SinkRefuses);
            fail(&mut waiting, &reason, |claim| is_final || claim.is_out_of_patience(now));
            shared.world.sleep(PAUSE).await;
        }
    }
}

fn fail(claims: &mut Vec<Claim>, reason: &Reason, which: impl FnMut(&mut Claim) -> bool) {
    claims.extract_if(.., which).for_each(|claim| claim.answer(Err(ClaimError::Failed(reason.clone()))));
}

async fn watched_round(shared: &Shared, claims: &mut Vec<Claim>) -> Result<(), Reason> {
    let connected = shared.connected().await?;
    tokio::select! {
        done = round(shared, connected, claims) => done.map_err(|error| connected.client.blame(&error)),
        silence = shared.watch(&connected.client) => Err(silence),
    }
}

/// Leaves the claims that have no answer yet.
async fn round(shared: &Shared, connected: &Connected, claims: &mut Vec<Claim>) -> Result<(), Error> {
    let client = &connected.client;
    make_collections(connected, claims).await?;
    let flows: Vec<FlowId> = claims.iter().map(|claim| claim.grant.flow.clone()).collect();
    let found = fence::read(&client.database, &flows).await?;
    // The server stops at a locked fence, so those that it stopped at go last, in turns.
    let (mut ahead, mut again) = (Vec::new(), Vec::new());
    let mut in_the_way: Vec<&Bson> = Vec::new();
    for mut claim in std::mem::take(claims) {
        let (fence, about) = (found.get(&claim.grant.flow), claim.shape.as_ref().map(|shape| &*shape.about));
        match (fence::claim(fence, &claim.grant, about, &connected.session_id), claim.progress.last_write) {
            (Step::Done(answer), _) => claim.answer(answer),
            (Step::Write(statement), None) => ahead.push((claim, statement)),
            (Step::Write(_), Some(outcome)) if claim.is_out_of_patience(shared.world.now()) => {
                claim.answer(Err(ClaimError::Failed(stuck(connected, outcome))));
            }
            (Step::Write(statement), Some(outcome)) => {
                let holder = fence.filter(|_| outcome == Outcome::Blocked);
                let is_untried = |it: &&Fence| claim.progress.ended_at.replace(it.stored.seq) != Some(it.stored.seq);
                let holder = holder.filter(is_untried).map(|fence| &fence.session);
                in_the_way.extend(holder.filter(|session| !in_the_way.contains(session)));
                again.push((claim, statement));
            }
        }
    }
    let is_idle = ahead.is_empty() && in_the_way.is_empty();
    let first = again.len().min(1);
    again.rotate_left(first);
    let statements: Vec<Document>;
    (*claims, statements) = ahead.into_iter().chain(again).unzip();
    if statements.is_empty() {
        return Ok(());
    }
    if is_idle {
        shared.world.sleep(PAUSE).await;
    }
    end_transactions(connected, in_the_way).await;
    let outcome = write(connected, statements).await?;
    claims.iter_mut().for_each(|claim| claim.progress.last_write = Some(outcome));
    Ok(())
}

fn stuck(connected: &Connected, outcome: Outcome) -> Reason {
    let (code, why) = match outcome {
        Outcome::Blocked => (Code::SinkRefuses, "is locked by a transaction that does not end"),
        Outcome::Answered => {
            (Code::SinkUnreachable, "is confirmed by no majority of the members, or was edited by hand")
        }
    };
    connected.client.reason(code, format!("the flow's document in {FENCES} {why}"))
}

/// A collection that does not fit fails its own claims only.
async fn make_collections(connected: &Connected, claims: &mut Vec<Claim>) -> Result<(), Error> {
    let collection = |claim: &Claim| claim.shape.as_ref().map(|shape| Arc::clone(&shape.collection));
    let new: BTreeSet<_> = claims.iter().filter(|claim| claim.progress.last_write.is_none()).map(collection).collect();
    let client = &connected.client;
    if !new.is_empty() {
        rejected::make_collection(&client.database).await?;
    }
    for name in new.into_iter().flatten() {
        match prepare_collection(connected, &name, claims).await {
            Err(error) if consequence(&error) == Consequence::Refused => {
                fail(claims, &client.blame(&error), |claim| collection(claim).as_ref() == Some(&name));
            }
            made => made?,
        }
    }
    Ok(())
}

/// Creates the collection if it is missing, and gives its unique indexes to the flows that have `on_conflict`.
async fn prepare_collection(connected: &Connected, name: &str, claims: &mut Vec<Claim>) -> Result<(), Error> {
    let client = &connected.client;
    collections::ensure(&client.database, name, None).await?;
    let needs_keys =
        |claim: &Claim| claim.shape.clone().filter(|it| *it.collection == *name && it.on_conflict.is_some());
    if !claims.iter().any(|claim| needs_keys(claim).is_some()) {
        return Ok(());
    }
    match collections::unique_keys(&client.database, name).await {
        Ok(keys) => {
            claims.iter().filter_map(needs_keys).for_each(|shape| shape.set_keys(&keys));
            let detail = format!(
                "collection {name} has no unique index on the flow's fields, so `on_conflict: update` cannot find the \
                 document to update; create one, or add `_id` to `fields`"
            );
            let lacks_key = |claim: &mut Claim| needs_keys(claim).is_some_and(|shape| shape.lacks_key(&keys));
            fail(claims, &client.reason(Code::SinkRefuses, detail), lacks_key);
        }
        Err(error) if consequence(&error) == Consequence::Refused => {
            fail(claims, &client.blame(&error), |claim| needs_keys(claim).is_some());
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// What became of each statement is read afterwards, so one that lost a race is no error.
async fn write(connected: &Connected, statements: Vec<Document>) -> Result<Outcome, Error> {
    let update = doc! {
        "update": FENCES, "updates": statements, "ordered": false,
        "writeConcern": { "w": "majority" }, "maxTimeMS": BLOCKED_AFTER_MS,
    };
    let error = match connected.client.database.run_command(update).await {
        Ok(answer) => statement_errors(&answer).find(|error| code(error) != Some(DUPLICATE_KEY)),
        Err(error) => Some(error),
    };
    match error {
        None => Ok(Outcome::Answered),
        Some(error) if consequence(&error) == Consequence::Conflict => Ok(Outcome::Blocked),
        Some(error) => Err(error),
    }
}

/// Ends what these sessions have open; a live holder repeats it. Our own can be in the way with a commit that never
/// arrived, but not while the writer works.
async fn end_transactions(connected: &Connected, mut sessions: Vec<&Bson>) {
    sessions.retain(|id| {
        matches!(id, Bson::Binary(_)) && (**id != connected.session_id || connected.session.try_lock().is_ok())
    });
    // An empty list would end every session of the user.
    if sessions.is_empty() {
        return;
    }
    let (sink, ids): (_, Vec<Document>) = (&connected.client, sessions.iter().map(|id| doc! { "id": *id }).collect());
    match sink.database.run_command(doc! { "killSessions": ids }).await {
        Ok(_) => info!(%sink, sessions = sessions.len(), "ended transactions that stood in the way of a claim"),
        Err(error) => {
            warn!(%sink, error = spoken(&error), "could not end a transaction that is in the way; the server ends it after a minute");
        }
    }
}
