//! Time and randomness. Both are passed into this crate as values, which keeps it deterministic.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

/// A point on one process's monotonic clock, in milliseconds since an arbitrary start. Moments from different processes
/// cannot be compared. The runtime reads the boot-time clock, which keeps counting while the machine is suspended,
/// because a holder must never underestimate elapsed time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Moment(pub u64);

impl Moment {
    /// Returns the moment `span` later than this one.
    #[must_use]
    pub fn after(self, span: Duration) -> Moment {
        Moment(self.0.saturating_add(span.as_millis() as u64))
    }

    /// Returns the moment `span` earlier than this one, saturating at the start of the clock.
    #[must_use]
    pub fn before(self, span: Duration) -> Moment {
        Moment(self.0.saturating_sub(span.as_millis() as u64))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}s", self.0 / 1000, self.0 % 1000)
    }
}

/// A seeded random number generator. Each use gets its own fork of the generator, so that drawing more numbers in one
/// place never changes the sequence in another. The algorithm is SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed produces the same sequence on every machine.
    pub fn from_seed(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns an independent generator for one purpose. Forking does not advance the parent.
    #[must_use]
    pub fn fork(&self, purpose: &str) -> Rng {
        Rng(purpose.bytes().fold(self.0, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3)))
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        if n == 0 { 0 } else { self.next_u64() % n }
    }

    /// Returns a random duration from zero to `span` inclusive ("full jitter").
    pub fn jitter(&mut self, span: Duration) -> Duration {
        Duration::from_millis(self.below(span.as_millis() as u64 + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forking_an_rng_does_not_change_the_sequence_of_the_parent() {
        let mut plain = Rng::from_seed(7);
        let mut forked = Rng::from_seed(7);
        let mut other = forked.fork("backoff");
        assert_ne!(other.next_u64(), plain.clone().next_u64());
        assert_eq!(plain.next_u64(), forked.next_u64());
    }

    #[test]
    fn jitter_stays_within_its_span() {
        let mut rng = Rng::from_seed(1);
        let span = Duration::from_millis(10);
        assert!((0..1000).all(|_| rng.jitter(span) <= span));
        assert_eq!(rng.jitter(Duration::ZERO), Duration::ZERO);
    }
}
