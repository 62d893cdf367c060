//! The observer, which watches the store as a read-only client. It records the changes to sessions, the leadership,
//! assignments and stop records. The events of its own watch are also checked against the invariants.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tenure_control::{
    cluster_state::CoordinatorRecord,
    store_entry::{Assignment, Cordon, Desired, Flow, Node, StopRecord},
};
use tenure_document::id::{FlowId, NodeName, Revision, SessionId};
use tenure_node::records::{KeyKind, core_revision, decode, decode_watch::cluster_state_prefixes, keys};
use tenure_sim::event::{Event, Said};
use tenure_store::{Change, Entry, Store, Watch};
use tenure_store_embedded::Remote;

use crate::record::Record;

/// A watch that lags behind a read for this long is considered stalled, because its server is cut off from the others.
const STALLED: Duration = Duration::from_secs(2);

/// The observer of the store. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Watcher(Arc<Inner>);

struct Inner {
    record: Record,
    told: AtomicU64,
    blind: AtomicU64,
    watches: AtomicU64,
    changed: Mutex<Instant>,
    known: Mutex<Known>,
}

/// The last known state of the store, which is used to find the changes in a new snapshot.
#[derive(Default)]
struct Known {
    sessions: BTreeMap<NodeName, SessionId>,
    assignments: BTreeMap<FlowId, Revision>,
    office: bool,
    listing: Option<Vec<Entry>>,
}

impl Watcher {
    /// Starts watching the store through these servers, until the runtime shuts down.
    pub(crate) fn start(record: Record, peers: Vec<String>) -> Watcher {
        let watcher = Watcher(Arc::new(Inner {
            record,
            told: AtomicU64::new(0),
            blind: AtomicU64::new(0),
            watches: AtomicU64::new(0),
            changed: Mutex::new(Instant::now()),
            known: Mutex::default(),
        }));
        let this = watcher.clone();
        tokio::spawn(async move {
            let store = Remote::connect(peers);
            loop {
                this.follow(&store).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        watcher
    }

    /// Returns the revision up to which the observer has received all changes.
    pub(crate) fn told(&self) -> u64 {
        self.0.told.load(Ordering::Relaxed)
    }

    /// Returns how often the observer has missed changes, because the store could not resume its watch.
    pub(crate) fn blind(&self) -> u64 {
        self.0.blind.load(Ordering::Relaxed)
    }

    /// Returns the time since an assignment last changed.
    pub(crate) fn at_rest(&self) -> Duration {
        self.0.changed.lock().elapsed()
    }

    /// Opens a watch at the revision where the previous one ended, and follows it until it ends or stalls.
    async fn follow(&self, store: &Remote) {
        let from = Some(self.told()).filter(|told| *told > 0);
        let prefixes = cluster_state_prefixes();
        let said = Said::Opened { from, prefixes: prefixes.clone() };
        let Ok(mut watch) = store.watch(prefixes, from.map(tenure_store::Revision)).await else { return };
        let number = self.0.watches.fetch_add(1, Ordering::Relaxed);
        self.0.record.put(Event::Watched { watch: number, said });
        tokio::select! {
            () = self.hear(number, &mut *watch) => (),
            () = self.mistrust(store) => (),
        }
        // Discard an incomplete snapshot.
        self.0.known.lock().listing = None;
    }

    async fn hear(&self, number: u64, watch: &mut dyn Watch) {
        while let Some(changes) = watch.next().await {
            for change in changes {
                self.0.record.put(Event::Watched { watch: number, said: Said::of(&change) });
                self.take(change);
            }
        }
    }

    /// Returns once the watch has lagged behind the store's revision for longer than [`STALLED`].
    async fn mistrust(&self, store: &Remote) {
        let mut behind: Option<Instant> = None;
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let Ok(read) = store.read(vec![keys::LEADERSHIP.into()]).await else { continue };
            if self.told() >= read.at.0 {
                behind = None;
            } else if behind.get_or_insert_with(Instant::now).elapsed() > STALLED {
                return;
            }
        }
    }

    fn take(&self, change: Change) {
        let mut known = self.0.known.lock();
        match change {
            Change::Begin => known.listing = Some(Vec::new()),
            Change::Has(entry) => known.listing.iter_mut().for_each(|list| list.push(entry.clone())),
            Change::Ready(at) => {
                let list = known.listing.take().unwrap_or_default();
                self.compare(&mut known, list, core_revision(at));
                self.0.told.store(at.0, Ordering::Relaxed);
            }
            Change::Put(entry) => self.note_put(&mut known, &entry),
            Change::Gone(key, at) => self.note_gone(&mut known, &key, core_revision(at)),
            Change::At(at) => self.0.told.store(at.0, Ordering::Relaxed),
        }
    }

    /// Records the differences between a snapshot and the known state. If the snapshot replaces changes that were
    /// missed, this also records a `Restored` event, so that the invariants do not check the unobserved period.
    fn compare(&self, known: &mut Known, list: Vec<Entry>, at: Revision) {
        if self.told() > 0 {
            self.0.blind.fetch_add(1, Ordering::Relaxed);
            self.0.record.note("the observer lost sight of the store for a while");
            self.0.record.put(Event::Restored { at });
        }
        let open: BTreeMap<NodeName, SessionId> = list
            .iter()
            .filter_map(|entry| match keys::parse(&entry.key) {
                Some(KeyKind::Node(node)) => Some((node, SessionId(entry.created.0))),
                _ => None,
            })
            .collect();
        let ended: Vec<(NodeName, SessionId)> = known
            .sessions
            .iter()
            .filter(|(node, had)| open.get(node) != Some(had))
            .map(|(n, s)| (n.clone(), *s))
            .collect();
        for (node, session) in ended {
            known.sessions.remove(&node);
            self.0.record.put(Event::SessionEnded { node, session, at });
        }
        // Record the sessions first, because assignments refer to them.
        let (nodes, others): (Vec<Entry>, Vec<Entry>) =
            list.into_iter().partition(|entry| matches!(keys::parse(&entry.key), Some(KeyKind::Node(_))));
        nodes.iter().for_each(|entry| self.note_put(known, entry));
        for entry in others {
            let of_the_gone = match keys::parse(&entry.key) {
                Some(KeyKind::Assignment(_)) => decode::<Assignment>(&entry.value)
                    .is_ok_and(|assignment| open.get(&assignment.node) != Some(&assignment.session)),
                _ => false,
            };
            if !of_the_gone {
                self.note_put(known, &entry);
            }
        }
    }

    fn note_put(&self, known: &mut Known, entry: &Entry) {
        let at = core_revision(entry.modified);
        let event = match keys::parse(&entry.key) {
            Some(KeyKind::Node(node)) => {
                let session = SessionId(entry.created.0);
                let Ok(record) = decode::<Node>(&entry.value) else { return };
                if known.sessions.insert(node.clone(), session) == Some(session) {
                    if record.leaving {
                        self.0.record.put(Event::Leaving(node.clone()));
                    }
                    self.0.record.put(Event::Suspected(node, record.suspected));
                    return;
                }
                Event::SessionOpened { node, session, holder: record.holder, lease: record.lease }
            }
            Some(KeyKind::Assignment(flow)) => {
                if known.assignments.insert(flow.clone(), at) == Some(at) {
                    return;
                }
                let Ok(assignment) = decode::<Assignment>(&entry.value) else { return };
                *self.0.changed.lock() = Instant::now();
                Event::Assigned { flow, at, assignment: Box::new(assignment) }
            }
            Some(KeyKind::StopRecord(flow)) => match decode::<StopRecord>(&entry.value) {
                Ok(verdict) => Event::Judged { flow, at, verdict },
                Err(_) => return,
            },
            Some(KeyKind::Cordon(node)) => match decode::<Cordon>(&entry.value) {
                Ok(cordon) => Event::Cordoned { node, cordon: Some(cordon) },
                Err(_) => return,
            },
            Some(KeyKind::Flow(flow)) => match decode::<Flow>(&entry.value) {
                Ok(record) => {
                    Event::Wanted { flow, runs: record.desired == Desired::Run, requested_node: record.requested_node }
                }
                Err(_) => return,
            },
            Some(KeyKind::Leadership) => match decode::<CoordinatorRecord>(&entry.value) {
                Ok(office) => {
                    known.office = true;
                    Event::Office { by: Some((office.node, office.session)), at: Revision(entry.created.0) }
                }
                Err(_) => return,
            },
            _ => return,
        };
        self.0.record.put(event);
    }

    fn note_gone(&self, known: &mut Known, key: &str, at: Revision) {
        match keys::parse(key) {
            Some(KeyKind::Node(node)) => {
                if let Some(session) = known.sessions.remove(&node) {
                    self.0.record.put(Event::SessionEnded { node, session, at });
                }
            }
            Some(KeyKind::Leadership) => {
                known.office = false;
                self.0.record.put(Event::Office { by: None, at });
            }
            Some(KeyKind::Cordon(node)) => self.0.record.put(Event::Cordoned { node, cordon: None }),
            Some(KeyKind::Flow(flow)) => self.0.record.put(Event::Wanted { flow, runs: false, requested_node: None }),
            _ => (),
        }
    }
}
