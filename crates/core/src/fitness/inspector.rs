//! Runs one node's share of the fitness checks: chooses the checks for each round and draws conclusions from their
//! results.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{CheckStage, Failure, MAX_FAILURES, Needs, SelfCheck, Testimony};
use crate::{
    cluster_state::ClusterState,
    flow::{Document, Reason},
    id::{FlowId, NodeName},
    moment::Moment,
    placement::input::Labels,
};

/// Number of consecutive checks that must fail on this node while a witness gets further, before the node is at fault.
/// A single failure could come from the last moments of an outage that affected all nodes.
const MIN_CONFIRMATIONS: u32 = 2;
/// A witness that has not published a result within this time is assumed to fail the check too.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before the same needs are checked again after a failure that all nodes share. It limits the writes to the
/// store during a long outage.
const SHARED_FAILURE_RECHECK_DELAY: Duration = Duration::from_secs(20);
/// Delay before the same needs are checked again after a check that passed even though flows are failing.
const PASSED_RECHECK_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of checks that a node repeats for other nodes at a time.
const MAX_TESTIMONIES: usize = 4 * MAX_FAILURES;

/// The flow and needs that a check examines.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// The flow whose document is used.
    pub flow: FlowId,
    /// The needs that the document is expected to have.
    pub needs: Needs,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckResult {
    /// The node has everything that the flow needs.
    Passed,
    /// The node lacks something that the flow needs.
    Failed(Reason),
    /// The flow was deleted or stopped, or its needs have changed.
    Obsolete,
}

/// The state of one node's fitness checks. See the module documentation.
#[derive(Debug)]
pub struct Inspector {
    me: NodeName,
    cases: BTreeMap<Needs, Case>,
    paused: BTreeMap<Needs, Moment>,
    testimonies: BTreeMap<Needs, CheckStage>,
}

/// A check that this node runs for itself, rather than as a witness.
#[derive(Debug)]
struct Case {
    flow: FlowId,
    require: Labels,
    /// The error from the check, or `None` before the first result.
    error: Option<Reason>,
    since: Moment,
    witnesses: Vec<NodeName>,
    /// Whether a witness had got further than this node when the current round began.
    is_contradicted: bool,
    confirmations: u32,
    is_from_start: bool,
}

impl Inspector {
    /// Creates the inspector for node `me`.
    pub fn new(me: NodeName) -> Inspector {
        Inspector { me, cases: BTreeMap::new(), paused: BTreeMap::new(), testimonies: BTreeMap::new() }
    }

    /// Starts checking a flow, unless the limit is reached or its needs are already being checked or paused. Returns
    /// true if the check was added.
    pub fn examine(&mut self, now: Moment, needs: Needs, document: &Document, is_from_start: bool) -> bool {
        self.paused.retain(|_, until| now < *until);
        if self.cases.len() >= MAX_FAILURES || self.cases.contains_key(&needs) || self.paused.contains_key(&needs) {
            return false;
        }
        let case = Case {
            flow: document.id.clone(),
            require: document.placement.require.clone(),
            error: None,
            since: now,
            witnesses: Vec::new(),
            is_contradicted: false,
            confirmations: 0,
            is_from_start,
        };
        self.cases.insert(needs, case);
        true
    }

    /// Continues a check with another flow that has the same needs.
    pub fn substitute(&mut self, needs: Needs, flow: FlowId) {
        self.cases.entry(needs).and_modify(|case| case.flow = flow);
    }

    /// Begins a round and returns the checks to run: this node's own, and those that other nodes have requested.
    pub fn begin_round(&mut self, cluster: &ClusterState) -> Vec<Subject> {
        for (needs, case) in &mut self.cases {
            case.is_contradicted = case.is_contradicted_by(*needs, cluster);
        }
        let mut due = self.requests(cluster);
        due.extend(self.cases.iter().map(|(needs, case)| (*needs, &case.flow)));
        due.into_iter().map(|(needs, flow)| Subject { flow: flow.clone(), needs }).collect()
    }

    /// Ends a round and records its results. A check that has no result, because its document could not be read, is
    /// left unchanged.
    pub fn end_round(&mut self, now: Moment, cluster: &ClusterState, results: Vec<(Needs, CheckResult)>) {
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
                    if case.stays_open(now, needs, error, cluster, &self.me) {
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

    /// Returns the report that the node publishes in its record.
    pub fn report(&self) -> SelfCheck {
        let failure = |(needs, case): (&Needs, &Case)| {
            Some(Failure {
                flow: case.flow.clone(),
                needs: *needs,
                reason: case.error.clone()?,
                witnesses: case.witnesses.clone(),
                is_from_start: case.is_from_start,
                is_own_fault: case.is_own_fault(),
            })
        };
        let testimony = |(needs, progress): (&Needs, &CheckStage)| Testimony { needs: *needs, progress: *progress };
        SelfCheck {
            failures: self.cases.iter().filter_map(failure).collect(),
            testimonies: self.testimonies.iter().map(testimony).collect(),
            ..SelfCheck::default()
        }
    }

    /// Returns the checks that other nodes have requested this node to repeat.
    fn requests<'c>(&self, cluster: &'c ClusterState) -> BTreeMap<Needs, &'c FlowId> {
        let failures = cluster.nodes.values().flat_map(|node| &node.value.self_check).flat_map(|it| &it.failures);
        let requested = failures.filter(|failure| failure.witnesses.contains(&self.me));
        requested.take(MAX_TESTIMONIES).map(|failure| (failure.needs, &failure.flow)).collect()
    }
}

impl Case {
    fn is_own_fault(&self) -> bool {
        self.confirmations >= MIN_CONFIRMATIONS
    }

    /// Records a failed check. Returns false if the failure turns out to be shared with other nodes.
    fn stays_open(&mut self, now: Moment, needs: Needs, error: Reason, cluster: &ClusterState, me: &NodeName) -> bool {
        // Keep the first error message. The text of a timeout or rejection varies, and each change costs a write to the
        // store.
        if self.error.as_ref().is_none_or(|before| CheckStage::of(before) != CheckStage::of(&error)) {
            (self.error, self.since, self.confirmations, self.is_contradicted) = (Some(error), now, 0, false);
        }
        // Once the node is at fault, the witnesses no longer matter. Otherwise a rolling deployment would clear the
        // fault by replacing them.
        if self.is_own_fault() {
            return true;
        }
        let is_contradicted = self.is_contradicted_by(needs, cluster);
        self.confirmations = if self.is_contradicted && is_contradicted { self.confirmations + 1 } else { 0 };
        if self.is_own_fault() {
            self.witnesses.clear();
            return true;
        }
        if is_contradicted {
            return true;
        }
        self.witnesses = witnesses(cluster, me, &self.require);
        // Restart the timeout until the failure appears in this node's record, because witnesses cannot respond before
        // that. At startup this can take a long time.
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

/// Chooses witnesses among the nodes that could run the flow: the two oldest and the newest, so that both sides of a
/// rolling deployment are represented. Fit nodes are preferred.
fn witnesses(cluster: &ClusterState, me: &NodeName, require: &Labels) -> Vec<NodeName> {
    let mut able: Vec<_> = (cluster.nodes.iter())
        .filter(|(name, node)| *name != me && node.value.can_witness() && node.value.has_labels(require))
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
