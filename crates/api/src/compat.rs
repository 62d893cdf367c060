//! What the API does for nodes of the previous release.
//!
//! Last release that needs this: 0.4.0

use tenure_control::cluster_state::ClusterState;
use tenure_document::release::{Release, Unread};
use tenure_node::backend::BackendError;

/// Follows the flow's ID in the path of a forwarded request that has some of the sender's headers. The path without it
/// has the same handler.
pub(crate) const WITH_HEADERS_PATH: &str = "/with-headers";

/// Fails while a node would ignore acknowledged losses, or would drop them when it rewrites a flow's record.
pub(crate) fn check_acknowledgements(state: &ClusterState) -> Result<(), BackendError> {
    let since = Release(0, 5, 0);
    let older = state.versions().filter(|(_, version)| Release::of(version) < since);
    let nodes = Vec::from_iter(older.map(|(node, version)| (node.clone(), version.to_owned())));
    if nodes.is_empty() {
        return Ok(());
    }
    Err(BackendError::OlderNode(Unread { place: "the acknowledgement of a loss", since, nodes }))
}
