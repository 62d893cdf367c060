//! The state machine that reads catalogs and keeps their flows in sync. It runs on every server, but acts only while
//! that server is the coordinator.
//!
//! A catalog has at most one commit in flight. The next commit is decided only after the previous one appears in the
//! cluster state, so there is no queue of pending writes that could be lost. Everything that the next coordinator needs
//! is in [`CatalogSync`].

mod decide;
mod hand_over;
mod reader;
mod rollout;

use std::{collections::BTreeMap, sync::Arc};

use tenure_document::{
    catalog::{BadRow, ListError},
    flow::Document,
    id::{CatalogName, FlowId, NodeName, Revision, SessionId},
    moment::Moment,
};

use self::reader::Reader;
use super::{Activity, Catalog, CatalogStatus, CatalogSync, FlowOutput, Listing, Owner};
use crate::{
    cluster_state::{ClusterState, Stored},
    coordinator::{BatchResult, Leadership},
};

/// What the server knows about the cluster when it calls the reconciler.
#[derive(Clone, Copy)]
pub struct Knowledge<'a> {
    /// The current contents of the store.
    pub state: &'a ClusterState,
    /// The store revision that `state` reflects.
    pub at: Revision,
    /// The server's own session.
    pub session: Option<SessionId>,
    /// Returns the activity of a flow, as reported by its holder.
    pub activity: &'a dyn Fn(&FlowId) -> Activity,
    /// Returns what a flow has stored in its current run, or `None` if the flow is not running.
    pub output: &'a dyn Fn(&FlowId) -> Option<FlowOutput>,
    /// The wall clock in Unix milliseconds. It only dates the entries of a catalog's history.
    pub unix_ms: i64,
    /// Returns whether a flow has a backlog. Its removal then waits, because a removal would discard the backlog.
    pub has_backlog: &'a dyn Fn(&FlowId) -> bool,
}

/// Identifies a `Reader`, which holds the in-memory reconciliation state of one catalog. Inputs carry this ID so that
/// they reach the right `Reader`. A catalog gets a new `Reader` and ID whenever the catalog changes or a new
/// coordinator is elected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListReaderId(u64);

/// An input to the reconciler.
#[derive(Debug)]
pub enum Input {
    /// Time has passed, or the cluster state has changed.
    Tick,
    /// A read of the catalog's list has finished. Contains either all rows or an error.
    Read(ListReaderId, Result<Listing, ListError>),
    /// A commit has finished.
    CommitFinished(ListReaderId, BatchResult),
    /// A commit was not attempted, because one of its flows cannot be changed at the moment.
    Unwritable(ListReaderId, BadRow),
}

/// An action that the reconciler requests from the runtime.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Read the catalog's complete list, and respond with [`Input::Read`].
    Read(ListReaderId, Arc<Catalog>),
    /// Make the commit, and respond with [`Input::CommitFinished`] or [`Input::Unwritable`].
    Commit(ListReaderId, CatalogCommit),
    /// Send the catalog's status to all servers.
    Report(CatalogStatus),
}

/// Changes to a catalog's flows that are committed atomically. The commit succeeds only if this server is still the
/// coordinator. It fails if the catalog or an affected flow has changed in the store since the commit was prepared.
#[derive(Clone, PartialEq, Debug)]
pub struct CatalogCommit {
    /// Identifies this server's term as coordinator. The commit fails if that term has ended.
    pub leadership: Leadership,
    /// The catalog that makes the commit.
    pub owner: Owner,
    /// Flows to create or replace.
    pub put: Vec<Document>,
    /// Flows to remove.
    pub remove: Vec<FlowId>,
    /// The sync progress to store for the catalog, or `None` if the commit removes the catalog.
    pub sync: Option<CatalogSync>,
}

/// The state machine that keeps flows in sync with their catalogs. See the module documentation.
#[derive(Debug)]
pub struct Reconciler {
    me: NodeName,
    readers: BTreeMap<CatalogName, Reader>,
    begun: u64,
    /// The store revision at which the keys that encrypt secrets last changed.
    keys: Option<Revision>,
}

/// The inputs for one reconciliation step of one catalog.
#[derive(Clone, Copy)]
struct CatalogCase<'a> {
    now: Moment,
    known: Knowledge<'a>,
    catalog: &'a Stored<Arc<Catalog>>,
    sync: &'a CatalogSync,
    /// The in-memory reconciliation state of every other catalog.
    others: &'a BTreeMap<CatalogName, Reader>,
}

impl Reconciler {
    /// Creates the reconciler for the server named `me`.
    pub fn new(me: NodeName) -> Reconciler {
        Reconciler { me, readers: BTreeMap::new(), begun: 0, keys: None }
    }

    /// Processes one input and returns the effects to perform. Expects a tick about twice a second.
    pub fn step(&mut self, now: Moment, known: Knowledge<'_>, input: Input) -> Vec<Effect> {
        self.handle(now, input);
        let elected = known.state.leadership.as_ref().zip(known.session);
        let Some(leadership) = elected.and_then(|(record, session)| Leadership::won(record, &self.me, session)) else {
            self.readers.clear();
            return Vec::new();
        };
        let keys = known.state.sealing.as_ref().map(|keys| keys.modified);
        if std::mem::replace(&mut self.keys, keys).is_some_and(|former| Some(former) != keys) {
            // Restart the reconciliation of all catalogs. Their pending flow documents contain secrets that were
            // encrypted with the previous key.
            self.readers.clear();
        }
        let catalogs = &known.state.catalogs;
        self.readers.retain(|name, reader| {
            reader.leadership == leadership
                && catalogs.get(name).is_some_and(|catalog| catalog.modified == reader.generation)
        });
        let synced = || catalogs.iter().filter_map(|(name, it)| Some((name, it, known.state.syncs.get(name)?)));
        for (name, catalog, _) in synced() {
            self.readers.entry(name.clone()).or_insert_with(|| {
                self.begun += 1;
                Reader::new(ListReaderId(self.begun), now, leadership, catalog)
            });
        }
        let mut effects = Vec::new();
        for (name, catalog, sync) in synced() {
            // Take this catalog's `Reader` out of the map, so that it can be mutated while the rest of the map is
            // borrowed.
            let Some(mut reader) = self.readers.remove(name) else { continue };
            reader.step(CatalogCase { now, known, catalog, sync: &sync.value, others: &self.readers }, &mut effects);
            self.readers.insert(name.clone(), reader);
        }
        effects
    }

    /// Returns the store revision that the reconciler is waiting to see before it continues, if any.
    pub fn awaits(&self) -> Option<Revision> {
        self.readers.values().filter_map(Reader::awaits).min()
    }

    fn handle(&mut self, now: Moment, input: Input) {
        let (Input::Read(id, _) | Input::CommitFinished(id, _) | Input::Unwritable(id, _)) = &input else { return };
        if let Some(reader) = self.readers.values_mut().find(|reader| reader.id == *id) {
            reader.handle(now, input);
        }
    }
}
