//! Converts monotonic time to wall-clock time, for display only. No decision depends on it, because wall clocks differ
//! between machines and can be changed.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_core::moment::Moment;

/// Maps a monotonic `Moment` to wall-clock time.
#[derive(Clone, Copy, Debug)]
pub struct Calendar {
    now: Moment,
    unix_ms: u64,
}

impl Calendar {
    /// Creates a mapping in which `now` corresponds to the current system time.
    pub fn new(now: Moment) -> Calendar {
        let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
        Calendar { now, unix_ms }
    }

    /// Returns the wall-clock time of `at`, in milliseconds since the Unix epoch.
    pub fn unix_ms(&self, at: Moment) -> u64 {
        self.unix_ms.saturating_sub(self.now.since(at).as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_a_second_ago_was_a_second_ago() {
        let calendar = Calendar::new(Moment(5000));
        assert_eq!(calendar.unix_ms(Moment(5000)) - calendar.unix_ms(Moment(4000)), 1000);
        assert!(calendar.unix_ms(Moment(5000)) > 1_700_000_000_000);
    }
}
