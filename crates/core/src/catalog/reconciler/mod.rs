//! The machine that reads catalogs and makes their flows follow. One runs on each server, and acts while that server
//! has the coordinator's office.
//!
//! A catalog has one commit under way at a time, and the next is decided when the cluster state has reached it. So
//! there is no list of pending writes to lose: what a successor needs is in [`CatalogSync`].

mod decide;
mod hand_over;
mod reader;
mod rollout;

use std::{collections::BTreeMap, sync::Arc};

use self::reader::Reader;
use super::{Activity, BadRow, Catalog, CatalogStatus, CatalogSync, Listing, Owner};
use crate::{
    cluster_state::{ClusterState, Stored},
    coordinator::{BatchResult, Office},
    flow::Document,
    id::{CatalogName, FlowId, NodeName, Revision, SessionId},
    moment::Moment,
};

/// What a server knows at a step.
#[derive(Clone, Copy)]
pub struct Knowledge<'a> {
    /// The store's records.
    pub state: &'a ClusterState,
    /// As of when.
    pub at: Revision,
    /// The server's own session.
    pub session: Option<SessionId>,
    /// How flows are doing, by their holders' word.
    pub activity: &'a dyn Fn(&FlowId) -> Activity,
}

/// Ties an answer to the reader that asked. A catalog gets another reader when it is changed, and with each office.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReaderId(u64);

/// What the machine is told.
#[derive(Debug)]
pub enum Input {
    /// Time has passed, or the cluster state has changed.
    Tick,
    /// A read has ended: with all rows, or with why not.
    Read(ReaderId, Result<Listing, String>),
    /// A commit has ended.
    Answer(ReaderId, BatchResult),
    /// A commit was not made, because one of its flows cannot be changed now.
    Unwritable(ReaderId, BadRow),
}

/// What the machine asks of the world.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Read the whole list, and answer with [`Input::Read`].
    Read(ReaderId, Arc<Catalog>),
    /// Commit, and answer with [`Input::Answer`] or [`Input::Unwritable`].
    Commit(ReaderId, CatalogCommit),
    /// Tell all servers.
    Tell(CatalogStatus),
}

/// Changes that happen together. They stand on the office, and on the records of the catalog and of these flows being as
/// the cluster state showed them at this step.
#[derive(Clone, PartialEq, Debug)]
pub struct CatalogCommit {
    /// Who may write.
    pub office: Office,
    /// For which catalog.
    pub owner: Owner,
    /// Flows to create or replace.
    pub put: Vec<Document>,
    /// Flows to remove.
    pub remove: Vec<FlowId>,
    /// What the catalog remembers afterwards; none if it is removed itself.
    pub sync: Option<CatalogSync>,
}

/// See the module's head.
#[derive(Debug)]
pub struct Reconciler {
    me: NodeName,
    readers: BTreeMap<CatalogName, Reader>,
    begun: u64,
    /// When the cluster's keys were last changed.
    keys: Option<Revision>,
}

/// One catalog at one step.
#[derive(Clone, Copy)]
struct CatalogCase<'a> {
    now: Moment,
    known: Knowledge<'a>,
    catalog: &'a Stored<Arc<Catalog>>,
    sync: &'a CatalogSync,
    /// The readers of all other catalogs.
    others: &'a BTreeMap<CatalogName, Reader>,
}

impl Reconciler {
    /// Of the server with that name.
    pub fn new(me: NodeName) -> Reconciler {
        Reconciler { me, readers: BTreeMap::new(), begun: 0, keys: None }
    }

    /// Takes in one input, and says what to do. It wants a tick about twice a second.
    pub fn step(&mut self, now: Moment, known: Knowledge<'_>, input: Input) -> Vec<Effect> {
        self.hear(now, input);
        let elected = known.state.office.as_ref().zip(known.session);
        let Some(office) = elected.and_then(|(record, session)| Office::won(record, &self.me, session)) else {
            self.readers.clear();
            return Vec::new();
        };
        let keys = known.state.sealing.as_ref().map(|keys| keys.modified);
        if std::mem::replace(&mut self.keys, keys).is_some_and(|former| Some(former) != keys) {
            // What they have yet to write is sealed with a former key.
            self.readers.clear();
        }
        let catalogs = &known.state.catalogs;
        self.readers.retain(|name, reader| {
            reader.office == office && catalogs.get(name).is_some_and(|catalog| catalog.modified == reader.generation)
        });
        let synced = || catalogs.iter().filter_map(|(name, it)| Some((name, it, known.state.syncs.get(name)?)));
        for (name, catalog, _) in synced() {
            self.readers.entry(name.clone()).or_insert_with(|| {
                self.begun += 1;
                Reader::new(ReaderId(self.begun), now, office, catalog)
            });
        }
        let mut effects = Vec::new();
        for (name, catalog, sync) in synced() {
            // The reader is taken out for its step, so that it can see the others.
            let Some(mut reader) = self.readers.remove(name) else { continue };
            reader.step(CatalogCase { now, known, catalog, sync: &sync.value, others: &self.readers }, &mut effects);
            self.readers.insert(name.clone(), reader);
        }
        effects
    }

    /// The revision at which it has more to do, if it waits for one.
    pub fn awaits(&self) -> Option<Revision> {
        self.readers.values().filter_map(Reader::awaits).min()
    }

    fn hear(&mut self, now: Moment, input: Input) {
        let (Input::Read(id, _) | Input::Answer(id, _) | Input::Unwritable(id, _)) = &input else { return };
        if let Some(reader) = self.readers.values_mut().find(|reader| reader.id == *id) {
            reader.hear(now, input);
        }
    }
}
