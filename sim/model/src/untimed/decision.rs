//! Computes the writes that a coordinator would send, by running Tenure's real coordinator state machine. The state
//! machine receives a snapshot of the store in which it holds the leadership, and makes a plan. The writes that it then
//! tries to commit are the result.

use std::{cell::RefCell, collections::HashMap, sync::Arc, time::Duration};

use tenure_control::{
    cluster_state::{CoordinatorRecord, Fact, Stored},
    coordinator::{self, BatchResult, Coordinator, Effect, Input, Precondition, Settings, Write},
    mirror::WatchEvent,
    store_entry::Assignment,
};
use tenure_document::{
    id::{NodeName, Revision, SessionId},
    moment::Moment,
};

use super::{
    facts,
    rules::Rules,
    world::{Assigned, Change, Grounds, Judged, Node, Proposal, Store, Wanted},
};

/// The coordinator's own session. The coordinator runs no flows, so this ID differs from all of the model's sessions.
const SESSION: SessionId = SessionId(1_000_000);
/// Longer than any timeout in [`Settings`].
const LONG: Duration = Duration::from_secs(30);

/// All inputs of a decision. This is the key of the cache of decisions.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Question {
    lineage: u64,
    flow: Wanted,
    nodes: [Option<SessionId>; 2],
    assignment: Option<(Assigned, Revision)>,
    verdict: Option<Judged>,
}

type Decided = (Grounds, Change);

thread_local! {
    /// A cache of decisions, because many states have the same inputs.
    static ANSWERS: RefCell<HashMap<Question, Arc<[Decided]>>> = RefCell::new(HashMap::new());
}

/// Returns every write that the current coordinator might send, before or after its timeouts expire. If `suspect` is
/// set, the coordinator assumes that this node's session has ended.
pub(super) fn proposals(store: &Store, office: Revision, suspect: Option<Node>, rules: &Rules) -> Vec<Proposal> {
    let mut nodes = store.nodes;
    if let Some(node) = suspect {
        nodes[node] = None;
    }
    let (flow, assignment, verdict) = (store.flow.clone(), store.assignment.clone(), store.verdict.clone());
    let question = Question { lineage: store.lineage, flow, nodes, assignment, verdict };
    let decided = ANSWERS.with_borrow_mut(|answers| match answers.get(&question) {
        Some(known) => Arc::clone(known),
        None => {
            let decided: Arc<[Decided]> = decide(&Store { nodes, ..store.clone() }).into();
            answers.insert(question, Arc::clone(&decided));
            decided
        }
    });
    let mut proposals: Vec<Proposal> = decided
        .iter()
        .map(|(grounds, change)| Proposal { office, grounds: grounds.clone(), change: change.clone() })
        .collect();
    if !rules.epoch_rises_on_restart {
        proposals.iter_mut().for_each(|proposal| keep_epoch(store, &mut proposal.change));
    }
    proposals
}

/// Applies the mutation in which a restarted node keeps its old epoch.
fn keep_epoch(store: &Store, change: &mut Change) {
    if let (Some((before, _)), Change::Assign(next)) = (&store.assignment, change)
        && before.node == next.node
        && before.session != next.session
    {
        next.token = before.token;
    }
}

fn decide(store: &Store) -> Vec<Decided> {
    let mut machine = Coordinator::new(facts::name(0), Settings::default());
    let now = Moment(1_000_000);
    let mut effects = machine.step(now, Input::Session(Some(SESSION)));
    effects.extend(machine.step(now, Input::Watched(WatchEvent::Begin)));
    for fact in read(store) {
        effects.extend(machine.step(now, Input::Watched(WatchEvent::Has(fact))));
    }
    effects.extend(machine.step(now, Input::Watched(WatchEvent::Ready(Revision(1_000)))));
    let mut writes = Vec::new();
    take(&mut machine, now, effects, &mut writes);
    // The first commits failed with `Unavailable`. The coordinator plans again after all its timeouts have expired.
    let late = now.after(LONG);
    let effects = machine.step(late, Input::Tick);
    take(&mut machine, late, effects, &mut writes);
    let mut decided = Vec::new();
    for one in writes.iter().map(of_write) {
        if !decided.contains(&one) {
            decided.push(one);
        }
    }
    decided
}

/// Collects the writes of each commit in `effects`, and fails the commit with `Unavailable`.
fn take(machine: &mut Coordinator, now: Moment, mut effects: Vec<Effect>, writes: &mut Vec<Write>) {
    while let Some(effect) = effects.pop() {
        if let Effect::Commit { batch, writes: sent, .. } = effect {
            writes.extend(sent);
            effects.extend(machine.step(now, Input::CommitResult(batch, BatchResult::Unavailable)));
        }
    }
}

/// Returns the initial snapshot that a watch of the store would deliver.
fn read(store: &Store) -> Vec<Fact> {
    let cluster_state = facts::cluster_state(store);
    let office = CoordinatorRecord { node: facts::name(0), session: SESSION };
    let mut facts =
        vec![Fact::Cluster(cluster_state.cluster), Fact::Leadership(Some(Stored::fresh(office, Revision(1))))];
    facts.extend(cluster_state.flows.into_iter().map(|(id, flow)| Fact::Flow(id, Some(flow))));
    facts.extend(cluster_state.nodes.into_iter().map(|(name, node)| Fact::Node(name, Some(node))));
    facts.extend(cluster_state.assignments.into_iter().map(|(id, assignment)| Fact::Assignment(id, Some(assignment))));
    facts.extend(cluster_state.stop_records.into_iter().map(|(id, verdict)| Fact::StopRecord(id, Some(verdict))));
    facts
}

fn of_write(write: &Write) -> Decided {
    (grounds(&write.preconditions), change(&write.change))
}

/// Converts Tenure's preconditions to the model's. The match is exhaustive so that no precondition is silently dropped.
fn grounds(of: &[Precondition]) -> Grounds {
    let mut grounds = Grounds { flow: Revision(0), assignment: None, live: None, over: None };
    for ground in of {
        match ground {
            Precondition::FlowAt(at) => grounds.flow = *at,
            Precondition::AssignmentAt(at) => grounds.assignment = Some(*at),
            Precondition::NoAssignment => grounds.assignment = None,
            Precondition::Live(node, session) => put(&mut grounds.live, node, *session),
            Precondition::Ended(node, session) => put(&mut grounds.over, node, *session),
        }
    }
    grounds
}

fn put(place: &mut Option<(Node, SessionId)>, node: &NodeName, session: SessionId) {
    assert!(place.is_none(), "a write with two such grounds: the model has room for one");
    *place = Some((facts::node(node), session));
}

fn change(of: &coordinator::RecordChange) -> Change {
    match of {
        coordinator::RecordChange::Assign { assignment, .. } => Change::Assign(facts::assigned(assignment)),
        coordinator::RecordChange::RecordStop { stop_record: verdict, released } => {
            let released = released.as_ref().map(|a: &Assignment| facts::assigned(a));
            Change::Judge(facts::judged(verdict), released)
        }
        coordinator::RecordChange::Forget => unreachable!("nobody asks that the flow be forgotten"),
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::token::Token;

    use super::*;
    use crate::untimed::world::{Last, Phase};

    const OFFICE: Revision = Revision(1);

    /// Returns a store in which both nodes have a session, and the first node holds the flow.
    fn store(stop: bool, phase: Phase) -> Store {
        let assigned = Assigned {
            node: 0,
            session: SessionId(1),
            token: Token::first(1, 1),
            closes: false,
            phase,
            generation: Revision(1),
            asked: false,
        };
        Store {
            lineage: 1,
            flow: Wanted { stop, requested_node: None, modified: Revision(1) },
            nodes: [Some(SessionId(1)), Some(SessionId(2))],
            office: Some((0, OFFICE)),
            assignment: Some((assigned, Revision(1))),
            verdict: None,
            last: Last { session: 2, office: 1, flow: 1, assignment: 1 },
        }
    }

    fn told(store: &Store, suspect: Option<Node>) -> Vec<String> {
        let all = proposals(store, OFFICE, suspect, &Rules::default());
        all.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_coordinator_proposes_no_change_for_a_running_flow() {
        assert_eq!(told(&store(false, Phase::Held), None), [""; 0]);
    }

    #[test]
    fn another_node_raises_the_fence_if_the_holder_does_not_stop_in_time() {
        assert_eq!(told(&store(true, Phase::Held), None), ["n1 stops 1.1.0"]);
        assert_eq!(told(&store(true, Phase::Stopping), None), ["n2/s2 closes the fence with 1.2.0"]);
    }

    #[test]
    fn a_flow_is_reassigned_if_its_holder_does_not_hand_over_in_time() {
        let leaving = Phase::Leaving { to: 1, session: SessionId(2), asked: true };
        assert_eq!(told(&store(false, leaving), None), ["n2/s2 has it under 1.2.0"]);
    }

    #[test]
    fn a_failover_transaction_requires_that_the_session_of_the_old_holder_has_ended() {
        let store = store(false, Phase::Held);
        let [proposal] = proposals(&store, OFFICE, Some(0), &Rules::default()).try_into().expect("one");
        assert_eq!(proposal.grounds.over, Some((0, SessionId(1))));
        assert_eq!(proposal.grounds.live, Some((1, SessionId(2))));
        assert_eq!(proposal.grounds.assignment, Some(Revision(1)));
    }
}
