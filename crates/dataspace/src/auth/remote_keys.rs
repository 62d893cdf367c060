//! Fetches and caches the key set at a URL.

use std::sync::Arc;

use axum::http::Request;
use parking_lot::{Mutex, MutexGuard};
use tenure_control::control_plane::caches::{KeySetCache, KeySetStep};
use tenure_document::moment::Moment;

use crate::{
    client::{BoundedClient, with_json},
    jwt::KeySet,
};

pub(super) struct RemoteKeys {
    url: String,
    client: BoundedClient,
    cache: Mutex<KeySetCache<Arc<KeySet>, String>>,
    /// Held during a fetch, so that concurrent requests share it. Requests that the cached keys verify do not wait.
    fetch_lock: tokio::sync::Mutex<()>,
}

impl RemoteKeys {
    pub(super) fn new(url: &str, client: BoundedClient) -> RemoteKeys {
        RemoteKeys { url: url.to_owned(), client, cache: Mutex::default(), fetch_lock: Default::default() }
    }

    pub(super) fn cached(&self, now: Moment) -> Option<Arc<KeySet>> {
        self.cache().current(now)
    }

    /// Returns keys that were fetched no earlier than this call.
    pub(super) async fn refreshed(&self, now: impl Fn() -> Moment) -> Result<Arc<KeySet>, String> {
        let arrived = now();
        let _fetching = self.fetch_lock.lock().await;
        let step = self.cache().refresh(now(), arrived);
        match step {
            KeySetStep::Use(outcome) => return outcome,
            KeySetStep::FetchAfter(delay) => tokio::time::sleep(delay).await,
        }
        let started = now();
        self.cache().start_fetch(started);
        let outcome = self.fetch().await;
        self.cache().record(started, outcome.clone());
        outcome
    }

    async fn fetch(&self) -> Result<Arc<KeySet>, String> {
        let request = with_json(Request::get(&self.url), None)?;
        KeySet::parse(&self.client.document(request).await?).map(Arc::new)
    }

    fn cache(&self) -> MutexGuard<'_, KeySetCache<Arc<KeySet>, String>> {
        self.cache.lock()
    }
}
