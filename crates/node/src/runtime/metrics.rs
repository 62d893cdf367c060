//! The node's Prometheus metrics.

mod backlogs;
mod labelled;
mod process;
mod store;
mod warm_readers;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64},
    },
};

use prometheus_client::{
    encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric, counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tenure_connector::{gauge::Gauge as PipelineGauge, latency::Latencies};
use tenure_document::{
    flow::{Document, spec::Sink},
    moment::Moment,
};

pub use self::labelled::LabelledFlows;
use self::{
    backlogs::BacklogMetrics,
    process::ProcessMetrics,
    store::{Operation, StoreRequests},
    warm_readers::WarmReaderMetrics,
};
use crate::metric_labels::MetricLabels;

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
    /// The total lag of the held flows that read from a broker.
    pub lag: Gauge<i64, AtomicI64>,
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
    /// The metrics by flow label, if `--metric-labels` is set.
    pub labelled: Option<Arc<LabelledFlows>>,
    pub(super) backlogs: BacklogMetrics,
    pub(super) warm_readers: WarmReaderMetrics,
    commit_durations: LatencyHistogram,
    store_requests: StoreRequests,
    clock: Clock,
}

/// Reads the time of the node's `World`. The default clock stands still, for metrics that are never scraped.
#[derive(Clone, Copy, Debug)]
struct Clock(fn() -> Moment);

impl Default for Clock {
    fn default() -> Clock {
        Clock(|| Moment(0))
    }
}

impl Clock {
    fn now(self) -> Moment {
        (self.0)()
    }
}

impl Metrics {
    /// Creates a node's metrics. Records and stale feeds are also reported by `labels`, if there are any. `now`
    /// must read the same clock as the node's pipelines.
    pub fn new(labels: Option<MetricLabels>, now: fn() -> Moment) -> Metrics {
        let clock = Clock(now);
        let labelled = labels.map(|labels| Arc::new(LabelledFlows::new(labels, clock)));
        Metrics { labelled, store_requests: StoreRequests::new(clock), clock, ..Metrics::default() }
    }

    /// Creates the gauge for a flow's new pipeline, and connects it to these metrics.
    pub fn new_gauge(&self, now: Moment, document: &Document) -> Arc<PipelineGauge> {
        // A `serve` sink commits nothing. Its writes take as long as its reader chooses.
        let commits = !matches!(document.sink, Sink::Serve(_));
        let gauge = Arc::new(PipelineGauge::new(commits.then(|| Arc::clone(&self.commit_durations.0))));
        if let Some(labelled) = &self.labelled {
            labelled.started(now, document, Arc::clone(&gauge));
        }
        gauge
    }

    /// Returns a registry that exposes these metrics.
    pub fn registry(&self) -> Registry {
        let mut root = Registry::default();
        root.register_collector(Box::new(ProcessMetrics::new(self.clock)));
        let registry = root.sub_registry_with_prefix("tenure");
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
        registry.register(
            "source_lag_messages",
            "Messages that brokers are known to have for this node's flows, and that are not committed yet",
            self.lag.clone(),
        );
        registry.register("pipeline_starts", "Pipelines started", self.starts.clone());
        registry.register("pipeline_failures", "Pipelines that failed", self.failures.clone());
        registry.register(
            "writes_fenced",
            "Pipelines that stopped because a newer holder had claimed the sink's fence",
            self.fenced.clone(),
        );
        registry.register("session_live", "1 if this node's session is live, otherwise 0", self.live.clone());
        registry.register("store_commits", "Commits sent to the cluster's store", self.commits.clone());
        registry.register(
            "commit_duration_seconds",
            "Time from passing a flow's batch of records to its sink until the sink confirmed the commit",
            self.commit_durations.clone(),
        );
        self.store_requests.register(registry);
        self.backlogs.register(registry);
        self.warm_readers.register(registry);
        let build = Family::<[(&str, &str); 1], Gauge>::default();
        build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
        registry.register("build_info", "Always 1. The label gives the node's version of Tenure", build);
        if let Some(labelled) = &self.labelled {
            registry.register_collector(Box::new(Arc::clone(labelled)));
        }
        root
    }
}

/// Exposes [`Latencies`] as a Prometheus histogram. The library's own histogram takes a lock for each observation,
/// which all of a node's pipelines would compete for.
#[derive(Clone, Debug, Default)]
struct LatencyHistogram(Arc<Latencies>);

impl TypedMetric for LatencyHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for LatencyHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let buckets = self.0.buckets();
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.0.total().as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// Encodes a metric that is computed during a scrape, unless it has no samples.
fn encode(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, metric: &impl EncodeMetric) -> fmt::Result {
    if metric.is_empty() {
        return Ok(());
    }
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// A store wrapper that counts and times requests. It also scales their timeouts in proportion to the node's RPC
/// timeout.
pub struct Metered {
    inner: Arc<dyn tenure_store::Store>,
    metrics: Metrics,
    scale: tenure_store::TimeoutScale,
}

impl Metered {
    /// Wraps `inner` so that its requests are measured.
    pub fn over(
        inner: Arc<dyn tenure_store::Store>,
        metrics: Metrics,
        rpc_timeout: std::time::Duration,
    ) -> Arc<dyn tenure_store::Store> {
        Arc::new(Metered { inner, metrics, scale: tenure_store::TimeoutScale::new(rpc_timeout) })
    }
}

/// Returns whether the store decided on a commit. A failed precondition is a normal result, not a fault of the store.
fn is_decided(committed: &tenure_store::Committed) -> bool {
    matches!(committed, tenure_store::Committed::Done(_) | tenure_store::Committed::Refused(_))
}

impl tenure_store::Store for Metered {
    fn read(
        &self,
        prefixes: Vec<tenure_store::Key>,
    ) -> futures_util::future::BoxFuture<'_, Result<tenure_store::Snapshot, tenure_store::Unavailable>> {
        self.metrics.store_requests.measure(Operation::Read, self.inner.read(prefixes), Result::is_ok)
    }

    fn commit(&self, txn: tenure_store::Txn) -> futures_util::future::BoxFuture<'_, tenure_store::Committed> {
        self.metrics.commits.inc();
        self.metrics.store_requests.measure(Operation::Commit, self.inner.commit(txn), is_decided)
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
        self.metrics.store_requests.measure(Operation::Lease, self.inner.grant(ttl), Result::is_ok)
    }

    fn keep_alive(
        &self,
        lease: tenure_store::LeaseId,
    ) -> futures_util::future::BoxFuture<'_, Result<tenure_store::Renewal, tenure_store::Unavailable>> {
        self.metrics.store_requests.measure(Operation::Lease, self.inner.keep_alive(lease), Result::is_ok)
    }

    fn revoke(&self, lease: tenure_store::LeaseId) -> futures_util::future::BoxFuture<'_, tenure_store::Committed> {
        self.metrics.commits.inc();
        self.metrics.store_requests.measure(Operation::Commit, self.inner.revoke(lease), is_decided)
    }

    fn scale_timeout(&self, default: std::time::Duration) -> std::time::Duration {
        self.scale.apply(default)
    }
}
