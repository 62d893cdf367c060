//! Reports the oldest release among the cluster's nodes to the sinks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_core::{moment::Moment, release::Release};
use tenure_node::runtime::courier::KnownNodes;
use tenure_pipeline::world::World;
use tokio::{sync::watch, time::timeout};

/// How long a release still counts after its last node has gone. That node may only be restarting or unreachable, and a
/// sink cannot return to an older format.
const RETURN_PERIOD: Duration = Duration::from_secs(600);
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

/// When a node of each release was last live.
#[derive(Default)]
struct SeenReleases(BTreeMap<Release, Moment>);

impl SeenReleases {
    fn oldest(&mut self, live: impl IntoIterator<Item = Release>, now: Moment) -> Option<Release> {
        self.0.extend(live.into_iter().map(|release| (release, now)));
        self.0.retain(|_, at| now.since(*at) < RETURN_PERIOD);
        self.0.keys().next().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_counts_until_its_last_node_has_been_gone_for_ten_minutes() {
        let (mut seen, start, old, new) = (SeenReleases::default(), Moment(1), Release(0, 3, 0), Release(0, 4, 0));
        assert_eq!(seen.oldest([], start), None);
        assert_eq!(seen.oldest([new, old], start), Some(old));
        assert_eq!(
            [599, 600].map(|after| seen.oldest([new], start.after(Duration::from_secs(after)))),
            [Some(old), Some(new)]
        );
    }
}
