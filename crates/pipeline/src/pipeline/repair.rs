//! Repairs a sink that has lost batches or the flow's fence. See [`crate::sink::commits`].

use std::{sync::Arc, time::Duration};

use tenure_codec::record::Position;
use tenure_document::flow::reason::Code;
use tenure_flow_rules::{
    gap::{GapEvent, LossCause, LostCommits, RecordLoss},
    last_commit::{AfterLostFence, LastCommit, has_own_file},
    supervisor::Exit,
};
use tracing::warn;

use super::{Parts, seek, wait_for_ledger};
use crate::{
    sink::{
        Claimed, Written,
        commits::{FlowCommits, Rewind},
        driver::lease_unconfirmed,
    },
    stop::Stop,
};

/// How long a stopping flow continues, because no other node has the batches. The rest of the time until the pipeline is
/// aborted is for the gap ledger.
const STOP_ALLOWANCE: Duration = Duration::from_secs(2);

/// Compares a claim with the flow's commits, and advances `claimed` to the end of the batches that it writes again.
pub(super) async fn apply(parts: &Parts, commits: &FlowCommits, claimed: &mut Claimed) -> Result<(), Exit> {
    if let Some(last) = commits.before_lost_fence() {
        restore_fence(parts, commits, &last, claimed).await?;
    }
    repeat_commits(parts, commits, claimed).await?;
    commits.continue_at(claimed);
    // A flow that takes its position to another table is expected to find that table missing.
    if let Some(ledger) = parts.sink.ledger().filter(|_| parts.grant.carried().is_empty()) {
        ledger.report_creation(&parts.grant.flow, commits);
    }
    Ok(())
}

/// Stores the known position in a fence that the claim has created again, unless the flow's rows are gone too.
async fn restore_fence(
    parts: &Parts,
    commits: &FlowCommits,
    last: &LastCommit,
    claimed: &mut Claimed,
) -> Result<(), Exit> {
    let Parts { grant, spec, sink, .. } = parts;
    let Some((archive, ledger)) = sink.archive().zip(sink.ledger()) else { return Ok(()) };
    let has_rows = parts.unless_stopped(archive.has_rows(Arc::clone(spec))).await?;
    match last.after_lost_fence(spec, has_rows) {
        AfterLostFence::StartAgain => {
            if has_own_file(spec) {
                commits.keep_rows();
            }
            Ok(())
        }
        AfterLostFence::Wait(reason) => {
            commits.keep_rows();
            Err(Exit::Failed(reason))
        }
        AfterLostFence::Continue(position) => {
            let detail = "the flow's row in tenure_flow_fence was missing, so the flow has continued from its last commit; \
                check that no row is missing or doubled there, and run `tenure flow restart` to end this notice";
            warn!(flow = %grant.flow, "{detail}");
            parts.gauge.set_problem(Code::FenceLost, Some(detail));
            commits.keep_rows();
            ledger.record(grant, GapEvent::FenceLost { position: position.as_deref().map(str::to_owned) });
            claimed.position = position.map(Position);
            seek::store(parts, claimed).await
        }
    }
}

async fn repeat_commits(parts: &Parts, commits: &FlowCommits, claimed: &mut Claimed) -> Result<(), Exit> {
    let Parts { grant, sink, world, stop, .. } = parts;
    let Some(Rewind { batches, lost }) = commits.compare(claimed.seq, world.now()) else { return Ok(()) };
    let (flow, found) = (&grant.flow, claimed.seq);
    warn!(%flow, batches, "the sink has lost commits, probably in a failover or restore; storing their records again");
    report(lost, found, parts);
    let result = write_copies(parts, commits, claimed).await;
    if let Some(ledger) = sink.ledger().filter(|_| claimed.seq > found) {
        let position = claimed.position.as_ref().map(|position| position.0.to_string());
        ledger.record(grant, GapEvent::Rewritten { position });
    }
    if let (Err(exit), Some(Stop::Flush)) = (&result, stop.get()) {
        // A write that has failed may still have been stored.
        let count =
            |lost: LostCommits| LostCommits { records: lost.records.filter(|_| *exit == Exit::Stopped), ..lost };
        report(commits.give_up(claimed.seq, world.now()).map(count), claimed.seq, parts);
        wait_for_ledger(parts).await;
    }
    result
}

async fn write_copies(parts: &Parts, commits: &FlowCommits, claimed: &mut Claimed) -> Result<(), Exit> {
    let mut stopping_since = None;
    while let Some(batch) = commits.copy_after(claimed.seq) {
        let now = parts.world.now();
        if let Some(stop) = parts.stop.get()
            && (stop == Stop::Drop || now.since(*stopping_since.get_or_insert(now)) >= STOP_ALLOWANCE)
        {
            return Err(Exit::Stopped);
        }
        let (permit, position) = (parts.grant.permit(now).ok_or_else(lease_unconfirmed)?, batch.position.clone());
        let tag = batch.tag;
        match parts.sink.write(permit, claimed.seq + 1, batch).await {
            Written::Committed { .. } => {
                *claimed = Claimed { seq: claimed.seq + 1, position: position.or(claimed.position.take()), tag };
            }
            Written::Fenced { by } => return Err(Exit::Fenced { by }),
            Written::Failed(reason) => return Err(Exit::Failed(reason)),
        }
    }
    Ok(())
}

/// Records the commits after the sink's batch `seq` that will not be written again.
fn report(lost: Option<LostCommits>, seq: u64, parts: &Parts) {
    if let Some(LostCommits { records, until }) = lost {
        parts.loss_report(seq).send(RecordLoss::new(LossCause::SinkRewound { until }, records));
    }
}
