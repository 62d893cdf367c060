//! What the store's records say at one revision, as plain maps: the one state that the
//! coordinator plans from and that the API answers from.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{
    catalog::{Catalog, CatalogSync, Owner},
    id::{CatalogName, FlowId, NodeName, Revision, SessionId},
    mirror::Absorb,
    record::{Assignment, ClusterRecord, Cordon, Flow, Node, SealingRecord, StopRecord},
};

/// A record with the revisions that made it.
#[derive(Clone, PartialEq, Debug)]
pub struct Stored<T> {
    /// The record.
    pub value: T,
    /// The revision that created its key (since it was last absent).
    pub created: Revision,
    /// The revision that last wrote it.
    pub modified: Revision,
}

/// Who holds the office of coordinator. The record is tied to the lease of that node's session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CoordinatorRecord {
    /// The node.
    pub node: NodeName,
    /// The session of it that was elected.
    pub session: SessionId,
}

/// One record, as it now is; `None` means that it is gone.
#[derive(Clone, PartialEq, Debug)]
pub enum Fact {
    /// What is wanted of a flow.
    Flow(FlowId, Option<Stored<Arc<Flow>>>),
    /// A node's life.
    Node(NodeName, Option<Stored<Arc<Node>>>),
    /// What an operator said about a node.
    Cordon(NodeName, Option<Stored<Cordon>>),
    /// Who has a flow.
    Assignment(FlowId, Option<Stored<Arc<Assignment>>>),
    /// How a flow ended.
    StopRecord(FlowId, Option<Stored<StopRecord>>),
    /// Who is the coordinator.
    Office(Option<Stored<CoordinatorRecord>>),
    /// The cluster's own facts.
    Cluster(Option<Stored<ClusterRecord>>),
    /// A list of feeds.
    Catalog(CatalogName, Option<Stored<Arc<Catalog>>>),
    /// What its reader remembers.
    Sync(CatalogName, Option<Stored<CatalogSync>>),
    /// The keys of sealed secrets.
    Sealing(Option<Stored<SealingRecord>>),
}

/// All records that placement, lifecycle and the API need.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ClusterState {
    /// What is wanted, by flow.
    pub flows: BTreeMap<FlowId, Stored<Arc<Flow>>>,
    /// The nodes that have a session.
    pub nodes: BTreeMap<NodeName, Stored<Arc<Node>>>,
    /// What operators said, by node; the node may be away.
    pub cordons: BTreeMap<NodeName, Stored<Cordon>>,
    /// Who has what. Assignments outlive their flows.
    pub assignments: BTreeMap<FlowId, Stored<Arc<Assignment>>>,
    /// Durable outcomes, by flow.
    pub stop_records: BTreeMap<FlowId, Stored<StopRecord>>,
    /// The coordinator.
    pub office: Option<Stored<CoordinatorRecord>>,
    /// The cluster's own facts.
    pub cluster: Option<Stored<ClusterRecord>>,
    /// The lists of feeds.
    pub catalogs: BTreeMap<CatalogName, Stored<Arc<Catalog>>>,
    /// What their reader remembers.
    pub syncs: BTreeMap<CatalogName, Stored<CatalogSync>>,
    /// The keys of sealed secrets.
    pub sealing: Option<Stored<SealingRecord>>,
}

impl ClusterState {
    /// The session that a node of that name has now.
    pub fn session(&self, node: &NodeName) -> Option<SessionId> {
        self.nodes.get(node).map(Stored::session)
    }

    /// True while that very life of the node is in the store.
    pub fn is_live(&self, node: &NodeName, session: SessionId) -> bool {
        self.session(node) == Some(session)
    }

    /// The live nodes, each with its software's version.
    pub fn versions(&self) -> impl Iterator<Item = (&NodeName, &str)> {
        self.nodes.iter().map(|(name, node)| (name, node.value.version.as_str()))
    }

    /// True while the servers agree that the process of that very life is gone, and its lease still runs.
    pub fn is_suspected(&self, node: &NodeName, session: SessionId) -> bool {
        self.incarnation(node, session).is_some_and(|node| node.value.suspected)
    }

    /// True while that node has the coordinator's office.
    pub fn has_office(&self, node: &NodeName) -> bool {
        self.office.as_ref().is_some_and(|office| office.value.node == *node)
    }

    /// The record of that very life of the node, while it is in the store.
    pub fn incarnation(&self, node: &NodeName, session: SessionId) -> Option<&Stored<Arc<Node>>> {
        self.nodes.get(node).filter(|node| node.session() == session)
    }

    /// The catalog that a flow belongs to, while that very catalog is there.
    pub fn owner_of<'f>(&self, flow: &'f Flow) -> Option<&'f Owner> {
        flow.owner
            .as_ref()
            .filter(|owner| self.catalogs.get(&owner.catalog).is_some_and(|it| it.created == owner.created))
    }

    /// What an operator said about the node.
    pub fn cordon(&self, node: &NodeName) -> Option<Cordon> {
        self.cordons.get(node).map(|cordon| cordon.value)
    }
}

impl Absorb for ClusterState {
    type Fact = Fact;

    fn absorb(&mut self, fact: Fact) {
        match fact {
            Fact::Flow(id, now) => keep(&mut self.flows, id, now),
            Fact::Node(name, now) => keep(&mut self.nodes, name, now),
            Fact::Cordon(name, now) => keep(&mut self.cordons, name, now),
            Fact::Assignment(id, now) => keep(&mut self.assignments, id, now),
            Fact::StopRecord(id, now) => keep(&mut self.stop_records, id, now),
            Fact::Office(now) => self.office = now,
            Fact::Cluster(now) => self.cluster = now,
            Fact::Catalog(name, now) => keep(&mut self.catalogs, name, now),
            Fact::Sync(name, now) => keep(&mut self.syncs, name, now),
            Fact::Sealing(now) => self.sealing = now,
        }
    }
}

fn keep<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, now: Option<V>) {
    match now {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

impl Stored<Arc<Node>> {
    /// The session that the record belongs to.
    pub fn session(&self) -> SessionId {
        SessionId(self.created.0)
    }
}

impl Stored<Arc<Catalog>> {
    /// What its flows carry.
    pub fn owner(&self) -> Owner {
        Owner { catalog: self.value.document.catalog.clone(), created: self.created }
    }
}

impl<T> Stored<T> {
    /// A record that was created and last written at the same revision.
    pub fn fresh(value: T, at: Revision) -> Stored<T> {
        Stored { value, created: at, modified: at }
    }
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name, modified) = match self {
            Fact::Flow(id, now) => ("flow", id.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Node(name, now) => ("node", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Cordon(name, now) => ("cordon", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Assignment(id, now) => ("assignment", id.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::StopRecord(id, now) => ("verdict", id.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Office(now) => ("office", "", now.as_ref().map(|s| s.modified)),
            Fact::Cluster(now) => ("cluster", "", now.as_ref().map(|s| s.modified)),
            Fact::Catalog(name, now) => ("catalog", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Sync(name, now) => ("sync", name.as_str(), now.as_ref().map(|s| s.modified)),
            Fact::Sealing(now) => ("sealing", "", now.as_ref().map(|s| s.modified)),
        };
        match modified {
            Some(at) => write!(f, "{kind} {name} {at}"),
            None => write!(f, "{kind} {name} gone"),
        }
    }
}
