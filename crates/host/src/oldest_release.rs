//! Reports the oldest release among the cluster's nodes to the sinks.

use tenure_core::release::Release;
use tenure_node::runtime::courier::KnownNodes;
use tokio::sync::watch;

/// Updates `oldest` until the node shuts down.
pub(crate) async fn follow_oldest_release(mut nodes: KnownNodes, oldest: watch::Sender<Option<Release>>) {
    while nodes.changed().await.is_ok() {
        let nodes = nodes.borrow_and_update();
        oldest.send_replace(nodes.latest().nodes.values().map(|node| Release::of(&node.value.version)).min());
    }
}
