//! The only place that reads the monotonic clock.

use rustix::time::{ClockId, clock_gettime};
use tenure_document::moment::Moment;

/// Reads the machine's boot-time clock. Unlike `Instant`, it keeps running while the machine is suspended, so a node
/// that wakes up does not assume that its session is still valid.
pub fn now() -> Moment {
    let time = clock_gettime(ClockId::Boottime);
    Moment(time.tv_sec as u64 * 1000 + time.tv_nsec as u64 / 1_000_000)
}
