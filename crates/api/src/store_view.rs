//! A node's knowledge of the revoked API tokens.
//!
//! A node that is cut off from the store cannot know what was revoked meanwhile. It therefore accepts a token for a
//! change or for records only on the basis of a recent read. Requests share that read, and a node that receives none puts
//! no load on the store.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tenure_control::store_entry::revocations::Revocations;
use tenure_node::backend::tokens::AccessBackend;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

/// Maximum time between the start of a read and the arrival of a request that uses its result.
pub(crate) const MAX_REVOCATIONS_AGE: Duration = Duration::from_secs(1);
/// How long a failed read is retried. It is long enough for the store to elect a new leader.
const RETRY_PERIOD: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum wait for a read if the last known list will do. It is shorter than the timeout of a health check.
const MONITORING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long further such requests do not wait at all. The last known list follows the store as soon as it is back.
const OUTAGE_PERIOD: Duration = Duration::from_secs(10);

/// The store's records that decide which requests a node accepts. Clones share the same state.
#[derive(Clone, Default)]
pub struct StoreView(Arc<Shared>);

#[derive(Default)]
struct Shared {
    backend: OnceLock<Arc<dyn AccessBackend>>,
    /// The result of the last read, which is `None` if it has failed, and the time until which requests use it.
    last_read: Mutex<Option<(Option<Arc<Revocations>>, Instant)>>,
    /// When a request last fell back to the last known list.
    failed_at: parking_lot::Mutex<Option<Instant>>,
}

impl StoreView {
    /// Provides the records, once the node's store has started.
    pub fn connect(&self, backend: Arc<dyn AccessBackend>) {
        self.0.backend.get_or_init(|| backend);
    }

    /// Returns the current revocations, or `None` if the store does not confirm them.
    pub(crate) async fn revocations(&self) -> Option<Arc<Revocations>> {
        let (arrived, backend) = (Instant::now(), self.0.backend.get()?);
        let mut last_read = self.0.last_read.lock().await;
        if let Some((result, _)) = last_read.as_ref().filter(|(_, until)| arrived < *until) {
            return result.clone();
        }
        let began = Instant::now();
        let (result, since) = loop {
            let attempted = Instant::now();
            match backend.read_revocations().await {
                Ok(revocations) => break (Some(Arc::new(revocations)), attempted),
                Err(_) if began.elapsed() < RETRY_PERIOD => sleep(RETRY_DELAY).await,
                Err(_) => break (None, Instant::now()),
            }
        };
        *last_read = Some((result.clone(), since + MAX_REVOCATIONS_AGE));
        result
    }

    /// Like [`StoreView::revocations`], but falls back to the revocations as of the last contact with the store.
    pub(crate) async fn last_known_revocations(&self) -> Option<Arc<Revocations>> {
        let last_known = || self.0.backend.get()?.last_known_revocations().map(Arc::new);
        let is_down = self.0.failed_at.lock().is_some_and(|at| at.elapsed() < OUTAGE_PERIOD);
        if is_down && let Some(known) = last_known() {
            return Some(known);
        }
        let current = timeout(MONITORING_TIMEOUT, self.revocations()).await.ok().flatten();
        *self.0.failed_at.lock() = current.is_none().then(Instant::now);
        current.or_else(last_known)
    }

    pub(crate) fn has_tokenless_nodes(&self, grace: Duration) -> Option<bool> {
        self.0.backend.get()?.has_tokenless_nodes(grace)
    }
}

impl fmt::Debug for StoreView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreView").finish_non_exhaustive()
    }
}
