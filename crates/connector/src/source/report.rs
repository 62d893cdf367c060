//! What a source reports besides its data.

use std::sync::atomic::Ordering;

use tenure_document::flow::reason::Code;

use crate::gauge::Gauge;

/// The kind of a source's problem, with its detail, or with `None` if the problem has ended.
pub type ProblemChange = (Code, Option<Box<str>>);

/// What a source has observed since its previous report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SourceReport {
    /// The number of messages that the source dropped on purpose, instead of passing them to the codec.
    pub filtered: u64,
    /// The total size of those messages, in bytes.
    pub filtered_bytes: u64,
    /// The latest change to one of the source's problems. Only a source whose reports are never merged may have several
    /// kinds of problem.
    pub problem: Option<ProblemChange>,
}

impl SourceReport {
    /// Adds a later report to this one.
    pub fn merge(&mut self, later: SourceReport) {
        self.filtered += later.filtered;
        self.filtered_bytes += later.filtered_bytes;
        self.problem = later.problem.or(self.problem.take());
    }

    /// Adds the report to the flow's counters.
    pub fn add_to(self, gauge: &Gauge) {
        if self.filtered > 0 {
            gauge.filtered.fetch_add(self.filtered, Ordering::Relaxed);
            gauge.bytes.fetch_add(self.filtered_bytes, Ordering::Relaxed);
        }
        if let Some((kind, detail)) = self.problem {
            gauge.set_problem(kind, detail.as_deref());
        }
    }
}
