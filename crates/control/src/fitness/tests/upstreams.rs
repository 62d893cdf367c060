//! Checks of a node's route to an upstream.

use super::*;
use crate::store_entry::InboxOrder;

const PASSED: CheckResult = CheckResult::Passed;

fn unreachable() -> CheckResult {
    failed(Code::SourceUnreachable)
}

/// Returns the state of a flow that has failed once per second since the start.
fn failing(now: Moment) -> FeedState {
    FeedState::Failing(Box::new(Reason::new(Code::SourceFailed, "403")), (now.0 / 1000) as u32)
}

impl Cluster {
    /// Runs rounds in which each node has `flows` flows of one upstream. `states` returns their state on each node.
    fn read(
        &mut self,
        rounds: usize,
        flows: usize,
        states: impl Fn(Moment) -> [FeedState; 2],
        results: [CheckResult; 2],
    ) {
        let assignment = Assignment::first(name(0), SessionId(1), 1, Purpose::Run, Revision(9), Why::New);
        let order = Arc::new(InboxOrder { assignment, flow: Flow::new(document("a", "A")) });
        for _ in 0..rounds {
            for (inspector, state) in self.inspectors.iter_mut().zip(states(self.now)) {
                inspector.examine_upstreams(self.now, vec![(Arc::clone(&order), Some(state)); flows]);
            }
            self.run(1, &results);
        }
    }

    fn faults(&self) -> [bool; 2] {
        [0, 1].map(|node| self.report(node).unreadable_upstreams().next().is_some())
    }
}

/// Returns two nodes that have been reading the upstream for a while.
fn reading() -> Cluster {
    let mut cluster = Cluster::of(2);
    cluster.read(10, 3, |_| [FeedState::Delivering, FeedState::Delivering], [PASSED, PASSED]);
    assert!(cluster.inspectors.iter().all(|it| it.begin_round(&cluster.state).is_empty()), "nothing is in doubt");
    cluster
}

#[test]
fn flows_leave_a_node_that_has_lost_its_route_until_the_route_is_back() {
    let mut cluster = reading();
    cluster.add_flow(document("a", "A"), Some(0));
    let silent = |_| [FeedState::Silent, FeedState::Delivering];
    cluster.read(ROUNDS, 3, silent, [CheckResult::Slow, PASSED]);
    assert_eq!((cluster.faults(), cluster.moves()), ([true, false], vec!["a n1".to_owned()]));
    assert!(!cluster.report(0).takes_flows());

    cluster.read(600, 0, silent, [unreachable(), PASSED]);
    assert_eq!(cluster.faults(), [true, false], "the check needs no flow");
    cluster.read(1, 0, silent, [PASSED, PASSED]);
    assert!(cluster.report(0).takes_flows());
}

#[test]
fn an_upstream_that_is_quiet_or_down_or_refuses_everyone_makes_no_node_unfit() {
    let quiet: fn(Moment) -> FeedState = |_| FeedState::Silent;
    for (state, result) in [(quiet, PASSED), (quiet, unreachable()), (failing, unreachable()), (failing, PASSED)] {
        let mut cluster = reading();
        for second in 0..300 {
            cluster.read(1, 3, |now| [state(now), state(now)], [result.clone(), result.clone()]);
            assert_eq!(cluster.faults(), [false; 2], "second {second} of {result:?}");
        }
    }
}

#[test]
fn a_firewall_that_allows_only_the_open_connection_makes_no_node_unfit() {
    let mut cluster = Cluster::of(2);
    cluster.read(300, 3, |_| [FeedState::Silent, FeedState::Silent], [unreachable(), PASSED]);
    assert_eq!(cluster.faults(), [false; 2]);
}

#[test]
fn a_node_is_at_fault_if_an_upstream_refuses_several_of_its_flows_and_none_elsewhere() {
    for (flows, is_at_fault) in [(2, false), (3, true)] {
        let mut cluster = reading();
        cluster.read(2 * ROUNDS, flows, |now| [failing(now), FeedState::Delivering], [PASSED, PASSED]);
        assert_eq!(cluster.faults(), [is_at_fault, false], "{flows} flows");
    }
}

#[test]
fn a_refused_node_waits_longer_each_time_before_it_accepts_flows_again() {
    let mut cluster = reading();
    let refused = |now| [failing(now), FeedState::Delivering];
    let minutes = [(); 3].map(|()| {
        cluster.read(2 * ROUNDS, 3, refused, [PASSED, PASSED]);
        let start = cluster.now;
        while cluster.faults()[0] {
            cluster.read(10, 0, refused, [PASSED, PASSED]);
        }
        cluster.now.since(start).as_secs() / 60
    });
    assert_eq!(minutes, [5, 10, 20]);
}

#[test]
fn a_refused_node_becomes_unfit_only_if_its_flows_work_after_they_have_moved() {
    let working: fn(Moment) -> FeedState = |_| FeedState::Delivering;
    for (moved, is_unfit) in [(working, true), (failing, false)] {
        let mut cluster = reading();
        while !cluster.faults()[0] {
            cluster.read(1, 3, |now| [failing(now), FeedState::Delivering], [PASSED, PASSED]);
        }
        assert!(cluster.report(0).own_fault().is_none());
        cluster.read(60, 3, |now| [FeedState::Connecting, moved(now)], [PASSED, PASSED]);
        assert_eq!(cluster.report(0).own_fault().is_some(), is_unfit);
        assert_eq!(cluster.report(0).excludes(&document("a", "A")), !is_unfit);
    }
}

#[test]
fn a_poll_that_hangs_shows_a_lost_route() {
    let mut cluster = Cluster::of(2);
    cluster.read(10, 1, |_| [FeedState::Idle, FeedState::Idle], [PASSED, PASSED]);
    assert_eq!(cluster.inspectors[0].begin_round(&cluster.state), [], "nothing is in doubt between two polls");
    cluster.read(ROUNDS, 1, |_| [FeedState::Silent, FeedState::Idle], [CheckResult::Slow, PASSED]);
    assert_eq!(cluster.faults(), [true, false]);
}

#[test]
fn a_node_is_at_fault_if_an_outage_ends_for_all_other_nodes() {
    let mut cluster = reading();
    cluster.read(100, 3, |now| [failing(now), failing(now)], [unreachable(), unreachable()]);
    cluster.read(15, 3, |now| [failing(now), FeedState::Delivering], [unreachable(), PASSED]);
    assert_eq!(cluster.faults(), [true, false]);
}
