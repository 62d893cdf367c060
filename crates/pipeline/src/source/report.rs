//! What a source reports besides its data.

use std::sync::atomic::Ordering;

use crate::gauge::Gauge;

/// What a source has observed since its previous report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SourceReport {
    /// The number of messages that the source dropped on purpose, instead of passing them to the codec.
    pub filtered: u64,
    /// The total size of those messages, in bytes.
    pub filtered_bytes: u64,
    /// The change to the source's notice.
    pub notice: SourceNotice,
}

/// A change to the notice with which a source warns that the flow does not store all of its feed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum SourceNotice {
    /// The current notice stays, if there is one.
    #[default]
    Unchanged,
    /// The source has no notice.
    Cleared,
    /// The source has a notice with this detail.
    Raised(Box<str>),
}

impl SourceReport {
    /// Adds a later report to this one.
    pub(crate) fn merge(&mut self, later: SourceReport) {
        self.filtered += later.filtered;
        self.filtered_bytes += later.filtered_bytes;
        if later.notice != SourceNotice::Unchanged {
            self.notice = later.notice;
        }
    }

    pub(crate) fn add_to(self, gauge: &Gauge) {
        if self.filtered > 0 {
            gauge.filtered.fetch_add(self.filtered, Ordering::Relaxed);
            gauge.bytes.fetch_add(self.filtered_bytes, Ordering::Relaxed);
        }
        match self.notice {
            SourceNotice::Unchanged => (),
            SourceNotice::Cleared => gauge.set_source_notice(None),
            SourceNotice::Raised(detail) => gauge.set_source_notice(Some(detail)),
        }
    }
}
