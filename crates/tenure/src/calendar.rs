//! The time of day, for people. Nothing is decided by it: the clocks of machines differ, and somebody sets them.

use std::time::{SystemTime, UNIX_EPOCH};

use tenure_core::moment::Moment;

/// What time it was at each moment.
#[derive(Clone, Copy, Debug)]
pub struct Calendar {
    now: Moment,
    unix_ms: u64,
}

impl Calendar {
    /// The calendar of a clock that calls that moment now.
    pub fn new(now: Moment) -> Calendar {
        let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
        Calendar { now, unix_ms }
    }

    /// In milliseconds since 1970.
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
