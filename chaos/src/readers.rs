//! Converts the feed server's log of connections into the simulator's events, which show which process read which feed
//! at what time. A *hello* is the message with which a reader subscribes to a feed.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use tenure_document::id::FlowId;
use tenure_fleet::feeds::VisitLedger;
use tenure_sim::{event::Event, executor::Pid, time::Time};

use crate::{
    exchange::Place,
    machine::Lives,
    sink::Durable,
    testbed::{Class, Testbed},
    trouble::Trouble,
};

/// The feed server rounds its timestamps down to milliseconds, so an event may have happened up to this much later.
const TICK: Duration = Duration::from_millis(1);
/// Data that was sent before a network fault may arrive this long after the fault has ended, because TCP retransmits
/// with exponential backoff.
const ECHO: Duration = Duration::from_secs(90);
/// A hello may arrive this long after its process has exited. During that time, the sender of a hello is ambiguous.
const DOUBT: Duration = Duration::from_secs(30);

/// Maximum time for which a process tries to send a hello.
const HELLO: Duration = Duration::from_secs(10);

/// The events and statistics that were derived from the connections.
#[derive(Default, Debug)]
pub(crate) struct Read {
    pub(crate) events: Vec<(Time, Event)>,
    /// Violations: a reader asked to resume from a position that had not been stored.
    pub(crate) unfounded: Vec<(Time, String)>,
    /// The number of connections that cannot be attributed to a process.
    pub(crate) doubtful: usize,
    /// The number of connections to strict feeds that may already have been closed when the feed server first saw them.
    pub(crate) late: usize,
    /// The number of connections to strict feeds that are assumed to have ended before the feed server saw them end.
    pub(crate) cut_short: usize,
}

/// Returns the time at which a reader is assumed to have disconnected. This is normally the time that the feed server
/// saw. A disconnect during a network fault, or within [`ECHO`] after one, is backdated to the start of the fault,
/// because packets may have been lost from then on.
fn let_go(troubles: &[Trouble], place: Place, on: Time, off: Time) -> Time {
    let explains = |trouble: &&Trouble| {
        trouble.touches(place, on, off) && trouble.until.is_none_or(|until| off <= until.after(ECHO))
    };
    let earliest = troubles.iter().filter(explains).map(|trouble| trouble.from).min();
    earliest.map_or(off, |from| from.min(off)).max(at_once(on))
}

/// Returns the earliest disconnect time for a connection that began at `on`. A disconnect must be ordered after its
/// connect, although the feed server gives both the same timestamp if they happen in the same millisecond.
fn at_once(on: Time) -> Time {
    on.after(Duration::from_micros(1))
}

/// True if the reader may already have disconnected when its hello arrived, so that an overlap with another reader
/// cannot be determined. This is the case if a network fault began before the reader connected, and the reader
/// disconnected while packets from that fault could still arrive.
fn may_be_late(troubles: &[Trouble], place: Place, on: Time, off: Time) -> bool {
    let sent = Time(on.0.saturating_sub(HELLO.as_micros() as u64));
    let bad = troubles.iter().any(|trouble| trouble.touches(place, sent, on));
    bad && let_go(troubles, place, on, off) == at_once(on)
}

/// Returns the events of all connections, except those of live feeds. Whether a node may read a live feed depends on
/// its failed claims and fence polls, which cannot be seen from outside.
pub(crate) fn events(bed: &Testbed, ledger: &VisitLedger, lives: &Lives, durable: &Durable) -> Read {
    let mut read = Read::default();
    let troubles = bed.feed_trouble.lock().clone();
    let machines: BTreeMap<Place, &str> = bed.machines.iter().map(|m| (m.place, m.name.as_str())).collect();
    let at = |ms: u64| Time(bed.feeds_began.0 + ms * 1000);
    for (feed, name) in bed.flows().filter(|(feed, _)| bed.class(*feed) != Class::Live) {
        let Ok(flow) = FlowId::new(name) else { continue };
        for visit in ledger.visits(feed) {
            let IpAddr::V4(address) = visit.peer.ip() else { continue };
            let place = address.octets()[3];
            let on = at(visit.from.0).after(TICK);
            let pid = machines.get(&place).and_then(|machine| lives.at(machine, on));
            let Some(pid) = pid.filter(|pid| !is_doubtful(&troubles, place, lives.before(*pid), on)) else {
                read.doubtful += 1;
                continue;
            };
            let class = bed.class(feed);
            let reader = visit.connection;
            let off = visit.until.map(|off| at(off.0));
            let late = off.is_some_and(|off| may_be_late(&troubles, place, on, off));
            let strict = class == Class::Strict;
            read.late += usize::from(strict && late);
            let alone = strict && !late;
            read.events.push((on, Event::ReadOn { reader, pid, flow: flow.clone(), alone }));
            if visit.after > 0 {
                read.goes_on(&flow, pid, on, visit.after, durable);
            }
            if let Some(seen) = off {
                let off = let_go(&troubles, place, on, seen);
                read.cut_short += usize::from(alone && off < seen);
                read.events.push((off, Event::ReadOff { reader }));
            }
        }
    }
    read
}

/// True if the hello may have come from the machine's previous process, and was delayed by a network fault.
fn is_doubtful(troubles: &[Trouble], place: Place, before: Option<Time>, on: Time) -> bool {
    before.is_some_and(|gone| {
        let sent = Time(gone.0.saturating_sub(HELLO.as_micros() as u64));
        on.since(gone) < DOUBT && troubles.iter().any(|trouble| trouble.touches(place, sent, on))
    })
}

impl Read {
    /// Checks that the position from which a reader resumes was stored, and records a `Settled` event. A reader resumes
    /// from a position only after it was notified that everything up to that position is durable.
    fn goes_on(&mut self, flow: &FlowId, pid: Pid, on: Time, after: u64, durable: &Durable) {
        match durable.get(flow.as_str()).and_then(|of| of.get(&after)).filter(|(since, ..)| *since <= on) {
            Some((_, token, seq)) => {
                let (token, seq) = (*token, *seq);
                self.events.push((on, Event::Settled { pid, sink: 0, flow: flow.clone(), token, seq }));
            }
            None => self.unfounded.push((on, format!("{flow}: {pid} goes on from {after}, which nobody stored"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trouble(from: u64, until: u64) -> Trouble {
        Trouble { place: 11, from: Time(from * 1_000_000), until: Some(Time(until * 1_000_000)) }
    }

    fn ended(troubles: &[Trouble], on: u64, off: u64) -> f64 {
        let_go(troubles, 11, Time(on * 1_000_000), Time(off * 1_000_000)).0 as f64 / 1e6
    }

    #[test]
    fn a_disconnect_on_a_healthy_network_is_not_backdated() {
        assert_eq!(ended(&[], 10, 20), 20.0);
        assert_eq!(ended(&[trouble(5, 9)], 10, 20), 20.0, "over before it came");
        assert_eq!(ended(&[trouble(12, 13)], 10, 200), 200.0, "long before it ended");
        assert_eq!(
            let_go(&[Trouble { place: 12, ..trouble(12, 30) }], 11, Time(10), Time(20)),
            Time(20),
            "another's way"
        );
    }

    #[test]
    fn a_disconnect_during_a_network_fault_is_backdated_to_the_start_of_the_fault() {
        assert_eq!(ended(&[trouble(15, 30)], 10, 20), 15.0);
        assert_eq!(ended(&[trouble(15, 18)], 10, 20), 15.0, "its last word may have come late");
        let early = ended(&[trouble(5, 12)], 10, 20);
        assert!(early > 10.0 && early < 10.1, "but never before it came");
    }

    #[test]
    fn a_disconnect_is_ordered_after_the_connect_even_within_the_same_millisecond() {
        let (seen, on) = (Time(5_000), Time(5_000).after(TICK));
        assert!(let_go(&[], 11, on, seen) > on, "else it would read for ever");
        assert!(let_go(&[], 11, on, on) > on);
    }

    #[test]
    fn the_connection_time_of_a_reader_is_uncertain_if_it_connected_during_a_network_fault() {
        let late = |troubles: &[Trouble], on: u64, off: u64| {
            may_be_late(troubles, 11, Time(on * 1_000_000), Time(off * 1_000_000))
        };
        assert!(late(&[trouble(5, 12)], 10, 11));
        assert!(late(&[trouble(5, 12)], 10, 100), "its end may have been sent again and again");
        assert!(!late(&[trouble(5, 9)], 10, 11), "over before it came: its end is seen as it is");
        assert!(!late(&[], 10, 10), "who comes and goes on a good way was there");
        assert!(!late(&[trouble(12, 30)], 10, 20), "it came on a good way");
        assert!(!late(&[trouble(5, 12)], 10, 200), "it was there when the way had long been good");
    }

    #[test]
    fn a_network_fault_during_a_node_restart_makes_it_unclear_which_process_subscribed() {
        let s = |seconds: u64| Time(seconds * 1_000_000);
        let bad = [trouble(98, 102)];
        assert!(is_doubtful(&bad, 11, Some(s(100)), s(101)));
        assert!(!is_doubtful(&bad, 11, None, s(101)), "there was none");
        assert!(!is_doubtful(&[trouble(1, 50)], 11, Some(s(100)), s(101)), "its way was good");
        assert!(!is_doubtful(&bad, 11, Some(s(100)), s(150)), "it was gone long ago");
    }
}
