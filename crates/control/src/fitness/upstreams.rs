//! Decides when a node checks its route to an upstream, from the state of the flows that read that upstream.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_document::{
    flow::{Document, Reason},
    moment::Moment,
};

use super::{Needs, share::MIN_FLOWS_PER_AFFECTED};
use crate::store_entry::InboxOrder;

/// An upstream refuses a node only if at least this many flows fail there. One flow may just have a wrong key.
pub(super) const MIN_REFUSED_FLOWS: u32 = 3;
/// Minimum time between two checks of one upstream.
const RECHECK_DELAY: Duration = Duration::from_secs(3);
/// How often the node checks the upstreams that were down for all nodes. A large cluster always has some of those, and
/// each check costs several writes to the store.
const SHARED_RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The same interval for an upstream that has more than a quarter of the node's flows.
const MAJOR_RECHECK_INTERVAL: Duration = Duration::from_secs(8);

/// The state of one flow's connection to its upstream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedState {
    /// A record has just arrived.
    Delivering,
    /// The connection is open, but nothing has arrived for a while. A lost route looks the same.
    Silent,
    /// The flow polls, and its latest request has succeeded.
    Idle,
    /// The connection is being opened.
    Connecting,
    /// The latest connection has failed with this error, and this many in a row have.
    Failing(Box<Reason>, u32),
}

/// The flows of this node that read one upstream.
#[derive(Debug)]
pub(super) struct Upstream {
    /// The order of the flow whose document is used for a check.
    order: Arc<InboxOrder>,
    flows: FlowCounts,
    probe: ProbeHistory,
    checked_at: Moment,
}

#[derive(Debug, Default)]
struct FlowCounts {
    delivering: u32,
    silent: u32,
    idle: u32,
    connecting: u32,
    failing: u32,
    failed_attempts: u32,
    error: Option<Box<Reason>>,
}

/// What earlier checks of an upstream have shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProbeHistory {
    /// No check has passed while a flow was connected.
    Untested,
    /// A check has passed while a flow was connected, so a failed check shows that the route is lost.
    Reliable,
    /// The first check failed although a flow was connected. A firewall may allow one connection per address.
    Unreliable,
    /// The latest check failed on the other nodes too.
    DownEverywhere { was_reliable: bool },
}

/// The upstreams of this node's flows.
#[derive(Debug, Default)]
pub(super) struct Upstreams {
    all: BTreeMap<Needs, Upstream>,
    /// The previous call's orders with their upstreams, so that a document is not hashed in every round.
    known: Vec<(Arc<InboxOrder>, Option<Needs>)>,
    shared_checked_at: Moment,
}

impl FlowCounts {
    fn add(&mut self, state: FeedState) {
        match state {
            FeedState::Delivering => self.delivering += 1,
            FeedState::Silent => self.silent += 1,
            FeedState::Idle => self.idle += 1,
            FeedState::Connecting => self.connecting += 1,
            FeedState::Failing(error, attempts) => {
                self.failing += 1;
                self.failed_attempts = self.failed_attempts.saturating_add(attempts);
                self.error.get_or_insert(error);
            }
        }
    }

    fn has_connection(&self) -> bool {
        self.delivering + self.silent > 0
    }

    fn is_accepted(&self) -> bool {
        self.has_connection() || self.idle > 0
    }

    fn all_work(&self) -> bool {
        (self.delivering > 0 || self.idle > 0 && self.silent == 0) && self.failing == 0
    }

    fn total(&self) -> u32 {
        self.delivering + self.silent + self.idle + self.connecting + self.failing
    }
}

impl Upstream {
    /// Returns a flow's error and the number of failed attempts, if several flows fail here and none is connected.
    pub(super) fn refusal(&self) -> Option<(&Reason, u32)> {
        let is_refused = self.flows.failing >= MIN_REFUSED_FLOWS && !self.flows.is_accepted();
        Some((self.flows.error.as_deref().filter(|_| is_refused)?, self.flows.failed_attempts))
    }

    /// True if a flow is connected to the upstream, and none of its flows fails.
    pub(super) fn is_read(&self) -> bool {
        self.flows.is_accepted() && !self.has_failing_flow()
    }

    pub(super) fn has_failing_flow(&self) -> bool {
        self.flows.failing > 0
    }

    /// True if a failed check says nothing about the route, because a flow is connected and no check has passed beside it.
    pub(super) fn may_refuse_probes(&self) -> bool {
        self.flows.has_connection() && matches!(self.probe, ProbeHistory::Untested | ProbeHistory::Unreliable)
    }

    fn is_due(&self, now: Moment, rechecks_shared: bool, all_flows: usize) -> bool {
        let is_major = u64::from(self.flows.total()) * MIN_FLOWS_PER_AFFECTED > all_flows as u64;
        let is_in_doubt = !self.flows.all_work() || self.flows.connecting > 0;
        now.since(self.checked_at) >= RECHECK_DELAY
            && match self.probe {
                ProbeHistory::Untested => true,
                ProbeHistory::Reliable => is_in_doubt,
                ProbeHistory::Unreliable if !self.flows.has_connection() => true,
                ProbeHistory::DownEverywhere { .. } if is_major => now.since(self.checked_at) >= MAJOR_RECHECK_INTERVAL,
                ProbeHistory::Unreliable | ProbeHistory::DownEverywhere { .. } => rechecks_shared,
            }
    }
}

impl Upstreams {
    /// Replaces the states of the node's flows. A flow without a state has no connection at present, and needs none.
    pub(super) fn observe(&mut self, flows: Vec<(Arc<InboxOrder>, Option<FeedState>)>) {
        let mut before = std::mem::take(&mut self.all);
        let mut known = std::mem::take(&mut self.known).into_iter();
        for (order, state) in flows {
            let cached = known.next().filter(|(known, _)| Arc::ptr_eq(known, &order));
            let needs = cached.map_or_else(|| Needs::of_upstream(&order.flow.document), |(_, needs)| needs);
            if let Some((needs, state)) = needs.zip(state) {
                let upstream = self.all.entry(needs).or_insert_with(|| {
                    let (probe, checked_at) = before
                        .remove(&needs)
                        .map_or((ProbeHistory::Untested, Moment(0)), |it| (it.probe, it.checked_at));
                    Upstream { order: Arc::clone(&order), flows: FlowCounts::default(), probe, checked_at }
                });
                upstream.flows.add(state);
            }
            self.known.push((order, needs));
        }
        for upstream in self.all.values_mut().filter(|it| it.flows.all_work()) {
            if let ProbeHistory::DownEverywhere { was_reliable } = upstream.probe {
                upstream.probe = if was_reliable { ProbeHistory::Reliable } else { ProbeHistory::Untested };
            }
        }
    }

    /// Returns the upstreams that should be checked now. The one that has waited longest comes first.
    pub(super) fn due(&mut self, now: Moment) -> Vec<(Needs, &Document)> {
        let rechecks_shared = now.since(self.shared_checked_at) >= SHARED_RECHECK_INTERVAL;
        if rechecks_shared {
            self.shared_checked_at = now;
        }
        let mut due = Vec::from_iter(
            self.all.iter().filter(|(_, upstream)| upstream.is_due(now, rechecks_shared, self.known.len())),
        );
        due.sort_by_key(|(_, upstream)| upstream.checked_at);
        due.into_iter().map(|(needs, upstream)| (*needs, &*upstream.order.flow.document)).collect()
    }

    pub(super) fn get(&self, needs: Needs) -> Option<&Upstream> {
        self.all.get(&needs)
    }

    /// Notes the end of a check that has not found a fault of this node.
    pub(super) fn checked(&mut self, now: Moment, needs: Needs, outcome: Outcome) {
        let Some(upstream) = self.all.get_mut(&needs) else { return };
        let was_reliable =
            matches!(upstream.probe, ProbeHistory::Reliable | ProbeHistory::DownEverywhere { was_reliable: true });
        upstream.checked_at = now;
        upstream.probe = match outcome {
            Outcome::Passed if was_reliable || upstream.flows.is_accepted() => ProbeHistory::Reliable,
            Outcome::Passed => ProbeHistory::Untested,
            Outcome::Unreliable => ProbeHistory::Unreliable,
            Outcome::Shared => ProbeHistory::DownEverywhere { was_reliable },
            Outcome::Obsolete => upstream.probe,
        };
    }
}

/// Why a check has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Passed,
    /// The check has failed, but see [`Upstream::may_refuse_probes`].
    Unreliable,
    /// The check has failed on the other nodes too.
    Shared,
    Obsolete,
}
