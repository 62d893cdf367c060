//! The Raft state machine: this server's copy of the store's state, and the watches on it.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{Stream, StreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, StoredMembership,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tenure_store::{Key, Revision, Watch, feed::WatchHub, state::StoreState};
use tokio::sync::watch;

use crate::{
    filesystem,
    raft::{Entry, Leadership, LogId, Membership, Outcome, Proposal, SnapshotMeta, Types},
    snapshot::{self, Content, SnapshotFile, Snapshots},
};

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;
type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;

/// This server's progress in applying the log. Published to the tasks that wait for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Progress {
    /// The last applied entry.
    pub(crate) last: Option<LogId>,
    pub(crate) revision: Revision,
}

impl Progress {
    pub(crate) fn index(&self) -> Option<u64> {
        self.last.map(|id| id.index)
    }

    pub(crate) fn leadership(&self) -> Option<Leadership> {
        self.last.map(|id| id.leader_id)
    }
}

/// The state as of the last applied entry.
#[derive(Clone, Debug)]
pub(crate) struct Applied {
    pub(crate) last: Option<LogId>,
    pub(crate) membership: Membership,
    pub(crate) state: StoreState,
}

/// The applied state, shared with readers and watches.
pub(crate) struct Shared {
    inner: RwLock<Inner>,
    progress: watch::Sender<Progress>,
    snapshot_bytes: AtomicU64,
}

/// The state and its watches, which share one lock.
struct Inner {
    applied: Applied,
    hub: WatchHub,
}

/// Maximum number of entries to apply before the watches are notified. Delaying the notification loses no changes,
/// because watches read from the change history, which holds many more entries than this.
const MAX_UNPUBLISHED_ENTRIES: usize = 64;

/// Delay before retrying a snapshot that ran out of disk space or file descriptors. Each attempt copies the whole
/// state.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The state machine that openraft drives.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shared: Arc<Shared>,
    snapshots: Arc<Snapshots>,
    current: Arc<Mutex<Option<(SnapshotMeta, SnapshotFile)>>>,
}

/// Builds a point-in-time snapshot outside the task that applies entries.
pub(crate) struct Builder {
    machine: StateMachine,
}

impl Shared {
    /// Returns the size of the current snapshot, or 0 if there is none.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes.load(Ordering::Relaxed)
    }

    fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write()
    }

    /// Calls a closure with the state as of the last applied entry. The closure holds the read lock, so keep it short.
    pub(crate) fn with_applied<T>(&self, with_applied: impl FnOnce(&Applied) -> T) -> T {
        with_applied(&self.read().applied)
    }

    /// Opens a watch on this server's state.
    pub(crate) fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> Box<dyn Watch> {
        let Inner { applied, hub } = &mut *self.write();
        hub.open(&applied.state, prefixes, from)
    }

    /// Reports the store's current revision to idle watches.
    pub(crate) fn tick(&self) {
        self.write().hub.tick();
    }

    /// Discards this server's change history. Other servers are not affected.
    pub(crate) fn forget_history(&self) {
        self.write().applied.state.forget_history();
    }

    /// Closes every watch. Called on shutdown.
    pub(crate) fn close_watches(&self) {
        self.write().hub.close_all();
    }

    /// Subscribes to this server's progress in applying the log. Use the value only as a notification, and take the
    /// lock to read the actual state.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    fn publish(&self) {
        let progress = {
            let Inner { applied, hub } = &mut *self.write();
            hub.publish(&applied.state);
            Progress { last: applied.last, revision: applied.state.revision() }
        };
        self.progress.send_replace(progress);
    }
}

impl Applied {
    /// Returns the state in a snapshot, or the empty state if there is no snapshot.
    pub(crate) fn of(snapshot: Option<Content>) -> Applied {
        match snapshot {
            Some(Content { last, membership, state }) => Applied { last: Some(last), membership, state },
            None => Applied { last: None, membership: snapshot::no_membership(), state: StoreState::new() },
        }
    }

    pub(crate) fn apply(&mut self, entry: Entry) -> Outcome {
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Outcome::Nothing,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Outcome::Nothing
            }
            EntryPayload::Normal(Proposal { command, measured_by }) => match measured_by {
                // Skip a command that is valid only under a different leader or term. Every replica sees the same log
                // ID, so all replicas make the same decision.
                Some(leadership) if leadership != entry.log_id.leader_id => Outcome::Stale,
                _ => Outcome::Reply(self.state.apply(command)),
            },
        }
    }
}

impl StateMachine {
    /// Starts from the newest snapshot, if there is one.
    pub(crate) fn new(snapshots: Snapshots, newest: Option<(SnapshotFile, Content)>) -> StateMachine {
        let current = newest.as_ref().map(|(file, content)| (content.meta(), file.clone()));
        let applied = Applied::of(newest.map(|(_, content)| content));
        let inner = Inner { applied, hub: WatchHub::new() };
        let snapshot_bytes = AtomicU64::new(current.as_ref().map_or(0, |(_, file)| file.len));
        let shared =
            Shared { inner: RwLock::new(inner), progress: watch::Sender::new(Progress::default()), snapshot_bytes };
        shared.publish();
        StateMachine {
            shared: Arc::new(shared),
            snapshots: Arc::new(snapshots),
            current: Arc::new(Mutex::new(current)),
        }
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    pub(crate) fn snapshots(&self) -> Arc<Snapshots> {
        Arc::clone(&self.snapshots)
    }

    /// Makes the given snapshot the current one, unless a newer snapshot was installed while it was being built. In
    /// that case the given snapshot is unusable, because the log entries that follow it have been purged.
    fn set_current(&self, meta: SnapshotMeta, file: SnapshotFile) {
        let mut current = self.current.lock();
        if current.as_ref().is_none_or(|(known, _)| known.last_log_id <= meta.last_log_id) {
            self.shared.snapshot_bytes.store(file.len, Ordering::Relaxed);
            *current = Some((meta, file));
        }
    }

    /// Builds a snapshot. Copies the state under its lock, then encodes and writes it without the lock. This call
    /// blocks.
    fn build(&self) -> io::Result<Snapshot> {
        self.keep(self.copy()?)
    }

    fn copy(&self) -> io::Result<Content> {
        let Applied { last, membership, mut state } = self.shared.with_applied(Applied::clone);
        // Leave the change history out of the snapshot, because it can be many times larger than the state. The only
        // cost is that a watch cannot resume from an older revision, and must start with a full listing.
        state.forget_history();
        let last = last.ok_or_else(|| io::Error::other("cannot take a snapshot before any entry has been applied"))?;
        Ok(Content { last, membership, state })
    }

    fn keep(&self, content: Content) -> io::Result<Snapshot> {
        let file = self.snapshots.write(&content)?;
        self.set_current(content.meta(), file.clone());
        Ok(Snapshot { meta: content.meta(), snapshot: file })
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok(self.shared.with_applied(|applied| (applied.last, applied.membership.clone())))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut unpublished = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let outcome = self.shared.write().applied.apply(entry);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
            unpublished += 1;
            if unpublished == MAX_UNPUBLISHED_ENTRIES {
                self.shared.publish();
                unpublished = 0;
            }
        }
        self.shared.publish();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { machine: self.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, received: SnapshotFile) -> Result<(), io::Error> {
        let (machine, meta) = (self.clone(), meta.clone());
        let run = self.snapshots.mode();
        run.run(move || {
            let (file, content) = machine.snapshots.accept(&received, &meta)?;
            machine.set_current(content.meta(), file);
            machine.shared.write().applied = Applied::of(Some(content));
            machine.shared.publish();
            Ok(())
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let current = self.current.lock();
        Ok(current.as_ref().map(|(meta, file)| Snapshot { meta: meta.clone(), snapshot: file.clone() }))
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    /// Builds a snapshot, retrying while disk space or file descriptors are exhausted, because returning an error would
    /// stop openraft. The log keeps all entries in the meantime, and the process exits if the log cannot be written
    /// either.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        loop {
            let machine = self.machine.clone();
            let run = machine.snapshots.mode();
            match run.run(move || machine.build()).await {
                Err(e) if filesystem::is_resource_exhausted(&e) => {
                    tracing::warn!("cannot write a snapshot: {e}; retrying in {SNAPSHOT_RETRY_DELAY:?}");
                    tokio::time::sleep(SNAPSHOT_RETRY_DELAY).await;
                }
                built => return built,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_store::{Txn, state::Command};

    use super::*;
    use crate::{data_dir::DataDir, filesystem::System, log::WriterMode, raft::Vote};

    /// Creates a state machine in `dir`, and takes a snapshot at each of the given log indexes.
    fn machine(dir: &std::path::Path, entries: &[u64]) -> StateMachine {
        let dir = DataDir::lock(dir, Arc::new(System)).unwrap();
        let machine = StateMachine::new(Snapshots::open(&dir, WriterMode::Thread).unwrap(), None);
        for index in entries {
            apply(&machine, *index);
            machine.build().unwrap();
        }
        machine
    }

    fn apply(machine: &StateMachine, index: u64) {
        let command = Command::Txn(Txn::new().put("at", index.to_le_bytes()));
        let id = LogId::new(*Vote::new_committed(1, 1).leader_id(), index);
        let entry = <Entry as openraft::entry::RaftEntry>::new(id, EntryPayload::Normal(command.into()));
        machine.shared.write().applied.apply(entry);
    }

    async fn install(machine: &mut StateMachine, from: &mut StateMachine) {
        let Snapshot { meta, snapshot } = from.get_current_snapshot().await.unwrap().unwrap();
        let received = machine.snapshots.receive().unwrap();
        let bytes = crate::filesystem::read_all(&*snapshot.file).unwrap();
        received.file.write_at(&bytes, 0).unwrap();
        machine.install_snapshot(&meta, SnapshotFile { len: snapshot.len, ..received }).await.unwrap();
    }

    #[tokio::test]
    async fn a_slowly_built_snapshot_does_not_replace_a_newer_installed_snapshot() {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut machine = self::machine(&temp_dir.path().join("mine"), &[3]);
        apply(&machine, 5);
        let slow = machine.copy().unwrap();
        for index in [20, 30] {
            let leader = temp_dir.path().join(format!("leader-{index}"));
            install(&mut machine, &mut self::machine(&leader, &[index])).await;
        }

        let built = machine.keep(slow).unwrap();
        assert_eq!(built.meta.last_log_id.map(|id| id.index), Some(5));
        let current = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(current.meta.last_log_id.map(|id| id.index), Some(30));
        let (_, newest) = machine.snapshots.newest().unwrap().expect("the newest file is there");
        assert_eq!(newest.last.index, 30);
    }
}
