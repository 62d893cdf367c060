//! Limits the time that a database spends on fences while it cannot remove old row versions.
//!
//! Every commit leaves an old version of each of its fences. While some transaction keeps an old snapshot, as a backup
//! does, PostgreSQL keeps those versions, and each update has to step over all of them. The cost of a commit therefore
//! grows for as long as the snapshot is open. Once that cost exceeds a budget, each flow waits between its commits, for
//! as long as is necessary to meet the budget.

use std::time::Duration;

use tenure_document::{
    flow::{Spec, spec::MAX_LINGER_PERIOD},
    moment::Moment,
};

/// The database time per second that each flow may use for its fence. Without old versions, one update costs a little
/// less than this.
const BUDGET_PER_FLOW: Duration = Duration::from_micros(15);
/// The database time per second that the fences may use in any case, however few flows there are.
const MIN_BUDGET: Duration = Duration::from_millis(50);
/// The shortest interval between a flow's commits, once they are limited at all.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest period over which the load is measured.
const MIN_REVIEW_PERIOD: Duration = Duration::from_secs(5);
/// The database time after which a review is worth its query. A database that is rarely written is rarely queried.
const MIN_REVIEWED_TIME: Duration = Duration::from_millis(5);
/// How old a snapshot must be before it is reported although the load is still low.
const NOTICE_THRESHOLD: Duration = Duration::from_secs(60);
/// How long the result of a review is shown. Reviews end when the flows stop writing.
const NOTICE_PERIOD: Duration = MAX_LINGER_PERIOD.saturating_mul(3);

/// How long a flow commits at the usual rate after it has started. A catalog's wave expects rows within this time.
const START_PERIOD: Duration = Duration::from_secs(30);

/// The range of transaction IDs whose row versions a database must keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Horizon {
    /// The oldest ID that any snapshot still needs.
    pub oldest: u64,
    /// The ID that the next transaction will get.
    pub next: u64,
}

/// The effect that an old snapshot has on the flows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotEffect {
    /// The fence table grows, but commits are still cheap.
    Growth,
    /// The flows commit less often.
    FewerCommits,
}

/// The load that one node's fences put on one database.
#[derive(Debug)]
pub struct FenceLoad {
    /// The start of the current measurement.
    since: Moment,
    /// The database time that the fences have used in the current measurement.
    used: Duration,
    /// The next transaction ID at an earlier time, while a snapshot needs a lower ID and so is older than that time.
    mark: Option<(Moment, u64)>,
    /// The same at the latest review. It replaces `mark` if the oldest snapshot ends and another one remains.
    latest: Option<(Moment, u64)>,
    interval: Duration,
}

impl FenceLoad {
    /// Starts the first measurement.
    pub fn new(now: Moment) -> FenceLoad {
        FenceLoad { since: now, used: Duration::ZERO, mark: None, latest: None, interval: Duration::ZERO }
    }

    /// Adds the time that the database needed for the fences of one commit. Leave out the share of the batches that
    /// cannot wait, because a longer interval would not reduce it.
    pub fn add(&mut self, took: Duration) {
        self.used += took;
    }

    /// Returns whether the measurement is complete, so that the caller must read the [`Horizon`] and call `review`.
    pub fn is_review_due(&self, now: Moment) -> bool {
        now.since(self.since) >= MIN_REVIEW_PERIOD.max(self.interval)
            && (self.used >= MIN_REVIEWED_TIME || self.mark.is_some())
    }

    /// Ends the measurement, and adjusts the interval for this number of flows. `horizon` is `None` if it is unknown.
    pub fn review(&mut self, now: Moment, flows: usize, horizon: Option<Horizon>) {
        let budget = MIN_BUDGET.max(BUDGET_PER_FLOW.saturating_mul(flows.try_into().unwrap_or(u32::MAX)));
        let load = self.used.div_duration_f64(budget) / now.since(self.since).max(MIN_REVIEW_PERIOD).as_secs_f64();
        (self.since, self.used) = (now, Duration::ZERO);
        // The query is most likely to fail under a high load, so a failure changes nothing.
        let Some(horizon) = horizon else { return };
        let marks = [self.mark, self.latest.replace((now, horizon.next))];
        self.mark = marks.into_iter().flatten().find(|(_, next)| horizon.oldest < *next);
        if self.mark.is_none() {
            self.interval = Duration::ZERO;
        } else if self.interval.is_zero() {
            self.interval = if load > 1.0 { MIN_INTERVAL } else { Duration::ZERO };
        } else {
            // A single measurement may include a wait for a lock, so limit its influence.
            self.interval = self.interval.mul_f64(load.clamp(0.8, 2.0)).clamp(MIN_INTERVAL, MAX_LINGER_PERIOD);
        }
    }

    /// Returns the minimum time between two commits of a flow. It is zero unless the load has to be limited.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns what users must be told about an old snapshot.
    pub fn effect(&self, now: Moment) -> Option<SnapshotEffect> {
        let (marked, _) = self.mark.filter(|_| now.since(self.since) < NOTICE_PERIOD)?;
        if self.interval.is_zero() {
            (self.since.since(marked) >= NOTICE_THRESHOLD).then_some(SnapshotEffect::Growth)
        } else {
            Some(SnapshotEffect::FewerCommits)
        }
    }
}

/// Returns how long a flow waits between its commits if its sink asks for `interval`, and it has run for `age`. A
/// standby must still have every record that its holder has not committed.
pub fn flow_interval(spec: &Spec, interval: Duration, age: Duration) -> Duration {
    if age < START_PERIOD {
        return Duration::ZERO;
    }
    spec.max_standby_delay().map_or(interval, |limit| interval.min(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A database in which an update costs 11 µs, and 0.8 µs more for each old version of the fence.
    struct Database {
        load: FenceLoad,
        now: Moment,
        flows: usize,
        versions: f64,
        snapshot: Option<u64>,
    }

    impl Database {
        fn new(flows: usize) -> Database {
            Database { load: FenceLoad::new(Moment(0)), now: Moment(0), flows, versions: 0.0, snapshot: None }
        }

        /// Lets each flow receive one record per second. Returns the highest share of a core that the fences used.
        fn run(&mut self, seconds: u64) -> f64 {
            let mut highest = 0.0_f64;
            for _ in 0..seconds {
                self.now = self.now.after(Duration::from_secs(1));
                let commits = 1.0 / self.load.interval().as_secs_f64().max(1.0);
                self.versions = if self.snapshot.is_some() { self.versions + commits } else { 0.0 };
                let used = self.flows as f64 * commits * (11e-6 + 0.8e-6 * self.versions);
                highest = highest.max(used);
                self.load.add(Duration::from_secs_f64(used));
                if self.load.is_review_due(self.now) {
                    let horizon = Horizon { oldest: self.snapshot.unwrap_or(self.now.0), next: self.now.0 };
                    self.load.review(self.now, self.flows, Some(horizon));
                }
            }
            highest
        }

        fn effect(&self) -> Option<SnapshotEffect> {
            self.load.effect(self.now)
        }
    }

    #[test]
    fn the_load_stays_near_its_budget_for_hours_and_the_limit_ends_with_the_snapshot() {
        let mut database = Database::new(10_000);
        database.run(60);
        assert_eq!((database.load.interval(), database.effect()), (Duration::ZERO, None));
        database.snapshot = Some(database.now.0);
        assert!(database.run(60) < 0.3);
        assert!(database.run(4 * 3600) < 0.18);
        assert_eq!(database.effect(), Some(SnapshotEffect::FewerCommits));
        database.snapshot = None;
        database.run(60);
        assert_eq!((database.load.interval(), database.effect()), (Duration::ZERO, None));
    }

    #[test]
    fn a_holder_commits_in_time_for_the_window_of_its_standby() {
        let interval = |continuity: &str| {
            let document = format!(
                r#"{{"id": "f", "source": {{"tcp": {{"address": "feed:1"}}}}, "continuity": {continuity},
                    "codec": {{"ndjson": {{"position": {{"at": "/n", "order": "increasing"}}}}}},
                    "sink": {{"postgres": {{"url": {{"env": "URL"}}, "table": "t"}}}}}}"#
            );
            let spec = serde_json::from_str::<tenure_document::flow::Document>(&document).unwrap().check().unwrap();
            flow_interval(&spec, Duration::from_secs(50), START_PERIOD).as_secs()
        };
        let modes = [r#"{"mode": "overlap"}"#, r#"{"mode": "standby"}"#, r#"{"mode": "standby", "window": "15s"}"#];
        assert_eq!(modes.map(interval), [50, 45, 0]);
    }

    #[test]
    fn the_limit_outlasts_a_failed_query_and_the_end_of_the_older_of_two_snapshots() {
        let mut database = Database::new(10_000);
        database.snapshot = Some(0);
        database.run(600);
        let interval = database.load.interval();
        database.load.review(database.now, 10_000, None);
        assert_eq!(database.load.interval(), interval);
        database.snapshot = Some(database.now.0 / 2);
        assert!(database.run(600) < 0.18);
    }

    #[test]
    fn a_few_flows_report_an_old_snapshot_without_committing_less_often() {
        let mut database = Database::new(100);
        database.snapshot = Some(0);
        database.run(50);
        assert_eq!(database.effect(), None);
        database.run(30);
        assert_eq!((database.load.interval(), database.effect()), (Duration::ZERO, Some(SnapshotEffect::Growth)));
        assert_eq!(database.load.effect(database.now.after(NOTICE_PERIOD)), None, "the flows have stopped writing");
    }

    #[test]
    fn expensive_fences_delay_no_commit_unless_a_snapshot_is_known_to_be_old() {
        let mut load = FenceLoad::new(Moment(0));
        for review in 1..20 {
            let (now, recent) = (Moment(review * 5000), Horizon { oldest: review * 10 - 3, next: review * 10 });
            load.add(Duration::from_secs(5));
            load.review(now, 10, (review < 10).then_some(recent));
            assert_eq!((load.interval(), load.effect(now)), (Duration::ZERO, None));
        }
    }
}
