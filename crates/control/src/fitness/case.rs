//! One check that a node runs for its own flows, and the comparison of its failure with other nodes' results.

use std::time::Duration;

use tenure_document::{
    features::Features,
    flow::{Document, Reason},
    id::{FlowId, NodeName},
    moment::Moment,
};

use super::{CheckKind, CheckStage, Failure, Needs, Testimony, upstreams::MIN_REFUSED_FLOWS};
use crate::{cluster_state::ClusterState, placement::input::Labels};

/// A node is at fault once its check has been failing for this long while it passes on another node. Nodes notice the
/// start and the end of an outage at slightly different times.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(5);
/// If a witness (another node that repeats the check) has not published a result within this time, the check is assumed
/// to fail there too.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(20);

/// A fitness check that this node runs for one of its own flows, not at another node's request.
#[derive(Debug)]
pub(super) struct Case {
    pub(super) flow: FlowId,
    pub(super) kind: CheckKind,
    pub(super) is_from_start: bool,
    needs: Needs,
    require: Labels,
    features: Features,
    /// The first failure at the current stage, or `None` before the first result.
    finding: Option<Finding>,
    since: Moment,
    witnesses: Vec<NodeName>,
    blame: Blame,
    refusal: RefusalTrial,
}

/// A failed check.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub(super) error: Reason,
    pub(super) evidence: Evidence,
    /// When the check began.
    pub(super) started: Moment,
}

/// What shows that a check has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Evidence {
    Error,
    /// The check has no result yet.
    Delay,
    /// The upstream is reachable, but all of its flows fail on this node. They have made this many attempts.
    Refusal(u32),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Blame {
    Undecided,
    /// A witness has been doing better since this time, at which the flows had made this many attempts.
    Contradicted(Moment, u32),
    OwnFault(Moment),
}

/// What has happened to the flows that left this node because their upstream refused them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RefusalTrial {
    Pending,
    WorksElsewhere,
    FailsElsewhere,
}

impl Finding {
    fn stage(&self) -> CheckStage {
        if self.is_refusal() { CheckStage::Passed } else { CheckStage::of(&self.error) }
    }

    fn is_refusal(&self) -> bool {
        matches!(self.evidence, Evidence::Refusal(_))
    }

    fn is_contradicted_by(&self, testimony: &Testimony) -> bool {
        if self.is_refusal() { testimony.is_read } else { testimony.progress > self.stage() }
    }
}

impl Case {
    pub(super) fn new(now: Moment, kind: CheckKind, needs: Needs, document: &Document, is_from_start: bool) -> Case {
        Case {
            flow: document.id.clone(),
            kind,
            is_from_start,
            needs,
            require: document.placement.require.clone(),
            features: Features::of_flow(document),
            finding: None,
            since: now,
            witnesses: Vec::new(),
            blame: Blame::Undecided,
            refusal: RefusalTrial::Pending,
        }
    }

    pub(super) fn is_own_fault(&self) -> bool {
        matches!(self.blame, Blame::OwnFault(_))
    }

    pub(super) fn is_contradicted(&self) -> bool {
        matches!(self.blame, Blame::Contradicted(..))
    }

    /// Returns the time at which the node was found to be refused by the upstream.
    pub(super) fn refused_at(&self) -> Option<Moment> {
        let Blame::OwnFault(at) = self.blame else { return None };
        self.finding.as_ref().is_some_and(Finding::is_refusal).then_some(at)
    }

    /// Returns true if the upstream may refuse every node's new connections. This node then stays fit. It still gets none
    /// of that upstream's flows, because a move would close a connection that works.
    pub(super) fn may_be_shared_refusal(&self) -> bool {
        self.refused_at().is_some() && self.refusal != RefusalTrial::WorksElsewhere
    }

    /// Returns true if the check fails through this node's fault, or has failed since startup and is still undecided.
    pub(super) fn keeps_flows_away(&self) -> bool {
        self.finding.is_some() && (self.is_own_fault() || self.is_from_start)
    }

    /// Returns the failure to publish, if the check has failed.
    pub(super) fn failure(&self, is_minor: bool) -> Option<Failure> {
        Some(Failure {
            flow: self.flow.clone(),
            kind: self.kind,
            needs: self.needs,
            reason: self.finding.as_ref()?.error.clone(),
            witnesses: self.witnesses.clone(),
            is_from_start: self.is_from_start,
            is_own_fault: self.is_own_fault(),
            is_minor,
        })
    }

    /// Records a failed check, and decides whether this node is at fault. `is_cut_off` is true if the node has no live
    /// session, so that the results of other nodes may date from before an outage.
    pub(super) fn record_failure(&mut self, now: Moment, finding: Finding, cluster: &ClusterState, is_cut_off: bool) {
        let (started, attempts) = match finding.evidence {
            Evidence::Refusal(attempts) => (finding.started, Some(attempts)),
            Evidence::Error | Evidence::Delay => (finding.started, None),
        };
        // Keep the first error message unless the check now fails at a different stage. The text of a timeout or
        // rejection varies between attempts, and each new message would cost a write to the store.
        match &mut self.finding {
            Some(_) if finding.evidence == Evidence::Delay => (),
            Some(known) if known.stage() == finding.stage() && known.evidence == Evidence::Delay => *known = finding,
            Some(known) if known.stage() == finding.stage() => (),
            known => (*known, self.since, self.blame) = (Some(finding), now, Blame::Undecided),
        }
        self.blame = match self.blame {
            // Stop comparing, because a rolling deployment that replaced the witnesses would otherwise clear the fault.
            Blame::OwnFault(_) => return,
            _ if is_cut_off || !self.has_better_witness(cluster) => Blame::Undecided,
            Blame::Undecided => Blame::Contradicted(now, attempts.unwrap_or(0)),
            // A check or an attempt that began earlier may have failed because of an outage that has ended since.
            Blame::Contradicted(since, before)
                if now.since(since) >= CONFIRMATION_PERIOD
                    && started >= since
                    && attempts.is_none_or(|attempts| attempts >= before.saturating_add(MIN_REFUSED_FLOWS)) =>
            {
                Blame::OwnFault(now)
            }
            contradicted @ Blame::Contradicted(..) => contradicted,
        };
    }

    /// Chooses the witnesses after a failed check. Returns false if other nodes fail the check too, in which case this
    /// node is not at fault.
    pub(super) fn stays_open(&mut self, now: Moment, cluster: &ClusterState, me: &NodeName) -> bool {
        // New connections of the refused flows may fail on every node. If so, they fail on the witnesses once they have moved.
        if let Some(age) = self.refused_at().map(|at| now.since(at)).filter(|age| *age < WITNESS_TIMEOUT) {
            self.refusal = match self.refusal {
                _ if self.testimonies(cluster).any(|testimony| testimony.is_failing) => RefusalTrial::FailsElsewhere,
                RefusalTrial::Pending if age >= CONFIRMATION_PERIOD => RefusalTrial::WorksElsewhere,
                known => known,
            };
            return true;
        }
        if self.is_own_fault() {
            self.witnesses.clear();
            return true;
        }
        if self.has_better_witness(cluster) {
            return true;
        }
        self.witnesses = self.choose_witnesses(cluster, me);
        // Other nodes cannot repeat the check until this node has published the failure in the store. Until then, keep
        // restarting the timeout for their results. At startup, publishing can take a long time.
        let published = cluster.nodes.get(me).and_then(|node| node.value.self_check.as_ref());
        if !published.is_some_and(|it| it.failures.iter().any(|failure| failure.needs == self.needs)) {
            self.since = now;
        }
        let is_awaited = self.testimonies(cluster).count() < self.witnesses.len();
        is_awaited && now.since(self.since) < WITNESS_TIMEOUT || self.has_better_witness(cluster)
    }

    fn has_better_witness(&self, cluster: &ClusterState) -> bool {
        self.finding.as_ref().is_some_and(|here| self.testimonies(cluster).any(|there| here.is_contradicted_by(there)))
    }

    fn testimonies<'a>(&'a self, cluster: &'a ClusterState) -> impl Iterator<Item = &'a Testimony> {
        self.witnesses.iter().filter_map(move |witness| {
            let published = cluster.nodes.get(witness)?.value.self_check.as_ref()?;
            published.testimonies.iter().find(|it| it.needs == self.needs)
        })
    }

    /// Chooses the other nodes that will repeat the check. Only nodes that could run the flow qualify, and fit nodes are
    /// preferred. The two oldest nodes and the newest node are chosen, so that both old and new nodes take part during a
    /// rolling deployment.
    fn choose_witnesses(&self, cluster: &ClusterState, me: &NodeName) -> Vec<NodeName> {
        let mut able: Vec<_> = (cluster.nodes.iter())
            .filter(|(name, node)| *name != me && node.value.can_witness() && node.value.has_labels(&self.require))
            .filter(|(_, node)| node.value.features.contains(self.features))
            .collect();
        if able.iter().any(|(_, node)| node.value.is_fit()) {
            able.retain(|(_, node)| node.value.is_fit());
        }
        able.sort_by_key(|(_, node)| node.session());
        if able.len() > 3 {
            able.drain(2..able.len() - 1);
        }
        able.into_iter().map(|(name, _)| name.clone()).collect()
    }
}
