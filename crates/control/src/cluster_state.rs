//! A snapshot of the store's contents at one revision, as plain maps. The coordinator plans from this state, and the
//! API serves requests from it.

mod unreadable;

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Serialize};
use tenure_document::{
    features::Features,
    id::{CatalogName, FlowId, NodeName, Revision, SessionId},
};

pub use self::unreadable::{UnreadableCause, UnreadableRecord, UnreadableRecords};
use crate::{
    mirror::Absorb,
    store_entry::{
        Assignment, ClusterRecord, Cordon, Flow, Node, SealingRecord, StopRecord,
        catalog::{Catalog, CatalogSync, Owner},
        holds::Holds,
        revocations::Revocations,
        transfer::GatewayRecord,
    },
};

/// A value from the store, with the revisions at which it was created and last modified.
#[derive(Clone, PartialEq, Debug)]
pub struct Stored<T> {
    /// The stored value.
    pub value: T,
    /// The revision at which the key was created. If the key was deleted and created again, this is the latest
    /// creation.
    pub created: Revision,
    /// The store revision at which the value was last written.
    pub modified: Revision,
}

/// Identifies the current coordinator. The record is attached to the lease of that node's session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CoordinatorRecord {
    /// The coordinator's node.
    pub node: NodeName,
    /// The session under which the node was elected.
    pub session: SessionId,
}

/// The current value of one store entry. `None` means that the entry was deleted.
#[derive(Clone, PartialEq, Debug)]
pub enum Fact {
    /// A flow's document and desired state.
    Flow(FlowId, Option<Stored<Arc<Flow>>>),
    /// A node's session.
    Node(NodeName, Option<Stored<Arc<Node>>>),
    /// A cordon or drain that an operator has set on a node.
    Cordon(NodeName, Option<Stored<Cordon>>),
    /// The assignment of a flow to a node.
    Assignment(FlowId, Option<Stored<Arc<Assignment>>>),
    /// The store entry that confirms that a flow has stopped.
    StopRecord(FlowId, Option<Stored<StopRecord>>),
    /// The current coordinator.
    Leadership(Option<Stored<CoordinatorRecord>>),
    /// The cluster's ID and lineage. The lineage is the first number in every fencing token, and increases when the
    /// store is restored.
    Cluster(Option<Stored<ClusterRecord>>),
    /// A catalog, which describes a list of feeds.
    Catalog(CatalogName, Option<Stored<Arc<Catalog>>>),
    /// The progress of syncing a catalog's flows, saved so that the next coordinator can continue.
    Sync(CatalogName, Option<Box<Stored<CatalogSync>>>),
    /// The keys that encrypt sealed secrets.
    Sealing(Option<Stored<SealingRecord>>),
    /// The labels whose new flows are suspended.
    Holds(Option<Stored<Holds>>),
    /// The revoked API tokens.
    Revocations(Option<Stored<Revocations>>),
    /// The registration of a server's gateway for pull transfers.
    Gateway(NodeName, Option<Stored<GatewayRecord>>),
    /// An entry of one of the other kinds that this node cannot decode.
    Unreadable(Arc<UnreadableRecord>),
}

/// All store entries needed for placing flows, managing their lifecycle and serving the API.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ClusterState {
    /// The document and desired state of each flow.
    pub flows: BTreeMap<FlowId, Stored<Arc<Flow>>>,
    /// The nodes that have a session.
    pub nodes: BTreeMap<NodeName, Stored<Arc<Node>>>,
    /// The cordons and drains that operators have set, by node. The node need not have a session.
    pub cordons: BTreeMap<NodeName, Stored<Cordon>>,
    /// The assignment of each flow. An assignment is kept even after its flow is deleted.
    pub assignments: BTreeMap<FlowId, Stored<Arc<Assignment>>>,
    /// The stop record of each flow that has one.
    pub stop_records: BTreeMap<FlowId, Stored<StopRecord>>,
    /// The current coordinator, if there is one.
    pub leadership: Option<Stored<CoordinatorRecord>>,
    /// The cluster's ID and lineage. The lineage is the first number in every fencing token, and increases when the
    /// store is restored.
    pub cluster: Option<Stored<ClusterRecord>>,
    /// The catalogs, each of which describes a list of feeds.
    pub catalogs: BTreeMap<CatalogName, Stored<Arc<Catalog>>>,
    /// The persisted reconciler state of each catalog.
    pub syncs: BTreeMap<CatalogName, Stored<CatalogSync>>,
    /// The keys that encrypt sealed secrets.
    pub sealing: Option<Stored<SealingRecord>>,
    /// The labels whose new flows are suspended.
    pub holds: Option<Stored<Holds>>,
    /// The revoked API tokens.
    pub revocations: Option<Stored<Revocations>>,
    /// The servers whose gateways may be serving pull transfers.
    pub gateways: BTreeMap<NodeName, Stored<GatewayRecord>>,
    /// The entries that this node cannot decode.
    pub unreadable: UnreadableRecords,
}

impl ClusterState {
    /// Returns the current session of the named node.
    pub fn session(&self, node: &NodeName) -> Option<SessionId> {
        self.nodes.get(node).map(Stored::session)
    }

    /// Returns true if `session` is the node's current session in the store.
    pub fn is_live(&self, node: &NodeName, session: SessionId) -> bool {
        self.session(node) == Some(session)
    }

    /// Returns true if there are live nodes that run flows, and none of them has all of these features. Without any such
    /// node, it is not known yet which build will run the flows.
    pub fn lacks(&self, features: Features) -> bool {
        let mut nodes = self.nodes.values().filter(|node| node.value.runs_flows).peekable();
        nodes.peek().is_some() && !nodes.any(|node| node.value.features.contains(features))
    }

    /// Returns the live nodes, each with its software version.
    pub fn versions(&self) -> impl Iterator<Item = (&NodeName, &str)> {
        self.nodes.iter().map(|(name, node)| (name, node.value.version.as_str()))
    }

    /// Returns true if the session's lease has not expired yet, but the servers agree that its process has died.
    pub fn is_suspected(&self, node: &NodeName, session: SessionId) -> bool {
        self.incarnation(node, session).is_some_and(|node| node.value.suspected)
    }

    /// Returns true if the node is the coordinator.
    pub fn is_coordinator(&self, node: &NodeName) -> bool {
        self.leadership.as_ref().is_some_and(|leadership| leadership.value.node == *node)
    }

    /// Returns the node's store entry, if `session` is still the node's current session.
    pub fn incarnation(&self, node: &NodeName, session: SessionId) -> Option<&Stored<Arc<Node>>> {
        self.nodes.get(node).filter(|node| node.session() == session)
    }

    /// Returns the catalog that owns a flow, if that catalog still exists. A catalog that was recreated under the same
    /// name does not count.
    pub fn owner_of<'f>(&self, flow: &'f Flow) -> Option<&'f Owner> {
        flow.owner.as_ref().filter(|owner| {
            let unreadable = || self.unreadable.catalog(&owner.catalog).map(|it| it.created);
            self.catalogs.get(&owner.catalog).map(|it| it.created).or_else(unreadable) == Some(owner.created)
        })
    }

    /// Returns the cordon or drain that an operator has set on the node.
    pub fn cordon(&self, node: &NodeName) -> Option<Cordon> {
        self.cordons.get(node).map(|cordon| cordon.value)
    }
}

impl Absorb for ClusterState {
    type Fact = Fact;

    fn absorb(&mut self, fact: Fact) {
        self.unreadable.remove(&fact);
        match fact {
            Fact::Flow(id, now) => insert_or_remove(&mut self.flows, id, now),
            Fact::Node(name, now) => insert_or_remove(&mut self.nodes, name, now),
            Fact::Cordon(name, now) => insert_or_remove(&mut self.cordons, name, now),
            Fact::Assignment(id, now) => insert_or_remove(&mut self.assignments, id, now),
            Fact::StopRecord(id, now) => insert_or_remove(&mut self.stop_records, id, now),
            Fact::Leadership(now) => self.leadership = now,
            Fact::Cluster(now) => self.cluster = now,
            Fact::Catalog(name, now) => insert_or_remove(&mut self.catalogs, name, now),
            Fact::Sync(name, now) => insert_or_remove(&mut self.syncs, name, now.map(|sync| *sync)),
            Fact::Sealing(now) => self.sealing = now,
            Fact::Holds(now) => self.holds = now,
            Fact::Revocations(now) => self.revocations = now,
            Fact::Gateway(name, now) => insert_or_remove(&mut self.gateways, name, now),
            Fact::Unreadable(record) => {
                self.absorb(record.absence.clone());
                self.unreadable.insert(record);
            }
        }
    }
}

fn insert_or_remove<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, now: Option<V>) {
    match now {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

impl Stored<Arc<Node>> {
    /// Returns the ID of the node session that created this store entry.
    pub fn session(&self) -> SessionId {
        SessionId(self.created.0)
    }
}

impl Stored<Arc<Catalog>> {
    /// Returns the value that a flow stores to show that it belongs to this catalog.
    pub fn owner(&self) -> Owner {
        Owner { catalog: self.value.document.catalog.clone(), created: self.created }
    }
}

impl<T> Stored<T> {
    /// Wraps a value that was created at revision `at` and has not been modified since.
    pub fn fresh(value: T, at: Revision) -> Stored<T> {
        Stored { value, created: at, modified: at }
    }
}

impl Fact {
    /// Returns the kind and the name of the record, and the revision of its last write unless it was deleted.
    fn summary(&self) -> (&'static str, &str, Option<Revision>) {
        match self {
            Fact::Flow(id, now) => ("flow", id.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Node(name, now) => ("node", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Cordon(name, now) => ("cordon", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Assignment(id, now) => ("assignment", id.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::StopRecord(id, now) => ("verdict", id.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Leadership(now) => ("office", "", now.as_ref().map(|s| s.modified)),
            Fact::Cluster(now) => ("cluster", "", now.as_ref().map(|s| s.modified)),
            Fact::Catalog(name, now) => ("catalog", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Sync(name, now) => ("sync", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Sealing(now) => ("sealing", "", now.as_ref().map(|s| s.modified)),
            Fact::Holds(now) => ("holds", "", now.as_ref().map(|s| s.modified)),
            Fact::Revocations(now) => ("revocations", "", now.as_ref().map(|s| s.modified)),
            Fact::Gateway(name, now) => ("gateway", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Unreadable(record) => ("unreadable", record.key.as_str(), Some(record.modified)),
        }
    }
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name, modified) = self.summary();
        match modified {
            Some(at) => write!(f, "{kind} {name} {at}"),
            None => write!(f, "{kind} {name} gone"),
        }
    }
}
