//! Measures the time from when a record is due at its feed until another database connection can see the record.
//!
//! A flow commits its position in the same transaction as its rows, so a row is visible as soon as the position is.
//! Polling the positions by primary key is much cheaper than searching the table for rows.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::{
    database::Database,
    harness::{feeds::Plan, records},
};

/// The delay between two queries. A measured latency is too high by at most this delay plus the time of a query.
const POLL_DELAY: Duration = Duration::from_millis(2);
/// Limits the number of records that are followed, so that the queries stay small.
const MAX_SAMPLES_PER_SECOND: f64 = 500.0;
/// Maximum time to wait for the sampled records to be stored.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Follows a sample of the records that are due in the next `period`, and returns their latencies in ascending order.
pub(crate) async fn sample(
    database: &impl Database,
    plan: &Plan,
    production_start: Instant,
    period: Duration,
) -> Vec<Duration> {
    let begin = production_start.elapsed();
    let step = (plan.total_rate() / MAX_SAMPLES_PER_SECOND).ceil() as usize;
    let indexes = plan.due_within(begin)..=plan.due_within(begin + period);
    let mut upcoming = indexes.step_by(step).map(|index| plan.locate(index)).peekable();
    let (mut pending, mut latencies) = (Vec::new(), Vec::new());
    while upcoming.peek().is_some() || !pending.is_empty() {
        sleep(POLL_DELAY).await;
        let now = production_start.elapsed();
        assert!(now < begin + period + TIMEOUT, "{} sampled records were not stored within {TIMEOUT:?}", pending.len());
        pending.extend(std::iter::from_fn(|| upcoming.next_if(|(feed, seq)| plan.due(*feed, *seq) <= now)));
        let flows: Vec<String> = pending.iter().map(|(feed, _)| records::name(*feed)).collect();
        let positions = database.positions(&flows).await;
        let seen = production_start.elapsed();
        for (flow, position) in positions {
            let stored = pending.extract_if(.., |(feed, seq)| *feed == flow && *seq <= position);
            latencies.extend(stored.map(|(feed, seq)| seen - plan.due(feed, seq)));
        }
    }
    latencies.sort();
    latencies
}
