//! A director's clocks.

use tenure_director_rules::MAX_DOWNTIME_PERIOD;
use tenure_document::moment::Moment;
use tenure_node::{calendar::Calendar, runtime::clock};

/// Returns the machine's clock plus a large offset. The offset prevents underflow when an age that another director
/// reported is subtracted from this time.
pub(crate) fn now() -> Moment {
    clock::now().after(MAX_DOWNTIME_PERIOD * 10)
}

/// Returns the wall-clock time in Unix milliseconds.
pub(crate) fn time_of_day() -> u64 {
    Calendar::new(Moment(0)).unix_ms(Moment(0))
}
