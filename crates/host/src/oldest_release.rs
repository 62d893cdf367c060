//! Reports the oldest release among the cluster's nodes to the sinks.

use std::{sync::Arc, time::Duration};

use tenure_core::release::{Release, SeenReleases};
use tenure_node::runtime::courier::KnownNodes;
use tenure_pipeline::world::World;
use tokio::{sync::watch, time::timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Updates `oldest` until the node shuts down.
pub(crate) async fn follow_oldest_release(
    world: Arc<dyn World>,
    mut nodes: KnownNodes,
    oldest: watch::Sender<Option<Release>>,
) {
    let mut seen = SeenReleases::default();
    while !matches!(timeout(CHECK_INTERVAL, nodes.changed()).await, Ok(Err(_))) {
        let nodes = nodes.borrow_and_update();
        let live = nodes.latest().nodes.values().map(|node| Release::of(&node.value.version));
        oldest.send_replace(seen.oldest(live, world.now()));
    }
}
