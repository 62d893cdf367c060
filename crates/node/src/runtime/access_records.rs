//! Provides the API of a server or a worker with the records that decide which requests it accepts.

mod compat;

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_control::{
    cluster_state::{ClusterState, Fact},
    mirror::Mirror,
    store_entry::revocations::Revocations,
};
use tenure_store::{Key, Store};

use self::compat::TokenlessNodes;
use super::{calls, watcher::Watcher};
use crate::{
    backend::{BackendError, tokens::AccessBackend},
    records::{decode_watch::watch_event, keys},
};

/// A node's [`AccessBackend`].
pub(crate) struct AccessRecords {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    known: Mutex<(Mirror<ClusterState>, TokenlessNodes)>,
}

impl AccessRecords {
    /// Returns the key prefixes for the watcher of [`AccessRecords::follow`].
    pub(crate) fn prefixes(is_loopback: bool) -> Vec<Key> {
        [keys::REVOCATIONS].into_iter().chain(is_loopback.then_some(keys::NODES)).map(Into::into).collect()
    }

    /// Tracks the records in a task of `world`.
    pub(crate) fn follow(mut watcher: Watcher, world: Arc<dyn World>, store: Arc<dyn Store>) -> Arc<AccessRecords> {
        let records = Arc::new(AccessRecords { world, store, known: Mutex::default() });
        let followed = Arc::clone(&records);
        records.world.spawn(Box::pin(async move {
            loop {
                let changes = watcher.next().await;
                let (mirror, tokenless) = &mut *followed.known.lock();
                changes.into_iter().filter_map(watch_event).for_each(|event| mirror.apply(event));
                let nodes = mirror.latest().nodes.values().map(|node| (&*node.value.api, &*node.value.version));
                tokenless.observe(followed.world.now(), nodes);
            }
        }));
        records
    }
}

impl AccessBackend for AccessRecords {
    fn read_revocations(&self) -> BoxFuture<'_, Result<Revocations, BackendError>> {
        Box::pin(async move {
            let stored = calls::read(&*self.world, &*self.store, keys::REVOCATIONS.into()).await?;
            Ok(stored.map(|it| it.value).unwrap_or_default())
        })
    }

    fn last_known_revocations(&self) -> Option<Revocations> {
        let (mirror, _) = &*self.known.lock();
        let state = mirror.cluster_state()?;
        let is_readable = state.unreadable.iter().all(|record| record.absence != Fact::Revocations(None));
        is_readable.then(|| state.revocations.as_ref().map(|it| it.value.clone()).unwrap_or_default())
    }

    fn has_tokenless_nodes(&self, grace: Duration) -> Option<bool> {
        let (mirror, tokenless) = &*self.known.lock();
        mirror.at().map(|_| tokenless.are_present(self.world.now(), grace))
    }
}
