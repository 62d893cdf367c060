//! Keeps the records that a resuming feed has delivered when its sink became unreachable, and stores them after the next
//! claim. The upstream may replay less than the outage has lasted, so it cannot be relied on to send them again.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_codec::record::Batch;
use tenure_document::{flow::Spec, id::FlowId, moment::Moment, token::Token};
use tenure_flow_rules::{
    gap::{GapEvent, SourceFacts},
    supervisor::Exit,
};

use super::Parts;
use crate::sink::{Claimed, Written, driver::lease_unconfirmed};

/// Maximum size of a batch that is kept. The batches of a flow that keeps up with its feed are small. Copying larger
/// ones would slow down a flow that is catching up, whose upstream evidently has old records.
const MAX_KEPT_BATCH_BYTES: usize = 64 * 1024;
/// A flow that has not claimed its fence within this time may have left the node, so its batches can be dropped.
const KEEP_PERIOD: Duration = Duration::from_secs(2 * 3600);

/// The unwritten batches of all flows of a node.
#[derive(Debug, Default)]
pub(crate) struct UnwrittenBatches(Mutex<HashMap<FlowId, Unwritten>>);

#[derive(Debug)]
struct Unwritten {
    spec: Arc<Spec>,
    token: Token,
    origin: u64,
    failed_at: Moment,
    /// The sequence number of the last batch before `batches`.
    seq: u64,
    batches: Vec<Batch>,
}

/// True if the flow keeps its unwritten batches. A broker or a sender keeps what the flow has not committed.
pub(super) fn applies(Parts { spec, sink, .. }: &Parts) -> bool {
    let source = spec.source.capabilities();
    SourceFacts::of(spec) == SourceFacts::Resumes
        && !(source.keeps_position || source.acknowledges || spec.source.finite)
        && sink.may_lose_commits()
}

/// Copies a batch, unless it is too large or replays rejected records.
pub(super) fn copy(batch: &Batch) -> Option<Box<Batch>> {
    (batch.weight() <= MAX_KEPT_BATCH_BYTES && batch.replayed.is_empty())
        .then(|| Box::new(Batch { may_wait: false, tap: Default::default(), ..batch.clone() }))
}

/// Keeps the batch whose write has `failed` after the batch `seq`, and the `next` one.
pub(super) fn keep(failed: Batch, next: &Batch, seq: u64, Parts { spec, grant, memory, world, .. }: &Parts) {
    let batches = [failed].into_iter().chain(copy(next).filter(|it| !it.is_empty()).map(|it| *it)).collect();
    let (failed_at, mut all) = (world.now(), memory.unwritten().0.lock());
    if all.len() == all.capacity() {
        all.retain(|_, other| failed_at.since(other.failed_at) < KEEP_PERIOD);
    }
    let (spec, token, origin) = (Arc::clone(spec), grant.token, grant.origin);
    all.insert(grant.flow.clone(), Unwritten { spec, token, origin, failed_at, seq, batches });
}

/// Writes the kept batches that follow the sink's last one, and advances `claimed`. They get only this one attempt,
/// because they may be what makes the sink fail.
pub(super) async fn store(parts: &Parts, claimed: &mut Claimed) -> Result<(), Exit> {
    let Parts { spec, grant, sink, gauge, .. } = parts;
    let kept = parts.memory.unwritten().0.lock().remove(&grant.flow);
    let fits =
        |it: &Unwritten| it.token.same_owner(grant.token) && it.origin == grant.origin && it.spec.same_pipeline(spec);
    let Some(Unwritten { seq, batches, .. }) = kept.filter(fits) else { return Ok(()) };
    // The write that has failed may still have been stored.
    let is_stored = claimed.seq == seq + 1 && batches[0].position == claimed.position;
    if claimed.seq != seq && !is_stored {
        return Ok(());
    }
    for batch in batches.into_iter().skip(is_stored.into()) {
        let permit = grant.permit(parts.world.now()).ok_or_else(lease_unconfirmed)?;
        let (position, tag) = (batch.position.clone(), batch.tag);
        match parts.unless_stopped(sink.write(permit, claimed.seq + 1, batch)).await? {
            Written::Committed { rows, rejected } => {
                gauge.committed.fetch_add(rows, Ordering::Relaxed);
                gauge.rejected.fetch_add(rejected, Ordering::Relaxed);
            }
            Written::Fenced { by } => return Err(Exit::Fenced { by }),
            Written::Failed(reason) => return Err(Exit::Failed(reason)),
        }
        *claimed = Claimed { seq: claimed.seq + 1, position: position.or(claimed.position.take()), tag };
        if let Some(ledger) = sink.ledger() {
            let position = claimed.position.as_ref().map(|position| position.0.to_string());
            ledger.record(grant, GapEvent::Rewritten { position });
        }
    }
    Ok(())
}
