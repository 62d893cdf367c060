use std::sync::Arc;

use proptest::{collection::vec, option, prelude::*};
use tenure_document::{
    flow::{
        Document,
        spec::{OnConflict, Sink},
    },
    id::Revision,
    token::Holder,
};

use super::*;
use crate::{
    cluster_state::Stored,
    placement::{Policy, preview},
    store_entry::{Desired, FormerDocument, Node},
};

/// The ID of every node's current session. `ENDED` is the ID of an earlier session.
const NOW: u64 = 20;
const ENDED: u64 = 10;

fn name(number: usize) -> NodeName {
    NodeName::new(&format!("n{number}")).unwrap()
}

fn node(runs_flows: bool, leaving: bool) -> Node {
    let (labels, text) = (Labels::new(), String::new);
    let (boot, data_dir_id, api, version) = (text(), text(), text(), text());
    Node {
        holder: Holder(1),
        boot,
        data_dir_id,
        api,
        peer: None,
        runs_flows,
        labels,
        capacity: None,
        leaving,
        suspected: false,
        self_check: None,
        features: Default::default(),
        version,
        lease: 1,
    }
}

fn flow(id: &FlowId, desired: Desired, request: Option<usize>) -> Flow {
    let json = format!(
        r#"{{"id":"{id}","source":{{"tcp":{{"address":"h:1"}}}},"codec":{{"lines":{{}}}},"sink":{{"sqlite":{{"path":"x","table":"t"}}}}}}"#
    );
    let document: Document = serde_json::from_str(&json).unwrap();
    Flow { desired, requested_node: request.map(name), ..Flow::new(document) }
}

fn any_node() -> impl Strategy<Value = (bool, bool, bool, Option<Cordon>)> {
    let cordon = prop_oneof![4 => Just(None), 1 => Just(Some(Cordon::Cordoned)), 1 => Just(Some(Cordon::Draining))];
    (prop::bool::weighted(0.8), prop::bool::weighted(0.8), prop::bool::weighted(0.2), cordon)
}

type AnyFlow = (Desired, Option<usize>, Option<(usize, bool, u8)>);

fn any_flow() -> impl Strategy<Value = AnyFlow> {
    let desired = prop_oneof![6 => Just(Desired::Run), 1 => Just(Desired::Suspended), 1 => Just(Desired::Terminated)];
    (desired, option::weighted(0.1, 0usize..6), option::of((0usize..6, prop::bool::weighted(0.7), 0u8..6)))
}

prop_compose! {
    /// Generates a cluster state with up to six nodes, numbered 0 to 5, and some flows. A flow may be assigned to a
    /// node's current session or to a session that has ended.
    fn any_cluster_state()(nodes in vec(any_node(), 6), flows in vec(any_flow(), 0..40)) -> ClusterState {
        let mut cluster_state = ClusterState::default();
        for (number, (there, runs_flows, leaving, cordon)) in nodes.into_iter().enumerate() {
            if there {
                let record = Stored::fresh(Arc::new(node(runs_flows, leaving)), Revision(NOW));
                cluster_state.nodes.insert(name(number), record);
            }
            if let Some(cordon) = cordon {
                cluster_state.cordons.insert(name(number), Stored::fresh(cordon, Revision(1)));
            }
        }
        for (number, (desired, request, held)) in flows.into_iter().enumerate() {
            let id = FlowId::new(&format!("f{number:03}")).unwrap();
            let record = flow(&id, desired, request);
            cluster_state.flows.insert(id.clone(), Stored::fresh(Arc::new(record), Revision(30)));
            let Some((on, lives, phase)) = held else { continue };
            let session = SessionId(if lives { NOW } else { ENDED });
            let mut assignment = Assignment::first(name(on), session, 1, Purpose::Run, Revision(30), Why::New);
            assignment.phase = match phase {
                0 => Phase::Released,
                1 => Phase::Stopping,
                2 => Phase::Leaving { to: name((on + 1) % 6), to_session: SessionId(NOW), why: Why::Requested },
                _ => Phase::Held,
            };
            cluster_state.assignments.insert(id, Stored::fresh(Arc::new(assignment), Revision(30)));
        }
        cluster_state
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn flows_move_only_to_live_nodes_that_accept_flows(cluster_state in any_cluster_state()) {
        for m in preview(&cluster_state, &Policy::default()).moves {
            let Some(to) = cluster_state.nodes.get(&m.to) else { panic!("{m}: its session has expired") };
            prop_assert!(to.value.runs_flows && !to.value.leaving && cluster_state.cordon(&m.to).is_none(), "{}", m);
            prop_assert_eq!(m.to_session, SessionId(NOW), "{}", m);
            let flow = &cluster_state.flows[&m.flow].value;
            prop_assert_eq!(flow.desired, Desired::Run, "{}", m);
        }
    }

    #[test]
    fn a_move_always_starts_from_the_flows_current_holder(cluster_state in any_cluster_state()) {
        for m in preview(&cluster_state, &Policy::default()).moves {
            let held = cluster_state.assignments.get(&m.flow).map(|a| &a.value);
            let holder = held.filter(|a| a.is_active() && cluster_state.is_live(&a.node, a.session)).map(|a| &a.node);
            prop_assert_eq!(m.from.as_ref(), holder, "{}", m);
            // The plan must not move a flow that is already being handed over or stopped.
            prop_assert!(m.from.is_none() || held.is_some_and(|a| a.phase == Phase::Held), "{}", m);
        }
    }

    #[test]
    fn no_flow_that_should_run_is_overlooked_by_the_planner(cluster_state in any_cluster_state()) {
        let plan = preview(&cluster_state, &Policy::default());
        for (id, flow) in &cluster_state.flows {
            let held = cluster_state.assignments.get(id).map(|a| &a.value);
            let lives = held.is_some_and(|a| a.is_active() && cluster_state.is_live(&a.node, a.session));
            let is_in_plan = plan.moves.iter().any(|m| m.flow == *id) || plan.unplaced.iter().any(|u| u.flow == *id);
            prop_assert!(is_in_plan || lives || flow.value.desired != Desired::Run, "{} is missing from the plan", id);
        }
    }
}

/// A flow's store record includes the earlier versions of its document. A node can run the flow only if it can read all
/// of those versions.
#[test]
fn a_flow_that_an_older_node_cannot_parse_requires_a_newer_node() {
    let mut cluster_state = ClusterState::default();
    for (number, version) in ["1.1.0", "1.2.0"].into_iter().enumerate() {
        let node = Node { version: version.to_owned(), ..node(true, false) };
        cluster_state.nodes.insert(name(number), Stored::fresh(Arc::new(node), Revision(NOW)));
    }
    let plain = flow(&FlowId::new("a").unwrap(), Desired::Run, None);
    let mut skips = plain.clone();
    let Sink::Sqlite(sink) = &mut skips.document.sink else { panic!("{plain:?}") };
    sink.on_conflict = Some(OnConflict::Skip);
    let former_documents = vec![FormerDocument { document: skips.document.clone(), until: Revision(20) }];
    let skipped = Flow { former_documents, ..plain.clone() };

    let additions = &[("sink.sqlite.on_conflict", Release(1, 2, 0))];
    let mut builder = Builder { additions, ..Builder::new(&cluster_state) };
    let required = [plain, skips, skipped].map(|flow| builder.require(&flow) as usize);
    let releases = required.map(|index| builder.view.requires[index].release);
    assert_eq!(releases, [Release::default(), Release(1, 2, 0), Release(1, 2, 0)]);
    assert_eq!(Vec::from_iter(builder.view.nodes.iter().map(|it| it.release)), [Release(1, 1, 0), Release(1, 2, 0)]);
}

#[test]
fn a_node_older_than_the_previous_release_is_drained() {
    let mut cluster_state = ClusterState::default();
    for (number, release) in [Release(0, 3, 0), Release::PREVIOUS].into_iter().enumerate() {
        let node = Node { version: release.to_string(), ..node(true, false) };
        cluster_state.nodes.insert(name(number), Stored::fresh(Arc::new(node), Revision(NOW)));
    }
    let states = Vec::from_iter(Builder::new(&cluster_state).view.nodes.iter().map(|it| it.state));
    assert_eq!(states, [SlotState::Draining, SlotState::Open]);
}

proptest! {
    #[test]
    fn a_flow_with_the_bytes_codec_is_never_rebalanced(mut cluster_state in any_cluster_state()) {
        for flow in cluster_state.flows.values_mut() {
            let document = &mut Arc::make_mut(&mut flow.value).document;
            document.codec = serde_json::from_str(r#"{"bytes": {}}"#).unwrap();
            document.sink = serde_json::from_str(r#"{"http": {"url": "http://h"}}"#).unwrap();
        }
        let input = PlacementInput::build(&cluster_state);
        prop_assert!(!input.flows.iter().any(|flow| input.may_rebalance(flow)));
    }
}
