//! The harness's commands for flows with `continuity`, which play the coordinator, the other node and the readers.

use tenure_control::{
    fitness::Needs,
    node::Input,
    store_entry::{Assignment, InboxOrder, Phase, Purpose, SecondReader, SecondState, Why},
};
use tenure_document::id::{FlowId, Revision, SessionId};
use tenure_flow_rules::continuity::{Compared, Comparison, Coverage, Delivery, ReaderEvent, ReaderId};

use super::{Harness, id, node, reason, record};

/// The session of every node except the one under test.
const OTHER_SESSION: SessionId = SessionId(99);

fn compared(word: &str) -> Option<Compared> {
    let state = match word {
        "unknown" => Comparison::Unknown,
        "waiting" => Comparison::Waiting,
        "settling" => Comparison::Settling,
        "complete" => Comparison::Complete,
        "behind" => Comparison::Behind,
        "ahead" => Comparison::Ahead,
        "mixed" => Comparison::Mixed,
        "disjoint" => Comparison::Disjoint,
        _ => return None,
    };
    Some(Compared { state, is_mirrored: matches!(state, Comparison::Settling | Comparison::Complete) })
}

impl Harness {
    fn session_of(&self, name: &str) -> SessionId {
        if name == "n1" { self.machine.session().unwrap() } else { OTHER_SESSION }
    }

    /// Orders a move for the reason `balance` or `drain`, with the target as the second.
    pub(super) fn begin_overlap(&mut self, flow: &str, to: &str, why: &str) {
        let why = match why {
            "balance" => Why::Balance { node: node("n1"), busy: None },
            "drain" => Why::Draining { node: node("n1") },
            "requirement" => Why::Requirement { node: node("n1") },
            other => panic!("overlap: {other}"),
        };
        let to_session = self.session_of(to);
        self.change(flow, |order| {
            order.assignment.phase = Phase::Leaving { to: node(to), to_session, why };
            order.assignment = order.assignment.clone().with_second(Some(SecondReader::new(node(to), to_session)));
        });
    }

    /// Places a standby. If it is the node under test, n2 holds the flow.
    pub(super) fn place_second(&mut self, flow: &str, on: &str) {
        let session = self.session_of(on);
        let known = self.inbox.get(&id(flow)).map(|(order, _)| order.clone());
        let InboxOrder { assignment, flow: record } = known.unwrap_or_else(|| {
            let first = Assignment::first(node("n2"), OTHER_SESSION, 1, Purpose::Run, Revision(1), Why::New);
            InboxOrder { assignment: first, flow: record(flow, false) }
        });
        let assignment = assignment.for_flow(&record).with_second(Some(SecondReader::new(node(on), session)));
        self.put(&id(flow), InboxOrder { assignment, flow: record });
    }

    /// Changes the assignment as the other node would.
    pub(super) fn set_second(&mut self, flow: &str, state: &str) {
        if let Some(compared) = compared(state) {
            return self.send(Input::Compared(id(flow), OTHER_SESSION, compared));
        }
        self.change(flow, |order| {
            let connections = order.assignment.connections.as_mut().unwrap();
            let state = match state {
                "gone" => return connections.second = None,
                "mirrors" => return connections.upstream.delivery = Some(Delivery::Mirrored),
                "suspected" => return connections.upstream.suspicion = 3,
                "connecting" => SecondState::Connecting,
                "ready" => SecondState::Ready,
                "records" => SecondState::HasRecords,
                "failed" => SecondState::Failed(reason("source_closed")),
                other => panic!("second: {other}"),
            };
            connections.second.as_mut().unwrap().state = state;
        });
    }

    /// Reports that this node is the only one that cannot reach the flow's upstream.
    pub(super) fn blame(&mut self, node: &str, flow: &str) {
        let needs = Needs::of_upstream(&record(flow, false).document).unwrap();
        self.send(Input::FaultyNodes([(self.session_of(node), needs)].into()));
    }

    /// Gives the flow to the node under test, which is its second.
    pub(super) fn inherit(&mut self, flow: &str, how: &str) {
        let (why, coverage) = match how {
            "dead" | "dead-after-raise" => {
                (Why::HolderGone { node: node("n2"), timed_out: false, has_died: true }, Coverage::Unknown)
            }
            "moved" => (Why::Requested, Coverage::Overlapped),
            "yielded" => (Why::Standby { node: node("n2"), is_trial: false }, Coverage::Unknown),
            "resumed" => (Why::Resumed, Coverage::Unknown),
            other => panic!("inherit: {other}"),
        };
        let (session, lineage) = (self.session_of("n1"), if how == "dead-after-raise" { 2 } else { 1 });
        self.change(flow, |order| {
            order.assignment = order.assignment.next(node("n1"), session, lineage, Purpose::Run, Revision(1), why);
            let connections = order.assignment.connections.as_mut().unwrap();
            (connections.coverage, connections.upstream.takeovers) = (coverage, if how == "yielded" { 4 } else { 0 });
        });
    }

    pub(super) fn report(&mut self, flow: &FlowId, reader: Option<ReaderId>, events: &[&str]) {
        let Some(reader) = reader else { return self.print_no_request() };
        for event in events {
            let event = match *event {
                "opened" => ReaderEvent::Opened,
                "established" => ReaderEvent::Established,
                "ended" => ReaderEvent::Ended(reason("source_closed")),
                "announced" => ReaderEvent::RenewalAnnounced,
                "records" => ReaderEvent::HasRecords,
                other => ReaderEvent::Compared(compared(other).unwrap_or_else(|| panic!("reader: {other}"))),
            };
            self.send(Input::Reader(flow.clone(), reader, event));
        }
    }

    /// Commits the node's change to an assignment.
    pub(super) fn apply(&mut self, flow: &FlowId, revision: Revision, assignment: Assignment) {
        let Some((order, _)) = self.inbox.get(flow).filter(|(_, at)| *at == revision) else { return };
        if assignment.node != node("n1") && assignment.second().is_none() {
            return self.take(flow.as_str());
        }
        self.put(flow, InboxOrder { assignment, flow: order.flow.clone() });
    }
}
