//! A store watch that is reopened automatically when it ends or stalls.

use std::{sync::Arc, time::Duration};

use tenure_connector::world::World;
use tenure_control::{
    cluster_state::Fact,
    mirror::WatchEvent,
    session::{STALL_TIMEOUT, StallDetector},
};
use tenure_document::id::Revision;
use tenure_store::{Change, Key, Store, Watch};
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::inbox::last_complete_revision;
use crate::{
    read_model::ReadModel,
    records::{core_revision, decode_watch::watch_event},
};

/// Delay before reopening a watch that has ended or could not be opened.
const REOPEN_DELAY: Duration = Duration::from_millis(200);
/// How often to check whether an idle watch has stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A store watch that is reopened when it ends or stalls. Dropping this value closes the watch.
pub struct Watcher {
    what: &'static str,
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    prefixes: Vec<Key>,
    /// The latest revision that the node knows to be committed.
    committed: watch::Receiver<Revision>,
    watch: Option<Box<dyn Watch>>,
    seen: Option<tenure_store::Revision>,
    stall_detector: StallDetector,
}

impl Watcher {
    /// Creates a watcher for the given key prefixes. `what` names the watch in the log.
    ///
    /// `committed` is the store's latest committed revision, which the node learns when it renews its lease. If the
    /// watch stays behind this revision for too long, it is considered stalled and is reopened.
    pub fn new(
        what: &'static str,
        world: Arc<dyn World>,
        store: Arc<dyn Store>,
        prefixes: Vec<Key>,
        committed: watch::Receiver<Revision>,
    ) -> Watcher {
        Watcher {
            what,
            world,
            store,
            prefixes,
            committed,
            watch: None,
            seen: None,
            stall_detector: StallDetector::default(),
        }
    }

    /// Returns the next batch of changes. A reopened watch either resumes where the previous one stopped, or starts
    /// with a full listing.
    pub async fn next(&mut self) -> Vec<Change> {
        loop {
            if let Some(batch) = self.listen().await {
                self.stall_detector.on_activity(self.world.now());
                self.seen = batch.iter().fold(self.seen, last_complete_revision);
                if let Some(at) = self.seen {
                    self.stall_detector.on_revision(core_revision(at));
                }
                return batch;
            }
        }
    }

    /// Applies watch events to the read model, which is this server's in-memory view of the cluster. Also forwards each
    /// event to the coordinator task. Runs until the process exits.
    pub async fn keep_current(
        mut self,
        read_model: ReadModel,
        coordinator: mpsc::UnboundedSender<Vec<WatchEvent<Fact>>>,
    ) {
        loop {
            let events: Vec<WatchEvent<Fact>> = self.next().await.into_iter().filter_map(watch_event).collect();
            // The send fails if this server runs no coordinator task, which is harmless.
            drop(coordinator.send(events.clone()));
            read_model.watched(self.world.now(), events);
        }
    }

    /// Waits briefly for the next batch of changes, and returns `None` if none arrives.
    async fn listen(&mut self) -> Option<Vec<Change>> {
        let Some(watch) = &mut self.watch else {
            match self.store.watch(self.prefixes.clone(), self.seen).await {
                Ok(watch) => self.watch = Some(watch),
                Err(_) => self.world.sleep(REOPEN_DELAY).await,
            }
            return None;
        };
        match self.world.timeout(STALL_CHECK_INTERVAL, watch.next()).await {
            Some(Some(batch)) => return Some(batch),
            Some(None) => {
                self.watch = None;
                self.world.sleep(REOPEN_DELAY).await;
            }
            None => self.reopen_if_stalled(),
        }
        None
    }

    fn reopen_if_stalled(&mut self) {
        let now = self.world.now();
        // When the store is slow, commits take longer to reach the server that this watch reads from. Allow extra time
        // before treating the watch as stalled.
        let allowance = self.store.scale_timeout(STALL_TIMEOUT).saturating_sub(STALL_TIMEOUT);
        self.stall_detector.expect(now.after(allowance), *self.committed.borrow());
        if self.stall_detector.must_reopen(now) {
            warn!("the watch on {} has fallen behind the store; reopening it", self.what);
            self.watch = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_store::{Committed, Txn, memory::Memory};
    use tokio::{runtime::Handle, time::timeout};

    use super::{super::tokio_world::TokioWorld, *};

    async fn put(store: &Memory, key: &str) -> Revision {
        match store.commit(Txn::new().put(key, *b"x")).await {
            Committed::Done(at) => core_revision(at),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_watch_is_reopened_if_it_misses_a_commit() {
        let store = Arc::new(Memory::new());
        let (known, knows) = watch::channel(put(&store, "a/1").await);
        let world = Arc::new(TokioWorld::on(Handle::current()));
        let mut watcher =
            Watcher::new("the test", world, Arc::clone(&store) as Arc<dyn Store>, vec!["a/".into()], knows);
        let list = watcher.next().await;
        assert!(matches!(list.first(), Some(Change::Begin)), "{list:?}");

        store.stall_watches();
        let committed = put(&store, "a/2").await;
        // The watcher does not know of the new commit yet, so it has no reason to reopen the watch.
        assert!(timeout(STALL_TIMEOUT * 2, watcher.next()).await.is_err());
        known.send_replace(committed);
        let received =
            timeout(STALL_TIMEOUT * 30, watcher.next()).await.expect("the reopened watch delivers the change");
        assert!(matches!(received.first(), Some(Change::Put(entry)) if entry.key == "a/2".into()), "{received:?}");
    }
}
