//! Decides when a Kafka connection logs in again (KIP-368).
//!
//! A broker closes the connection at the first request after its session has expired, unless that request starts a
//! login. An idle connection therefore needs no timer: it renews its login before the next request.

use std::time::Duration;

/// Minimum time from the end of a login to the next one. Kafka refuses a second renewal within one second.
pub const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(1100);
/// Maximum time between two logins. It also keeps a faulty broker's number from overflowing a clock.
const MAX_RENEWAL_DELAY: Duration = Duration::from_secs(24 * 3600);

/// Returns how long after the start of a login it must be renewed, or `None` if the session does not expire.
///
/// A short-lived token is also replaced after three quarters of its lifetime, so the renewal gets a new token.
pub fn renewal_delay(session_lifetime_millis: i64) -> Option<Duration> {
    let lifetime = Duration::from_millis(session_lifetime_millis.try_into().ok().filter(|millis| *millis > 0)?);
    Some((lifetime / 4 * 3).min(MAX_RENEWAL_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_renewed_after_three_quarters_of_a_limited_session() {
        let expected = [None, None, Some(Duration::from_millis(7500)), Some(MAX_RENEWAL_DELAY)];
        assert_eq!([-1, 0, 10_000, i64::MAX].map(renewal_delay), expected);
    }
}
