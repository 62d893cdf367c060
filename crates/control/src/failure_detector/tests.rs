use std::{collections::BTreeMap, sync::Arc};

use tenure_document::{id::Revision, token::Holder};

use super::*;
use crate::{
    cluster_state::{CoordinatorRecord, Stored},
    store_entry::Node,
};

/// A cluster of servers and workers. Reports are delivered instantly, and dead nodes refuse connections.
struct Scenario {
    now: Moment,
    cluster_state: ClusterState,
    servers: BTreeMap<NodeName, FailureDetector>,
    /// The nodes whose process has died.
    dead: BTreeSet<NodeName>,
    /// Pairs of nodes `(from, to)`. A firewall refuses connections from `from` to `to`.
    firewalls: BTreeSet<(NodeName, NodeName)>,
    /// The servers that receive no reports from other servers.
    deaf: BTreeSet<NodeName>,
    /// The `Suspect` effects returned so far. Each tuple holds the suspected node, the server that returned the effect,
    /// and the delay in milliseconds.
    suspicions: Vec<(String, String, u64)>,
}

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

/// Returns the node's name and session. In these tests each node has only one session, and the session number is also
/// used as the node's connection ID.
fn incarnation(node: &str) -> Incarnation {
    Incarnation { node: name(node), session: SessionId(u64::from(node.as_bytes()[1])) }
}

fn node(peer: bool, session: SessionId) -> Stored<Arc<Node>> {
    let text = String::new;
    let node = Node {
        holder: Holder(0),
        boot: text(),
        data_dir_id: text(),
        api: text(),
        peer: peer.then(text),
        runs_flows: true,
        labels: BTreeMap::new(),
        capacity: None,
        leaving: false,
        suspected: false,
        self_check: None,
        features: Default::default(),
        version: text(),
        lease: 0,
    };
    Stored { value: Arc::new(node), created: Revision(session.0), modified: Revision(session.0) }
}

impl Scenario {
    /// Creates a cluster in which every server has received a message from every other node.
    fn new(servers: &[&str], workers: &[&str]) -> Scenario {
        let mut scenario = Scenario {
            now: Moment(1_000),
            cluster_state: ClusterState::default(),
            servers: servers
                .iter()
                .map(|server| (name(server), FailureDetector::new(name(server), Holder(0))))
                .collect(),
            dead: BTreeSet::new(),
            firewalls: BTreeSet::new(),
            deaf: BTreeSet::new(),
            suspicions: Vec::new(),
        };
        let all = servers.iter().map(|name| (name, true)).chain(workers.iter().map(|name| (name, false)));
        scenario.cluster_state.nodes =
            all.map(|(node_name, peer)| (name(node_name), node(peer, incarnation(node_name).session))).collect();
        servers.iter().chain(workers).for_each(|node| scenario.sends_message(node));
        scenario.advance(Duration::from_millis(20));
        scenario
    }

    fn sends_message(&mut self, node: &str) {
        for (_, detector) in self.servers.iter_mut().filter(|(server, _)| **server != name(node)) {
            assert_eq!(detector.on_message(incarnation(node).session.0, incarnation(node), &self.cluster_state), None);
        }
    }

    fn dies(&mut self, node: &str) {
        self.dead.insert(name(node));
        self.loses_its_connections(node);
    }

    fn loses_its_connections(&mut self, node: &str) {
        self.servers.values_mut().for_each(|detector| detector.closed(incarnation(node).session.0));
    }

    /// Advances the clock by `time` in steps of 20 ms. At each step, performs the effects that are due on each server.
    fn advance(&mut self, time: Duration) {
        let end = self.now.after(time);
        while self.now < end {
            for server in self.servers.keys().cloned().collect::<Vec<_>>() {
                if !self.dead.contains(&server) {
                    let effects = self.servers.get_mut(&server).unwrap().due(self.now, &self.cluster_state);
                    effects.into_iter().for_each(|effect| self.perform(&server, effect));
                }
            }
            self.now = self.now.after(Duration::from_millis(20));
        }
    }

    fn perform(&mut self, server: &NodeName, effect: Effect) {
        match effect {
            Effect::Dial(to) => {
                let is_refused =
                    self.dead.contains(&to.node) || self.firewalls.contains(&(server.clone(), to.node.clone()));
                let how = if is_refused { Dialed::Refused } else { Dialed::Accepted };
                let report = self.servers.get_mut(server).unwrap().dialed(self.now, to, how);
                report.into_iter().for_each(|effect| self.perform(server, effect));
            }
            Effect::Broadcast(failure) => {
                let (deaf, firewalls, now) = (&self.deaf, &self.firewalls, self.now);
                let receives = |to: &NodeName| !deaf.contains(to) && !firewalls.contains(&(server.clone(), to.clone()));
                for (_, detector) in self.servers.iter_mut().filter(|(to, _)| *to != server && receives(to)) {
                    detector.on_report(now, failure.clone());
                }
            }
            Effect::Suspect(gone, after) => {
                self.suspicions.push((gone.node.to_string(), server.to_string(), after.as_millis() as u64));
            }
            Effect::ClearSuspicion(_) => unreachable!("a suspicion is only cleared when the node sends a message"),
        }
    }

    fn suspects(&self) -> BTreeSet<&str> {
        self.suspicions.iter().map(|(gone, ..)| gone.as_str()).collect()
    }
}

const A_SECOND: Duration = Duration::from_secs(1);

#[test]
fn each_server_waits_a_different_time_before_suspecting_a_dead_node() {
    for dead in ["n3", "w4"] {
        let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4", "w5"]);
        scenario.dies(dead);
        scenario.advance(Duration::from_millis(100));
        assert_eq!(scenario.suspects(), [dead].into());
        let after: BTreeSet<u64> = scenario.suspicions.iter().map(|(_, _, after)| *after).collect();
        assert_eq!(after.len(), scenario.suspicions.len(), "each server has its own delay: {:?}", scenario.suspicions);
    }
}

#[test]
fn a_node_that_only_lost_its_connections_is_not_suspected() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    ["n1", "n2", "n3", "w4"].iter().for_each(|node| scenario.loses_its_connections(node));
    scenario.advance(5 * A_SECOND);
    assert_eq!(scenario.suspects(), [].into());
}

#[test]
fn a_node_is_not_suspected_while_one_server_can_still_reach_it() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    scenario.firewalls.extend([(name("n1"), name("w4")), (name("n2"), name("w4"))]);
    scenario.loses_its_connections("w4");
    scenario.advance(5 * A_SECOND);
    assert_eq!(scenario.suspects(), [].into());
}

#[test]
fn an_isolated_server_cannot_cause_the_other_nodes_to_be_suspected() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    for node in ["n2", "n3", "w4"] {
        scenario.firewalls.insert((name("n1"), name(node)));
        scenario.servers.get_mut(&name("n1")).unwrap().closed(incarnation(node).session.0);
    }
    scenario.advance(5 * A_SECOND);
    assert_eq!(scenario.suspects(), [].into());
}

#[test]
fn two_of_five_servers_that_die_together_are_both_suspected() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3", "n4", "n5"], &[]);
    scenario.dies("n1");
    scenario.dies("n4");
    scenario.advance(Duration::from_millis(200));
    assert_eq!(scenario.suspects(), ["n1", "n4"].into());
}

#[test]
fn an_earlier_disconnect_does_not_delay_the_detection_of_a_dead_node() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    scenario.servers.get_mut(&name("n2")).unwrap().closed(incarnation("w4").session.0);
    scenario.advance(Duration::from_millis(900));
    scenario.dies("w4");
    scenario.advance(Duration::from_millis(100));
    assert_eq!(scenario.suspects(), ["w4"].into());
}

#[test]
fn a_node_whose_port_has_always_been_firewalled_is_not_suspected() {
    let mut scenario = Scenario::new(&["n1"], &[]);
    scenario.cluster_state.nodes.insert(name("w4"), node(false, incarnation("w4").session));
    scenario.firewalls.insert((name("n1"), name("w4")));
    scenario.sends_message("w4");
    scenario.advance(A_SECOND);
    scenario.loses_its_connections("w4");
    scenario.advance(5 * A_SECOND);
    assert_eq!(scenario.suspects(), [].into());
}

#[test]
fn a_server_monitors_a_node_that_connects_before_it_appears_in_the_store() {
    let mut scenario = Scenario::new(&["n1"], &[]);
    scenario.sends_message("w4");
    scenario.advance(A_SECOND);
    assert!(scenario.servers[&name("n1")].is_busy(), "the detector must be polled again even without a new message");
    scenario.cluster_state.nodes.insert(name("w4"), node(false, incarnation("w4").session));
    scenario.advance(A_SECOND);
    assert!(!scenario.servers[&name("n1")].is_busy());
    scenario.dies("w4");
    scenario.advance(Duration::from_millis(100));
    assert_eq!(scenario.suspects(), ["w4"].into());
}

#[test]
fn a_reachable_node_is_not_suspected_during_a_partial_network_partition() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    let firewalls = [("n1", "n3"), ("n1", "w4"), ("n2", "w4")];
    scenario.firewalls.extend(firewalls.map(|(from, to)| (name(from), name(to))));
    for (from, to) in firewalls {
        scenario.servers.get_mut(&name(from)).unwrap().closed(incarnation(to).session.0);
    }
    scenario.advance(5 * A_SECOND);
    assert_eq!(scenario.suspects(), [].into(), "n3 is still connected to w4");
}

#[test]
fn a_dead_node_is_eventually_suspected_even_if_messages_between_servers_are_lost() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    scenario.deaf.extend([name("n1"), name("n2"), name("n3")]);
    scenario.dies("w4");
    scenario.advance(A_SECOND);
    assert_eq!(scenario.suspects(), [].into());
    scenario.deaf.clear();
    scenario.advance(A_SECOND);
    let by_one = scenario.suspicions.iter().filter(|(_, by, _)| by == "n1").count();
    assert!(by_one >= 3, "the write is retried until the suspicion is stored: {:?}", scenario.suspicions);
}

#[test]
fn a_node_is_no_longer_suspected_after_it_sends_a_message() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    scenario.dies("w4");
    scenario.advance(A_SECOND);
    let mut suspect = scenario.cluster_state.nodes[&name("w4")].clone();
    Arc::make_mut(&mut suspect.value).suspected = true;
    scenario.cluster_state.nodes.insert(name("w4"), suspect);
    scenario.suspicions.clear();
    scenario.advance(A_SECOND);
    assert_eq!(scenario.suspects(), [].into(), "the suspicion is already stored");

    let Scenario { servers, cluster_state, .. } = &mut scenario;
    let detector = servers.get_mut(&name("n1")).unwrap();
    assert_eq!(
        detector.on_message(9, incarnation("w4"), cluster_state),
        Some(Effect::ClearSuspicion(incarnation("w4")))
    );

    scenario.cluster_state.nodes.remove(&name("w4"));
    scenario.advance(A_SECOND);
    assert!(!scenario.servers.values().any(FailureDetector::is_busy));
}

#[test]
fn a_running_server_clears_its_own_suspected_status() {
    let mut scenario = Scenario::new(&["n1"], &[]);
    let mut suspect = scenario.cluster_state.nodes[&name("n1")].clone();
    Arc::make_mut(&mut suspect.value).suspected = true;
    scenario.cluster_state.nodes.insert(name("n1"), suspect.clone());
    let Scenario { servers, cluster_state, now, .. } = &mut scenario;
    let detector = servers.get_mut(&name("n1")).unwrap();
    assert_eq!(detector.due(*now, cluster_state), [Effect::ClearSuspicion(incarnation("n1"))]);

    Arc::make_mut(&mut suspect.value).holder = Holder(7);
    cluster_state.nodes.insert(name("n1"), suspect);
    assert_eq!(detector.due(*now, cluster_state), []);
}

#[test]
fn a_dead_coordinator_is_reported_even_if_it_is_already_marked_as_suspected() {
    let mut scenario = Scenario::new(&["n1", "n2", "n3"], &["w4"]);
    scenario.dies("n3");
    let mut suspect = scenario.cluster_state.nodes[&name("n3")].clone();
    Arc::make_mut(&mut suspect.value).suspected = true;
    scenario.cluster_state.nodes.insert(name("n3"), suspect);
    scenario.advance(A_SECOND);
    assert_eq!(scenario.suspects(), [].into(), "the suspicion is already stored");
    let at = Revision(99);
    let coordinator = CoordinatorRecord { node: name("n3"), session: incarnation("n3").session };
    scenario.cluster_state.leadership = Some(Stored { value: coordinator, created: at, modified: at });
    scenario.advance(A_SECOND);
    assert_eq!(scenario.suspects(), ["n3"].into());
}
