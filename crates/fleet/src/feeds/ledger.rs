//! The feed server's log of which clients were connected to each feed, and when a feed had no client.

use std::{net::SocketAddr, time::Duration};

use tenure_document::moment::Moment;

/// One connection to one feed, from the start of its subscription until the server noticed the disconnect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Visit {
    /// The connection's ID, unique within one server.
    pub connection: u64,
    /// The client's address.
    pub peer: SocketAddr,
    /// The time at which the `SUBSCRIBE` message took effect.
    pub from: Moment,
    /// The time at which the server noticed the disconnect: end of stream, a reset or a failed write.
    pub until: Option<Moment>,
    /// The position after which the client asked to resume; 0 means the beginning.
    pub after: u64,
}

/// A period in which no client was connected to a feed, either between two connections or after the last one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReaderGap {
    /// The index of the feed.
    pub feed: usize,
    /// The time at which the previous client disconnected.
    pub from: Moment,
    /// The time at which the next client connected. `None` if the gap lasted until the end of the reporting period.
    pub until: Option<Moment>,
    /// The length of the gap. A gap that is still open is measured to the end of the reporting period.
    pub length: Duration,
}

/// A period in which two clients were connected to the same feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Overlap {
    /// The index of the feed.
    pub feed: usize,
    /// The time at which the second client connected.
    pub from: Moment,
    /// The time for which both clients were connected.
    pub length: Duration,
}

/// The history of all client connections, by feed.
#[derive(Clone, Debug)]
pub struct VisitLedger {
    visits: Vec<Vec<Visit>>,
}

impl VisitLedger {
    /// Creates an empty ledger for the given number of feeds.
    pub fn new(feeds: usize) -> VisitLedger {
        VisitLedger { visits: vec![Vec::new(); feeds] }
    }

    pub(super) fn opened(&mut self, feed: usize, visit: Visit) {
        self.visits[feed].push(visit);
    }

    /// Records that a reader disconnected. Later calls for the same connection are ignored.
    pub(super) fn closed(&mut self, feed: usize, connection: u64, at: Moment) {
        let visit = self.visits[feed].iter_mut().rev().find(|v| v.connection == connection);
        if let Some(visit @ Visit { until: None, .. }) = visit {
            visit.until = Some(at);
        }
    }

    /// Returns all client connections to a feed, oldest first.
    pub fn visits(&self, feed: usize) -> &[Visit] {
        &self.visits[feed]
    }

    /// Returns the feeds to which a client is currently connected.
    pub fn read_now(&self) -> Vec<usize> {
        self.feeds_where(|visits| visits.iter().any(|v| v.until.is_none()))
    }

    /// Returns the feeds to which no client has ever connected.
    pub fn never_read(&self) -> Vec<usize> {
        self.feeds_where(|visits| visits.is_empty())
    }

    /// Returns the feeds from which a client disconnected during `from..until`.
    pub fn left_between(&self, from: Moment, until: Moment) -> Vec<usize> {
        self.feeds_where(|visits| visits.iter().any(|v| v.until.is_some_and(|at| from <= at && at < until)))
    }

    /// Returns the feeds to which a client connected during `from..until`.
    pub fn came_between(&self, from: Moment, until: Moment) -> Vec<usize> {
        self.feeds_where(|visits| visits.iter().any(|v| from <= v.from && v.from < until))
    }

    fn feeds_where(&self, keep: impl Fn(&[Visit]) -> bool) -> Vec<usize> {
        (0..self.visits.len()).filter(|feed| keep(&self.visits[*feed])).collect()
    }

    /// Returns the periods in which a feed had no client, for all feeds. Only the time between a feed's first
    /// connection and `end` is considered. A gap that lasts beyond `end` is truncated.
    pub fn gaps(&self, end: Moment) -> Vec<ReaderGap> {
        (0..self.visits.len()).flat_map(|feed| gaps_of(feed, &self.visits[feed], end)).collect()
    }

    /// Returns every period up to `end` in which two clients were connected to the same feed.
    pub fn overlaps(&self, end: Moment) -> Vec<Overlap> {
        (0..self.visits.len()).flat_map(|feed| overlaps_of(feed, &self.visits[feed], end)).collect()
    }
}

fn gaps_of(feed: usize, visits: &[Visit], end: Moment) -> Vec<ReaderGap> {
    let mut gaps = Vec::new();
    let Some(first) = visits.first() else { return gaps };
    // `covered` is the time until which a client was connected to the feed without interruption. A client that is still
    // connected counts as connected until the end of the reporting period.
    let mut covered = first.until.unwrap_or(end);
    for visit in &visits[1..] {
        if visit.from >= end {
            break;
        }
        if visit.from > covered {
            gaps.push(ReaderGap { feed, from: covered, until: Some(visit.from), length: visit.from.since(covered) });
        }
        covered = covered.max(visit.until.unwrap_or(end));
    }
    if covered < end {
        gaps.push(ReaderGap { feed, from: covered, until: None, length: end.since(covered) });
    }
    gaps
}

fn overlaps_of(feed: usize, visits: &[Visit], end: Moment) -> Vec<Overlap> {
    let mut overlaps = Vec::new();
    let Some(first) = visits.first() else { return overlaps };
    let mut covered = first.until.unwrap_or(end);
    for visit in &visits[1..] {
        let until = visit.until.unwrap_or(end);
        if visit.from < covered {
            overlaps.push(Overlap { feed, from: visit.from, length: covered.min(until).since(visit.from) });
        }
        covered = covered.max(until);
    }
    overlaps
}

/// Statistics on the lengths of gaps. A gap is a period in which no client was connected to a feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GapStats {
    /// Number of gaps.
    pub count: usize,
    /// The median gap length.
    pub p50: Duration,
    /// The 99th percentile of gap lengths.
    pub p99: Duration,
    /// The length of the longest gap.
    pub longest: Duration,
}

impl GapStats {
    /// Computes the statistics of `lengths`. Percentiles use the nearest-rank method, so each is a value that actually
    /// occurred.
    pub fn of(mut lengths: Vec<Duration>) -> GapStats {
        lengths.sort_unstable();
        let rank = |percent: usize| {
            let index = (lengths.len() * percent).div_ceil(100).max(1) - 1;
            lengths.get(index).copied().unwrap_or_default()
        };
        GapStats {
            count: lengths.len(),
            p50: rank(50),
            p99: rank(99),
            longest: lengths.last().copied().unwrap_or_default(),
        }
    }
}

impl std::fmt::Display for GapStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let GapStats { count, p50, p99, longest } = self;
        write!(f, "{count} gaps, p50 {} ms, p99 {} ms", p50.as_millis(), p99.as_millis())?;
        write!(f, ", longest {} ms", longest.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: Moment = Moment(10_000);

    /// Builds a ledger for one feed from `(from, until)` pairs in milliseconds. An `until` of 0 means still connected.
    fn ledger(visits: &[(u64, u64)]) -> VisitLedger {
        let mut ledger = VisitLedger::new(1);
        for (connection, (from, until)) in (1..).zip(visits) {
            let peer = SocketAddr::from(([127, 0, 0, 1], 1000));
            ledger.opened(0, Visit { connection, peer, from: Moment(*from), until: None, after: 0 });
            if *until > 0 {
                ledger.closed(0, connection, Moment(*until));
            }
        }
        ledger
    }

    fn gaps(visits: &[(u64, u64)]) -> Vec<(u64, u128)> {
        ledger(visits).gaps(END).iter().map(|gap| (gap.from.0, gap.length.as_millis())).collect()
    }

    fn overlaps(visits: &[(u64, u64)]) -> Vec<(u64, u128)> {
        ledger(visits).overlaps(END).iter().map(|lap| (lap.from.0, lap.length.as_millis())).collect()
    }

    #[test]
    fn the_time_between_one_reader_disconnecting_and_the_next_connecting_is_a_gap() {
        assert_eq!(gaps(&[(100, 2_000), (3_500, 0)]), [(2_000, 1_500)]);
    }

    #[test]
    fn the_time_before_the_first_reader_is_not_a_gap() {
        assert_eq!(gaps(&[(9_000, 0)]), []);
        assert_eq!(gaps(&[]), []);
    }

    #[test]
    fn an_open_gap_lasts_until_the_end_of_the_reporting_period() {
        assert_eq!(gaps(&[(0, 4_000)]), [(4_000, 6_000)]);
        assert_eq!(ledger(&[(0, 4_000)]).gaps(END)[0].until, None);
    }

    #[test]
    fn events_after_the_end_of_the_reporting_period_are_ignored() {
        assert_eq!(gaps(&[(0, 10_500)]), []);
        assert_eq!(gaps(&[(0, 9_000), (12_000, 0)]), [(9_000, 1_000)]);
    }

    #[test]
    fn two_readers_connected_at_the_same_time_are_reported_as_an_overlap() {
        let visits = [(0, 3_000), (2_000, 5_000), (5_000, 0)];
        assert_eq!(gaps(&visits), []);
        assert_eq!(overlaps(&visits), [(2_000, 1_000)]);
    }

    #[test]
    fn a_gap_starts_only_when_the_last_open_connection_closes() {
        let visits = [(0, 6_000), (1_000, 1_500), (7_000, 0)];
        assert_eq!(gaps(&visits), [(6_000, 1_000)]);
        assert_eq!(overlaps(&visits), [(1_000, 500)]);
    }

    #[test]
    fn a_reader_that_never_disconnects_overlaps_with_the_next_reader() {
        let visits = [(0, 0), (5_000, 0)];
        assert_eq!(gaps(&visits), []);
        assert_eq!(overlaps(&visits), [(5_000, 5_000)]);
    }

    #[test]
    fn only_the_first_close_of_a_connection_is_recorded() {
        let mut ledger = ledger(&[(0, 2_000)]);
        ledger.closed(0, 1, Moment(3_000));
        ledger.closed(0, 99, Moment(3_000));
        assert_eq!(ledger.visits(0)[0].until, Some(Moment(2_000)));
    }

    #[test]
    fn connects_and_disconnects_can_be_queried_by_time_window() {
        let ledger = ledger(&[(100, 2_000), (3_500, 0)]);
        assert_eq!(ledger.left_between(Moment(2_000), Moment(2_001)), [0]);
        assert!(ledger.left_between(Moment(2_001), END).is_empty());
        assert_eq!(ledger.came_between(Moment(3_000), END), [0]);
        assert_eq!(ledger.read_now(), [0]);
        assert!(ledger.never_read().is_empty());
    }

    #[test]
    fn gap_percentiles_are_observed_values_without_interpolation() {
        let lengths = (1..=200).map(Duration::from_millis).collect();
        let ms = Duration::from_millis;
        assert_eq!(GapStats::of(lengths), GapStats { count: 200, p50: ms(100), p99: ms(198), longest: ms(200) });
        assert_eq!(GapStats::of(vec![]), GapStats::default());
        assert_eq!(GapStats::of(vec![ms(7)]).p99, ms(7));
    }
}
