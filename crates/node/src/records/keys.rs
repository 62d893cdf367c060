//! The store key of each kind of record.

use tenure_control::store_entry::ClusterRecord;
use tenure_document::id::{CatalogName, FlowId, NodeName};
use tenure_store::Key;

/// Key prefix of flow records.
pub const FLOWS: &str = "flow/";
/// Key prefix of node records.
pub const NODES: &str = "node/";
/// Key prefix of cordon records.
pub const CORDONS: &str = "cordon/";
/// Key prefix of assignments.
pub const ASSIGNMENTS: &str = "assign/";
/// Key prefix of the inboxes of all nodes.
pub const INBOXES: &str = "inbox/";
/// Key prefix of stop records.
pub const STOP_RECORDS: &str = "verdict/";
/// Key of the record that names the current coordinator.
pub const LEADERSHIP: &str = "office";
/// Key of the cluster record, which holds the cluster's ID and lineage. The lineage is the first component of the
/// cluster's fencing tokens.
pub const CLUSTER: &str = "cluster";
/// Key prefix of catalog records.
pub const CATALOGS: &str = "catalog/";
/// Key prefix of sync records, which hold the reconciler's state for each catalog.
pub const SYNCS: &str = "sync/";
/// Key of the record that holds the encryption keys for sealed secrets.
pub const SEALING: &str = "sealing";
/// Key of the record that holds the encryption keys for rejected records that contain secrets. They are separate from
/// [`SEALING`], so that a cluster without sealed secrets has no keys that an export or a new cluster secret depends on.
pub const RECORD_KEYS: &str = "recordkeys";
/// Key of the record that lists the labels whose new flows are suspended.
pub const HOLDS: &str = "holds";
/// Key of the record that lists the revoked API tokens.
pub const REVOCATIONS: &str = "revocations";
/// Key prefix of the registrations of the servers' gateways.
pub const GATEWAYS: &str = "gateway/";
/// Key prefix of checkpoints.
pub const CHECKPOINTS: &str = "checkpoint/";
/// Key of the record that holds the registrations of dataspace control planes.
pub const CONTROL_PLANES: &str = "controlplanes";
/// Key prefix of the incidents that each receiver of notifications knows of.
pub const INCIDENTS: &str = "incidents/";
/// Key prefix of the entries that mark each time the store's database lost data.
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

/// The key of the registration of a server's gateway.
pub fn gateway(name: &NodeName) -> Key {
    format!("{GATEWAYS}{name}").into()
}

/// The key of a flow's assignment.
pub fn assignment(id: &FlowId) -> Key {
    format!("{ASSIGNMENTS}{id}").into()
}

/// The key of a flow's stop record.
pub fn stop_record(id: &FlowId) -> Key {
    format!("{STOP_RECORDS}{id}").into()
}

/// The key prefix of a node's inbox. The inbox has one entry for each flow that is assigned to the node. The entry,
/// called an order, specifies what the node must do with the flow.
pub fn inbox(node: &NodeName) -> Key {
    format!("{INBOXES}{node}/").into()
}

/// The key of the inbox entry that specifies what `node` must do with one flow.
pub fn order(node: &NodeName, id: &FlowId) -> Key {
    format!("{INBOXES}{node}/{id}").into()
}

/// The key of a catalog's record.
pub fn catalog(name: &CatalogName) -> Key {
    format!("{CATALOGS}{name}").into()
}

/// The key of a catalog's sync record.
pub fn sync(name: &CatalogName) -> Key {
    format!("{SYNCS}{name}").into()
}

/// The key of the incidents of the receiver `[notify.NAME]`.
pub fn incidents(name: &str) -> Key {
    format!("{INCIDENTS}{name}").into()
}

/// The key of a flow's checkpoint. It ends with a slash, so that it is never a prefix of another flow's checkpoint key.
pub fn checkpoint(id: &FlowId) -> Key {
    format!("{CHECKPOINTS}{id}/").into()
}

/// The key of the store entry that marks a data loss. `before` is the cluster record from before the loss. The key
/// contains the cluster's lineage, a number that increases with every recovery. Each loss therefore has its own key.
pub fn loss(before: &ClusterRecord) -> Key {
    format!("{LOSSES}{}/{}", before.id, before.lineage).into()
}

/// The record that a store key refers to.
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
    /// A flow's stop record.
    StopRecord(FlowId),
    /// An entry in a node's inbox, which specifies what the node must do with one flow.
    Order(NodeName, FlowId),
    /// The record that names the current coordinator.
    Leadership,
    /// The cluster record.
    Cluster,
    /// A catalog's record.
    Catalog(CatalogName),
    /// A catalog's sync record.
    Sync(CatalogName),
    /// The record that holds the encryption keys for sealed secrets.
    Sealing,
    /// The record that lists the holds.
    Holds,
    /// The record that lists the revoked API tokens.
    Revocations,
    /// The registration of a server's gateway.
    Gateway(NodeName),
}

/// Parses a store key. Returns `None` if it does not match any `KeyKind`.
pub fn parse(key: &str) -> Option<KeyKind> {
    if key == LEADERSHIP {
        return Some(KeyKind::Leadership);
    }
    if key == CLUSTER {
        return Some(KeyKind::Cluster);
    }
    if key == SEALING {
        return Some(KeyKind::Sealing);
    }
    if key == HOLDS {
        return Some(KeyKind::Holds);
    }
    if key == REVOCATIONS {
        return Some(KeyKind::Revocations);
    }
    let (kind, name) = key.split_once('/')?;
    let flow = || FlowId::new(name).ok();
    let node = || NodeName::new(name).ok();
    match kind {
        "flow" => flow().map(KeyKind::Flow),
        "assign" => flow().map(KeyKind::Assignment),
        "verdict" => flow().map(KeyKind::StopRecord),
        "node" => node().map(KeyKind::Node),
        "cordon" => node().map(KeyKind::Cordon),
        "gateway" => node().map(KeyKind::Gateway),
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
    fn every_key_parses_back_to_its_kind_and_id() {
        let (id, name) = (FlowId::new("acme.trades").unwrap(), NodeName::new("n1").unwrap());
        let pairs = [
            (flow(&id), KeyKind::Flow(id.clone())),
            (assignment(&id), KeyKind::Assignment(id.clone())),
            (stop_record(&id), KeyKind::StopRecord(id.clone())),
            (node(&name), KeyKind::Node(name.clone())),
            (cordon(&name), KeyKind::Cordon(name.clone())),
            (gateway(&name), KeyKind::Gateway(name.clone())),
            (order(&name, &id), KeyKind::Order(name.clone(), id.clone())),
            (LEADERSHIP.into(), KeyKind::Leadership),
            (CLUSTER.into(), KeyKind::Cluster),
        ];
        for (key, kind) in pairs {
            assert_eq!(parse(&key), Some(kind), "{key}");
        }
        assert_eq!(parse("inbox/n1"), None);
        assert_eq!(parse("other/x"), None);
    }
}
