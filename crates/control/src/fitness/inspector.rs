//! Manages the fitness checks of one node. It chooses which checks to run next, and decides from their results whether
//! the node is at fault.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_document::{
    flow::{Document, Reason, reason::Code},
    id::{FlowId, NodeName},
    moment::Moment,
};

use super::{
    CheckKind, CheckStage, FeedState, MAX_FAILURES, Needs, SelfCheck, Testimony,
    case::{Case, Evidence, Finding},
    share::GroupSizes,
    upstreams::{Outcome, Upstream, Upstreams},
};
use crate::{cluster_state::ClusterState, store_entry::InboxOrder};

/// Delay before repeating a check that also failed on the other nodes. Results are written to the store, so this delay
/// limits the number of writes during a long outage.
const SHARED_FAILURE_RECHECK_DELAY: Duration = Duration::from_secs(20);
/// Delay before repeating a fitness check that passed while the node's flows were failing.
const PASSED_RECHECK_DELAY: Duration = Duration::from_secs(3);
/// How long a node stays away from an upstream that has refused its flows. Only flows can show that the refusal has
/// ended, and a failed attempt can lose their records. The time therefore doubles with each refusal.
const MIN_REFUSAL_PERIOD: Duration = Duration::from_secs(5 * 60);
const MAX_REFUSAL_PERIOD: Duration = Duration::from_secs(6 * 3600);
/// How often the flows are counted again while a check keeps failing on this node alone.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of fitness checks that a node repeats for other nodes at one time.
const MAX_TESTIMONIES: usize = 4 * MAX_FAILURES;

/// The subject of a check: a flow, and what that flow needs from its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// The flow whose document is used for the check.
    pub flow: FlowId,
    /// What is checked.
    pub kind: CheckKind,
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
    /// The check is still running, and has taken longer than expected.
    Slow,
    /// The check no longer applies, because the flow was deleted or stopped, or now needs different things from its
    /// node.
    Obsolete,
}

/// A check that has a result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checked {
    /// Identifies the check.
    pub needs: Needs,
    /// When the check began.
    pub started: Moment,
    /// Its result.
    pub result: CheckResult,
}

/// The state of one node's fitness checks. See the module documentation.
#[derive(Debug)]
pub struct Inspector {
    me: NodeName,
    cases: BTreeMap<Needs, Case>,
    /// Until when each check of resources is not repeated. `upstreams` decides that for the other checks.
    paused: BTreeMap<Needs, Moment>,
    upstreams: Upstreams,
    /// The number of refusals by upstreams that have lasted for their entire period.
    refusals: u32,
    testimonies: BTreeMap<Needs, CheckStage>,
    group_sizes: BTreeMap<CheckKind, GroupSizes>,
    /// When the flows were counted, or `None` if a check has started since then.
    counted_at: Option<Moment>,
}

impl Inspector {
    /// Creates the inspector for node `me`.
    pub fn new(me: NodeName) -> Inspector {
        Inspector {
            me,
            cases: BTreeMap::new(),
            paused: BTreeMap::new(),
            upstreams: Upstreams::default(),
            refusals: 0,
            testimonies: BTreeMap::new(),
            group_sizes: BTreeMap::new(),
            counted_at: None,
        }
    }

    /// Starts a fitness check for a flow. Returns false and does nothing in these cases:
    ///
    /// - [`MAX_FAILURES`] checks of this kind are already in progress.
    /// - A check with the same [`Needs`] is in progress, or finished too recently.
    pub fn examine(
        &mut self,
        now: Moment,
        (kind, needs): (CheckKind, Needs),
        document: &Document,
        is_from_start: bool,
    ) -> bool {
        self.paused.retain(|_, until| now < *until);
        if self.room_for(kind) == 0 || self.cases.contains_key(&needs) || self.paused.contains_key(&needs) {
            return false;
        }
        self.cases.insert(needs, Case::new(now, kind, needs, document, is_from_start));
        self.counted_at = None;
        true
    }

    fn room_for(&self, kind: CheckKind) -> usize {
        MAX_FAILURES.saturating_sub(self.cases.values().filter(|case| case.kind == kind).count())
    }

    /// Takes note of the connections of this node's flows, and starts checks for the upstreams that are in doubt. Returns
    /// the documents with which those are checked.
    pub fn examine_upstreams(
        &mut self,
        now: Moment,
        flows: Vec<(Arc<InboxOrder>, Option<FeedState>)>,
    ) -> Vec<Document> {
        self.upstreams.observe(flows);
        let room = self.room_for(CheckKind::Upstream);
        let due = self.upstreams.due(now).into_iter().filter(|(needs, _)| !self.cases.contains_key(needs));
        let due = Vec::from_iter(due.take(room).map(|(needs, document)| (needs, document.clone())));
        let started =
            |(needs, document)| self.examine(now, (CheckKind::Upstream, needs), &document, false).then_some(document);
        due.into_iter().filter_map(started).collect()
    }

    /// Switches a check to another flow that has the same [`Needs`].
    pub fn substitute(&mut self, needs: Needs, flow: FlowId) {
        self.cases.entry(needs).and_modify(|case| case.flow = flow);
    }

    /// Returns the fitness checks to run now: this node's own, and those that other nodes have requested. Call
    /// [`Inspector::end_round`] with their results.
    pub fn begin_round(&self, cluster: &ClusterState) -> Vec<Subject> {
        let mut due = self.requests(cluster);
        due.extend(self.cases.iter().map(|(needs, case)| (*needs, (case.kind, &case.flow))));
        due.into_iter().map(|(needs, (kind, flow))| Subject { flow: flow.clone(), kind, needs }).collect()
    }

    /// Records the results of the checks that [`Inspector::begin_round`] returned. A check without a result keeps its
    /// state. `is_cut_off` is true if the node has no live session.
    pub fn end_round(&mut self, now: Moment, is_cut_off: bool, cluster: &ClusterState, results: Vec<Checked>) {
        for checked in results {
            let needs = checked.needs;
            match &checked.result {
                CheckResult::Passed => self.testimonies.insert(needs, CheckStage::Passed),
                CheckResult::Failed(error) => self.testimonies.insert(needs, CheckStage::of(error)),
                // An outage may have begun, so an earlier success no longer counts against another node.
                CheckResult::Slow if self.testimonies.get(&needs) != Some(&CheckStage::Passed) => None,
                CheckResult::Slow | CheckResult::Obsolete => self.testimonies.remove(&needs),
            };
            let Some(mut case) = self.cases.remove(&needs) else { continue };
            let Some(outcome) = self.advance(now, &mut case, checked, cluster, is_cut_off) else {
                self.cases.insert(needs, case);
                continue;
            };
            match (case.kind, outcome) {
                (CheckKind::Upstream, _) => self.upstreams.checked(now, needs, outcome),
                (CheckKind::Resources, Outcome::Passed) if case.is_from_start => (),
                (CheckKind::Resources, Outcome::Shared) => {
                    self.paused.insert(needs, now.after(SHARED_FAILURE_RECHECK_DELAY));
                }
                (CheckKind::Resources, _) => drop(self.paused.insert(needs, now.after(PASSED_RECHECK_DELAY))),
            }
        }
        let requested = self.requests(cluster);
        self.testimonies.retain(|needs, _| requested.contains_key(needs));
    }

    /// Applies a result to its case. Returns `None` if the case stays open.
    fn advance(
        &mut self,
        now: Moment,
        case: &mut Case,
        Checked { needs, started, result }: Checked,
        cluster: &ClusterState,
        is_cut_off: bool,
    ) -> Option<Outcome> {
        let upstream = self.upstreams.get(needs);
        let may_refuse_probes = upstream.is_some_and(Upstream::may_refuse_probes) && !case.keeps_flows_away();
        let refusal_period = tenure_backoff::delay(MIN_REFUSAL_PERIOD, MAX_REFUSAL_PERIOD, self.refusals);
        let failed = match (result, case.refused_at()) {
            (CheckResult::Obsolete, _) => return Some(Outcome::Obsolete),
            (_, Some(at)) if now.since(at) < refusal_period => None,
            (_, Some(_)) => {
                self.refusals += 1;
                return Some(Outcome::Passed);
            }
            (CheckResult::Passed, None) => match upstream.and_then(Upstream::refusal) {
                Some((error, attempts)) => Some((error.clone(), Evidence::Refusal(attempts))),
                None => return Some(Outcome::Passed),
            },
            (CheckResult::Slow, None) if may_refuse_probes => return None,
            (CheckResult::Failed(_), None) if may_refuse_probes => return Some(Outcome::Unreliable),
            (CheckResult::Slow, None) => Some((no_response(case.kind), Evidence::Delay)),
            (CheckResult::Failed(error), None) => Some((error, Evidence::Error)),
        };
        if let Some((error, evidence)) = failed {
            case.record_failure(now, Finding { error, evidence, started }, cluster, is_cut_off);
        }
        (!case.stays_open(now, cluster, &self.me)).then_some(Outcome::Shared)
    }

    /// Returns true if [`Inspector::count_flows`] should be called, because a failure may keep flows off this node.
    pub fn needs_count(&self, now: Moment) -> bool {
        self.cases.values().any(|case| case.is_contradicted() || case.keeps_flows_away())
            && self.counted_at.is_none_or(|at| now.since(at) >= RECOUNT_INTERVAL)
    }

    /// Records a sample of the flows that this node could be assigned, which decides whether its failures are minor.
    /// Without a sample, no failure is minor.
    pub fn count_flows<'d>(&mut self, now: Moment, documents: impl Iterator<Item = &'d Document> + Clone) {
        let sizes = |kind: CheckKind| (kind, GroupSizes::of(documents.clone().map(|document| kind.needs(document))));
        (self.group_sizes, self.counted_at) = (CheckKind::ALL.map(sizes).into(), Some(now));
    }

    fn are_minor(&self, kind: CheckKind, which: impl Fn(&Case) -> bool) -> bool {
        let cases = self.cases.iter().filter(|(_, case)| case.kind == kind && which(case));
        let failures = cases.map(|(needs, case)| (*needs, case.is_from_start));
        self.group_sizes.get(&kind).is_some_and(|sizes| sizes.are_minor(failures))
    }

    /// Returns the results of this node's fitness checks, for the node to publish in its store entry.
    pub fn report(&self) -> SelfCheck {
        // A failure that may yet turn out to be shared must not make the node's own faults count as major.
        let is_minor = |case: &Case| match case.is_own_fault() {
            true if case.may_be_shared_refusal() => true,
            true => self.are_minor(case.kind, |it| it.is_own_fault() && !it.may_be_shared_refusal()),
            false => case.is_from_start && self.are_minor(case.kind, Case::keeps_flows_away),
        };
        let testimony = |(&needs, &progress): (&Needs, &CheckStage)| {
            let upstream = self.upstreams.get(needs);
            let (is_read, is_failing) =
                (upstream.is_some_and(Upstream::is_read), upstream.is_some_and(Upstream::has_failing_flow));
            Testimony { needs, progress, is_read, is_failing }
        };
        SelfCheck {
            failures: self.cases.values().filter_map(|case| case.failure(is_minor(case))).collect(),
            testimonies: self.testimonies.iter().map(testimony).collect(),
            ..SelfCheck::default()
        }
    }

    /// Returns the fitness checks that other nodes have asked this node to repeat.
    fn requests<'c>(&self, cluster: &'c ClusterState) -> BTreeMap<Needs, (CheckKind, &'c FlowId)> {
        let failures = cluster.nodes.values().flat_map(|node| &node.value.self_check).flat_map(|it| &it.failures);
        let requested = failures.filter(|failure| failure.witnesses.contains(&self.me));
        requested.take(MAX_TESTIMONIES).map(|failure| (failure.needs, (failure.kind, &failure.flow))).collect()
    }
}

/// Returns the error of a check that takes too long.
pub fn no_response(kind: CheckKind) -> Reason {
    match kind {
        CheckKind::Resources => Reason::new(Code::SinkUnreachable, "the sink does not respond"),
        CheckKind::Upstream => Reason::new(Code::SourceUnreachable, "the upstream does not respond"),
    }
}
