//! The simulated coordination store: one instance of the in-memory engine, with its own clock, outages and backups. An
//! observer, which is not subject to network faults, records the store's changes as events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt as _;
use tenure_control::{
    cluster_state::CoordinatorRecord,
    store_entry::{Assignment, ClusterRecord, Cordon, Desired, Flow, Node, Phase, StopRecord},
};
use tenure_document::{
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Rng,
};
use tenure_node::{
    records,
    records::{KeyKind, core_revision, decode, keys, restore},
};
use tenure_store::{
    Change, Committed, Entry, Guard, Key, Op, Snapshot, Store, Txn, Unavailable, Watch, memory::Memory,
    state::StoreState,
};

use crate::{
    event::Event,
    executor::{Executor, OUTSIDE, lock},
    history::History,
    invariant::Violation,
    time::Clock,
};

/// What the wall clock shows at the beginning, in Unix seconds. Only a restore reads it.
const WALL_CLOCK: u64 = 1_000;

/// The store's clock advances in steps of this size.
const STEP: Duration = Duration::from_millis(50);

/// The simulated store. Clones share the same state.
#[derive(Clone)]
pub struct SimStore(Arc<Inner>);

struct Inner {
    executor: Arc<Executor>,
    history: History,
    memory: Memory,
    clock: Clock,
    state: Mutex<Changing>,
    inspector: OnceLock<Box<Inspector>>,
}

/// Checks a successful commit against the values that it has overwritten.
type Inspector = dyn Fn(&Txn, &Snapshot) -> Result<(), Violation> + Send + Sync;

struct Changing {
    dice: Rng,
    /// The number of active outages.
    down: u32,
    /// The commits that the leader has appended to its log without a quorum. They are applied when the quorum returns.
    late: Vec<Txn>,
    backups: Vec<StoreState>,
    observer: Option<Box<dyn Watch>>,
    told: tenure_store::Revision,
    /// The revision at which each key was last written.
    stored: BTreeMap<Key, u64>,
    sessions: BTreeMap<NodeName, SessionId>,
    holders: BTreeMap<FlowId, (NodeName, SessionId)>,
    /// The assignments that have a second node.
    with_second: BTreeMap<FlowId, Assignment>,
    office: Option<tenure_store::Revision>,
    watches: Vec<Weak<AtomicBool>>,
    numbers: u64,
}

impl SimStore {
    /// Creates an empty store, which uses `clock` to expire leases.
    pub fn new(executor: Arc<Executor>, history: History, clock: Clock, dice: Rng) -> SimStore {
        let depot = SimStore(Arc::new(Inner {
            executor: Arc::clone(&executor),
            history,
            memory: Memory::new(),
            clock,
            inspector: OnceLock::new(),
            state: Mutex::new(Changing {
                dice,
                down: 0,
                late: Vec::new(),
                backups: Vec::new(),
                observer: None,
                told: tenure_store::Revision(0),
                stored: BTreeMap::new(),
                sessions: BTreeMap::new(),
                holders: BTreeMap::new(),
                with_second: BTreeMap::new(),
                office: None,
                watches: Vec::new(),
                numbers: 0,
            }),
        }));
        let this = depot.clone();
        let step = this.0.clock.truly(STEP);
        executor.spawn(
            OUTSIDE,
            Box::pin(async move {
                loop {
                    this.0.executor.sleep(step).await;
                    this.0.memory.advance(STEP);
                    this.observe();
                }
            }),
        );
        depot
    }

    /// Registers a check for every commit. The check also receives the previous values of the commit's keys, the
    /// leadership entry and the cluster record.
    pub fn inspect(&self, judge: impl Fn(&Txn, &Snapshot) -> Result<(), Violation> + Send + Sync + 'static) {
        self.0.inspector.get_or_init(|| Box::new(judge));
    }

    /// Returns the underlying in-memory engine.
    pub fn memory(&self) -> &Memory {
        &self.0.memory
    }

    /// Commits a transaction, unless the store has no quorum. Returns `None` if the client never gets a response.
    pub fn commit(&self, txn: Txn) -> Option<Committed> {
        {
            let state = &mut *lock(&self.0.state);
            if state.down > 0 {
                return match state.dice.below(3) {
                    0 => Some(Committed::Unavailable(Unavailable { why: "no quorum".to_owned() })),
                    1 => None,
                    _ => {
                        state.late.push(txn);
                        None
                    }
                };
            }
        }
        self.happen(txn)
    }

    fn happen(&self, txn: Txn) -> Option<Committed> {
        let written = self.assignments_in(&txn);
        let unguarded = self.missing_guard(&txn);
        let inspected = self.0.inspector.get().and_then(|judge| {
            let keys = txn.ops.iter().map(|(Op::Put(key, ..) | Op::Delete(key))| key.clone());
            let before = self.0.memory.read(keys.chain([keys::LEADERSHIP.into(), keys::CLUSTER.into()]).collect());
            Some((judge, txn.clone(), before.now_or_never()?.ok()?))
        });
        let committed = self.0.memory.commit(txn).now_or_never();
        if let Some(Committed::Done(_)) = committed {
            if let Some(Err(violation)) = inspected.map(|(judge, txn, before)| judge(&txn, &before)) {
                self.0.history.accuse(violation);
            }
            if let Some(detail) = unguarded {
                self.0.history.accuse(Violation { rule: "writes_are_guarded", detail });
            }
            written.into_iter().for_each(|event| self.0.history.record(event));
        }
        self.observe();
        committed
    }

    /// Returns an [`Event::Written`] for each assignment in the transaction, which describes the transaction's guards.
    fn assignments_in(&self, txn: &Txn) -> Vec<Event> {
        let state = lock(&self.0.state);
        let stands_on = |key: &str, created: Option<u64>| {
            let same = |guard: &Guard| matches!(guard, Guard::CreatedAt(k, at) if &**k == key && Some(at.0) == created);
            txn.guards.iter().any(same)
        };
        let on_office = stands_on(keys::LEADERSHIP, state.office.map(|at| at.0));
        let flow = |op: &Op| match op {
            Op::Put(key, ..) | Op::Delete(key) => match keys::parse(key) {
                Some(KeyKind::Assignment(flow)) => Some(flow),
                _ => None,
            },
        };
        let written = |flow: FlowId| {
            let holder = state.holders.get(&flow);
            let on_holder = holder.is_some_and(|(node, session)| stands_on(&keys::node(node), Some(session.0)));
            let on_second = state.with_second.get(&flow).is_some_and(|before| {
                before.second().is_some_and(|second| stands_on(&keys::node(&second.node), Some(second.session.0)))
                    && is_write_of_second(txn, &flow, before)
            });
            Event::Written { flow, on_office, on_holder, on_second }
        };
        txn.ops.iter().filter_map(flow).map(written).collect()
    }

    /// Describes a guard that the transaction needs for writing an assignment, but lacks. The races that these guards
    /// prevent occur in only one of hundreds of runs, so the simulator does not wait for one.
    fn missing_guard(&self, txn: &Txn) -> Option<String> {
        let state = lock(&self.0.state);
        txn.ops.iter().find_map(|op| {
            let Op::Put(key, value, _) = op else { return None };
            let Some(KeyKind::Assignment(flow)) = keys::parse(key) else { return None };
            if !txn.guards.iter().any(|guard| matches!(guard, Guard::Unchanged(k, _) | Guard::Absent(k) if k == key)) {
                return Some(format!("{flow} was assigned without a guard on its previous assignment"));
            }
            let Assignment { node, session, .. } = decode(value).ok().filter(Assignment::is_active)?;
            let is_open = Guard::CreatedAt(keys::node(&node), tenure_store::Revision(session.0));
            let is_new_holder = state.holders.get(&flow).is_none_or(|(_, before)| *before != session);
            (is_new_holder && !txn.guards.contains(&is_open))
                .then(|| format!("{flow} was assigned to {node} without a guard on that node's session"))
        })
    }

    /// Revokes a lease.
    pub fn revoke(&self, lease: tenure_store::LeaseId) -> Option<Committed> {
        let committed = self.0.memory.revoke(lease).now_or_never();
        self.observe();
        committed
    }

    /// Registers a new watch. Returns its number, and the flag that is set when the watch stalls.
    pub fn watch_opened(&self) -> (u64, Arc<AtomicBool>) {
        let mut state = lock(&self.0.state);
        state.numbers += 1;
        let stalled = Arc::new(AtomicBool::new(false));
        state.watches.retain(|watch| watch.strong_count() > 0);
        state.watches.push(Arc::downgrade(&stalled));
        (state.numbers, stalled)
    }

    /// Stalls each open watch with a probability of one in `one_in`.
    pub fn stall(&self, one_in: u64) {
        let state = &mut *lock(&self.0.state);
        for watch in state.watches.iter().filter_map(Weak::upgrade) {
            if state.dice.below(one_in) == 0 {
                watch.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Closes every watch, as the failure of a server would.
    pub fn cut_watches(&self) {
        self.0.memory.cut_watches();
        lock(&self.0.state).observer = None;
        self.observe();
    }

    /// Compacts the history. A watch that resumes from an earlier revision then starts with a full listing.
    pub fn compact(&self) {
        self.observe();
        self.0.memory.compact();
    }

    /// Starts or ends an outage. The quorum returns once all overlapping outages have ended, and the new leader then
    /// resets every lease to its full time to live.
    pub fn outage(&self, down: bool) {
        self.observe();
        let late = {
            let mut state = lock(&self.0.state);
            state.down = if down { state.down + 1 } else { state.down.saturating_sub(1) };
            state.observer = None;
            if state.down > 0 { Vec::new() } else { std::mem::take(&mut state.late) }
        };
        self.0.memory.outage(lock(&self.0.state).down > 0);
        for txn in late {
            drop(self.happen(txn));
        }
        self.observe();
    }

    /// Ends all outages.
    pub fn mend(&self) {
        while lock(&self.0.state).down > 0 {
            self.outage(false);
        }
    }

    /// Takes a backup of the current state.
    pub fn back_up(&self) {
        let backup = self.0.memory.state();
        lock(&self.0.state).backups.push(backup);
    }

    /// Restores the latest backup in the same way as an operator would, which starts a new lineage.
    pub fn restore(&self) {
        let Some(backup) = lock(&self.0.state).backups.pop() else { return };
        self.observe();
        let clock = WALL_CLOCK + self.0.executor.now().0 / 1_000_000;
        self.0.memory.restore(backup, clock);
        {
            let mut state = lock(&self.0.state);
            state.late.clear();
            state.observer = None;
            state.told = self.0.memory.revision();
        }
        let ended: Vec<(NodeName, SessionId)> = std::mem::take(&mut lock(&self.0.state).sessions).into_iter().collect();
        let at = core_revision(self.0.memory.revision());
        self.0.history.record(Event::Restored { at });
        for (node, session) in ended {
            self.0.history.record(Event::SessionEnded { node, session, at });
        }
        self.0.memory.outage(false);
        let all = self.0.memory.read(vec!["".into()]).now_or_never().and_then(Result::ok).expect("the memory answers");
        self.note_what_went_back(&all);
        for txn in restore::prepare_restored_store(&all, clock).expect("records that we wrote can be read") {
            let committed = self.0.memory.commit(txn).now_or_never();
            assert!(matches!(committed, Some(Committed::Done(_))), "a restore is made whole: {committed:?}");
        }
        self.outage(false);
    }

    /// Bootstraps the cluster by writing the cluster record, as the first server would.
    pub fn found(&self) {
        let cluster = ClusterRecord { id: "simulated".to_owned(), lineage: 1, loss: None, began_sealed: true };
        let txn = Txn::new().put(keys::CLUSTER, records::encode(&cluster));
        drop(self.0.memory.commit(txn).now_or_never());
        self.observe();
    }

    /// Records events for all changes since the previous call.
    fn observe(&self) {
        loop {
            let there = lock(&self.0.state).observer.take();
            let mut observer = match there {
                Some(observer) => observer,
                None => {
                    let from = lock(&self.0.state).told;
                    let opened = self.0.memory.watch(vec!["".into()], Some(from)).now_or_never();
                    let Some(Ok(observer)) = opened else { return };
                    observer
                }
            };
            let batch = observer.next().now_or_never();
            match batch {
                Some(Some(changes)) => {
                    lock(&self.0.state).observer = Some(observer);
                    changes.into_iter().for_each(|change| self.note(change));
                }
                Some(None) => {}
                None => {
                    lock(&self.0.state).observer = Some(observer);
                    return;
                }
            }
        }
    }

    fn note_what_went_back(&self, all: &Snapshot) {
        let now: BTreeMap<Key, u64> = all.entries.iter().map(|entry| (entry.key.clone(), entry.modified.0)).collect();
        let before = std::mem::replace(&mut lock(&self.0.state).stored, now.clone());
        let keys: BTreeSet<&Key> = before.keys().chain(now.keys()).collect();
        for key in keys.into_iter().filter(|key| before.get(*key) != now.get(*key)) {
            let (key, modified) = (key.clone(), now.get(key).copied());
            self.0.history.record(Event::Stored { key, modified, at: all.at.0 });
        }
        let gone = before.keys().filter(|key| !now.contains_key(*key));
        gone.for_each(|key| self.note_word_gone(key));
        all.entries.iter().for_each(|entry| self.note_word(entry));
    }

    /// Records an event if the entry holds a user's request: a cordon or a flow's desired state.
    fn note_word(&self, entry: &Entry) {
        let event = match keys::parse(&entry.key) {
            Some(KeyKind::Cordon(node)) => {
                decode::<Cordon>(&entry.value).ok().map(|cordon| Event::Cordoned { node, cordon: Some(cordon) })
            }
            Some(KeyKind::Flow(flow)) => decode::<Flow>(&entry.value).ok().map(|record| Event::Wanted {
                flow,
                runs: record.desired == Desired::Run,
                requested_node: record.requested_node,
            }),
            _ => None,
        };
        event.into_iter().for_each(|event| self.0.history.record(event));
    }

    fn note_word_gone(&self, key: &Key) {
        match keys::parse(key) {
            Some(KeyKind::Cordon(node)) => self.0.history.record(Event::Cordoned { node, cordon: None }),
            Some(KeyKind::Flow(flow)) => {
                self.0.history.record(Event::Wanted { flow, runs: false, requested_node: None })
            }
            _ => (),
        }
    }

    fn note_key(&self, change: &Change) {
        let (Some(key), Some(at)) = (change.key(), change.revision()) else { return };
        let modified = matches!(change, Change::Put(_)).then_some(at.0);
        {
            let stored = &mut lock(&self.0.state).stored;
            match modified {
                Some(modified) => drop(stored.insert(key.clone(), modified)),
                None => drop(stored.remove(key)),
            }
        }
        self.0.history.record(Event::Stored { key: key.clone(), modified, at: at.0 });
    }

    fn note(&self, change: Change) {
        self.note_key(&change);
        match change {
            Change::Put(entry) => self.note_put(&entry),
            Change::Gone(key, at) => match keys::parse(&key) {
                Some(KeyKind::Node(node)) => {
                    let session = lock(&self.0.state).sessions.remove(&node);
                    if let Some(session) = session {
                        self.0.history.record(Event::SessionEnded { node, session, at: core_revision(at) });
                    }
                }
                Some(KeyKind::Leadership) => {
                    lock(&self.0.state).office = None;
                    self.0.history.record(Event::Office { by: None, at: core_revision(at) });
                }
                _ => self.note_word_gone(&key),
            },
            Change::At(at) | Change::Ready(at) => lock(&self.0.state).told = at,
            Change::Begin | Change::Has(_) => (),
        }
    }

    fn note_put(&self, entry: &Entry) {
        let at = core_revision(entry.modified);
        let event = match keys::parse(&entry.key) {
            Some(KeyKind::Node(node)) if entry.created == entry.modified => {
                let Ok(record) = decode::<Node>(&entry.value) else { return };
                let session = SessionId(entry.created.0);
                lock(&self.0.state).sessions.insert(node.clone(), session);
                Event::SessionOpened { node, session, holder: record.holder, lease: record.lease }
            }
            Some(KeyKind::Node(node)) => {
                let Ok(record) = decode::<Node>(&entry.value) else { return };
                if record.leaving {
                    self.0.history.record(Event::Leaving(node.clone()));
                }
                Event::Suspected(node, record.suspected)
            }
            Some(KeyKind::Assignment(flow)) => match decode::<Assignment>(&entry.value) {
                Ok(assignment) => {
                    let holder = (assignment.node.clone(), assignment.session);
                    let state = &mut *lock(&self.0.state);
                    state.holders.insert(flow.clone(), holder);
                    state.with_second.remove(&flow);
                    state.with_second.extend(assignment.second().map(|_| (flow.clone(), assignment.clone())));
                    Event::Assigned { flow, at, assignment: Box::new(assignment) }
                }
                Err(_) => return,
            },
            Some(KeyKind::StopRecord(flow)) => match decode::<StopRecord>(&entry.value) {
                Ok(verdict) => Event::Judged { flow, at, verdict },
                Err(_) => return,
            },
            Some(KeyKind::Leadership) => match decode::<CoordinatorRecord>(&entry.value) {
                Ok(office) => {
                    lock(&self.0.state).office = Some(entry.created);
                    Event::Office { by: Some((office.node, office.session)), at: Revision(entry.created.0) }
                }
                Err(_) => return,
            },
            _ => return self.note_word(entry),
        };
        self.0.history.record(event);
    }
}

/// True if the transaction replaces the assignment `before` with one that differs only in its `connections`, or
/// in that a move is called off together with the removal of its second.
fn is_write_of_second(txn: &Txn, flow: &FlowId, before: &Assignment) -> bool {
    let key = keys::assignment(flow);
    let written = txn.ops.iter().find_map(|op| match op {
        Op::Put(other, value, _) if *other == key => decode::<Assignment>(value).ok(),
        Op::Put(..) | Op::Delete(_) => None,
    });
    written.is_some_and(|after| {
        let is_withdrawal =
            matches!((&before.phase, &after.phase), (Phase::Leaving { .. }, Phase::Held)) && after.second().is_none();
        let phase = if is_withdrawal { before.phase.clone() } else { after.phase.clone() };
        Assignment { connections: before.connections.clone(), phase, ..after } == *before
    })
}
