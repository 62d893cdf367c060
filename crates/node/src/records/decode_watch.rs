//! Decodes changes from a store watch into inputs for the state machines.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tenure_control::{
    cluster_state::{Fact, Stored, UnreadableCause, UnreadableRecord},
    mirror::WatchEvent,
    node::Input,
    store_entry::{Flow, InboxOrder, ReleaseMark},
};
use tenure_document::{
    flow::spec::DocumentPool,
    id::{FlowId, Revision},
    release::Release,
    text::printable,
};
use tenure_store::{Change, Entry};
use tracing::error;

use super::{KeyKind, Undecodable, core_revision, decode, keys};

/// The orders in a node's inbox that the node cannot decode, each with the error.
pub type UnreadableOrders = BTreeMap<FlowId, Undecodable>;

/// Converts a change in a node's inbox into an input for the node state machine. The inbox contains orders, each of
/// which instructs the node about one flow. Returns `None` if the changed entry is not an order or cannot be decoded.
/// Decoding errors are logged, and kept in `unreadable` until the order is replaced or deleted.
pub fn inbox_input(change: Change, unreadable: &mut UnreadableOrders) -> Option<Input> {
    Some(match change {
        Change::Begin => {
            unreadable.clear();
            Input::InboxBegin
        }
        Change::Has(entry) => {
            let (flow, order, at) = order(&entry, unreadable)?;
            Input::InboxHas(flow, order, at)
        }
        Change::Ready(at) => Input::InboxReady(core_revision(at)),
        Change::Put(entry) => {
            let (flow, order, at) = order(&entry, unreadable)?;
            Input::InboxPut(flow, order, at)
        }
        Change::Gone(key, at) => {
            let Some(KeyKind::Order(_, flow)) = keys::parse(&key) else { return None };
            unreadable.remove(&flow);
            Input::InboxGone(flow, core_revision(at))
        }
        Change::At(at) => Input::InboxAt(core_revision(at)),
    })
}

fn order(entry: &Entry, unreadable: &mut UnreadableOrders) -> Option<(FlowId, Arc<InboxOrder>, Revision)> {
    let Some(KeyKind::Order(_, flow)) = keys::parse(&entry.key) else { return None };
    match decode::<InboxOrder>(&entry.value) {
        Ok(mut order) => {
            unreadable.remove(&flow);
            share_document(&mut order.flow);
            Some((flow, Arc::new(order), core_revision(entry.modified)))
        }
        Err(why) => {
            error!(key = %entry.key, %why, "cannot decode an assignment in this node's inbox; the node is not ready until the flow is assigned again");
            unreadable.insert(flow, why);
            None
        }
    }
}

/// Makes the flow's document share its memory with the documents that this process has already decoded.
fn share_document(flow: &mut Flow) {
    static DOCUMENTS: LazyLock<Mutex<DocumentPool>> = LazyLock::new(Mutex::default);
    DOCUMENTS.lock().share(&mut flow.document);
}

/// Returns the key prefixes of all records that make up the cluster state.
pub fn cluster_state_prefixes() -> Vec<tenure_store::Key> {
    [keys::FLOWS, keys::NODES, keys::CORDONS, keys::ASSIGNMENTS, keys::STOP_RECORDS, keys::LEADERSHIP, keys::CLUSTER]
        .into_iter()
        .chain([keys::CATALOGS, keys::SYNCS, keys::SEALING, keys::HOLDS, keys::REVOCATIONS, keys::GATEWAYS])
        .map(Into::into)
        .collect()
}

/// Converts a change to a record into an event for the mirror, which is the in-memory copy of the cluster state.
/// Returns `None` if the key is not part of the cluster state.
pub fn watch_event(change: Change) -> Option<WatchEvent<Fact>> {
    Some(match change {
        Change::Begin => WatchEvent::Begin,
        Change::Has(entry) => WatchEvent::Has(fact(&entry)?),
        Change::Ready(at) => WatchEvent::Ready(core_revision(at)),
        Change::Put(entry) => WatchEvent::Changed(fact(&entry)?),
        Change::Gone(key, _) => WatchEvent::Changed(absence(&key)?),
        Change::At(at) => WatchEvent::At(core_revision(at)),
    })
}

/// Returns the fact that the entry with this key does not exist.
fn absence(key: &str) -> Option<Fact> {
    Some(match keys::parse(key)? {
        KeyKind::Flow(id) => Fact::Flow(id, None),
        KeyKind::Node(name) => Fact::Node(name, None),
        KeyKind::Cordon(name) => Fact::Cordon(name, None),
        KeyKind::Assignment(id) => Fact::Assignment(id, None),
        KeyKind::StopRecord(id) => Fact::StopRecord(id, None),
        KeyKind::Leadership => Fact::Leadership(None),
        KeyKind::Cluster => Fact::Cluster(None),
        KeyKind::Catalog(name) => Fact::Catalog(name, None),
        KeyKind::Sync(name) => Fact::Sync(name, None),
        KeyKind::Sealing => Fact::Sealing(None),
        KeyKind::Holds => Fact::Holds(None),
        KeyKind::Revocations => Fact::Revocations(None),
        KeyKind::Gateway(name) => Fact::Gateway(name, None),
        KeyKind::Order(..) => return None,
    })
}

/// Decodes a store entry into a `Fact` about the cluster state. An entry that cannot be decoded is logged, and becomes
/// [`Fact::Unreadable`].
pub fn fact(entry: &Entry) -> Option<Fact> {
    let kind = keys::parse(&entry.key)?;
    let read = match kind {
        KeyKind::Flow(id) => stored::<Arc<Flow>>(entry).map(|mut s| {
            share_document(Arc::make_mut(&mut s.value));
            Fact::Flow(id, Some(s))
        }),
        KeyKind::Node(name) => stored(entry).map(|s| Fact::Node(name, Some(s))),
        KeyKind::Cordon(name) => stored(entry).map(|s| Fact::Cordon(name, Some(s))),
        KeyKind::Assignment(id) => stored(entry).map(|s| Fact::Assignment(id, Some(s))),
        KeyKind::StopRecord(id) => stored(entry).map(|s| Fact::StopRecord(id, Some(s))),
        KeyKind::Leadership => stored(entry).map(|s| Fact::Leadership(Some(s))),
        KeyKind::Cluster => stored(entry).map(|s| Fact::Cluster(Some(s))),
        KeyKind::Catalog(name) => stored(entry).map(|s| Fact::Catalog(name, Some(s))),
        KeyKind::Sync(name) => stored(entry).map(|s| Fact::Sync(name, Some(Box::new(s)))),
        KeyKind::Sealing => stored(entry).map(|s| Fact::Sealing(Some(s))),
        KeyKind::Holds => stored(entry).map(|s| Fact::Holds(Some(s))),
        KeyKind::Revocations => stored(entry).map(|s| Fact::Revocations(Some(s))),
        KeyKind::Gateway(name) => stored(entry).map(|s| Fact::Gateway(name, Some(s))),
        KeyKind::Order(..) => return None,
    };
    read.map(Some).unwrap_or_else(|error| {
        let record = unreadable(entry, &error)?;
        error!("{}", printable(&record.to_string()));
        Some(Fact::Unreadable(Arc::new(record)))
    })
}

/// Describes an entry whose decoding failed with `error`. Returns `None` if the entry is not part of the cluster state.
pub(crate) fn unreadable(entry: &Entry, error: &Undecodable) -> Option<UnreadableRecord> {
    let needed = decode::<ReleaseMark>(&entry.value).ok().and_then(|mark| mark.needs_release);
    let needed = needed.filter(|needed| *needed > Release::current());
    Some(UnreadableRecord {
        key: entry.key.to_string(),
        absence: absence(&entry.key)?,
        created: core_revision(entry.created),
        modified: core_revision(entry.modified),
        cause: needed.map_or_else(|| UnreadableCause::Damaged(error.to_string()), UnreadableCause::Needs),
    })
}

/// Decodes the record in a store entry, together with its creation and modification revisions.
pub fn stored<T: DeserializeOwned>(entry: &Entry) -> Result<Stored<T>, Undecodable> {
    let (created, modified) = (core_revision(entry.created), core_revision(entry.modified));
    Ok(Stored { value: decode(&entry.value)?, created, modified })
}
