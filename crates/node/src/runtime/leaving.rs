//! Graceful shutdown of a node, which hands over its roles and flows before it exits.

use std::{future::Future, sync::Arc, time::Duration};

use tenure_control::{cluster_state::ClusterState, mirror::Absorb, store_entry::Node};
use tenure_document::id::NodeName;
use tenure_pipeline::world::World;
use tenure_store::Store;

use super::{coordinator::CoordinatorHandle, critical_task::Process, node::NodeHandle};
use crate::records::{decode_watch, keys};

/// How often a leaving node checks whether any other node can still take its flows.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for reading the possible successors from the store.
const SUCCESSOR_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that holds flows with `continuity` repeats failed reads. With no successor, they are released
/// without an overlap and lose records.
const SUCCESSOR_RETRY_PERIOD: Duration = Duration::from_secs(5);

/// A process that is shutting down gracefully.
pub struct Leaving {
    /// The node's name.
    pub me: NodeName,
    /// Provides the clock.
    pub world: Arc<dyn Process>,
    /// The coordination store.
    pub store: Arc<dyn Store>,
    /// Handle to the local node.
    pub node: NodeHandle,
    /// Handle to the coordinator task, if the node is a server.
    pub coordinator: Option<CoordinatorHandle>,
}

impl Leaving {
    /// Hands over this node's work in three steps: the store's leadership, coordinator leadership, and the flows.
    /// Awaiting `transfer` performs the first step. Returns once the node's session has ended.
    pub async fn hand_over(self, transfer: impl Future<Output = ()>) {
        let successors = self.successors().await;
        if successors.server {
            transfer.await;
            if let Some(coordinator) = &self.coordinator {
                coordinator.resign().await;
            }
        }
        self.node.leave(!successors.holder);
        let mut status = self.node.status();
        // Keep checking for successors during the handover, because other nodes may also leave and the store may become
        // unavailable. In either case the flows may have nowhere to go. If so, release them instead of handing them
        // over.
        while self.world().timeout(SUCCESSOR_POLL_INTERVAL, status.wait_for(|status| status.left)).await.is_none() {
            if !self.successors().await.holder {
                self.node.leave(true);
            }
        }
    }

    /// Finds out which nodes could take over. If the store does not respond, assumes that there are none.
    async fn successors(&self) -> Successors {
        let holds_continuity_flows = self.node.status().borrow().holds_continuity_flows;
        let period =
            if holds_continuity_flows { self.store.scale_timeout(SUCCESSOR_RETRY_PERIOD) } else { Duration::ZERO };
        retry_for(self.world(), period, || self.read_successors()).await.unwrap_or_default()
    }

    /// Returns `None` if the read fails.
    async fn read_successors(&self) -> Option<Successors> {
        let request = self.store.read(vec![keys::NODES.into(), keys::CORDONS.into()]);
        let timeout = self.store.scale_timeout(SUCCESSOR_READ_TIMEOUT);
        let snapshot = self.world().timeout(timeout, request).await?.ok()?;
        let mut cluster_state = ClusterState::default();
        snapshot.entries.iter().filter_map(decode_watch::fact).for_each(|fact| cluster_state.absorb(fact));
        let is_available = |node: &Node| !node.leaving && !node.suspected;
        let takes_flows = |node: &Node| node.runs_flows && node.is_fit();
        let others =
            || cluster_state.nodes.iter().filter(|(name, node)| **name != self.me && is_available(&node.value));
        Some(Successors {
            server: others().any(|(_, node)| node.value.peer.is_some()),
            holder: others().any(|(name, node)| takes_flows(&node.value) && cluster_state.cordon(name).is_none()),
        })
    }

    fn world(&self) -> &dyn World {
        &*self.world
    }
}

/// Repeats `attempt` until it returns a value, or until it fails after `period` has passed.
async fn retry_for<T, F: Future<Output = Option<T>>>(
    world: &dyn World,
    period: Duration,
    attempt: impl Fn() -> F,
) -> Option<T> {
    let deadline = world.now().after(period);
    loop {
        if let Some(value) = attempt().await {
            return Some(value);
        }
        if world.now() >= deadline {
            return None;
        }
        world.sleep(SUCCESSOR_POLL_INTERVAL).await;
    }
}

/// The kinds of nodes that are available to take over from a leaving node.
#[derive(Clone, Copy, Default)]
struct Successors {
    /// Whether there is another server, which could become the coordinator.
    server: bool,
    /// Whether there is another node that accepts flows.
    holder: bool,
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        sync::atomic::{AtomicU64, Ordering},
    };

    use futures_util::{FutureExt as _, future::BoxFuture};
    use tenure_document::moment::Moment;

    use super::*;

    /// A clock that skips every wait.
    struct SkippingClock(AtomicU64);

    impl World for SkippingClock {
        fn now(&self) -> Moment {
            Moment(self.0.load(Ordering::Relaxed))
        }

        fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
            self.0.store(self.now().after(span).0, Ordering::Relaxed);
            Box::pin(ready(()))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}
    }

    #[test]
    fn a_failed_read_is_retried_only_until_the_retry_period_ends() {
        for (period, recovers_at, expected) in [
            (SUCCESSOR_RETRY_PERIOD, 2_000, (true, 2_100)),
            (SUCCESSOR_RETRY_PERIOD, 60_000, (false, 5_100)),
            (Duration::ZERO, 2_000, (false, 0)),
        ] {
            let clock = SkippingClock(AtomicU64::new(0));
            let read = || ready((clock.now().0 >= recovers_at).then_some(()));
            let result = retry_for(&clock, period, read).now_or_never().unwrap();
            assert_eq!((result.is_some(), clock.now().0), expected);
        }
    }
}
