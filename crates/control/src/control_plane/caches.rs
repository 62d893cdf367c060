//! Decides how long public keys are reused, and how often they are fetched.

use std::time::Duration;

use tenure_document::moment::Moment;

/// Maximum time for which fetched keys are used. A key that its issuer has withdrawn stops working after this time.
const MAX_KEYS_AGE: Duration = Duration::from_secs(300);
/// Minimum time between two fetches of a key set. Anyone can cause a fetch by sending a token with an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// The keys from one URL. `K` is the type of a key set, and `E` is the error of a fetch.
pub struct KeySetCache<K, E> {
    /// The most recent keys, and the time at which their fetch started.
    keys: Option<(K, Moment)>,
    /// The error of the most recent fetch that failed, and the time at which that fetch started.
    failure: Option<(E, Moment)>,
    next_fetch: Moment,
}

/// The next step for a request whose token the cached keys do not verify.
#[derive(PartialEq, Eq, Debug)]
pub enum KeySetStep<K, E> {
    /// A fetch has started since the request arrived, and this is its outcome.
    Use(Result<K, E>),
    /// Wait for this long, and then fetch the keys.
    FetchAfter(Duration),
}

impl<K, E> Default for KeySetCache<K, E> {
    fn default() -> Self {
        KeySetCache { keys: None, failure: None, next_fetch: Moment::default() }
    }
}

impl<K: Clone, E: Clone> KeySetCache<K, E> {
    /// Returns the keys, unless they are too old.
    pub fn current(&self, now: Moment) -> Option<K> {
        self.keys.as_ref().filter(|(_, at)| now.since(*at) < MAX_KEYS_AGE).map(|(keys, _)| keys.clone())
    }

    /// Decides how a request that arrived at `arrived` gets keys that are at least as recent as the request.
    ///
    /// The request waits for the next fetch instead of being rejected, because its token may be signed with a key that
    /// was published a moment ago, and a control plane does not retry after status 401.
    pub fn refresh(&self, now: Moment, arrived: Moment) -> KeySetStep<K, E> {
        match (&self.keys, &self.failure) {
            (Some((keys, at)), _) if *at >= arrived => KeySetStep::Use(Ok(keys.clone())),
            (_, Some((why, at))) if *at >= arrived => KeySetStep::Use(Err(why.clone())),
            (Some(_) | None, Some(_) | None) => KeySetStep::FetchAfter(self.next_fetch.since(now)),
        }
    }

    /// Records the start of a fetch. The fetch counts towards the rate limit even if it is cancelled.
    pub fn start_fetch(&mut self, now: Moment) {
        self.next_fetch = now.after(MIN_FETCH_INTERVAL);
    }

    /// Records the outcome of the fetch that started at `started`. A failure leaves the cached keys in use.
    pub fn record(&mut self, started: Moment, outcome: Result<K, E>) {
        match outcome {
            Ok(keys) => self.keys = Some((keys, started)),
            Err(why) => self.failure = Some((why, started)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(n: u64) -> Moment {
        Moment(n * 1000)
    }

    #[test]
    fn refreshes_of_the_cached_key_set_are_rate_limited() {
        let mut cache = KeySetCache::default();
        assert_eq!(cache.refresh(second(5), second(5)), KeySetStep::FetchAfter(Duration::ZERO));
        cache.start_fetch(second(5));
        cache.record(second(5), Ok("keys"));
        assert_eq!(cache.refresh(Moment(5200), second(4)), KeySetStep::Use(Ok("keys")));
        assert_eq!(cache.refresh(Moment(5200), Moment(5100)), KeySetStep::FetchAfter(Duration::from_millis(800)));
        cache.record(second(6), Err("down"));
        assert_eq!(cache.refresh(second(7), Moment(5100)), KeySetStep::Use(Err("down")));
        assert_eq!([cache.current(second(304)), cache.current(second(305))], [Some("keys"), None]);
    }
}
