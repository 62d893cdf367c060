//! Limits the rate at which a node opens connections to one upstream, so that many flows connecting at once do not
//! exceed the upstream's rate limit.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    str::FromStr,
    time::Duration,
};

use serde::Deserialize;
use tenure_document::{flow::spec::Span, id::FlowId, moment::Moment, parse_error::ParseError};

/// A limit on the number of new connections within a sliding window, such as `8/s` or `300/5m`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Limit {
    /// The number of connections allowed per window. At least one.
    pub connections: u32,
    /// The length of the window. Never zero.
    pub window: Duration,
}

/// The number of connections allowed in the first step of a ramp-up. A ramp-up starts when an upstream closes many
/// connections at once, for example because it restarts.
const INITIAL_RAMP_CONNECTIONS: u32 = 16;
/// The length of one step of the ramp-up, during which flows gradually reconnect to an upstream. The number of
/// connections allowed doubles with each step.
///
/// The increase is gradual because a refusal takes time to arrive. Any connection opened during that time would be
/// refused too.
const RAMP_STEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long new connections are throttled after an upstream has closed many connections at once. The allowed rate ramps
/// up during this period.
const RAMP_PERIOD: Duration = Duration::from_secs(10);
/// The number of connections allowed per second just after an upstream has refused one.
const INITIAL_LEARNED_RATE: u32 = 5;
/// The rate limit that was learned from the upstream's refusals doubles each time this interval passes without a
/// refusal.
const DOUBLING_INTERVAL: Duration = Duration::from_secs(5);
/// The rate limit learned from an upstream's refusals is removed after it has doubled this many times. By then the
/// limit allows connections faster than a node can start flows.
const MAX_DOUBLINGS: u64 = 8;
/// Minimum number of connections that must close within [`RATE_WINDOW`] to indicate a problem with the whole upstream,
/// rather than with one feed. The closed connections count as refused only if they are the majority of those opened
/// recently.
const MIN_CLOSED_CONNECTIONS: usize = 3;
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// When an upstream tells only one flow to wait, its other flows wait for at most this long. The response to the next
/// flow then shows whether the delay applies to all clients. The time doubles with each further flow that is refused.
const MAX_UNCONFIRMED_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of refused flows that are counted. With this many, the doubled delay exceeds a minute.
const MAX_REFUSED_FLOWS: usize = 7;
/// How long a refusal is remembered after its delay has ended.
const REFUSAL_MEMORY_PERIOD: Duration = Duration::from_secs(300);

/// Decides when new connections to one upstream may be opened.
#[derive(Clone, Debug, Default)]
pub struct Pace {
    /// The limit configured by the operator.
    limit: Option<Limit>,
    /// When the connections in the configured limit's window were opened, including those for readers.
    counted: VecDeque<Moment>,
    /// When recent connections of feeds were opened.
    opened: VecDeque<Moment>,
    /// When recent connections were closed immediately after opening.
    closed: VecDeque<Moment>,
    /// When recent established connections were lost.
    lost: VecDeque<Moment>,
    /// When the latest ramp-up (a gradual reconnection) started. A ramp-up starts when many connections are lost at
    /// once.
    ramp_started: Option<Moment>,
    /// When a connection was last refused.
    refused: Option<Moment>,
    /// The flows that were refused one after another since the upstream last accepted a connection.
    refused_flows: BTreeSet<FlowId>,
    /// The last flow that was told of a ban since the upstream last accepted a connection.
    banned: Option<FlowId>,
    /// The upstream asked for no new connections before this time.
    silent_until: Moment,
    /// The upstream asked a backfill to wait until this time, which applies to all backfills.
    backfills_after: Moment,
    /// The number of connections that have received data and are still open.
    established: usize,
    /// When a flow that had been refused before was last refused again.
    refused_again: Option<Moment>,
    /// The time from which the next of the flows that were refused twice in a row may retry.
    next_retry: Moment,
    /// The flows that were refused and have not retried yet.
    flow_delays: BTreeMap<FlowId, FlowDelay>,
    /// When the expired entries were last removed from `flow_delays`.
    pruned_at: Moment,
}

/// The delay of a flow whose last connection was refused.
#[derive(Clone, Copy, Debug)]
struct FlowDelay {
    until: Moment,
    /// Whether the connection before that one was refused too.
    is_repeated: bool,
}

/// The cause of a delay to new connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Throttle {
    /// The limit configured by the operator.
    Set(Limit),
    /// The upstream has refused connections, and this is the rate that it is estimated to accept.
    Learned(Limit),
    /// The upstream asked clients to wait, and this much time remains.
    Requested(Duration),
}

impl Pace {
    /// Creates the pacing state. Without a configured limit, the rate is learned from the upstream's refusals.
    pub fn new(limit: Option<Limit>) -> Pace {
        Pace { limit, ..Pace::default() }
    }

    /// Registers a new connection of a feed if one may be opened now.
    ///
    /// # Errors
    /// Returns the time at which to try again.
    pub fn open(&mut self, now: Moment) -> Result<(), Moment> {
        // Space the connections evenly, so that a refusal can arrive before further connections are opened.
        let next = self
            .learned(now)
            .or_else(|| self.ramp_limit(now))
            .and_then(|Limit { connections, window: within }| Some(self.opened.back()?.after(within / connections)));
        let at = next.unwrap_or_default().max(self.silent_until).max(self.limited_until());
        if at > now {
            return Err(at);
        }
        note(&mut self.opened, now);
        self.count(now);
        Ok(())
    }

    /// Like [`Pace::open`], for the request of a backfill. If feeds connect to this upstream too, half of the configured
    /// limit stays free for them.
    ///
    /// # Errors
    /// Returns the time at which to try again.
    pub fn open_backfill(&mut self, now: Moment) -> Result<(), Moment> {
        let spaced = self.limit.and_then(|Limit { connections, window }| {
            let share = if self.opened.is_empty() { connections } else { connections.div_ceil(2) };
            Some(self.counted.back()?.after(window / share))
        });
        let at = spaced.unwrap_or_default().max(self.limited_until()).max(self.silent_until).max(self.backfills_after);
        if at > now {
            return Err(at);
        }
        self.count(now);
        Ok(())
    }

    /// Records that the upstream refused the request of a backfill, and asked for a delay of `wait`.
    pub fn refused_backfill(&mut self, now: Moment, wait: Duration) {
        self.backfills_after = self.backfills_after.max(now.after(wait.max(MAX_UNCONFIRMED_DELAY)));
    }

    /// Returns the time from which the configured limit allows another connection.
    pub fn limited_until(&self) -> Moment {
        let reached = self.limit.filter(|limit| self.counted.len() >= limit.connections as usize);
        reached.zip(self.counted.front()).map(|(limit, first)| first.after(limit.window)).unwrap_or_default()
    }

    /// Counts a new connection against the configured limit only. The caller has waited for [`Pace::limited_until`].
    pub fn count(&mut self, now: Moment) {
        let Some(limit) = self.limit else { return };
        let expired = self.counted.len() - count_within(&self.counted, now, limit.window);
        self.counted.drain(..expired);
        self.counted.push_back(now);
    }

    /// Records that the upstream refused a connection as overloaded, and asked clients to wait for `wait`.
    pub fn refused(&mut self, now: Moment, wait: Duration) {
        self.refused = Some(now);
        self.silent_until = self.silent_until.max(now.after(wait));
    }

    /// Records that the upstream refused the connection that `flow` opened at `opened`, and asked it to wait for `wait`.
    ///
    /// The refusal may concern only one customer, who may have several flows. The delay of the other flows therefore
    /// starts short, and grows towards `shared` only while the upstream refuses one flow after another and serves none.
    pub fn refused_one(&mut self, now: Moment, opened: Moment, flow: &FlowId, wait: Duration, shared: Duration) {
        if self.established > 0 || now.since(self.silent_until) >= REFUSAL_MEMORY_PERIOD {
            self.refused_flows.clear();
        }
        if self.refused_flows.is_empty() || self.follows_refusal(opened) && self.refused_flows.len() < MAX_REFUSED_FLOWS
        {
            self.refused_flows.insert(flow.clone());
        }
        let shared = shared.min(MAX_UNCONFIRMED_DELAY * (1_u32 << (self.refused_flows.len() - 1)));
        let until = if wait > shared { now.after(wait) } else { now };
        self.delay(now, flow, FlowDelay { until, is_repeated: false });
        self.refused(now, shared);
    }

    /// Records that the upstream refused `flow` again, and asked it to wait for `wait`. This shows nothing new about the
    /// upstream, so it slows down only the flows that were refused twice in a row.
    pub fn refused_retry(&mut self, now: Moment, flow: &FlowId, wait: Duration) {
        self.delay(now, flow, FlowDelay { until: now.after(wait), is_repeated: true });
        self.refused_again = Some(now);
        self.next_retry = self.next_retry.max(now.after(wait.min(MAX_UNCONFIRMED_DELAY)));
    }

    fn delay(&mut self, now: Moment, flow: &FlowId, delay: FlowDelay) {
        if now.since(self.pruned_at) >= RATE_WINDOW {
            self.pruned_at = now;
            self.flow_delays.retain(|_, delay| now.since(delay.until) < REFUSAL_MEMORY_PERIOD);
        }
        self.flow_delays.insert(flow.clone(), delay);
    }

    /// Returns true if the last connection of `flow` was refused.
    pub fn was_refused(&self, flow: &FlowId) -> bool {
        self.flow_delays.contains_key(flow)
    }

    /// Returns true if the last two connections of `flow` were refused. It must then pass [`Pace::retry`] before it
    /// connects.
    pub fn was_refused_twice(&self, flow: &FlowId) -> bool {
        self.flow_delays.get(flow).is_some_and(|delay| delay.is_repeated)
    }

    /// Records that `flow` has waited for its delay, and continues to [`Pace::open`].
    pub fn end_delay(&mut self, flow: &FlowId) {
        self.flow_delays.remove(flow);
    }

    /// Lets a flow whose delay has ended continue to [`Pace::open`], if the rate of retries allows it now.
    ///
    /// # Errors
    /// Returns the time at which to try again.
    pub fn retry(&mut self, now: Moment, flow: &FlowId) -> Result<(), Moment> {
        if self.next_retry > now {
            return Err(self.next_retry);
        }
        if let Some(limit) = learned_from(self.refused_again, now) {
            self.next_retry = now.after(limit.window / limit.connections);
        }
        self.end_delay(flow);
        Ok(())
    }

    /// Records that the upstream told `flow` that this node's address is banned for `wait`. Each further request may
    /// extend the ban, so all flows wait if another flow was banned too.
    pub fn banned(&mut self, now: Moment, flow: &FlowId, wait: Duration) {
        if self.banned.replace(flow.clone()).is_some_and(|other| other != *flow) {
            self.refused(now, wait);
        }
    }

    /// Records that a connection that was opened at `opened` has received a successful response or its first data.
    pub fn accepted(&mut self, opened: Moment) {
        if self.follows_refusal(opened) {
            self.refused_flows.clear();
            self.banned = None;
        }
    }

    /// Records that a connection has received its first data. Call [`Pace::ended`] when it closes.
    pub fn established(&mut self) {
        self.established += 1;
    }

    /// Records that an [established](Pace::established) connection is no longer open, for any reason.
    pub fn ended(&mut self) {
        self.established = self.established.saturating_sub(1);
    }

    /// True if a connection was opened after the latest refusal. An older connection does not show whether the upstream
    /// accepts new ones.
    fn follows_refusal(&self, opened: Moment) -> bool {
        self.refused.is_none_or(|refused| opened > refused)
    }

    /// Returns how much longer `flow` has been asked to wait, if at all.
    pub fn delay_for(&self, now: Moment, flow: &FlowId) -> Option<Duration> {
        self.flow_delays.get(flow).map(|delay| delay.until.since(now)).filter(|wait| !wait.is_zero())
    }

    /// Returns true if this state can be dropped, because it no longer affects when the next connection may be opened.
    pub fn is_forgettable(&self, now: Moment) -> bool {
        self.throttle(now).is_none()
            && self.backfills_after <= now
            && self.flow_delays.values().all(|delay| delay.until <= now)
    }

    /// Records that the upstream closed an established connection.
    pub fn lost(&mut self, now: Moment) {
        note(&mut self.lost, now);
        if self.lost.len() >= MIN_CLOSED_CONNECTIONS {
            (self.ramp_started, self.lost) = (Some(now), VecDeque::new());
        }
    }

    /// Records that the upstream closed a connection without giving a reason. `opened` is when the connection was
    /// opened, or `None` if the connection received data.
    ///
    /// A connection that closed within a second without receiving data may have been refused. Any other counts as an
    /// established connection that was lost.
    pub fn closed(&mut self, opened: Option<Moment>, now: Moment) {
        if opened.is_none_or(|opened| now.since(opened) >= RATE_WINDOW) {
            return self.lost(now);
        }
        note(&mut self.closed, now);
        let just_now = |times| count_within(times, now, RAMP_STEP_INTERVAL);
        let is_most = just_now(&self.closed) * 2 > just_now(&self.opened);
        if self.learned(now).is_some() || (self.closed.len() >= MIN_CLOSED_CONNECTIONS && is_most) {
            self.refused(now, Duration::ZERO);
        }
    }

    /// Returns the throttle that currently applies to new connections, ignoring any ramp-up.
    pub fn throttle(&self, now: Moment) -> Option<Throttle> {
        let wait = self.silent_until.since(now);
        let requested = (wait > RATE_WINDOW).then_some(Throttle::Requested(wait));
        requested.or_else(|| self.learned(now).map(Throttle::Learned)).or_else(|| self.limit.map(Throttle::Set))
    }

    fn learned(&self, now: Moment) -> Option<Limit> {
        learned_from(self.refused, now)
    }

    fn ramp_limit(&self, now: Moment) -> Option<Limit> {
        self.ramp_started.filter(|ramp_started| now.since(*ramp_started) < RAMP_PERIOD)?;
        let within = |span| count_within(&self.opened, now, span);
        let before = within(RAMP_STEP_INTERVAL * 2).saturating_sub(within(RAMP_STEP_INTERVAL));
        Some(Limit { connections: INITIAL_RAMP_CONNECTIONS.max(before as u32 * 2), window: RAMP_STEP_INTERVAL })
    }
}

/// Returns the rate that an upstream is estimated to accept, if its last refusal was at `refused`.
fn learned_from(refused: Option<Moment>, now: Moment) -> Option<Limit> {
    let doublings = now.since(refused?).as_secs() / DOUBLING_INTERVAL.as_secs();
    (doublings < MAX_DOUBLINGS).then(|| Limit { connections: INITIAL_LEARNED_RATE << doublings, window: RATE_WINDOW })
}

/// Appends `now` to a list of event times, and drops the times that are older than [`RATE_WINDOW`].
fn note(latest: &mut VecDeque<Moment>, now: Moment) {
    latest.drain(..latest.len() - count_within(latest, now, RATE_WINDOW));
    latest.push_back(now);
}

/// Returns how many of the `times`, which are in ascending order, are less than `span` before `now`.
fn count_within(times: &VecDeque<Moment>, now: Moment, span: Duration) -> usize {
    times.len() - times.partition_point(|at| now.since(*at) >= span)
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let span = Span(self.window).to_string();
        write!(f, "{}/{}", self.connections, if span == "1s" { "s" } else { &span })
    }
}

impl FromStr for Limit {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Limit, ParseError> {
        let bad = || ParseError(format!("{text:?} is not a connection limit; write one such as 8/s or 300/5m"));
        let (connections, span) = text.split_once('/').ok_or_else(bad)?;
        let span = span.trim();
        let span = if span.starts_with(|c: char| c.is_ascii_digit()) { span.to_owned() } else { format!("1{span}") };
        let Span(window) = span.parse().map_err(|_| bad())?;
        let connections = connections.trim().parse().map_err(|_| bad())?;
        if connections == 0 || window.is_zero() {
            return Err(ParseError(format!("{text:?} allows no connections; write a limit such as 8/s or 300/5m")));
        }
        Ok(Limit { connections, window })
    }
}

impl TryFrom<String> for Limit {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Limit, ParseError> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tenure_document::moment::Rng;

    use super::*;
    use crate::supervisor::backoff_span;

    /// A simulated host with a token-bucket limit: a rate per second plus a burst. Exchanges commonly describe their
    /// limits this way.
    struct Host {
        per_second: f64,
        burst: f64,
        tokens: f64,
        at: Moment,
    }

    impl Host {
        fn accepts(&mut self, now: Moment) -> bool {
            let passed = now.since(self.at).as_secs_f64();
            self.tokens = (self.tokens + passed * self.per_second).min(self.burst);
            self.at = now;
            let accepts = self.tokens >= 1.0;
            self.tokens -= f64::from(u8::from(accepts));
            accepts
        }
    }

    /// Simulates all feeds of a host losing their connections at once. Returns the number of refusals and the time
    /// until all had reconnected.
    fn come_back(feeds: u32, limit: Option<Limit>, round_trip: Duration, seed: u64) -> (u32, Moment) {
        let mut host = Host { per_second: 8.0, burst: 20.0, tokens: 20.0, at: Moment(0) };
        let (mut pace, mut rng) = (Pace::new(limit), Rng::from_seed(seed));
        let (mut refused, mut open, mut last) = (0, 0, Moment(0));
        // `due` holds the scheduled connection attempts. `responses` holds the host's responses that have not arrived
        // yet.
        let mut due = BTreeMap::new();
        let mut responses: BTreeMap<(Moment, u32), (bool, u32)> = BTreeMap::new();
        for feed in 0..feeds {
            pace.lost(Moment(1000));
            due.insert((Moment(1000).after(rng.jitter(backoff_span(1))), feed), 1);
        }
        for now in (1000..200_000).map(Moment) {
            while let Some(entry) = responses.first_entry().filter(|entry| entry.key().0 <= now) {
                let ((_, feed), (accepted, failures)) = entry.remove_entry();
                if accepted {
                    (open, last) = (open + 1, now);
                } else {
                    refused += 1;
                    pace.closed(Some(now), now);
                    due.insert((now.after(rng.jitter(backoff_span(failures + 1))), feed), failures + 1);
                }
            }
            while let Some(entry) = due.first_entry().filter(|entry| entry.key().0 <= now) {
                if pace.open(now).is_err() {
                    break;
                }
                let ((_, feed), failures) = entry.remove_entry();
                responses.insert((now.after(round_trip), feed), (host.accepts(now), failures));
            }
            if open == feeds {
                return (refused, Moment(last.0 - 1000));
            }
        }
        panic!("{open} of {feeds} came back");
    }

    #[test]
    fn three_hundred_feeds_reconnect_to_a_rate_limited_host_within_50_seconds() {
        for (seed, round_trip) in [(1, 0), (2, 1), (3, 20), (4, 100)] {
            let trip = Duration::from_millis(round_trip);
            let (refused, last) = come_back(300, None, trip, seed);
            assert!(refused < 40 && last < Moment(50_000), "{round_trip} ms away: {refused} refused, back in {last}");
            let (refused, last) = come_back(300, Some("8/s".parse().unwrap()), trip, seed);
            assert!(refused == 0 && last < Moment(40_000), "{round_trip} ms away: {refused} refused, back in {last}");
        }
    }

    #[test]
    fn new_connections_are_throttled_briefly_after_several_connections_are_lost() {
        let mut pace = Pace::default();
        assert!((0..1000).all(|_| pace.open(Moment(1)).is_ok()), "a node has died, and its flows come here");
        let mut pace = Pace::default();
        (0..3).for_each(|_| pace.lost(Moment(1)));
        let opened = |pace: &mut Pace, from: u64| {
            (from..from + 1000).map(|now| (0..3).filter(|_| pace.open(Moment(now)).is_ok()).count()).sum::<usize>()
        };
        assert!((100..200).contains(&opened(&mut pace, 1)));
        assert!(opened(&mut pace, 1001) > 500);
        assert_eq!(pace.throttle(Moment(2000)), None);
    }

    #[test]
    fn one_feed_whose_connections_close_immediately_does_not_throttle_other_feeds() {
        let mut pace = Pace::default();
        for now in [500, 1000, 2000, 4000].map(Moment) {
            pace.open(now).unwrap();
            pace.closed(Some(now), now);
            assert_eq!(pace.throttle(now), None);
        }
        pace.closed(Some(Moment(4500)), Moment(4500));
        pace.closed(Some(Moment(4600)), Moment(4600));
        assert_eq!(pace.throttle(Moment(4600)), Some(Throttle::Learned("5/s".parse().unwrap())));
        assert_eq!(pace.throttle(Moment(15_000)), Some(Throttle::Learned("20/s".parse().unwrap())), "it grows");
        assert_eq!(pace.throttle(Moment(50_000)), None, "and is forgotten");
    }

    #[test]
    fn no_connection_opens_during_the_delay_that_the_upstream_requested() {
        let mut pace = Pace::default();
        pace.refused(Moment(1000), Duration::from_secs(60));
        pace.refused(Moment(1500), Duration::ZERO);
        assert_eq!(pace.throttle(Moment(2000)), Some(Throttle::Requested(Duration::from_secs(59))));
        assert_eq!(pace.open(Moment(2000)), Err(Moment(61_000)));
        assert_eq!(pace.open(Moment(61_000)), Ok(()));
    }

    #[test]
    fn the_backoff_for_a_host_doubles_when_it_refuses_two_different_flows_in_a_row() {
        let wait = Duration::from_secs(30);
        let [a, b] = ["a", "b"].map(|id| FlowId::new(id).unwrap());
        for (second, opened, accepted, others_wait_until) in [
            (&b, 4000, None, 7000),
            (&b, 4000, Some(500), 7000),
            (&b, 4000, Some(3000), 6000),
            (&b, 900, None, 6000),
            (&a, 4000, None, 6000),
        ] {
            let mut pace = Pace::default();
            pace.refused_one(Moment(1000), Moment(900), &a, wait, wait);
            assert_eq!((pace.open(Moment(1000)), pace.delay_for(Moment(1000), &a)), (Err(Moment(2000)), Some(wait)));
            if let Some(opened) = accepted {
                pace.accepted(Moment(opened));
            }
            pace.refused_one(Moment(5000), Moment(opened), second, wait, wait);
            assert_eq!(pace.open(Moment(5000)), Err(Moment(others_wait_until)), "{second} {opened} {accepted:?}");
        }
    }

    #[test]
    fn a_connection_rate_limit_is_never_exceeded_in_any_time_interval() {
        let mut pace = Pace::new(Some("30/5m".parse().unwrap()));
        let opened: Vec<u64> = (1..1_000_000).step_by(100).filter(|now| pace.open(Moment(*now)).is_ok()).collect();
        assert_eq!(opened.len(), 4 * 30);
        assert!(opened.windows(31).all(|some| some[30] - some[0] >= 300_000));
    }

    #[test]
    fn connection_rate_limits_are_parsed_in_common_notations() {
        for (text, written) in [("8/s", "8/s"), ("8 / 1s", "8/s"), ("300/5m", "300/5m"), ("10/m", "10/1m")] {
            assert_eq!(text.parse::<Limit>().unwrap().to_string(), written);
        }
        for (text, expected) in [
            ("8", "such as 8/s"),
            ("0/s", "allows no connections"),
            ("8/0s", "no connections"),
            ("x/s", "not a connection limit"),
        ] {
            assert!(text.parse::<Limit>().unwrap_err().0.contains(expected), "{text}");
        }
    }
}
