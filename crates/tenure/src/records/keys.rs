//! Where each kind of record lives.

use tenure_core::{
    id::{CatalogName, FlowId, NodeName},
    record::ClusterRecord,
};
use tenure_store::Key;

/// All flows.
pub const FLOWS: &str = "flow/";
/// All nodes.
pub const NODES: &str = "node/";
/// All cordons.
pub const CORDONS: &str = "cordon/";
/// All assignments.
pub const ASSIGNMENTS: &str = "assign/";
/// All verdicts.
pub const VERDICTS: &str = "verdict/";
/// The coordinator's office.
pub const OFFICE: &str = "office";
/// The cluster's own facts.
pub const CLUSTER: &str = "cluster";
/// All catalogs.
pub const CATALOGS: &str = "catalog/";
/// What is remembered of each.
pub const SYNCS: &str = "sync/";
/// The keys of sealed secrets.
pub const SEALING: &str = "sealing";
/// All checkpoints.
pub const CHECKPOINTS: &str = "checkpoint/";
/// The markers of all losses of the store's database.
pub const LOSSES: &str = "loss/";

/// The key of a flow's record.
pub fn flow(id: &FlowId) -> Key {
    format!("{FLOWS}{id}").into()
}

/// The key of a node's record.
pub fn node(name: &NodeName) -> Key {
    format!("{NODES}{name}").into()
}

/// The key of a node's cordon.
pub fn cordon(name: &NodeName) -> Key {
    format!("{CORDONS}{name}").into()
}

/// The key of a flow's assignment.
pub fn assignment(id: &FlowId) -> Key {
    format!("{ASSIGNMENTS}{id}").into()
}

/// The key of a flow's verdict.
pub fn verdict(id: &FlowId) -> Key {
    format!("{VERDICTS}{id}").into()
}

/// A node's inbox: the prefix of its orders.
pub fn inbox(node: &NodeName) -> Key {
    format!("inbox/{node}/").into()
}

/// The key of one order.
pub fn order(node: &NodeName, id: &FlowId) -> Key {
    format!("inbox/{node}/{id}").into()
}

/// The key of a catalog's record.
pub fn catalog(name: &CatalogName) -> Key {
    format!("{CATALOGS}{name}").into()
}

/// The key of what is remembered of a catalog.
pub fn sync(name: &CatalogName) -> Key {
    format!("{SYNCS}{name}").into()
}

/// The key of a flow's checkpoint. It is no prefix of another flow's.
pub fn checkpoint(id: &FlowId) -> Key {
    format!("{CHECKPOINTS}{id}/").into()
}

/// The key of a loss's marker, given the cluster record from before that loss. Every recovery raises the lineage.
pub fn loss(before: &ClusterRecord) -> Key {
    format!("{LOSSES}{}/{}", before.id, before.lineage).into()
}

/// What a key names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyKind {
    /// A flow's record.
    Flow(FlowId),
    /// A node's record.
    Node(NodeName),
    /// A node's cordon.
    Cordon(NodeName),
    /// A flow's assignment.
    Assignment(FlowId),
    /// A flow's verdict.
    Verdict(FlowId),
    /// An order in a node's inbox.
    Order(NodeName, FlowId),
    /// The office.
    Office,
    /// The cluster's facts.
    Cluster,
    /// A catalog's record.
    Catalog(CatalogName),
    /// What is remembered of a catalog.
    Sync(CatalogName),
    /// The keys of sealed secrets.
    Sealing,
}

/// Reads a key; none if it is not one of ours.
pub fn parse(key: &str) -> Option<KeyKind> {
    if key == OFFICE {
        return Some(KeyKind::Office);
    }
    if key == CLUSTER {
        return Some(KeyKind::Cluster);
    }
    if key == SEALING {
        return Some(KeyKind::Sealing);
    }
    let (kind, name) = key.split_once('/')?;
    let flow = || FlowId::new(name).ok();
    let node = || NodeName::new(name).ok();
    match kind {
        "flow" => flow().map(KeyKind::Flow),
        "assign" => flow().map(KeyKind::Assignment),
        "verdict" => flow().map(KeyKind::Verdict),
        "node" => node().map(KeyKind::Node),
        "cordon" => node().map(KeyKind::Cordon),
        "catalog" => CatalogName::new(name).ok().map(KeyKind::Catalog),
        "sync" => CatalogName::new(name).ok().map(KeyKind::Sync),
        "inbox" => {
            let (node, flow) = name.split_once('/')?;
            Some(KeyKind::Order(NodeName::new(node).ok()?, FlowId::new(flow).ok()?))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_read_back_as_what_it_names() {
        let (id, name) = (FlowId::new("acme.trades").unwrap(), NodeName::new("n1").unwrap());
        let pairs = [
            (flow(&id), KeyKind::Flow(id.clone())),
            (assignment(&id), KeyKind::Assignment(id.clone())),
            (verdict(&id), KeyKind::Verdict(id.clone())),
            (node(&name), KeyKind::Node(name.clone())),
            (cordon(&name), KeyKind::Cordon(name.clone())),
            (order(&name, &id), KeyKind::Order(name.clone(), id.clone())),
            (OFFICE.into(), KeyKind::Office),
            (CLUSTER.into(), KeyKind::Cluster),
        ];
        for (key, kind) in pairs {
            assert_eq!(parse(&key), Some(kind), "{key}");
        }
        assert_eq!(parse("inbox/n1"), None);
        assert_eq!(parse("other/x"), None);
    }
}
