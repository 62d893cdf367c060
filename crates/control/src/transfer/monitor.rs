//! Follows the status reports of transfers' flows, and records two things in the transfer: that a flow has started to
//! run, and that a flow has failed. [`notifications`](super::notifications) then informs the control plane.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
    token::Token,
};

use super::{FoundTransfer, TransferApi, TransferState, TransferUpdate};
use crate::{
    cluster_state::ClusterState,
    flow_status::state::HolderStage,
    store_entry::{Desired, Flow},
};

/// Default time for which a transfer may keep failing before the control plane is notified.
pub const DEFAULT_FAIL_AFTER: Duration = Duration::from_secs(60);
/// Minimum number of failed attempts before the control plane is notified, however long each attempt took.
const MIN_FAILED_ATTEMPTS: u32 = 3;
/// Time after which an attempt without a position counts as progress, if the upstream then closes the connection.
const LONG_ATTEMPT: Duration = Duration::from_secs(60);
/// Time after which an attempt without a position counts as progress, unless the receiver then refuses the data.
const VERY_LONG_ATTEMPT: Duration = Duration::from_secs(3600);

/// The latest status that the current holder of a flow has reported.
#[derive(Clone, Copy, Debug)]
pub struct FlowObservation<'a> {
    /// The fencing token, which is different for each attempt to run the flow.
    pub token: Token,
    /// The stage of the flow's pipeline.
    pub stage: HolderStage,
    /// The reason why the flow is not running.
    pub reason: Option<&'a Reason>,
    /// The flow's committed position.
    pub position: Option<&'a str>,
    /// Whether the holder has committed any record.
    pub has_committed: bool,
}

/// The coordinator's record of failing transfers. It is not stored, so a new coordinator starts counting again.
#[derive(Debug)]
pub struct TransferMonitor {
    fail_after: Duration,
    streaks: BTreeMap<FlowId, FailureStreak>,
    /// The attempt that was refused, and the flow's number of restarts at that time. The holder's report outlives a
    /// trigger for a moment, and must not count against the next push.
    refusals: BTreeMap<FlowId, (Token, u64)>,
    is_idle: bool,
}

/// Consecutive failed attempts that all ended at the same position.
#[derive(Debug)]
struct FailureStreak {
    since: Moment,
    position: Option<String>,
    attempts: u32,
    latest: Token,
    /// Whether the sink was retrying a batch, rather than the node retrying the flow.
    is_retrying_batch: bool,
    /// The first and the latest time at which the flow was seen running since its last failure.
    running: Option<(Moment, Moment)>,
}

impl TransferMonitor {
    /// Creates a monitor that reports a transfer once it has kept failing for `fail_after`.
    pub fn new(fail_after: Duration) -> TransferMonitor {
        TransferMonitor { fail_after, streaks: BTreeMap::new(), refusals: BTreeMap::new(), is_idle: true }
    }

    /// Returns the updates that the flows' statuses call for. An update is returned again until the store shows it.
    pub fn updates<'a>(
        &mut self,
        now: Moment,
        state: &ClusterState,
        observe: impl Fn(&FlowId) -> Option<FlowObservation<'a>>,
    ) -> Vec<TransferUpdate> {
        let (mut before, mut updates) = (std::mem::take(&mut self.streaks), Vec::new());
        self.is_idle = true;
        self.refusals.retain(|id, _| state.flows.get(id).is_some_and(|flow| flow.value.desired == Desired::Run));
        for (records, found) in FoundTransfer::all(state) {
            let (id, is_pending, may_fail) = (records.id, is_pending(&found), may_fail(&found));
            if !is_pending && !may_fail {
                continue;
            }
            self.is_idle = false;
            self.streaks.extend(before.remove_entry(id));
            let seen = observe(id);
            let flow = if is_pending && has_run(&found, seen) {
                Some(ready(&found))
            } else {
                let failure = seen.filter(|_| may_fail).and_then(|seen| match seen.reason {
                    Some(reason) if found.flow.fails_at_once(reason) => {
                        self.is_current_refusal(id, seen.token, found.flow.restarts).then_some(reason)
                    }
                    Some(_) | None => self.lasting_failure(now, id, seen),
                });
                failure.map(|reason| failed(&found, reason))
            };
            updates.extend(flow.map(|flow| TransferUpdate { id: id.clone(), replaces: found.at, flow }));
        }
        updates
    }

    /// Returns true if no transfer depended on a status report at the last call of [`TransferMonitor::updates`].
    pub fn is_idle(&self) -> bool {
        self.is_idle
    }

    fn is_current_refusal(&mut self, id: &FlowId, attempt: Token, restarts: u64) -> bool {
        let first = self.refusals.get(id).filter(|(token, _)| *token == attempt).map_or(restarts, |(_, first)| *first);
        self.refusals.insert(id.clone(), (attempt, first));
        first == restarts
    }

    /// Counts a failed attempt. Returns its error if the flow has failed without progress for too long.
    fn lasting_failure<'a>(&mut self, now: Moment, id: &FlowId, seen: FlowObservation<'a>) -> Option<&'a Reason> {
        // A sink retries a batch by itself while the flow keeps running, so these attempts cannot be counted.
        let is_sink_error = seen.reason.is_some_and(|it| matches!(it.code, Code::SinkUnreachable | Code::SinkRefuses));
        let is_retrying_batch = seen.stage == HolderStage::Running && is_sink_error;
        if seen.stage == HolderStage::Running && !is_retrying_batch {
            let streak = self.streaks.remove(id).filter(|it| !(it.is_retrying_batch && it.latest == seen.token))?;
            let running = Some((streak.running.map_or(now, |(since, _)| since), now));
            self.streaks.insert(id.clone(), FailureStreak { running, ..streak });
            return None;
        }
        let is_failing = is_retrying_batch || seen.stage == HolderStage::Waiting;
        let reason = seen.reason.filter(|reason| is_failing && is_failure(reason.code))?;
        let position = seen.position.map(str::to_owned);
        let earlier = self.streaks.remove(id).filter(|it| it.position == position && !it.was_interrupted(reason.code));
        let (since, attempts) = match earlier {
            Some(it) => (it.since, it.attempts + u32::from(it.latest != seen.token)),
            None => (now, 1),
        };
        let streak = FailureStreak { since, position, attempts, latest: seen.token, is_retrying_batch, running: None };
        self.streaks.insert(id.clone(), streak);
        let has_lasted = (is_retrying_batch || attempts >= MIN_FAILED_ATTEMPTS) && now.since(since) >= self.fail_after;
        has_lasted.then_some(reason)
    }
}

impl FailureStreak {
    /// True if the attempt that has just failed with `code` was a working stream without a position. Such a stream is
    /// interrupted now and then, which must not add up to a failure. A large file can also take minutes before it fails.
    fn was_interrupted(&self, code: Code) -> bool {
        let lasted = self.running.map_or(Duration::ZERO, |(since, until)| until.since(since));
        self.position.is_none()
            && match code {
                Code::SourceClosed => lasted >= LONG_ATTEMPT,
                Code::SinkRefuses => false,
                _ => lasted >= VERY_LONG_ATTEMPT,
            }
    }
}

/// True if the control plane is waiting for the transfer's flow to run.
fn is_pending(found: &FoundTransfer<'_>) -> bool {
    found.transfer.is_start_unreported && found.transfer.reached.is_pending()
}

/// True if the control plane is waiting for the flow to start or to complete, and so must learn of a lasting failure.
/// Other flows are retried indefinitely, like any feed.
fn may_fail(found: &FoundTransfer<'_>) -> bool {
    let completes = found.flow.is_finite_transfer();
    found.flow.desired == Desired::Run && found.transfer.failure.is_none() && (completes || is_pending(found))
}

/// True if the flow is running or has run. A short run may end between two status reports. The flow of a pull consumer
/// cannot run before the provider has started, so it counts as ready at once.
fn has_run(found: &FoundTransfer<'_>, seen: Option<FlowObservation<'_>>) -> bool {
    found.transfer.pulls
        || found.flow.completed
        || seen.is_some_and(|seen| seen.stage == HolderStage::Running || seen.has_committed)
}

/// True if the code describes a failure of the flow itself, rather than a delay that the cluster causes.
fn is_failure(code: Code) -> bool {
    !matches!(code, Code::Paced | Code::Starting | Code::Stopping | Code::LeaseDoubtful | Code::Fenced | Code::NoNews)
}

fn ready(found: &FoundTransfer<'_>) -> Flow {
    let is_consumer = found.transfer.reached == TransferState::Preparing;
    found.with(|transfer| {
        transfer.reached = if is_consumer { TransferState::Prepared } else { TransferState::Started };
        (transfer.failure, transfer.is_failure_unreported) = (None, false);
    })
}

/// Records the failure. With the older API a failure ends the transfer. With Data Plane Signaling only the control
/// plane may end it, so the flow is still retried, unless it has [given up](Flow::gives_up_after).
fn failed(found: &FoundTransfer<'_>, reason: &Reason) -> Flow {
    let ends = found.transfer.api == TransferApi::Legacy;
    let flow = found.with(|transfer| {
        (transfer.failure, transfer.is_failure_unreported) = (Some(reason.clone()), true);
        if ends {
            transfer.since = found.at;
        }
    });
    if ends { Flow { desired: Desired::Terminated, ..flow } } else { flow }
}
