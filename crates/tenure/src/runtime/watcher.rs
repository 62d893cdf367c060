//! A watch that is kept open: opened again when it ends, and when it has stalled.

use std::{sync::Arc, time::Duration};

use tenure_connect::world::World;
use tenure_core::{
    cluster_state::Fact,
    id::Revision,
    mirror::WatchEvent,
    session::{STALLED_AFTER, StallDetector},
};
use tenure_store::{Change, Key, Store, Watch};
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::inbox::note;
use crate::{
    read_model::ReadModel,
    records::{core_revision, decode_watch::watch_event},
};

/// How long a watch that could not be opened, or has ended, waits before the next try.
const REOPEN_AFTER: Duration = Duration::from_millis(200);
/// How often it is asked whether a silent watch is stalled.
const DOUBT_EVERY: Duration = Duration::from_millis(250);

/// See the module's head. Dropping it ends the watch.
pub struct Watcher {
    what: &'static str,
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    prefixes: Vec<Key>,
    /// The latest revision that the node knows to be committed.
    committed: watch::Receiver<Revision>,
    watch: Option<Box<dyn Watch>>,
    seen: Option<tenure_store::Revision>,
    hearing: StallDetector,
}

impl Watcher {
    /// Listens to these prefixes; `what` names it in the log. `committed` is what the renewals of the
    /// node's session prove to be committed: a watch that does not reach it soon is stalled.
    pub fn new(
        what: &'static str,
        world: Arc<dyn World>,
        store: Arc<dyn Store>,
        prefixes: Vec<Key>,
        committed: watch::Receiver<Revision>,
    ) -> Watcher {
        Watcher { what, world, store, prefixes, committed, watch: None, seen: None, hearing: StallDetector::default() }
    }

    /// The next changes. A watch that was opened again goes on where the former one was, or begins
    /// with a list.
    pub async fn next(&mut self) -> Vec<Change> {
        loop {
            if let Some(batch) = self.listen().await {
                self.hearing.stirs(self.world.now());
                self.seen = batch.iter().fold(self.seen, note);
                if let Some(at) = self.seen {
                    self.hearing.heard(core_revision(at));
                }
                return batch;
            }
        }
    }

    /// Keeps the read model current for as long as the process lives, and tells the coordinator the same.
    pub async fn keep_current(
        mut self,
        read_model: ReadModel,
        coordinator: mpsc::UnboundedSender<Vec<WatchEvent<Fact>>>,
    ) {
        loop {
            let events: Vec<WatchEvent<Fact>> = self.next().await.into_iter().filter_map(watch_event).collect();
            // A server without a coordinator of its own has nobody to tell.
            drop(coordinator.send(events.clone()));
            read_model.watched(self.world.now(), events);
        }
    }

    /// None if nothing came for a while.
    async fn listen(&mut self) -> Option<Vec<Change>> {
        let Some(watch) = &mut self.watch else {
            match self.store.watch(self.prefixes.clone(), self.seen).await {
                Ok(watch) => self.watch = Some(watch),
                Err(_) => self.world.sleep(REOPEN_AFTER).await,
            }
            return None;
        };
        match self.world.within(DOUBT_EVERY, watch.next()).await {
            Some(Some(batch)) => return Some(batch),
            Some(None) => {
                self.watch = None;
                self.world.sleep(REOPEN_AFTER).await;
            }
            None => self.doubt(),
        }
        None
    }

    fn doubt(&mut self) {
        let now = self.world.now();
        // With a slow store, the server behind the watch learns of a commit later, so the wait starts later.
        let allowance = self.store.scale_timeout(STALLED_AFTER).saturating_sub(STALLED_AFTER);
        self.hearing.expect(now.after(allowance), *self.committed.borrow());
        if self.hearing.must_reopen(now) {
            warn!("the watch on {} is behind what the store has committed; opening it again", self.what);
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
    async fn a_stalled_watch_is_opened_again_once_something_is_known_to_be_committed() {
        let store = Arc::new(Memory::new());
        let (known, knows) = watch::channel(put(&store, "a/1").await);
        let world = Arc::new(TokioWorld::on(Handle::current()));
        let mut watcher =
            Watcher::new("the test", world, Arc::clone(&store) as Arc<dyn Store>, vec!["a/".into()], knows);
        let list = watcher.next().await;
        assert!(matches!(list.first(), Some(Change::Begin)), "{list:?}");

        store.stall_watches();
        let committed = put(&store, "a/2").await;
        // As far as anybody knows, nothing is missed.
        assert!(timeout(STALLED_AFTER * 2, watcher.next()).await.is_err());
        known.send_replace(committed);
        let heard = timeout(STALLED_AFTER * 30, watcher.next()).await.expect("it hears again");
        assert!(matches!(heard.first(), Some(Change::Put(entry)) if entry.key == "a/2".into()), "{heard:?}");
    }
}
