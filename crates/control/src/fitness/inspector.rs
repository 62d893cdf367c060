//! Manages the fitness checks of one node. It chooses which checks to run next, and decides from their results whether
//! the node is at fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_document::{
    features::Features,
    flow::{Document, Reason},
    id::{FlowId, NodeName},
    moment::Moment,
};

use super::{CheckStage, Failure, MAX_FAILURES, Needs, SelfCheck, Testimony, share::GroupSizes};
use crate::{cluster_state::ClusterState, placement::input::Labels};

/// Number of consecutive failed checks after which this node is considered at fault. A failure counts only if another
/// node repeated the check and passed the stage that failed here. One failure is not enough, because a cluster-wide
/// outage could have ended between the two nodes' checks.
const MIN_CONFIRMATIONS: u32 = 2;
/// How long a sink must fail on a node that holds live feeds, while it works on another node, before the node is
/// considered at fault.
const LIVE_FEED_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// If a witness (another node that repeats the check) has not published a result within this time, the check is assumed
/// to fail there too.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before repeating a check that also failed on the other nodes. Results are written to the store, so this delay
/// limits the number of writes during a long outage.
const SHARED_FAILURE_RECHECK_DELAY: Duration = Duration::from_secs(20);
/// Delay before repeating a fitness check that passed while the node's flows were failing.
const PASSED_RECHECK_DELAY: Duration = Duration::from_secs(3);
/// How often the flows are counted again while a check keeps failing on this node alone.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of fitness checks that a node repeats for other nodes at one time.
const MAX_TESTIMONIES: usize = 4 * MAX_FAILURES;

/// The subject of a check: a flow, and what that flow needs from its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// The flow whose document is used for the check.
    pub flow: FlowId,
    /// The hash of what the flow needed from its node when the check was requested.
    pub needs: Needs,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckResult {
    /// The node has everything that the flow needs.
    Passed,
    /// The node lacks something that the flow needs.
    Failed(Reason),
    /// The check no longer applies, because the flow was deleted or stopped, or now needs different things from its
    /// node.
    Obsolete,
}

/// The facts about a node that affect whether a failed check is its own fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct InspectedNode {
    /// Whether the node has no live session. The results of other nodes may then date from before an outage.
    pub is_cut_off: bool,
    /// Whether the node holds a flow that [is live](tenure_flow_rules::backlog::is_live).
    pub has_live_feeds: bool,
}

/// The state of one node's fitness checks. See the module documentation.
#[derive(Debug)]
pub struct Inspector {
    me: NodeName,
    cases: BTreeMap<Needs, Case>,
    paused: BTreeMap<Needs, Moment>,
    testimonies: BTreeMap<Needs, CheckStage>,
    group_sizes: GroupSizes,
    /// When the flows were counted, or `None` if a check has started since then.
    counted_at: Option<Moment>,
}

/// A fitness check that this node runs for one of its own flows, not at another node's request.
#[derive(Debug)]
struct Case {
    flow: FlowId,
    require: Labels,
    features: Features,
    /// The error from the check, or `None` before the first result.
    error: Option<Reason>,
    since: Moment,
    witnesses: Vec<NodeName>,
    /// True if another node repeated this fitness check and passed the stage at which this node failed. Updated by
    /// [`Inspector::begin_round`].
    is_contradicted: bool,
    confirmations: u32,
    /// The time of the last failure that did not count as a confirmation.
    unconfirmed_at: Moment,
    is_own_fault: bool,
    is_from_start: bool,
}

impl Inspector {
    /// Creates the inspector for node `me`.
    pub fn new(me: NodeName) -> Inspector {
        Inspector {
            me,
            cases: BTreeMap::new(),
            paused: BTreeMap::new(),
            testimonies: BTreeMap::new(),
            group_sizes: GroupSizes::default(),
            counted_at: None,
        }
    }

    /// Starts a fitness check for a flow. Returns false and does nothing in these cases:
    ///
    /// - [`MAX_FAILURES`] checks are already in progress.
    /// - A check with the same [`Needs`] is in progress, or finished too recently.
    pub fn examine(&mut self, now: Moment, needs: Needs, document: &Document, is_from_start: bool) -> bool {
        self.paused.retain(|_, until| now < *until);
        if self.cases.len() >= MAX_FAILURES || self.cases.contains_key(&needs) || self.paused.contains_key(&needs) {
            return false;
        }
        let case = Case {
            flow: document.id.clone(),
            require: document.placement.require.clone(),
            features: Features::of_flow(document),
            error: None,
            since: now,
            witnesses: Vec::new(),
            is_contradicted: false,
            confirmations: 0,
            unconfirmed_at: now,
            is_own_fault: false,
            is_from_start,
        };
        self.cases.insert(needs, case);
        self.counted_at = None;
        true
    }

    /// Switches a check to another flow that has the same [`Needs`].
    pub fn substitute(&mut self, needs: Needs, flow: FlowId) {
        self.cases.entry(needs).and_modify(|case| case.flow = flow);
    }

    /// Returns the fitness checks to run now: this node's own, and those that other nodes have requested. Call
    /// [`Inspector::end_round`] with their results.
    pub fn begin_round(&mut self, cluster: &ClusterState) -> Vec<Subject> {
        for (needs, case) in &mut self.cases {
            case.is_contradicted = case.is_contradicted_by(*needs, cluster);
        }
        let mut due = self.requests(cluster);
        due.extend(self.cases.iter().map(|(needs, case)| (*needs, &case.flow)));
        due.into_iter().map(|(needs, flow)| Subject { flow: flow.clone(), needs }).collect()
    }

    /// Records the results of the checks that [`Inspector::begin_round`] returned. If a check's flow document could not
    /// be read, the check has no result and its state stays unchanged.
    pub fn end_round(
        &mut self,
        now: Moment,
        node: InspectedNode,
        cluster: &ClusterState,
        results: Vec<(Needs, CheckResult)>,
    ) {
        let requested: BTreeSet<Needs> = self.requests(cluster).into_keys().collect();
        for (needs, result) in results {
            match &result {
                CheckResult::Passed => self.testimonies.insert(needs, CheckStage::Passed),
                CheckResult::Failed(error) => self.testimonies.insert(needs, CheckStage::of(error)),
                CheckResult::Obsolete => self.testimonies.remove(&needs),
            };
            let Some(mut case) = self.cases.remove(&needs) else { continue };
            let pause = match result {
                CheckResult::Passed if case.is_from_start => Duration::ZERO,
                CheckResult::Passed | CheckResult::Obsolete => PASSED_RECHECK_DELAY,
                CheckResult::Failed(error) => {
                    case.record_failure(now, needs, error, cluster, node);
                    if case.stays_open(now, needs, cluster, &self.me) {
                        self.cases.insert(needs, case);
                        continue;
                    }
                    SHARED_FAILURE_RECHECK_DELAY
                }
            };
            self.paused.insert(needs, now.after(pause));
        }
        self.testimonies.retain(|needs, _| requested.contains(needs));
    }

    /// Returns true if [`Inspector::count_flows`] should be called, because a failure may keep flows off this node.
    pub fn needs_count(&self, now: Moment) -> bool {
        self.cases.values().any(|case| case.is_contradicted || case.keeps_flows_away())
            && self.counted_at.is_none_or(|at| now.since(at) >= RECOUNT_INTERVAL)
    }

    /// Records a sample of the flows that this node could be assigned, which decides whether its failures are minor.
    /// Without a sample, no failure is minor.
    pub fn count_flows<'d>(&mut self, now: Moment, documents: impl Iterator<Item = &'d Document>) {
        (self.group_sizes, self.counted_at) = (GroupSizes::of(documents.map(Needs::of)), Some(now));
    }

    fn are_minor(&self, which: impl Fn(&Case) -> bool) -> bool {
        let cases = self.cases.iter().filter(|(_, case)| which(case));
        self.group_sizes.are_minor(cases.map(|(needs, case)| (*needs, case.is_from_start)))
    }

    /// Returns the results of this node's fitness checks, for the node to publish in its store entry.
    pub fn report(&self) -> SelfCheck {
        // A failure that may yet turn out to be shared must not make the node's own faults count as major.
        let (are_faults_minor, are_all_minor) =
            (self.are_minor(|case| case.is_own_fault), self.are_minor(Case::keeps_flows_away));
        let failure = |(needs, case): (&Needs, &Case)| {
            Some(Failure {
                flow: case.flow.clone(),
                needs: *needs,
                reason: case.error.clone()?,
                witnesses: case.witnesses.clone(),
                is_from_start: case.is_from_start,
                is_own_fault: case.is_own_fault,
                is_minor: if case.is_own_fault { are_faults_minor } else { case.is_from_start && are_all_minor },
            })
        };
        let testimony = |(needs, progress): (&Needs, &CheckStage)| Testimony { needs: *needs, progress: *progress };
        SelfCheck {
            failures: self.cases.iter().filter_map(failure).collect(),
            testimonies: self.testimonies.iter().map(testimony).collect(),
            ..SelfCheck::default()
        }
    }

    /// Returns the fitness checks that other nodes have asked this node to repeat.
    fn requests<'c>(&self, cluster: &'c ClusterState) -> BTreeMap<Needs, &'c FlowId> {
        let failures = cluster.nodes.values().flat_map(|node| &node.value.self_check).flat_map(|it| &it.failures);
        let requested = failures.filter(|failure| failure.witnesses.contains(&self.me));
        requested.take(MAX_TESTIMONIES).map(|failure| (failure.needs, &failure.flow)).collect()
    }
}

impl Case {
    /// Returns true if the check fails through this node's fault, or has failed since startup and is still undecided.
    fn keeps_flows_away(&self) -> bool {
        self.error.is_some() && (self.is_own_fault || self.is_from_start)
    }

    /// Records a failed fitness check, and decides whether this node is at fault.
    fn record_failure(
        &mut self,
        now: Moment,
        needs: Needs,
        error: Reason,
        cluster: &ClusterState,
        node: InspectedNode,
    ) {
        let stage = CheckStage::of(&error);
        // Keep the first error message unless the check now fails at a different stage. The text of a timeout or
        // rejection varies between attempts, and each new message would cost a write to the store.
        if self.error.as_ref().is_none_or(|before| CheckStage::of(before) != stage) {
            (self.error, self.since, self.is_own_fault, self.is_contradicted) = (Some(error), now, false, false);
        }
        // Once this node is known to be at fault, stop comparing its result with those of other nodes. Otherwise a
        // rolling deployment that replaced those nodes would clear the fault.
        if self.is_own_fault {
            return;
        }
        if self.is_contradicted && self.is_contradicted_by(needs, cluster) && !node.is_cut_off {
            self.confirmations += 1;
        } else {
            (self.confirmations, self.unconfirmed_at) = (0, now);
        }
        let is_in_grace_period = node.has_live_feeds
            && stage == CheckStage::NoSink
            && now.since(self.unconfirmed_at) < LIVE_FEED_GRACE_PERIOD;
        self.is_own_fault = self.confirmations >= MIN_CONFIRMATIONS && !is_in_grace_period;
    }

    /// Chooses the witnesses after a failed check. Returns false if other nodes fail the check too, in which case this
    /// node is not at fault.
    fn stays_open(&mut self, now: Moment, needs: Needs, cluster: &ClusterState, me: &NodeName) -> bool {
        if self.is_own_fault {
            self.witnesses.clear();
            return true;
        }
        if self.is_contradicted_by(needs, cluster) {
            return true;
        }
        self.witnesses = witnesses(cluster, me, &self.require, self.features);
        // Other nodes cannot repeat the check until this node has published the failure in the store. Until then, keep
        // restarting the timeout for their results. At startup, publishing can take a long time.
        let published = cluster.nodes.get(me).and_then(|node| node.value.self_check.as_ref());
        if !published.is_some_and(|it| it.failures.iter().any(|failure| failure.needs == needs)) {
            self.since = now;
        }
        let is_awaited = self.testimonies(needs, cluster).count() < self.witnesses.len();
        is_awaited && now.since(self.since) < WITNESS_TIMEOUT || self.is_contradicted_by(needs, cluster)
    }

    fn is_contradicted_by(&self, needs: Needs, cluster: &ClusterState) -> bool {
        let here = self.error.as_ref().map(CheckStage::of);
        here.is_some_and(|here| self.testimonies(needs, cluster).any(|there| there > here))
    }

    fn testimonies<'a>(&'a self, needs: Needs, cluster: &'a ClusterState) -> impl Iterator<Item = CheckStage> + 'a {
        self.witnesses.iter().filter_map(move |witness| {
            let published = cluster.nodes.get(witness)?.value.self_check.as_ref()?;
            Some(published.testimonies.iter().find(|it| it.needs == needs)?.progress)
        })
    }
}

/// Chooses the witnesses, which are the other nodes that will repeat a check. Only nodes that could run the flow
/// qualify, and fit nodes are preferred. The two oldest nodes and the newest node are chosen, so that both old and new
/// nodes take part during a rolling deployment.
fn witnesses(cluster: &ClusterState, me: &NodeName, require: &Labels, features: Features) -> Vec<NodeName> {
    let mut able: Vec<_> = (cluster.nodes.iter())
        .filter(|(name, node)| *name != me && node.value.can_witness() && node.value.has_labels(require))
        .filter(|(_, node)| node.value.features.contains(features))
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
