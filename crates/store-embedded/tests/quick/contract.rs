//! Runs the store contract tests against the embedded engine: with one server and with three, directly and through a
//! client. Also runs them against an in-memory store, which a `Gate` serves to a client over the network.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, ready};
use tenure_store::{Store, contract::Bench};
use tenure_store_embedded::{OpenGate, RaftTiming, Remote};

use crate::support::{Cluster, Network, gated::Gated};

/// A test bench with two store handles to one cluster.
struct ClusterBench {
    cluster: Cluster,
    store: Arc<dyn Store>,
    other: Arc<dyn Store>,
    start: tokio::time::Instant,
}

impl ClusterBench {
    fn new(cluster: Cluster, store: Arc<dyn Store>, other: Arc<dyn Store>) -> ClusterBench {
        ClusterBench { cluster, store, other, start: tokio::time::Instant::now() }
    }

    /// Starts one server. The first store handle is a remote client, and the second is the server's local handle.
    async fn single() -> ClusterBench {
        let cluster = Cluster::of(1).await;
        let addrs = vec![cluster.servers[0].addr().to_owned()];
        let remote = Remote::connect_by(cluster.network.at("client"), addrs, RaftTiming::default());
        let own = cluster.store(0);
        ClusterBench::new(cluster, Arc::new(remote), own)
    }

    /// Starts three servers. The first store handle belongs to a follower, which forwards requests. The second belongs
    /// to the leader.
    async fn three() -> ClusterBench {
        let cluster = Cluster::of(3).await;
        let leader = cluster.leader().await;
        let (store, other) = (cluster.store((leader + 1) % 3), cluster.store(leader));
        ClusterBench::new(cluster, store, other)
    }

    /// Starts three servers. The first store handle is a remote client of all three, and the second belongs to a
    /// follower.
    async fn remote() -> ClusterBench {
        let cluster = Cluster::of(3).await;
        let addrs = cluster.servers.iter().map(|server| server.addr().to_owned()).collect();
        let remote = Remote::connect_by(cluster.network.at("client"), addrs, RaftTiming::default());
        let other = cluster.store(cluster.follower().await);
        ClusterBench::new(cluster, Arc::new(remote), other)
    }
}

impl Bench for ClusterBench {
    fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store)
    }

    fn other_handle(&self) -> Arc<dyn Store> {
        Arc::clone(&self.other)
    }

    fn ttl(&self) -> Duration {
        Duration::from_millis(1_000)
    }

    fn pass(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(time))
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn compact(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for server in &self.cluster.servers {
                // Read first, so that the server applies all pending log entries. Entries applied after
                // `forget_history` would stay in the history.
                server.store().read(vec![]).await.expect("a read");
                server.forget_history();
            }
        })
    }

    fn lose_next_response(&self) {
        self.cluster.network.lose_next_response();
    }
}

/// A test bench in which a remote client accesses an in-memory store. A single `Gate` serves that store over the
/// network.
struct GateBench {
    gated: Gated,
    _gate: OpenGate,
    network: Network,
    remote: Arc<dyn Store>,
}

impl GateBench {
    async fn new() -> GateBench {
        let (gated, network) = (Gated::default(), Network::default());
        let (addr, gate) = gated.open().await;
        let remote = Remote::connect_by(network.at("client"), vec![addr], RaftTiming::default());
        GateBench { gated, _gate: gate, network, remote: Arc::new(remote) }
    }
}

impl Bench for GateBench {
    fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.remote)
    }

    fn other_handle(&self) -> Arc<dyn Store> {
        Arc::new(self.gated.memory.clone())
    }

    fn ttl(&self) -> Duration {
        Duration::from_millis(200)
    }

    /// Sleeps and then advances the in-memory store's clock. That clock is manual, so it does not advance during
    /// requests.
    fn pass(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            tokio::time::sleep(time).await;
            self.gated.memory.advance(time);
        })
    }

    fn now(&self) -> Duration {
        self.gated.memory.now()
    }

    fn compact(&self) -> BoxFuture<'_, ()> {
        self.gated.memory.compact();
        Box::pin(ready(()))
    }

    fn lose_next_response(&self) {
        self.network.lose_next_response();
    }
}

mod one_server {
    use super::ClusterBench;
    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] ClusterBench::single().await }
}

mod three_servers {
    use super::ClusterBench;
    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] ClusterBench::three().await }
}

mod a_client_of_three {
    use super::ClusterBench;
    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] ClusterBench::remote().await }
}

mod a_client_of_a_gate {
    use super::GateBench;
    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] GateBench::new().await }
}
