//! Exponential backoff. The caller does the waiting and adds any jitter, so that the simulators control time and
//! randomness. This is a separate crate because `flow-rules` and the store engines must not depend on each other.

use std::time::Duration;

/// Returns the delay before a retry: `initial`, doubled for each of the earlier `retries`, and at most `max`.
pub fn delay(initial: Duration, max: Duration, retries: u32) -> Duration {
    initial.saturating_mul(2_u32.saturating_pow(retries)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum_and_never_overflows() {
        let millis = |retries| delay(Duration::from_millis(50), Duration::from_millis(300), retries).as_millis();
        assert_eq!([0, 1, 2, 3, 32, u32::MAX].map(millis), [50, 100, 200, 300, 300, 300]);
        assert_eq!(delay(Duration::MAX, Duration::MAX, 1), Duration::MAX);
        assert_eq!(delay(Duration::from_secs(1), Duration::ZERO, 0), Duration::ZERO);
    }
}
