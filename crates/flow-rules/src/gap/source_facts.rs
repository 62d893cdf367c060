//! Decides a gap from the way in which its source works, if the positions around the gap prove nothing.

use std::time::Duration;

use tenure_document::flow::{
    Document,
    guarantees::sends_position,
    reason::{Cause, Code},
};

use super::{Gap, GapKind, GapRecords, ResumeEvidence, evidence::distance, reasons};

/// How a flow's source delivers its records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SourceFacts {
    /// The upstream sends records whether or not a node reads them. That includes an MQTT broker with a session, which
    /// drops messages without notice if its queue is full.
    #[default]
    Broadcasts,
    /// The flow requests the records after its position on each connection.
    Resumes,
    /// The flow sends a request at this interval.
    Polls(Duration),
    /// Senders post the records, and get an error unless those are stored.
    Receives,
}

impl SourceFacts {
    /// Describes the source of a flow.
    pub fn of(document: &Document) -> SourceFacts {
        let source = document.source.capabilities();
        match source.poll_interval {
            Some(interval) => SourceFacts::Polls(interval),
            None if source.is_pushed => SourceFacts::Receives,
            None if sends_position(document) => SourceFacts::Resumes,
            None => SourceFacts::Broadcasts,
        }
    }

    /// Returns the verdict for a gap that has ended.
    pub(super) fn judge(self, gap: &Gap, evidence: &ResumeEvidence) -> GapRecords {
        // Senders give up on a flow that is stopped, and a silence or a seek is not a pause in reading.
        let is_interruption =
            gap.kind != GapKind::Stopped && ![Code::Quiet.as_str(), reasons::SEEK].contains(&gap.reason.as_str());
        let length = gap.ended_at.map(|end| Duration::from_millis(end.abs_diff(gap.started_at)));
        let is_from_start = gap.position_before.is_none()
            && evidence.positions.first().is_some_and(|first| matches!(distance("0", first), Some(0 | 1)));
        match self {
            SourceFacts::Resumes if is_from_start && gap.key.seq == 0 => GapRecords::Replayed,
            // A lost holder cannot report its last commit, so the database may have lost acknowledged records with it.
            SourceFacts::Receives if is_interruption && gap.reason != Cause::HolderGone.as_str() => {
                GapRecords::Replayed
            }
            // No request was left out.
            SourceFacts::Polls(interval) if is_interruption && length.is_some_and(|it| it <= interval) => {
                GapRecords::Delayed
            }
            SourceFacts::Broadcasts | SourceFacts::Resumes | SourceFacts::Polls(_) | SourceFacts::Receives => {
                GapRecords::Unknown
            }
        }
    }
}
