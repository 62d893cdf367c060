//! A time in the past, which may be before this node's clock started.

use std::{num::NonZeroU64, time::Duration};

use tenure_document::moment::Moment;

/// The value that represents `Moment(0)`.
const CLOCK_START: u64 = 1 << 62;

/// A point in time that, unlike a [`Moment`], may be earlier than the start of the machine's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PastMoment(NonZeroU64);

impl PastMoment {
    /// Returns the time that is `age` before `now`.
    pub fn before(now: Moment, age: Duration) -> PastMoment {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        PastMoment(NonZeroU64::new(now.0.saturating_add(CLOCK_START).saturating_sub(age)).unwrap_or(NonZeroU64::MIN))
    }

    /// Returns the time elapsed until `now`, or zero if `now` is earlier.
    pub fn age(self, now: Moment) -> Duration {
        Duration::from_millis(now.0.saturating_add(CLOCK_START).saturating_sub(self.0.get()))
    }
}

impl From<Moment> for PastMoment {
    fn from(moment: Moment) -> PastMoment {
        PastMoment::before(moment, Duration::ZERO)
    }
}
