//! Builds short event histories for the tests of the invariants. Each node has one process, and the process's number is
//! also its `Holder` ID.

use std::time::Duration;

use tenure_control::store_entry::{Assignment, Purpose, SecondReader, Why};
use tenure_document::{
    id::{FlowId, NodeName, Revision, SessionId},
    token::{Holder, Token},
};

use super::Invariant;
use crate::{
    event::{Event, FenceRow},
    executor::Pid,
    time::Time,
};

/// Asserts that the last event, and no other, violates the invariant. The events happen one millisecond apart.
pub(super) fn accuses<T: Invariant + Default>(events: impl IntoIterator<Item = Event>) {
    accuses_at::<T>((0..).zip(events));
}

/// Asserts that none of the events violates the invariant.
pub(super) fn acquits<T: Invariant + Default>(events: impl IntoIterator<Item = Event>) {
    acquits_at::<T>((0..).zip(events));
}

/// Like [`accuses`], but each event has its own time in milliseconds.
pub(super) fn accuses_at<T: Invariant + Default>(events: impl IntoIterator<Item = (u64, Event)>) {
    let (told, accused) = tell::<T>(events);
    let first = accused.first().expect("nothing was accused");
    assert_eq!((first.0, accused.len()), (told - 1, 1), "not the last, or not only that: {accused:?}");
}

/// Like [`acquits`], but each event has its own time in milliseconds.
pub(super) fn acquits_at<T: Invariant + Default>(events: impl IntoIterator<Item = (u64, Event)>) {
    let (_, accused) = tell::<T>(events);
    assert!(accused.is_empty(), "{accused:?}");
}

/// Checks the events. Returns the number of events, and the index and description of each violation.
fn tell<T: Invariant + Default>(events: impl IntoIterator<Item = (u64, Event)>) -> (usize, Vec<(usize, String)>) {
    let mut invariant = T::default();
    let (mut told, mut accused) = (0, Vec::new());
    for (ms, event) in events {
        let now = Time::default().after(Duration::from_millis(ms));
        accused.extend(invariant.check(now, &event).err().map(|why| (told, why)));
        told += 1;
    }
    (told, accused)
}

/// Returns the ID of the flow that these histories use by default.
pub(super) fn flow() -> FlowId {
    named("f")
}

/// Returns the ID of a flow with the given name.
pub(super) fn named(flow: &str) -> FlowId {
    FlowId::new(flow).expect("a good id")
}

/// Returns the name of the node on which process `p` runs, such as `n1` for process 1.
pub(super) fn node(p: u64) -> NodeName {
    NodeName::new(&format!("n{p}")).expect("a good name")
}

pub(super) fn pid(p: u64) -> Pid {
    Pid(p as usize)
}

pub(super) fn token(epoch: u64) -> Token {
    Token::first(1, epoch)
}

pub(super) fn holder(p: u64) -> Holder {
    Holder(u128::from(p))
}

pub(super) fn up(p: u64) -> Event {
    Event::Up { pid: pid(p), node: node(p), holder: holder(p), capacity: None, pace: 10 }
}

/// Returns an event that opens a session. The session's lease has the same number as the session.
pub(super) fn opened(p: u64, session: u64) -> Event {
    Event::SessionOpened { node: node(p), session: SessionId(session), holder: holder(p), lease: session }
}

pub(super) fn ended(p: u64, session: u64) -> Event {
    Event::SessionEnded { node: node(p), session: SessionId(session), at: Revision(session + 1) }
}

/// Returns an assignment with the given epoch to the node of process `p`.
pub(super) fn assignment(epoch: u64, p: u64, session: u64) -> Assignment {
    let first = Assignment::first(node(p), SessionId(session), 1, Purpose::Run, Revision(1), Why::New);
    Assignment { token: token(epoch), ..first }
}

/// An assignment to the process `p`, with the process `second` as its second. Each session has its process's number.
pub(super) fn with_second(epoch: u64, p: u64, second: u64) -> Assignment {
    let second = SecondReader::new(node(second), SessionId(second));
    Assignment { connections: Some(Box::default()), ..assignment(epoch, p, p) }.with_second(Some(second))
}

/// A history in which process 1 holds a live flow and process 2 is its standby, followed by `events`.
pub(super) fn standby_history(events: impl IntoIterator<Item = Event>) -> Vec<Event> {
    let start = [Event::LiveFeed(flow()), up(1), up(2), opened(1, 1), opened(2, 2), assigned(with_second(1, 1, 2))];
    start.into_iter().chain(events).collect()
}

/// Returns an event that writes the assignment. Its revision is ten times the assignment's epoch.
pub(super) fn assigned(assignment: Assignment) -> Event {
    let at = Revision(assignment.token.epoch * 10);
    Event::Assigned { flow: flow(), at, assignment: Box::new(assignment) }
}

pub(super) fn given(epoch: u64, p: u64, session: u64) -> Event {
    assigned(assignment(epoch, p, session))
}

pub(super) fn claim_sent(p: u64, token: Token) -> Event {
    Event::ClaimSent { pid: pid(p), flow: flow(), token, runs: true }
}

/// Returns a successful claim. In these histories, the position after a batch equals the batch's number.
pub(super) fn claimed(epoch: u64, p: u64, seq: u64) -> Event {
    let (token, holder, position) = (token(epoch), holder(p), (seq > 0).then_some(seq));
    Event::Claimed { sink: 0, flow: flow(), token, holder, seq, position, origin: 0 }
}

pub(super) fn committed(epoch: u64, p: u64, seq: u64, records: &[u64]) -> Event {
    let (token, holder, records) = (token(epoch), holder(p), records.to_vec());
    Event::Committed { sink: 0, flow: flow(), token, holder, seq, records, position: Some(seq) }
}

/// Returns a failover after which the sink has `records` records, and a fence row with the given epoch.
pub(super) fn rewound(epoch: u64, p: u64, seq: u64, records: usize) -> Event {
    let row = FenceRow { token: token(epoch), holder: holder(p), seq, position: (seq > 0).then_some(seq), origin: 0 };
    Event::Rewound { sink: 0, flow: flow(), row: Some(row), records }
}

pub(super) fn reads(reader: u64, p: u64) -> Event {
    Event::ReadOn { reader, pid: pid(p), flow: flow(), alone: true }
}
