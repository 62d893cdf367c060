//! Tests of the decisions about leftover backlogs.

use std::sync::Arc;

use serde_json::json;
use tenure_control::{
    cluster_state::{ClusterState, Stored},
    leftovers::{LeftoverRouting, discarding_stop},
    store_entry::{
        Assignment, Connections, Desired, Flow, Outcome, Phase, Purpose, SecondReader, SecondState, StopRecord, Why,
    },
};
use tenure_document::{
    id::{Revision, SessionId},
    token::{Holder, Token},
};

use super::harness::{id, node, record};

/// Returns the receivers that n1 chooses for a flow that is assigned to n2, while n4 is leaving.
fn receivers(phase: Phase, unconfirmed: Option<u128>, is_exiting: bool) -> Vec<u128> {
    receivers_with(phase, None, unconfirmed, is_exiting)
}

/// Like [`receivers`], with the state of a second connection on n3.
fn receivers_with(phase: Phase, second: Option<SecondState>, unconfirmed: Option<u128>, is_exiting: bool) -> Vec<u128> {
    let second = second.map(|state| SecondReader { node: node("n3"), session: SessionId(3), state });
    let connections = second.is_some().then(|| Box::new(Connections { second, ..Connections::default() }));
    let mut state = ClusterState::default();
    for n in 1..=4 {
        let record = json!({"holder": n, "boot": "", "home": "", "api": "", "runs_flows": true, "leaving": n == 4,
            "version": env!("CARGO_PKG_VERSION"), "lease": n});
        let record = Arc::new(serde_json::from_value(record).unwrap());
        state.nodes.insert(node(&format!("n{n}")), Stored::fresh(record, Revision(n)));
    }
    let first = Assignment::first(node("n2"), SessionId(2), 1, Purpose::Run, Revision(5), Why::New);
    state.assignments.insert(id("a"), Stored::fresh(Arc::new(Assignment { phase, connections, ..first }), Revision(6)));
    let routing = LeftoverRouting { me: &node("n1"), records: &state, members: &state, is_exiting };
    routing.receivers(&id("a"), unconfirmed.map(Holder)).iter().map(|(_, node)| node.holder.0).collect()
}

#[test]
fn a_running_node_sends_a_leftover_backlog_only_to_the_current_holder() {
    assert_eq!(receivers(Phase::Held, None, false), [2]);
    assert!(receivers(Phase::Released, None, false).is_empty());
    assert_eq!(receivers(Phase::Held, None, true), [2, 3]);
    assert_eq!(receivers(Phase::Released, None, true), [3, 2]);
}

#[test]
fn a_leftover_backlog_is_not_sent_to_a_node_that_is_about_to_hand_over_the_flow() {
    let leaving = Phase::Leaving { to: node("n3"), to_session: SessionId(3), why: Why::Requested };
    assert_eq!(receivers_with(leaving.clone(), Some(SecondState::Connecting), None, false), [2]);
    assert!(receivers_with(leaving.clone(), Some(SecondState::HasRecords), None, false).is_empty());
    assert!(receivers(leaving, None, false).is_empty());
}

#[test]
fn a_backlog_is_resent_to_the_same_node_if_its_delivery_was_not_confirmed() {
    assert_eq!(receivers(Phase::Held, Some(3), false), [3]);
    assert_eq!(receivers(Phase::Held, Some(3), true), [3, 2]);
    assert_eq!(receivers(Phase::Held, Some(9), false), [2]);
}

#[test]
fn a_leftover_backlog_is_discarded_only_if_its_flow_is_removed_or_forcibly_terminated() {
    let discards = |flow: Option<(Desired, bool)>, stop: Option<(Outcome, u64)>| {
        let mut state = ClusterState::default();
        state.flows.extend(flow.map(|(desired, force)| {
            (id("a"), Stored::fresh(Arc::new(Flow { desired, force, ..record("a", false) }), Revision(5)))
        }));
        state.stop_records.extend(stop.map(|(outcome, at)| {
            let stop = StopRecord { outcome, generation: Revision(at), token: Token::first(1, 1), forced: false };
            (id("a"), Stored::fresh(stop, Revision(at + 1)))
        }));
        discarding_stop(&state, &id("a")).is_some()
    };
    let terminated = Some((Outcome::Terminated, 5));
    assert!(discards(Some((Desired::Terminated, true)), terminated));
    assert!(discards(None, terminated));
    assert!(!discards(None, None), "a new cluster does not know the flow yet");
    assert!(!discards(Some((Desired::Terminated, false)), terminated));
    assert!(!discards(Some((Desired::Terminated, true)), Some((Outcome::Terminated, 3))), "the stop is in progress");
    assert!(!discards(Some((Desired::Suspended, true)), Some((Outcome::Suspended, 5))));
}
