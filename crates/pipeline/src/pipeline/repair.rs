//! Repairs a sink that has lost batches or the flow's fence. See [`tenure_connector::sink::commits`].

use std::{sync::Arc, time::Duration};

use tenure_codec::record::{Batch, Position};
use tenure_connector::{
    sink::{
        Claimed, Written,
        commits::{FlowCommits, Rewind},
        driver::lease_unconfirmed,
        ledger::LedgerError,
    },
    stop::Stop,
};
use tenure_document::flow::reason::Code;
use tenure_flow_rules::{
    gap::{GapEvent, LossCause, LostCommits, RecordLoss},
    last_commit::{AfterLostFence, LastCommit, awaits_seek, has_earlier_claim, has_own_file},
    supervisor::Exit,
};
use tracing::warn;

use super::{Parts, seek, wait_for_ledger};

/// How long a stopping flow continues, because no other node has the batches. The rest of the time until the pipeline is
/// aborted is for the gap ledger.
const STOP_ALLOWANCE: Duration = Duration::from_secs(2);

/// Compares a claim with the flow's commits, and advances `claimed` to the end of the batches that it writes again.
pub(super) async fn apply(parts: &Parts, commits: &FlowCommits, claimed: &mut Claimed) -> Result<(), Exit> {
    if let Some(last) = before_lost_fence(parts, commits, claimed).await? {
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

/// Returns the flow's last commit if its fence was lost. If the previous holder was lost too, the ledger may have to decide.
async fn before_lost_fence(
    parts: &Parts,
    commits: &FlowCommits,
    claimed: &Claimed,
) -> Result<Option<LastCommit>, Exit> {
    let (Parts { grant, spec, sink, .. }, lost) = (parts, commits.before_lost_fence());
    let is_open = |last: &LastCommit| claimed.seq == 0 && (lost.is_none() || last.may_precede_first_claim(spec));
    let Some(last) = commits.unreported().filter(is_open) else { return Ok(lost) };
    let Some((archive, ledger)) = sink.archive().zip(sink.ledger()) else { return Ok(lost) };
    let gaps = match parts.unless_stopped(ledger.history(&grant.flow, Arc::clone(&archive))).await? {
        Ok(stored) => stored.gaps,
        Err(LedgerError::Unavailable(_)) => Vec::new(),
        Err(LedgerError::Failed(reason)) => return Err(Exit::Failed(reason)),
    };
    if lost.is_none() {
        // That holder may have created the fence again, and waited for an operator.
        return Ok(awaits_seek(&gaps).then_some(last));
    }
    let has_run = has_earlier_claim(&gaps, grant.token);
    if !has_run && parts.unless_stopped(archive.has_rows(Arc::clone(spec))).await? == Ok(true) {
        let detail = "the flow's first node was lost, and the sink has no position for the flow, so the flow has started \
            from the beginning; if it had already stored rows, they are now doubled; run `tenure flow restart` to end \
            this notice";
        warn!(flow = %grant.flow, "{detail}");
        parts.gauge.set_problem(Code::FenceLost, Some(detail));
    }
    Ok(has_run.then_some(last))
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
            if has_own_file(spec) && last.seq > 0 {
                let detail = "the SQLite file has none of the flow's earlier commits, so the flow has started without a \
                    position; if it has moved, its earlier rows are in the previous node's file, so tie it to one node \
                    with `placement.require`; run `tenure flow restart` to end this notice";
                warn!(flow = %grant.flow, "{detail}");
                parts.gauge.set_problem(Code::FenceLost, Some(detail));
            }
            Ok(())
        }
        AfterLostFence::Wait(reason) => {
            if last.seq == 0 {
                ledger.record(grant, GapEvent::FenceLost { position: None });
            }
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
            claimed.position = position.map(|text| Position(text.into()));
            seek::store(parts, claimed).await
        }
    }
}

async fn repeat_commits(parts: &Parts, commits: &FlowCommits, claimed: &mut Claimed) -> Result<(), Exit> {
    let Parts { grant, world, stop, .. } = parts;
    let Some(Rewind { batches, lost }) = commits.compare(claimed.seq, world.now()) else { return Ok(()) };
    let (flow, found) = (&grant.flow, claimed.seq);
    warn!(%flow, batches, "the sink has lost commits, probably in a failover or restore; storing their records again");
    report(lost, found, parts);
    let result = write_copies(parts, commits, claimed).await;
    if claimed.seq > found {
        report_rewritten(parts, claimed.position.as_ref());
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
        write_next(parts, batch, claimed).await?;
    }
    Ok(())
}

/// Writes the batch that follows `claimed`, and advances that.
async fn write_next(parts: &Parts, batch: Batch, claimed: &mut Claimed) -> Result<(), Exit> {
    let permit = parts.grant.permit(parts.world.now()).ok_or_else(lease_unconfirmed)?;
    let (seq, position, tag) = (claimed.seq + 1, batch.position.clone(), batch.tag);
    match parts.sink.write(permit, seq, batch).await {
        Written::Committed { .. } => {
            *claimed = Claimed { seq, position: position.or(claimed.position.take()), tag };
            Ok(())
        }
        Written::Fenced { by } => Err(Exit::Fenced { by }),
        Written::Failed(reason) => Err(Exit::Failed(reason)),
    }
}

/// Moves the start of the open gap to `position`, up to which the sink now has the records from before the gap.
pub(super) fn report_rewritten(parts: &Parts, position: Option<&Position>) {
    if let Some(ledger) = parts.sink.ledger() {
        let position = position.map(|position| position.0.to_string());
        ledger.record(&parts.grant, GapEvent::Rewritten { position });
    }
}

/// Records the commits after the sink's batch `seq` that will not be written again.
fn report(lost: Option<LostCommits>, seq: u64, parts: &Parts) {
    if let Some(LostCommits { records, until }) = lost {
        parts.loss_report(seq).send(RecordLoss::new(LossCause::SinkRewound { until }, records));
    }
}
