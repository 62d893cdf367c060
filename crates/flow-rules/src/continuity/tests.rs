//! Plays a holder and a second connection that receive the same feed, with various faults.

use std::ops::Range;

use serde_json::{Value, json};
use tenure_document::token::Token;

use super::{Comparison::*, *};

const START: WallTime = 1_000_000;
const STEP_MS: i64 = 100;

fn flow(mode: &str, rule: RepeatRule) -> Document {
    let on_conflict = if rule == RepeatRule::UniqueKey { json!("skip") } else { Value::Null };
    serde_json::from_value(json!({
        "id": "f", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": {} },
        "sink": { "sqlite": { "path": "f", "table": "t", "on_conflict": on_conflict } },
        "continuity": { "mode": mode, "repeats": "sequence" },
    }))
    .unwrap()
}

fn part(reader: u64, bytes: Range<u64>) -> BacklogPart {
    BacklogPart { reader: Token::first(1, reader), bytes }
}

/// Each step takes [`STEP_MS`], and ends with a commit and an announcement.
struct Pair {
    flow: Document,
    now: WallTime,
    steps: u64,
    log: CommitLog,
    seq: u64,
    stored: Vec<u64>,
    follower: Follower,
    needed: Option<u64>,
    /// What the second connection has delivered.
    kept: Vec<Seen>,
    opened: WallTime,
    replacements: Vec<WallTime>,
    is_sink_down: bool,
    backlog: Vec<Seen>,
}

impl Pair {
    fn new(mode: &str, rule: RepeatRule) -> Pair {
        let (flow, mut log) = (flow(mode, rule), CommitLog::default());
        log.claimed(ComparisonBasis::of(&flow), 0, START, None);
        let (follower, (stored, kept, replacements, backlog)) = (Follower::new(&flow), Default::default());
        let (now, steps, needed, opened, is_sink_down) = (START, 0, None, 0, false);
        Pair {
            flow,
            now,
            steps,
            log,
            seq: 0,
            stored,
            follower,
            needed,
            kept,
            opened,
            replacements,
            is_sink_down,
            backlog,
        }
    }

    /// Returns a pair whose second connection has been complete for a while.
    fn settled(mode: &str) -> Pair {
        let mut pair = Pair::new(mode, RepeatRule::Sequence);
        pair.connect();
        pair.run(30_000, |n| (Some(n), Some(n)));
        assert_eq!(pair.follower.compare(pair.now), Compared { state: Complete, is_mirrored: true });
        pair
    }

    fn connect(&mut self) {
        self.opened = self.now;
        self.follower.opened(self.now);
    }

    fn state(&self) -> Comparison {
        self.follower.compare(self.now).state
    }

    /// Delivers records to the holder and to the second connection.
    fn step(&mut self, first: Option<u64>, second: Option<u64>) {
        (self.now, self.steps) = (self.now + STEP_MS, self.steps + 1);
        let seen = |identity| Seen { identity, arrived: self.now, is_expected: true };
        self.backlog.extend(first.map(seen));
        self.kept.extend(second.map(seen));
        self.follower.receive(second.map(seen));
        if !self.is_sink_down {
            let (records, origin) = (std::mem::take(&mut self.backlog), part(1, self.steps - 1..self.steps));
            self.stored.extend(records.iter().map(|seen| seen.identity));
            self.log.submit(LoggedBatch { seq: self.steps, origin, records });
            self.log.committed();
            self.seq = self.steps;
            self.log.set_horizon(self.now, self.now);
        }
        let (mut log, is_start) = (self.log.tail(self.needed.unwrap_or(0)), self.needed.is_none());
        // The holder's clock is an hour ahead.
        let sent = self.now + 3_600_000;
        log.shift(sent - self.now);
        let announcement = Announcement { holder: Token::first(1, 1), order: Moment(self.steps), sent, is_start, log };
        self.needed = self.follower.follow(announcement, self.now);
        if self.follower.take_replacement(self.now) {
            self.replacements.push(self.now);
            self.connect();
        }
    }

    fn run(&mut self, ms: i64, mut deliver: impl FnMut(u64) -> (Option<u64>, Option<u64>)) {
        for _ in 0..ms / STEP_MS {
            let (first, second) = deliver(self.steps);
            self.step(first, second);
        }
    }

    /// Returns how long it takes until the comparison has this result.
    fn until(&mut self, state: Comparison, mut deliver: impl FnMut(u64) -> (Option<u64>, Option<u64>)) -> i64 {
        let start = self.now;
        while self.state() != state {
            assert!(self.now < start + 120_000, "{:?} instead of {state:?}", self.state());
            self.run(STEP_MS, &mut deliver);
        }
        self.now - start
    }

    /// Adopts the second connection, which goes on to deliver `later`. Returns the stored records, and the number of
    /// doubtful ones.
    fn take_over(mut self, later: &[u64]) -> (Vec<u64>, usize) {
        let Handover { log, alignment, .. } = self.follower.hand_over(Some(self.opened), self.now);
        let (mut log, rule) = (log.unwrap(), RepeatRule::of(&self.flow));
        log.claimed(ComparisonBasis::of(&self.flow), self.seq, self.now, None);
        let mut matcher = Matcher::of(&log, &part(2, 0..1), true, Some(alignment), rule);
        matcher.reconnect(self.opened);
        let times = (1..).map(|step| self.now + step * STEP_MS);
        let later =
            later.iter().zip(times).map(|(identity, arrived)| Seen { identity: *identity, arrived, is_expected: true });
        let mut doubtful = 0;
        for seen in self.kept.iter().copied().chain(later) {
            match matcher.classify(seen) {
                Sameness::Stored => (),
                Sameness::New => self.stored.push(seen.identity),
                Sameness::Ambiguous | Sameness::Unlogged => doubtful += 1,
            }
        }
        (self.stored, doubtful)
    }
}

#[test]
fn a_connection_counts_as_established_shortly_after_its_first_message() {
    let at = |first_frame: Option<u64>| established_at(Moment(1_000), first_frame.map(Moment)).0;
    assert_eq!([at(Some(1_200)), at(None), at(Some(4_000))], [2_700, 4_500, 4_500]);
}

#[test]
fn a_new_connection_is_complete_once_its_last_channel_has_run_for_the_settling_time() {
    let mut pair = Pair::new("overlap", RepeatRule::UniqueKey);
    pair.connect();
    let waited = pair.until(Complete, |n| (Some(n), Some(n).filter(|n| *n >= [6, 25, 134][*n as usize % 3])));
    assert!((28_000..29_000).contains(&waited), "{waited}");
    assert!(pair.replacements.is_empty());
}

#[test]
fn a_new_connection_to_a_quiet_feed_needs_no_record() {
    let mut pair = Pair::new("overlap", RepeatRule::Sequence);
    pair.step(Some(1), None);
    pair.connect();
    assert_eq!(pair.until(Complete, |_| (None, None)), 15_000);
}

#[test]
fn a_standby_is_ahead_of_a_holder_that_goes_silent_or_loses_a_channel() {
    for keeps_one_in in [u64::MAX, 2] {
        let mut pair = Pair::settled("standby");
        let waited = pair.until(Ahead, |n| (Some(n).filter(|n| n % keeps_one_in == 0), Some(n)));
        assert!(waited <= 3_300, "{waited}");
        let steps = pair.steps;
        let (mut stored, doubtful) = pair.take_over(&[]);
        stored.sort_unstable();
        assert_eq!((stored, doubtful), (Vec::from_iter(0..steps), 0));
    }
}

#[test]
fn a_silent_standby_is_replaced_within_seconds_and_then_less_and_less_often() {
    let mut pair = Pair::settled("standby");
    let start = pair.now;
    pair.run(120_000, |n| (Some(n), None));
    let seconds = Vec::from_iter(pair.replacements.iter().map(|at| (at - start) / 1000));
    assert_eq!((seconds, pair.state()), (vec![3, 33, 93], Behind));
    pair.until(Complete, |n| (Some(n), Some(n)));
}

#[test]
fn a_new_connection_without_records_is_never_complete() {
    let mut pair = Pair::new("overlap", RepeatRule::Sequence);
    pair.connect();
    assert!(pair.until(Waiting, |n| (Some(n), None)) < 6_000);
    pair.until(Behind, |n| (Some(n), None));
    assert_eq!(pair.replacements, [START + 15_000]);
}

#[test]
fn a_standby_keeps_everything_and_draws_no_conclusions_while_the_holder_cannot_commit() {
    let mut pair = Pair::settled("standby");
    let committed = pair.follower.committed();
    pair.is_sink_down = true;
    pair.run(600_000, |n| (Some(n), Some(n)));
    assert_eq!((pair.state(), pair.follower.committed()), (Unknown, committed));
    pair.is_sink_down = false;
    pair.step(None, None);
    assert_eq!((pair.state(), pair.follower.committed()), (Complete, pair.kept.len() as u64));
}

#[test]
fn a_snapshot_at_the_start_of_a_connection_is_not_a_record_that_the_holder_has_missed() {
    for snapshot_at in [0, 134] {
        let mut pair = Pair::new("standby", RepeatRule::Sequence);
        pair.connect();
        pair.run(30_000, |n| if n == snapshot_at { (None, Some(u64::MAX)) } else { (Some(n), Some(n)) });
        assert_eq!(pair.follower.compare(pair.now), Compared { state: Complete, is_mirrored: true });
        assert_eq!([0, 1].map(|after| pair.follower.is_unwanted(snapshot_at + after)), [true, false]);
    }
}

#[test]
fn records_that_differ_by_connection_are_never_stored_from_both() {
    // Every fiftieth record is a heartbeat that both connections share.
    let deliver = |n: u64| if n.is_multiple_of(50) { (Some(0), Some(0)) } else { (Some(n), Some(!n)) };
    let mut pair = Pair::new("standby", RepeatRule::Sequence);
    pair.connect();
    pair.until(Disjoint, deliver);
    let steps = pair.steps as usize;
    let (stored, doubtful) = pair.take_over(&[]);
    assert_eq!((stored.len(), doubtful), (steps, steps - steps.div_ceil(50)));
}

#[test]
fn each_side_may_miss_records_without_either_being_replaced() {
    let mut pair = Pair::settled("standby");
    pair.run(60_000, |n| (Some(n).filter(|n| n % 40 != 20), Some(n).filter(|n| n % 40 != 0)));
    assert_eq!((pair.state(), pair.replacements.len()), (Mixed, 0));
}

/// Returns the table and the number of doubtful records after a takeover. `dies` chooses the step at which the holder
/// dies, from the step at which the second connection subscribes.
fn take_over_during(feed: &[u64], rng: &mut Rng, dies: impl FnOnce(u64) -> u64, outage: u64) -> (Vec<u64>, usize) {
    // The second connection starts at any time, and either may be up to a second ahead.
    let (connects, first_lag, second_lag) = (50 + rng.below(100), rng.below(10), rng.below(10));
    let subscribes = connects + rng.below(15);
    let dies = dies(subscribes);
    let at = |step: u64, lag: u64| step.checked_sub(lag).map(|n| feed[n as usize]);
    let mut pair = Pair::new("standby", RepeatRule::Sequence);
    for step in 0..dies {
        if step == connects {
            pair.connect();
        }
        pair.is_sink_down = step + outage >= dies;
        pair.step(at(step, first_lag), at(step, second_lag).filter(|_| step >= subscribes));
    }
    pair.take_over(&feed[(dies - second_lag) as usize..])
}

#[test]
fn rightly_repeated_records_are_stored_as_often_as_the_feed_sends_them() {
    for seed in 0..300 {
        let mut rng = Rng::from_seed(seed);
        let distinct = [2, 3, 10, 1_000][seed as usize % 4];
        let (feed, dies) = (Vec::from_iter((0..600).map(|_| rng.below(distinct))), 300 + rng.below(100));
        assert_eq!(take_over_during(&feed, &mut rng, |_| dies, seed % 20), (feed, 0), "seed {seed}");
    }
}

#[test]
fn a_connection_that_starts_with_a_repeated_record_can_take_over_after_a_few_seconds() {
    // The record 0 recurs forever, and the others within their group of eight.
    let grouped = |n: u64| [1, 1, 1, 4, 5, 4, 1].get(n as usize % 8).map_or(0, |place| n / 8 * 8 + place);
    for seed in 0..600 {
        let mut rng = Rng::from_seed(seed);
        let distinct = [None, Some(3), Some(10)][seed as usize % 3];
        let feed = Vec::from_iter((0..300).map(|n| distinct.map_or(grouped(n), |distinct| rng.below(distinct))));
        let stored = take_over_during(&feed, &mut rng, |subscribes| subscribes + 26 + seed % 20, 0);
        assert_eq!(stored, (feed, 0), "seed {seed}");
    }
}

#[test]
fn a_feed_that_repeats_a_cycle_keeps_its_count() {
    for (period, connects) in [(2, 100), (2, 101), (5, 103), (8, 107)] {
        let mut pair = Pair::new("standby", RepeatRule::Sequence);
        pair.run(connects * STEP_MS, |n| (Some(n % period), None));
        pair.connect();
        pair.run((200 - connects) * STEP_MS, |n| (Some(n % period), Some(n % period)));
        let feed = Vec::from_iter((0..260).map(|n| n % period));
        assert_eq!(pair.take_over(&feed[200..]), (feed, 0), "period {period}");
    }
}

#[test]
fn records_may_overtake_each_other_on_one_connection() {
    let mut pair = Pair::new("standby", RepeatRule::Sequence);
    pair.connect();
    pair.run(30_000, |n| (Some(n), Some(n ^ 3)));
    assert_eq!(pair.state(), Complete);
    assert_eq!(pair.take_over(&[300]), (Vec::from_iter(0..=300), 0));
}

#[test]
fn a_claim_shows_which_announced_batches_are_stored() {
    let flow = flow("standby", RepeatRule::Sequence);
    let (basis, seen) = (ComparisonBasis::of(&flow), |identity| Seen { identity, arrived: START, is_expected: true });
    for (claimed, expected) in [
        (0, [Sameness::New; 3]),
        (1, [Sameness::Stored, Sameness::New, Sameness::New]),
        (2, [Sameness::Stored, Sameness::Stored, Sameness::New]),
        (3, [Sameness::Stored, Sameness::Stored, Sameness::Unlogged]),
    ] {
        let mut log = CommitLog::default();
        log.claimed(basis, 0, START, None);
        log.submit(LoggedBatch { seq: 1, origin: part(1, 0..1), records: vec![seen(1)] });
        log.committed();
        log.submit(LoggedBatch { seq: 2, origin: part(1, 1..2), records: vec![seen(2)] });
        log.claimed(basis, claimed, START, None);
        let mut matcher = Matcher::of(&log, &part(2, 0..1), true, None, RepeatRule::Sequence);
        assert_eq!([1, 2, 3].map(|identity| matcher.classify(seen(identity))), expected, "{claimed}");
    }
}

#[test]
fn a_single_record_that_differs_by_connection_is_not_stored_from_both() {
    let mut pair = Pair::settled("standby");
    pair.run(10_000, |n| (Some(n), Some(if n == 310 { !n } else { n })));
    assert_eq!(pair.take_over(&[]), (Vec::from_iter(0..400), 1));
}

#[test]
fn the_refusal_of_a_subscription_is_not_a_record_that_the_holder_has_missed() {
    let mut pair = Pair::new("standby", RepeatRule::Sequence);
    pair.connect();
    for _ in 0..600 {
        let refusal = (pair.now == pair.opened).then_some(u64::MAX);
        pair.step(Some(pair.steps), refusal);
        assert!(!matches!(pair.state(), Ahead | Mixed | Complete), "{:?}", pair.state());
    }
    assert_eq!(pair.replacements.len(), 2);
}

#[test]
fn a_quiet_feed_may_repeat_a_record_from_just_before_the_second_connection() {
    let mut pair = Pair::new("overlap", RepeatRule::Sequence);
    pair.step(Some(7), None);
    pair.connect();
    pair.until(Complete, |_| (None, None));
    assert_eq!(pair.take_over(&[7]), (vec![7, 7], 0));
}

#[test]
fn the_snapshots_of_a_quiet_feed_cause_no_takeover() {
    let mut pair = Pair::new("standby", RepeatRule::Sequence);
    pair.connect();
    for _ in 0..600 {
        pair.step(None, Some(pair.steps).filter(|step| [6, 25, 134].contains(step)));
        assert!(!matches!(pair.state(), Ahead | Mixed), "{:?}", pair.state());
    }
}

#[test]
fn an_edit_of_the_columns_during_an_outage_does_not_make_the_connections_differ() {
    let mut pair = Pair::settled("standby");
    pair.is_sink_down = true;
    pair.run(60_000, |n| (Some(!n), Some(n)));
    let mut edited = serde_json::to_value(&pair.flow).unwrap();
    edited["sink"]["sqlite"]["columns"] = json!({ "n": "/n" });
    pair.flow = serde_json::from_value(edited).unwrap();
    pair.follower.use_document(&pair.flow);
    pair.log.claimed(ComparisonBasis::of(&pair.flow), pair.seq, pair.now - 60_000, None);
    (pair.is_sink_down, pair.needed) = (false, None);
    pair.run(10_000, |n| (Some(!n), Some(!n)));
    assert_eq!(pair.follower.compare(pair.now), Compared { state: Complete, is_mirrored: true });
}

#[test]
fn a_backlog_is_doubtful_if_a_later_holder_has_stored_records_that_are_not_in_the_log() {
    let basis = ComparisonBasis::of(&flow("overlap", RepeatRule::Sequence));
    for (rival, expected) in [(1, Sameness::New), (2, Sameness::Unlogged)] {
        let mut log = CommitLog::default();
        log.claimed(basis, 7, START, Some(Token::first(1, rival).next_attempt()));
        let mut matcher = Matcher::of(&log, &part(1, 0..1), false, None, RepeatRule::Sequence);
        assert_eq!(matcher.classify(Seen { identity: 1, arrived: START + 60_000, is_expected: true }), expected);
    }
}

#[test]
fn a_backlog_is_doubtful_if_a_later_holders_records_have_left_the_log_whatever_the_clocks_say() {
    let flow = flow("overlap", RepeatRule::Sequence);
    let seen = |identity, arrived| Seen { identity, arrived, is_expected: true };
    // The first record is logged while the clock is an hour behind.
    let log_of = |holder| {
        let mut log = CommitLog::default();
        log.claimed(ComparisonBasis::of(&flow), 0, START, None);
        for (seq, holder, arrived) in [(1, holder, START), (2, 2, START + 3_620_000)] {
            log.submit(LoggedBatch { seq, origin: part(holder, seq..seq + 1), records: vec![seen(seq, arrived)] });
            log.committed();
        }
        log
    };
    let announced = |log: CommitLog| {
        let (mut follower, holder, now) = (Follower::new(&flow), Token::first(1, 2), START + 3_620_000);
        follower.follow(Announcement { holder, order: Moment(0), sent: now, is_start: true, log }, now);
        follower.hand_over(None, now).log.unwrap()
    };
    for (holder, expected) in [(1, Sameness::New), (2, Sameness::Unlogged)] {
        let (mut pruned, truncated) = (log_of(holder), announced(log_of(holder).tail(1)));
        pruned.prune(START + 1, u64::MAX);
        for log in [announced(pruned.tail(0)), pruned, truncated] {
            let mut matcher = Matcher::of(&log, &part(1, 5..6), false, None, RepeatRule::Position);
            assert_eq!(matcher.classify(seen(1, START + 3_600_000)), expected, "holder {holder}");
        }
    }
}

#[test]
fn a_connection_that_lacks_a_channel_stays_incomplete_during_an_outage() {
    for (keeps_one_in, expected) in [(2, Settling), (1, Unknown)] {
        let mut pair = Pair::new("overlap", RepeatRule::UniqueKey);
        pair.connect();
        let deliver = |n| (Some(n), Some(n).filter(|n| n % keeps_one_in == 0));
        pair.run(10_000, deliver);
        pair.is_sink_down = true;
        pair.run(60_000, deliver);
        assert_eq!(pair.state(), expected);
    }
}

#[test]
fn a_standby_cannot_cover_a_channel_that_the_holder_had_lost_before_it_connected() {
    for (lost_from, is_too_late) in [(0, true), (200, false)] {
        let mut pair = Pair::new("standby", RepeatRule::UniqueKey);
        pair.connect();
        pair.until(Ahead, |n| (Some(n).filter(|n| *n < lost_from || n % 2 == 0), Some(n)));
        assert_eq!(pair.follower.hand_over(Some(pair.opened), pair.now).is_too_late, is_too_late);
    }
}

#[test]
fn a_missed_record_is_remembered_after_the_log_is_freed() {
    let (mut log, seen) = (CommitLog::default(), |identity| Seen { identity, arrived: START, is_expected: true });
    log.submit(LoggedBatch { seq: 1, origin: part(1, 0..1), records: [1, 2, 3].map(seen).into() });
    log.committed();
    let mut matcher = Matcher::of(&log, &part(2, 0..1), true, None, RepeatRule::Sequence);
    assert_eq!([1, 3].map(|identity| matcher.classify(seen(identity))), [Sameness::Stored; 2]);
    assert!(matcher.release(START + 60_000));
    assert_eq!(Vec::from_iter(matcher.lacks_since(START)), [START]);
}

#[test]
fn a_feed_of_identical_records_keeps_its_count() {
    let mut pair = Pair::new("standby", RepeatRule::Sequence);
    pair.run(10_000, |_| (Some(7), None));
    pair.connect();
    pair.run(500, |_| (Some(7), None));
    pair.run(19_500, |_| (Some(7), Some(7)));
    pair.run(10_000, |_| (None, None));
    assert_eq!((pair.state(), pair.replacements.len()), (Complete, 0));
    pair.run(1_000, |_| (Some(7), Some(7)));
    assert_eq!(pair.take_over(&[7; 20]), (vec![7; 330], 0));
}

#[test]
fn a_reconnected_standby_has_not_overlapped_with_a_holder_that_lacks_its_records() {
    for (is_quiet, has_overlapped) in [(true, true), (false, false)] {
        let mut pair = Pair::settled("standby");
        pair.follower.closed();
        pair.run(1_000, |_| (None, None));
        pair.connect();
        pair.run(2_500, |n| (None, (!is_quiet).then_some(n)));
        assert_eq!(pair.follower.hand_over(None, pair.now).has_overlapped, has_overlapped);
    }
}
