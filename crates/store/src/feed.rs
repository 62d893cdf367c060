//! Distributes changes in the store's state to many watches. All store engines use this module.
//!
//! An engine keeps a [`WatchHub`] under the same lock as its [`StoreState`]. The engine calls [`WatchHub::publish`]
//! after applying commands, [`WatchHub::open`] for every new watch, and [`WatchHub::tick`] a few times per second. None
//! of these calls waits for a watch's consumer. If a consumer falls too far behind, its watch is closed. The consumer
//! then opens a new watch from the last revision that it saw.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
};

use crate::{Change, Key, Revision, Watch, prefixes::Prefixes, state::StoreState};
use queue::{Queue, Reader, batch_by_revision, list};

mod queue;

pub use queue::{BATCH_WEIGHT, CHANGE_WEIGHT, MAX_QUEUE_WEIGHT};

/// Delivers changes to the open watches of one engine.
#[derive(Default)]
pub struct WatchHub {
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    index: PrefixIndex,
    published: Revision,
    last_subscription: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SubscriptionId(u64);

/// The sending end of one watch, kept by the `WatchHub`. Dropping it closes the watch.
struct Subscription {
    queue: Weak<Queue>,
    prefixes: Prefixes,
    /// The revision up to which all changes have been queued for this watch.
    delivered: Revision,
    stalled: bool,
}

/// An index from key prefixes to watches. Finding the watches for a key costs one lookup per distinct prefix length,
/// rather than one per watch.
#[derive(Default)]
struct PrefixIndex {
    by_prefix: HashMap<Key, Vec<SubscriptionId>>,
    lengths: BTreeMap<usize, usize>,
}

impl WatchHub {
    /// Creates a `WatchHub` with no watches.
    pub fn new() -> WatchHub {
        WatchHub::default()
    }

    /// Delivers all changes since the last call. Closes every watch if those changes are no longer in the history, for
    /// example because a snapshot was installed.
    pub fn publish(&mut self, state: &StoreState) {
        let since = std::mem::replace(&mut self.published, state.revision());
        if since == self.published || self.subscriptions.is_empty() {
            return;
        }
        match state.changes_since(since, &Prefixes::all()) {
            Some(changes) => self.feed(changes),
            None => self.close_all(),
        }
    }

    /// Opens a watch that starts with the changes after revision `from`. If `from` is `None` or is not in the change
    /// history, the watch starts with a full listing instead.
    ///
    /// `state` must include `from` and every acknowledged commit. A store engine whose copy of the state can lag must
    /// therefore catch up before calling this.
    pub fn open(&mut self, state: &StoreState, prefixes: Vec<Key>, from: Option<Revision>) -> Box<dyn Watch> {
        self.publish(state);
        let prefixes = Prefixes::new(prefixes);
        let replay = from.and_then(|seen| state.changes_since(seen, &prefixes));
        let opening = match replay {
            Some(changes) => batch_by_revision(changes, state.revision()),
            None => list(state, &prefixes),
        };
        let queue = Arc::new(Queue::opened_with(opening));
        self.register(Subscription {
            queue: Arc::downgrade(&queue),
            prefixes,
            delivered: state.revision(),
            stalled: false,
        });
        Box::new(Reader(queue))
    }

    /// Sends the latest revision to every watch that has not received it. Call this every
    /// [`PROGRESS_INTERVAL`](crate::PROGRESS_INTERVAL), so that consumers can distinguish an idle watch from a stalled
    /// one.
    pub fn tick(&mut self) {
        let behind: Vec<SubscriptionId> =
            self.subscriptions.iter().filter(|(_, feed)| feed.is_behind(self.published)).map(|(id, _)| *id).collect();
        for id in behind {
            self.push(id, batch_by_revision(Vec::new(), self.published));
        }
    }

    /// Closes every watch. Consumers still receive the changes that are already queued.
    pub fn close_all(&mut self) {
        self.subscriptions.clear();
        self.index = PrefixIndex::default();
    }

    /// Stalls every open watch: the watch stays open but receives nothing more. Used to test how consumers handle a
    /// stalled watch.
    pub fn stall(&mut self) {
        self.subscriptions.values_mut().for_each(|feed| feed.stalled = true);
    }

    fn feed(&mut self, changes: Vec<Change>) {
        let mut shares: BTreeMap<SubscriptionId, Vec<Change>> = BTreeMap::new();
        for change in changes {
            for id in change.key().into_iter().flat_map(|key| self.index.matching(key)) {
                shares.entry(id).or_default().push(change.clone());
            }
        }
        for (id, share) in shares {
            self.push(id, batch_by_revision(share, self.published));
        }
    }

    fn push(&mut self, id: SubscriptionId, batches: Vec<Vec<Change>>) {
        let Some(feed) = self.subscriptions.get_mut(&id) else { return };
        feed.delivered = self.published;
        if !feed.push(batches) {
            self.end(id);
        }
    }

    fn register(&mut self, feed: Subscription) {
        self.last_subscription += 1;
        let id = SubscriptionId(self.last_subscription);
        self.index.add(id, &feed.prefixes);
        self.subscriptions.insert(id, feed);
    }

    fn end(&mut self, id: SubscriptionId) {
        if let Some(feed) = self.subscriptions.remove(&id) {
            self.index.remove(id, &feed.prefixes);
        }
    }
}

impl Subscription {
    fn is_behind(&self, published: Revision) -> bool {
        self.delivered < published || self.queue.strong_count() == 0
    }

    /// Queues batches of changes for the watch's consumer. Returns whether the watch is still open.
    fn push(&self, batches: Vec<Vec<Change>>) -> bool {
        self.queue.upgrade().is_some_and(|queue| self.stalled || queue.push(batches))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.upgrade() {
            queue.end();
        }
    }
}

impl PrefixIndex {
    fn add(&mut self, id: SubscriptionId, prefixes: &Prefixes) {
        for prefix in prefixes.iter() {
            self.by_prefix.entry(prefix.clone()).or_default().push(id);
            *self.lengths.entry(prefix.len()).or_default() += 1;
        }
    }

    fn remove(&mut self, id: SubscriptionId, prefixes: &Prefixes) {
        for prefix in prefixes.iter() {
            if let Some(ids) = self.by_prefix.get_mut(prefix) {
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    self.by_prefix.remove(prefix);
                }
            }
            if let Some(count) = self.lengths.get_mut(&prefix.len()) {
                *count -= 1;
                if *count == 0 {
                    self.lengths.remove(&prefix.len());
                }
            }
        }
    }

    /// Returns the watches that cover a key. Each appears once, because no watch has overlapping prefixes.
    fn matching<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = SubscriptionId> + 'a {
        let starts = self.lengths.keys().map_while(|length| (*length <= key.len()).then_some(*length));
        starts.filter_map(|length| self.by_prefix.get(key.get(..length)?)).flatten().copied()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::{Txn, state::Command};

    fn put(state: &mut StoreState, key: &str, value: &[u8]) -> Revision {
        state.apply(Command::Txn(Txn::new().put(key, value)));
        state.revision()
    }

    fn keys(paths: &[&str]) -> Vec<Key> {
        paths.iter().map(|path| Key::from(*path)).collect()
    }

    /// Polls the watch without waiting. Returns `None` if no batch is ready.
    fn ready(watch: &mut Box<dyn Watch>) -> Option<Option<Vec<Change>>> {
        watch.next().now_or_never()
    }

    fn puts(batch: &[Change]) -> Vec<&str> {
        batch.iter().filter(|c| matches!(c, Change::Put(_))).filter_map(Change::key).map(|key| &**key).collect()
    }

    #[test]
    fn a_watch_receives_only_the_changes_under_its_prefixes() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        let mut watch = hub.open(&state, keys(&["a/", "c/"]), Some(Revision(0)));
        assert_eq!(ready(&mut watch), Some(Some(vec![Change::At(Revision(0))])));
        put(&mut state, "a/1", b"");
        put(&mut state, "b/1", b"");
        let at = put(&mut state, "c/1", b"");
        hub.publish(&state);
        let batch = ready(&mut watch).flatten().expect("a batch");
        assert_eq!(puts(&batch), ["a/1", "c/1"]);
        assert_eq!(batch.last(), Some(&Change::At(at)));
    }

    #[test]
    fn an_idle_watch_is_sent_the_current_revision_only_once() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        let mut watch = hub.open(&state, keys(&["a/"]), Some(Revision(0)));
        ready(&mut watch);
        let at = put(&mut state, "elsewhere", b"");
        hub.publish(&state);
        assert_eq!(ready(&mut watch), None);
        hub.tick();
        assert_eq!(ready(&mut watch), Some(Some(vec![Change::At(at)])));
        hub.tick();
        assert_eq!(ready(&mut watch), None);
    }

    #[test]
    fn a_watch_is_closed_if_its_reader_cannot_keep_up() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        let mut slow = hub.open(&state, keys(&["a"]), None);
        let mut other = hub.open(&state, keys(&["b"]), None);
        let large = vec![0; crate::MAX_VALUE_BYTES];
        for _ in 0..=MAX_QUEUE_WEIGHT / large.len() {
            put(&mut state, "a", &large);
            hub.publish(&state);
        }
        assert_eq!(ready(&mut slow), Some(None));
        assert!(ready(&mut other).flatten().is_some());
        assert_eq!(hub.subscriptions.len(), 1);
    }

    #[test]
    fn a_watch_stays_open_under_heavy_traffic_if_its_reader_keeps_up() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        let mut watch = hub.open(&state, keys(&["a"]), None);
        let large = vec![0; crate::MAX_VALUE_BYTES];
        for _ in 0..=2 * MAX_QUEUE_WEIGHT / large.len() {
            put(&mut state, "a", &large);
            hub.publish(&state);
            assert!(ready(&mut watch).flatten().is_some());
        }
    }

    #[test]
    fn a_watch_is_closed_if_changes_are_evicted_before_it_receives_them() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        let mut watch = hub.open(&state, keys(&["a"]), Some(Revision(0)));
        ready(&mut watch);
        put(&mut state, "a", b"1");
        state.forget_history();
        hub.publish(&state);
        assert_eq!(ready(&mut watch), Some(None));
    }

    #[test]
    fn a_dropped_watch_is_unregistered() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        drop(hub.open(&state, keys(&["a", "b"]), None));
        put(&mut state, "a", b"1");
        hub.publish(&state);
        hub.tick();
        assert_eq!((hub.subscriptions.len(), hub.index.by_prefix.len(), hub.index.lengths.len()), (0, 0, 0));
    }

    #[test]
    fn a_stalled_watch_receives_nothing_and_stays_open() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        let mut watch = hub.open(&state, keys(&["a"]), None);
        ready(&mut watch);
        hub.stall();
        put(&mut state, "a", b"1");
        hub.publish(&state);
        hub.tick();
        assert_eq!(ready(&mut watch), None);
    }

    #[test]
    fn a_new_watch_receives_a_long_list_of_keys_in_batches() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        for n in 0..100 {
            put(&mut state, &format!("k{n:05}"), &[0; BATCH_WEIGHT / 10]);
        }
        let mut watch = hub.open(&state, keys(&["k"]), None);
        let received = drain(&mut watch);
        assert!(received.len() > 5 && received.iter().all(|piece| piece.len() < 20));
        let received = received.concat();
        assert_eq!(received.len(), 102);
        assert_eq!((received.first(), received.last()), (Some(&Change::Begin), Some(&Change::Ready(state.revision()))));
    }

    #[test]
    fn a_watch_never_receives_one_revision_split_across_two_batches() {
        let (mut state, mut hub) = (StoreState::new(), WatchHub::new());
        for _ in 0..50 {
            let both = Txn::new().put("a", [0; BATCH_WEIGHT / 10]).put("b", [0; BATCH_WEIGHT / 10]);
            drop(state.apply(Command::Txn(both)));
        }
        let mut watch = hub.open(&state, keys(&["a", "b"]), Some(Revision(0)));
        let received = drain(&mut watch);
        assert!(received.len() > 5);
        for batch in &received {
            let (last, changes) = batch.split_last().expect("a batch is never empty");
            assert!(matches!(last, Change::At(_)));
            assert_eq!((changes.len() % 2, changes.last().and_then(Change::revision)), (0, last.revision()));
        }
        assert_eq!(received.concat().iter().filter(|change| change.key().is_some()).count(), 100);
    }

    fn drain(watch: &mut Box<dyn Watch>) -> Vec<Vec<Change>> {
        std::iter::from_fn(|| ready(watch).flatten()).collect()
    }
}
