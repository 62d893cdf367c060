//! What a backlog remembers about a stretch whose reader was adopted, until a writer has compared it with the sink.

use tenure_core::flow::continuity::{Coverage, Delivery};

use super::{node::HeldBacklog, stored::StretchKey};

/// Describes the entries that a warm reader had kept when it was adopted.
pub(crate) struct Takeover {
    /// The stretch that has the entries.
    pub(crate) key: StretchKey,
    pub(crate) coverage: Coverage,
    /// Whether all entries come from one connection, which is still open, and none was dropped for lack of memory.
    pub(crate) is_unbroken: bool,
    /// Whether older entries were discarded because of the standby's window.
    pub(crate) has_trimmed: bool,
    /// Receives the result of the comparison. It is called exactly once.
    pub(crate) report: Box<dyn FnOnce(Option<Delivery>) + Send>,
}

impl HeldBacklog {
    /// Notes that a stretch has just received the entries of an adopted reader.
    pub(crate) fn note_takeover(&self, takeover: Takeover) {
        (takeover.report)(None);
    }
}
