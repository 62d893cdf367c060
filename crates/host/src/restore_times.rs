//! The times with which a restored store stays ahead of the store that it replaces.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_control::session::Timing as SessionTiming;

/// Returns the wall clock time in Unix seconds, for use as a cluster's lineage. The lineage is the first component of
/// every fencing token. After a restore, the store also uses this time to start its revisions and IDs above all earlier
/// ones.
///
/// These numbers must increase even when the store is restored from a backup. A counter would not work, because the
/// restore would roll it back.
pub(crate) fn clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |t| t.as_secs())
}

/// Returns the time after which every node considers an unrenewed session expired. Includes a margin for clocks that
/// run at different rates.
pub(crate) fn longest_session(timing: &SessionTiming) -> Duration {
    timing.ttl * 1000 / (1000 - timing.rate_error_permille)
}
