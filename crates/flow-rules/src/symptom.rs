//! Symptoms of a flow that receives messages but stores nothing useful from them.

use std::time::Duration;

use tenure_document::flow::{Reason, reason::Code};

/// How long a flow's sink or feed may make no progress before the flow reports a problem.
pub const STALL_REPORT_DELAY: Duration = Duration::from_secs(10);

/// Maximum number of records at the start of a feed that may be a greeting or an error message rather than data.
pub const MAX_GREETING_RECORDS: u64 = 3;
/// Number of bad messages that triggers an immediate warning for a flow that has not had a good record yet.
const IMMEDIATE_NOTICE_COUNT: u64 = 100;
/// Minimum number of consecutive bad records that triggers a warning for a flow that has had good records. Fewer are
/// tolerated, because many feeds include occasional status messages.
const MIN_CONSECUTIVE_BAD_RECORDS: u64 = 10;

/// The kind of problem with a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SymptomKind {
    /// The record was stored, but has no position.
    NoPosition,
    /// The record was stored, but every field that maps to a column was `null` or missing.
    NullRow,
    /// The message has no array at the codec's `each` pointer.
    NoArray,
    /// A later step of `each`, or a table's own `each`, has found nothing, but another field has similar records.
    RenamedArray,
    /// The record was filtered out by `where`.
    Filtered,
}

/// A summary of the bad messages since the last good record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Symptom {
    /// The problem with the messages.
    pub kind: SymptomKind,
    /// The number of messages that had this problem.
    pub count: u64,
    /// The beginning of a recent message that had this problem.
    pub sample: String,
    /// Whether the flow had a good record before the bad messages began.
    pub follows_good_records: bool,
}

impl Symptom {
    /// Returns a warning about this symptom, or `None` if it is too early to warn. `lasted` is how long the symptom has
    /// persisted.
    ///
    /// A polled API and a stream have different thresholds for warning. An API responds to each request with data or an
    /// error, whereas a healthy stream may send only heartbeats for hours.
    pub fn notice(&self, lasted: Duration, is_polled: bool) -> Option<Reason> {
        let Symptom { kind, count, follows_good_records, .. } = self;
        let (is_long, is_many) = (lasted >= STALL_REPORT_DELAY, *count >= IMMEDIATE_NOTICE_COUNT);
        let is_due = match (kind, follows_good_records) {
            (SymptomKind::Filtered, false) => is_many || is_long && is_polled,
            (SymptomKind::Filtered, true) => false,
            (_, false) => is_many || is_long,
            (SymptomKind::NoArray, true) => is_long && is_polled,
            (SymptomKind::RenamedArray, true) => is_long && (is_polled || *count >= MIN_CONSECUTIVE_BAD_RECORDS),
            (SymptomKind::NoPosition | SymptomKind::NullRow, true) => {
                is_long && *count >= if is_polled { 2 } else { MIN_CONSECUTIVE_BAD_RECORDS }
            }
        };
        is_due.then(|| self.warning())
    }

    /// Returns the warning about this symptom, even if it is not due yet.
    pub(super) fn warning(&self) -> Reason {
        let (kind, what) = match self.kind {
            SymptomKind::NoPosition => (
                Code::NoPosition,
                "records have no value at the codec's `position`, so each reconnect can store them again",
            ),
            SymptomKind::NullRow => {
                (Code::NullRows, "records have no value for any column; check the columns' pointers")
            }
            SymptomKind::NoArray => {
                (Code::NoArray, "messages have no array at the codec's `each`, so nothing is stored")
            }
            SymptomKind::RenamedArray => (
                Code::NoArray,
                "messages lack the field of an `each` step, and have similar records in another field, which are not \
                 stored; check whether the upstream has renamed the field",
            ),
            SymptomKind::Filtered => (
                Code::AllFiltered,
                "the codec has filtered out every record since the flow last started or moved; check `where` and any \
                 `prefix`",
            ),
        };
        Reason::new(kind, format!("{what}; the upstream sent: {}", self.sample))
    }
}

#[cfg(test)]
mod tests {
    use super::{SymptomKind::*, *};

    fn is_due(kind: SymptomKind, count: u64, follows_good_records: bool, seconds: u64, is_polled: bool) -> bool {
        let symptom = Symptom { kind, count, sample: "token_revoked".to_owned(), follows_good_records };
        let notice = symptom.notice(Duration::from_secs(seconds), is_polled);
        notice.inspect(|notice| assert!(notice.detail.ends_with("token_revoked"))).is_some()
    }

    #[test]
    fn a_flow_that_receives_only_unusable_messages_gets_a_warning_after_ten_seconds() {
        for kind in [NoPosition, NullRow, NoArray, RenamedArray] {
            assert!(!is_due(kind, 3, false, 9, false), "a greeting");
            assert!(is_due(kind, 1, false, 10, false) && is_due(kind, 100, false, 0, false));
        }
        assert!(is_due(Filtered, 100, false, 0, false) && is_due(Filtered, 2, false, 10, true));
    }

    #[test]
    fn a_stream_gets_a_warning_when_its_records_keep_arriving_in_another_field() {
        assert!(!is_due(RenamedArray, 9, true, 500, false) && !is_due(RenamedArray, 500, true, 9, false));
        assert!(is_due(RenamedArray, 10, true, 10, false) && is_due(RenamedArray, 1, true, 10, true));
    }

    #[test]
    fn a_polling_flow_gets_a_warning_when_responses_stop_containing_usable_records() {
        assert!(!is_due(NoArray, 500, true, 500, false) && !is_due(Filtered, 500, true, 500, false));
        assert!(is_due(NoArray, 1, true, 10, true) && is_due(NullRow, 2, true, 10, true));
        assert!(!is_due(NoPosition, 9, true, 500, false) && is_due(NoPosition, 10, true, 10, false));
    }
}
