//! The cache of OAuth 2.0 access tokens. Callers with the same credentials share a token, and at most one request for
//! it is in progress.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tenure_document::flow::Reason;
use tokio::time::Instant;

/// Maximum number of tokens that a client keeps.
const MAX_CACHED_TOKENS: usize = 65_536;
/// Maximum time by which a token is renewed ahead of its expiry. A short-lived token is renewed after three quarters
/// of its lifetime.
const MAX_RENEWAL_MARGIN: Duration = Duration::from_secs(60);
/// Minimum time between two requests for the same token, unless the upstream rejects the token. This is also the delay
/// after the first failure, which doubles with each further failure.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum delay after a failed request, unless the endpoint asks for a longer one.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Minimum time between two replacements of a rejected token. Without it, one flow that the upstream always rejects
/// would keep replacing the token of all others.
const MIN_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(5);
/// After a server that may accept each token only once has rejected a reused token, no token is kept for this long.
const SINGLE_USE_PERIOD: Duration = Duration::from_secs(60);

/// A digest of everything that determines a token request.
pub(super) type TokenKey = [u8; 32];

/// A token that an endpoint has issued.
pub struct IssuedToken {
    /// The access token.
    pub value: Arc<str>,
    /// How long the token is valid.
    pub lifetime: Duration,
}

/// A failed token request.
pub(super) struct TokenError {
    pub(super) reason: Reason,
    /// The delay that the endpoint asked for, or zero.
    pub(super) retry_after: Duration,
}

#[derive(Default)]
pub(super) struct TokenCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// The flow that holds an entry's lock may send the request. The others wait for its outcome.
    by_key: HashMap<TokenKey, Arc<tokio::sync::Mutex<Entry>>>,
    /// The number of entries at which unused entries are next removed.
    sweep_at: usize,
}

#[derive(Default)]
struct Entry {
    token: Option<CachedToken>,
    /// The outcome of the latest request, if it failed.
    failure: Option<Failure>,
    /// When a token was last discarded because the upstream rejected it.
    replaced_at: Option<Instant>,
    /// Until when each request needs a token of its own.
    single_use_until: Option<Instant>,
}

struct CachedToken {
    value: Arc<str>,
    renew_at: Instant,
    expires_at: Instant,
}

struct Failure {
    reason: Reason,
    /// The number of consecutive failures before this one.
    retries: u32,
    retry_at: Instant,
}

impl TokenCache {
    /// Returns the token for `key`, and runs `request` if a new one is needed. `rejected` is a token to which the
    /// upstream has responded with 401. That token is returned again if it cannot be replaced yet.
    pub(super) async fn get(
        &self,
        key: TokenKey,
        rejected: Option<&str>,
        request: impl Future<Output = Result<IssuedToken, TokenError>>,
    ) -> Result<Arc<str>, Reason> {
        let entry = self.0.lock().entry(key);
        let mut entry = entry.lock().await;
        let now = Instant::now();
        let may_replace = entry.replaced_at.is_none_or(|at| now >= at + MIN_REPLACEMENT_INTERVAL);
        if entry.token.take_if(|token| may_replace && rejected == Some(&*token.value)).is_some() {
            entry.replaced_at = Some(now);
        }
        if let Some(token) = entry.token.as_ref().filter(|token| now < token.renew_at) {
            return Ok(Arc::clone(&token.value));
        }
        let outcome = match entry.failure.as_ref().filter(|failure| now < failure.retry_at) {
            Some(failure) => Err(failure.reason.clone()),
            None => entry.record(now, request.await),
        };
        // A token that could not be renewed is still good until it expires.
        let current = entry.token.as_ref().filter(|token| Instant::now() < token.expires_at);
        outcome.or_else(|reason| current.map(|token| Arc::clone(&token.value)).ok_or(reason))
    }

    /// Returns the token for `key`, unless it is due for renewal.
    pub(super) async fn current(&self, key: TokenKey) -> Option<Arc<str>> {
        let entry = self.0.lock().entry(key);
        let entry = entry.lock().await;
        entry.token.as_ref().filter(|token| Instant::now() < token.renew_at).map(|token| Arc::clone(&token.value))
    }

    /// Keeps a token that the caller requested at `sent_at`, unless tokens are currently used only once.
    pub(super) async fn keep(&self, key: TokenKey, sent_at: Instant, token: IssuedToken) {
        let entry = self.0.lock().entry(key);
        let mut entry = entry.lock().await;
        if entry.single_use_until.is_none_or(|until| sent_at >= until) {
            let _same_token = entry.record(sent_at, Ok(token));
        }
    }

    /// Drops the token because its reuse got status 401, and keeps no other for [`SINGLE_USE_PERIOD`].
    pub(super) async fn stop_reusing(&self, key: TokenKey) {
        let entry = self.0.lock().entry(key);
        let mut entry = entry.lock().await;
        (entry.token, entry.single_use_until) = (None, Some(Instant::now() + SINGLE_USE_PERIOD));
    }
}

impl Entry {
    /// Records the outcome of a request that was sent at `sent_at`.
    fn record(&mut self, sent_at: Instant, outcome: Result<IssuedToken, TokenError>) -> Result<Arc<str>, Reason> {
        let (now, earlier) = (Instant::now(), self.failure.take());
        match outcome {
            Ok(IssuedToken { value, lifetime }) => {
                let expires_at = sent_at + lifetime;
                let renew_at = (expires_at - (lifetime / 4).min(MAX_RENEWAL_MARGIN)).max(now + MIN_REQUEST_INTERVAL);
                self.token = Some(CachedToken { value: Arc::clone(&value), renew_at, expires_at });
                Ok(value)
            }
            Err(TokenError { reason, retry_after }) => {
                let retries = earlier.map_or(0, |it| it.retries.saturating_add(1));
                let backoff = tenure_backoff::delay(MIN_REQUEST_INTERVAL, MAX_RETRY_DELAY, retries);
                self.failure =
                    Some(Failure { reason: reason.clone(), retries, retry_at: now + backoff.max(retry_after) });
                Err(reason)
            }
        }
    }

    /// True if the entry has a valid token, or a failure or a rejection that still has an effect.
    fn is_useful(&self, now: Instant) -> bool {
        self.token.as_ref().is_some_and(|token| now < token.expires_at.max(token.renew_at))
            || self.failure.as_ref().is_some_and(|failure| now < failure.retry_at + MAX_RETRY_DELAY)
            || self.single_use_until.is_some_and(|until| now < until)
    }
}

impl Entries {
    fn entry(&mut self, key: TokenKey) -> Arc<tokio::sync::Mutex<Entry>> {
        if self.by_key.len() >= self.sweep_at && !self.by_key.contains_key(&key) {
            self.sweep();
        }
        Arc::clone(self.by_key.entry(key).or_default())
    }

    /// Removes the expired entries. If the cache is still nearly full, removes arbitrary others that are not in use.
    fn sweep(&mut self) {
        let (now, mut room) = (Instant::now(), MAX_CACHED_TOKENS / 8 * 7);
        self.by_key.retain(|_, entry| {
            let is_in_use = Arc::strong_count(entry) > 1;
            let is_kept = is_in_use || room > 0 && entry.try_lock().is_ok_and(|entry| entry.is_useful(now));
            room = room.saturating_sub(usize::from(is_kept));
            is_kept
        });
        self.sweep_at = (self.by_key.len() * 2).min(MAX_CACHED_TOKENS);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use futures_util::future::join_all;
    use tenure_document::flow::reason::Code;
    use tokio::time::sleep;

    use super::*;

    /// A cache with an endpoint that issues the tokens `t1`, `t2` and so on.
    struct Fixture {
        cache: TokenCache,
        start: Instant,
        lifetime: u64,
        /// If set, requests fail with this `Retry-After`, in seconds.
        outage: Cell<Option<u64>>,
        /// The time of each request, in seconds.
        requests: RefCell<Vec<u64>>,
    }

    impl Fixture {
        fn new(lifetime: u64) -> Fixture {
            let (cache, start) = (TokenCache::default(), Instant::now());
            Fixture { cache, start, lifetime, outage: Cell::new(None), requests: RefCell::default() }
        }

        async fn get(&self, rejected: Option<&str>) -> String {
            let request = async {
                self.requests.borrow_mut().push(self.start.elapsed().as_secs());
                tokio::task::yield_now().await;
                if let Some(seconds) = self.outage.get() {
                    let reason = Reason::new(Code::SourceFailed, "down");
                    return Err(TokenError { reason, retry_after: Duration::from_secs(seconds) });
                }
                let value = format!("t{}", self.requests.borrow().len()).into();
                Ok(IssuedToken { value, lifetime: Duration::from_secs(self.lifetime) })
            };
            self.cache.get([0; 32], rejected, request).await.map_or_else(|it| it.detail, |it| it.to_string())
        }

        /// Asks for the token from ten flows at once, every second. Returns the outcome of each second.
        async fn run(&self, seconds: u64) -> Vec<String> {
            let mut outcomes = Vec::new();
            for _ in 0..seconds {
                let mut all = join_all((0..10).map(|_| self.get(None))).await;
                all.dedup();
                outcomes.push(all.join(" and "));
                sleep(Duration::from_secs(1)).await;
            }
            outcomes
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_renewed_once_shortly_before_it_expires() {
        for (lifetime, seconds, expected) in [(600, 1100, [0, 540, 1080]), (20, 40, [0, 15, 30]), (0, 3, [0, 1, 2])] {
            let fixture = Fixture::new(lifetime);
            fixture.run(seconds).await;
            assert_eq!(*fixture.requests.borrow(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_token_request_is_retried_with_exponential_backoff() {
        for (retry_after, expected) in [(0, &[0, 1, 3, 7, 15, 31, 63, 123, 183][..]), (90, &[0, 90, 180])] {
            let fixture = Fixture::new(600);
            fixture.outage.set(Some(retry_after));
            assert!(fixture.run(200).await.iter().all(|outcome| outcome == "down"));
            assert_eq!(*fixture.requests.borrow(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_that_cannot_be_renewed_is_used_until_it_expires() {
        let fixture = Fixture::new(20);
        fixture.get(None).await;
        fixture.outage.set(Some(0));
        assert_eq!(fixture.run(21).await[18..], ["t1", "t1", "down"]);
        fixture.outage.set(None);
        assert_eq!(fixture.run(2).await, ["down", "t5"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_token_is_replaced_only_once_for_all_flows_that_share_it() {
        let fixture = Fixture::new(600);
        assert_eq!(fixture.get(None).await, "t1");
        assert_eq!(join_all((0..3).map(|_| fixture.get(Some("t1")))).await, ["t2"; 3]);
        assert_eq!(fixture.get(Some("t2")).await, "t2");
        sleep(MIN_REPLACEMENT_INTERVAL).await;
        assert_eq!([fixture.get(Some("t1")).await, fixture.get(Some("t2")).await], ["t2", "t3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_token_is_kept_for_a_minute_after_a_reused_token_was_rejected() {
        let cache = TokenCache::default();
        let keep = async |value: &str| {
            let token = IssuedToken { value: value.into(), lifetime: Duration::from_secs(600) };
            cache.keep([0; 32], Instant::now(), token).await;
            cache.current([0; 32]).await
        };
        assert_eq!(keep("first").await.as_deref(), Some("first"));
        cache.stop_reusing([0; 32]).await;
        assert_eq!(keep("second").await, None);
        sleep(SINGLE_USE_PERIOD).await;
        assert_eq!(keep("third").await.as_deref(), Some("third"));
        sleep(Duration::from_secs(540)).await;
        assert_eq!(cache.current([0; 32]).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_cached_tokens_is_limited() {
        let cache = TokenCache::default();
        for number in 0..MAX_CACHED_TOKENS + 100 {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&(number as u64).to_le_bytes());
            let token = IssuedToken { value: "t".into(), lifetime: Duration::from_secs(600) };
            cache.get(key, None, async { Ok(token) }).await.unwrap();
        }
        let entries = cache.0.lock().by_key.len();
        assert!((MAX_CACHED_TOKENS / 2..=MAX_CACHED_TOKENS).contains(&entries), "{entries}");
    }
}
