//! Measures latency by polling the positions of a few flows, the probes. A record's latency is the time from when it is
//! due at its feed until another connection sees its position.
//!
//! An old snapshot makes each lookup slower, and can delay records for many seconds. The number of lookups therefore
//! does not depend on how many records are waiting, and slow queries are sent less often.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::{
    database::Database,
    harness::{feeds::Plan, records},
};

/// Maximum number of probes. They are spread evenly over the feeds, and so over each second.
const MAX_PROBES: usize = 25;
/// Minimum delay between two queries.
const MIN_POLL_DELAY: Duration = Duration::from_millis(10);
/// The delay after a query is at least this many times its duration, which limits the load that polling adds.
const POLL_DELAY_FACTOR: u32 = 4;
/// Maximum time to wait for the followed records. Those that are still missing then count with their age.
const RECORD_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which the latency must stay low to count as normal again.
const STABLE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum time to wait for a normal latency.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Probes<'a, D> {
    database: &'a D,
    plan: &'a Plan,
    production_start: Instant,
    feeds: Vec<usize>,
}

/// The result of one query. Times count from the start of production.
pub(crate) struct Reading {
    at: Duration,
    query_time: Duration,
    /// The position of each probe.
    positions: Vec<u64>,
    /// The age of the oldest record that is due at a probe and not yet committed.
    pub(crate) lag: Duration,
}

impl Reading {
    async fn pause(&self) {
        sleep(MIN_POLL_DELAY.max(self.query_time * POLL_DELAY_FACTOR)).await;
    }
}

pub(crate) struct Latency {
    pub(crate) p99: Duration,
    /// The mean time between two readings. A measured latency is too high by up to about this much.
    pub(crate) resolution: Duration,
}

impl<'a, D: Database> Probes<'a, D> {
    pub(crate) fn new(database: &'a D, plan: &'a Plan, production_start: Instant) -> Self {
        let feeds = plan.feeds.clone().step_by(plan.feeds.len().div_ceil(MAX_PROBES)).collect();
        Probes { database, plan, production_start, feeds }
    }

    pub(crate) async fn read(&self) -> Reading {
        let (flows, start) = (Vec::from_iter(self.feeds.iter().copied().map(records::name)), Instant::now());
        let found = self.database.positions(&flows).await;
        let (at, query_time) = (self.production_start.elapsed(), start.elapsed());
        let position = |probe: &usize| found.iter().find(|(feed, _)| feed == probe).map_or(0, |(_, seq)| *seq);
        let positions: Vec<u64> = self.feeds.iter().map(position).collect();
        let oldest = self.feeds.iter().zip(&positions).map(|(feed, seq)| self.plan.due(*feed, seq + 1)).min();
        Reading { at, query_time, positions, lag: at.saturating_sub(oldest.expect("a probe")) }
    }

    /// Estimates the number of rows that all flows have committed.
    pub(crate) fn rows(&self, reading: &Reading) -> f64 {
        reading.positions.iter().sum::<u64>() as f64 * self.plan.feeds.len() as f64 / self.feeds.len() as f64
    }

    /// Follows all records of the probes that are due in the next `period`.
    pub(crate) async fn latency(&self, period: Duration) -> Latency {
        let begin = self.production_start.elapsed();
        let mut pending = Vec::new();
        for (probe, feed) in self.feeds.iter().enumerate() {
            let records = (1..).map(|seq| (probe, seq, self.plan.due(*feed, seq)));
            pending.extend(records.skip_while(|(.., due)| *due < begin).take_while(|(.., due)| *due < begin + period));
        }
        let (mut latencies, mut readings) = (Vec::new(), 0);
        while !pending.is_empty() {
            let reading = self.read().await;
            let is_over = reading.at > begin + period + RECORD_TIMEOUT;
            let stored = pending.extract_if(.., |(probe, seq, _)| is_over || *seq <= reading.positions[*probe]);
            latencies.extend(stored.map(|(.., due)| reading.at - due));
            readings += 1;
            reading.pause().await;
        }
        assert!(readings > 0, "no probe had a record in {period:?}; increase TENURE_BENCH_SECONDS");
        latencies.sort();
        Latency {
            p99: latencies[(latencies.len() * 99).div_ceil(100) - 1],
            resolution: (self.production_start.elapsed() - begin) / readings,
        }
    }

    /// Returns the time until the lag stays within `limit`, or `None` if that does not happen.
    pub(crate) async fn recovery(&self, limit: Duration) -> Option<Duration> {
        let begin = self.production_start.elapsed();
        let mut last_high = begin;
        while last_high < begin + RECOVERY_TIMEOUT {
            let reading = self.read().await;
            // A record that was committed during the query may be missing from the result.
            if reading.lag > limit + reading.query_time {
                last_high = reading.at;
            } else if reading.at >= last_high + STABLE_PERIOD {
                return Some(last_high - begin);
            }
            reading.pause().await;
        }
        None
    }
}
