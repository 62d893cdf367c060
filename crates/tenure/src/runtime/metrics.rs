//! The node's Prometheus metrics.

use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicU64},
};

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

/// Metrics that several parts of a node update. Clones share the same values.
#[derive(Clone, Default)]
pub struct Metrics {
    /// Records committed by past and current pipelines, as of the latest poll.
    pub committed: Counter<u64, AtomicU64>,
    /// Bytes received from sources.
    pub bytes: Counter<u64, AtomicU64>,
    /// Bad records that were rejected.
    pub rejected: Counter<u64, AtomicU64>,
    /// Records dropped as duplicates of records already stored.
    pub repeated: Counter<u64, AtomicU64>,
    /// Records that `where` filtered out.
    pub filtered: Counter<u64, AtomicU64>,
    /// Flows that this node holds.
    pub flows: Gauge<i64, AtomicI64>,
    /// Held flows that are running.
    pub running: Gauge<i64, AtomicI64>,
    /// Number of times that a flow's pipeline was started on this node.
    pub starts: Counter<u64, AtomicU64>,
    /// Pipelines that failed.
    pub failures: Counter<u64, AtomicU64>,
    /// Number of times a sink rejected this node's write because a newer holder had claimed the fence.
    pub fenced: Counter<u64, AtomicU64>,
    /// 1 while the node's session is live.
    pub live: Gauge<i64, AtomicI64>,
    /// Commits that this node has sent to the store.
    pub commits: Counter<u64, AtomicU64>,
}

impl Metrics {
    /// Returns a registry that exposes these metrics.
    pub fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("tenure");
        registry.register("records_settled", "Records durably committed to their sink", self.committed.clone());
        registry.register("bytes_received", "Bytes received from sources", self.bytes.clone());
        registry.register(
            "records_rejected",
            "Bad records that were rejected and not written to their destination",
            self.rejected.clone(),
        );
        registry.register(
            "records_repeated",
            "Records dropped as duplicates of records already stored",
            self.repeated.clone(),
        );
        registry.register("records_filtered", "Records dropped by a flow's filter", self.filtered.clone());
        registry.register("flows_held", "Flows that this node currently holds", self.flows.clone());
        registry.register("flows_running", "Flows whose source is open on this node", self.running.clone());
        registry.register("pipeline_starts", "Pipelines started", self.starts.clone());
        registry.register("pipeline_failures", "Pipelines that failed", self.failures.clone());
        registry.register(
            "writes_fenced",
            "Pipelines that stopped because a newer holder had claimed the sink's fence",
            self.fenced.clone(),
        );
        registry.register("session_live", "1 if this node's session is live, otherwise 0", self.live.clone());
        registry.register("store_commits", "Commits sent to the cluster's store", self.commits.clone());
        registry
    }
}

/// A store wrapper that counts commits. It also scales the timeouts of store requests in proportion to the node's RPC
/// timeout.
pub struct Metered {
    inner: Arc<dyn tenure_store::Store>,
    metrics: Metrics,
    scale: tenure_store::TimeoutScale,
}

impl Metered {
    /// Wraps `inner` so that its commits are counted.
    pub fn over(
        inner: Arc<dyn tenure_store::Store>,
        metrics: Metrics,
        rpc_timeout: std::time::Duration,
    ) -> Arc<dyn tenure_store::Store> {
        Arc::new(Metered { inner, metrics, scale: tenure_store::TimeoutScale::new(rpc_timeout) })
    }
}

impl tenure_store::Store for Metered {
    fn read(
        &self,
        prefixes: Vec<tenure_store::Key>,
    ) -> futures_util::future::BoxFuture<'_, Result<tenure_store::Snapshot, tenure_store::Unavailable>> {
        self.inner.read(prefixes)
    }

    fn commit(&self, txn: tenure_store::Txn) -> futures_util::future::BoxFuture<'_, tenure_store::Committed> {
        self.metrics.commits.inc();
        self.inner.commit(txn)
    }

    fn watch(
        &self,
        prefixes: Vec<tenure_store::Key>,
        from: Option<tenure_store::Revision>,
    ) -> futures_util::future::BoxFuture<'_, Result<Box<dyn tenure_store::Watch>, tenure_store::Unavailable>> {
        self.inner.watch(prefixes, from)
    }

    fn grant(
        &self,
        ttl: std::time::Duration,
    ) -> futures_util::future::BoxFuture<'_, Result<tenure_store::LeaseId, tenure_store::Unavailable>> {
        self.metrics.commits.inc();
        self.inner.grant(ttl)
    }

    fn keep_alive(
        &self,
        lease: tenure_store::LeaseId,
    ) -> futures_util::future::BoxFuture<'_, Result<tenure_store::Renewal, tenure_store::Unavailable>> {
        self.inner.keep_alive(lease)
    }

    fn revoke(&self, lease: tenure_store::LeaseId) -> futures_util::future::BoxFuture<'_, tenure_store::Committed> {
        self.metrics.commits.inc();
        self.inner.revoke(lease)
    }

    fn scale_timeout(&self, default: std::time::Duration) -> std::time::Duration {
        self.scale.apply(default)
    }
}
