//! A histogram of durations that many threads can update without a lock.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The inclusive upper bounds of the buckets, in milliseconds. The last bucket has no limit.
const BOUNDS_MS: [u64; 15] = [1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 30_000, u64::MAX];

/// Counts operations by how long they took, with a resolution of one millisecond.
#[derive(Debug, Default)]
pub struct Latencies {
    buckets: [AtomicU64; BOUNDS_MS.len()],
    total_ms: AtomicU64,
}

impl Latencies {
    /// Counts one operation.
    pub fn observe(&self, took: Duration) {
        let ms = took.as_millis() as u64;
        self.buckets[BOUNDS_MS.partition_point(|bound| *bound < ms)].fetch_add(1, Ordering::Relaxed);
        self.total_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Returns the total duration of all operations.
    pub fn total(&self) -> Duration {
        Duration::from_millis(self.total_ms.load(Ordering::Relaxed))
    }

    /// Returns each bucket's upper bound in seconds, and the number of operations in that bucket alone.
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let seconds = |ms: u64| if ms == u64::MAX { f64::INFINITY } else { ms as f64 / 1000.0 };
        BOUNDS_MS
            .into_iter()
            .zip(&self.buckets)
            .map(|(ms, count)| (seconds(ms), count.load(Ordering::Relaxed)))
            .collect()
    }
}
