//! The counts of records and bytes over all flows of a node.

use std::sync::atomic::Ordering;

use tenure_connector::gauge::Gauge;

/// Totals over all pipelines that this node has run since it started.
#[derive(Clone, Copy, Default, Debug)]
pub struct Totals {
    /// Records committed to a sink.
    pub committed: u64,
    /// Bytes received.
    pub bytes: u64,
    /// Bad records that were rejected.
    pub rejected: u64,
    /// Records dropped as duplicates of records already stored.
    pub repeated: u64,
    /// Records that `where` filtered out.
    pub filtered: u64,
}

impl Totals {
    pub(super) fn add(&mut self, gauge: &Gauge) {
        self.committed += gauge.committed.load(Ordering::Relaxed);
        self.bytes += gauge.bytes.load(Ordering::Relaxed);
        self.rejected += gauge.rejected.load(Ordering::Relaxed);
        self.repeated += gauge.repeated.load(Ordering::Relaxed);
        self.filtered += gauge.filtered.load(Ordering::Relaxed);
    }
}
