//! Counts this node's records for each label set of `--metric-labels`.
//!
//! A counter covers only the records that this node has processed, and keeps them when a flow restarts, moves away or
//! changes its labels. The sum of the nodes' rates is therefore correct while flows move. Pipelines do no extra work:
//! a scrape reads the gauges that they update anyway.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::{
    collector::Collector,
    encoding::DescriptorEncoder,
    metrics::{counter::Counter, family::Family, gauge::Gauge as MetricGauge},
};
use tenure_connector::gauge::Gauge;
use tenure_control::{
    node::{Local, Stage},
    store_entry::InboxOrder,
};
use tenure_document::{flow::Document, id::FlowId, moment::Moment};

use super::{Clock, encode};
use crate::metric_labels::{LabelSet, MetricLabels};

/// How long a label set keeps its series after its last flow has left the node. Prometheus must have time to read the
/// final counts, and the counters continue if a flow returns.
const UNUSED_SERIES_TTL: Duration = Duration::from_secs(15 * 60);

/// The metrics of this node's flows, grouped by label set.
pub struct LabelledFlows {
    labels: MetricLabels,
    clock: Clock,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    series: HashMap<LabelSet, Arc<SetTotals>>,
    /// Counts the flows that exceed a limit.
    overflow: Arc<SetTotals>,
    flows: HashMap<FlowId, Followed>,
}

/// The values of one label set. They are atomic only so that flows can share them; the table's lock orders all access.
#[derive(Default)]
struct SetTotals {
    committed: AtomicU64,
    rejected: AtomicU64,
    /// When the label set was last seen to have a flow.
    used_at: AtomicU64,
}

/// A flow that has started on this node, and that the node still holds.
struct Followed {
    totals: Arc<SetTotals>,
    /// The gauge of the flow's pipeline, until that pipeline ends.
    gauge: Option<Arc<Gauge>>,
    /// The numbers of committed and rejected records in `gauge` that `totals` already includes.
    counted: [u64; 2],
    /// The instruction whose labels were last examined.
    order: Option<Arc<InboxOrder>>,
}

/// The values of one label set at one moment.
#[derive(PartialEq, Debug)]
struct Reading {
    labels: Vec<(String, String)>,
    committed: u64,
    rejected: u64,
}

impl LabelledFlows {
    /// Creates the metrics for a node that has no flows yet.
    pub(super) fn new(labels: MetricLabels, clock: Clock) -> LabelledFlows {
        LabelledFlows { labels, clock, table: Mutex::default() }
    }

    /// Starts counting the records of a flow's new pipeline.
    pub fn started(&self, now: Moment, document: &Document, gauge: Arc<Gauge>) {
        let table = &mut *self.table();
        if let Some(mut earlier) = table.flows.remove(&document.id) {
            earlier.count(now);
        }
        let totals = totals_for(&mut table.series, &self.labels, document).unwrap_or_else(|| table.overflow.clone());
        table.flows.insert(document.id.clone(), Followed { totals, gauge: Some(gauge), counted: [0; 2], order: None });
    }

    /// Counts the last records of a flow's pipeline, and releases its gauge, which would keep the flow's sink open.
    pub fn ended(&self, now: Moment, flow: &FlowId) {
        if let Some(followed) = self.table().flows.get_mut(flow) {
            followed.count(now);
            followed.gauge = None;
        }
    }

    /// Forgets the flows that are not in `held`, and applies changes of labels, which do not restart a pipeline. Also
    /// removes unused label sets, which makes room for the flows that exceeded the limit.
    pub fn refresh(&self, now: Moment, held: &BTreeMap<FlowId, Local>) {
        self.refresh_with(now, |flow| {
            held.get(flow).map(|local| match &local.stage {
                Stage::Running { order, .. } => Some(order),
                _ => None,
            })
        });
    }

    /// `order_of` returns `None` for a flow that has left the node, and `Some(None)` for one that is not running.
    fn refresh_with<'a>(&self, now: Moment, order_of: impl Fn(&FlowId) -> Option<Option<&'a Arc<InboxOrder>>>) {
        let Table { series, overflow, flows } = &mut *self.table();
        let had_no_room = series.len() >= self.labels.limit;
        series.retain(|_, totals| {
            Arc::strong_count(totals) > 1
                || now.since(Moment(totals.used_at.load(Ordering::Relaxed))) < UNUSED_SERIES_TTL
        });
        let has_new_room = had_no_room && series.len() < self.labels.limit;
        flows.retain(|flow, followed| {
            let Some(running) = order_of(flow) else {
                followed.count(now);
                return false;
            };
            let Some(order) = running else { return true };
            let is_examined = followed.order.as_ref().is_some_and(|known| Arc::ptr_eq(known, order));
            if !is_examined || has_new_room && Arc::ptr_eq(&followed.totals, overflow) {
                followed.count(now);
                followed.order = Some(Arc::clone(order));
                followed.totals =
                    totals_for(series, &self.labels, &order.flow.document).unwrap_or_else(|| overflow.clone());
            }
            true
        });
    }

    fn read(&self, now: Moment) -> Vec<Reading> {
        let Table { series, overflow, flows } = &mut *self.table();
        flows.values_mut().for_each(|followed| followed.count(now));
        let reading = |(set, totals): (Option<&LabelSet>, &Arc<SetTotals>)| {
            let [committed, rejected] =
                [&totals.committed, &totals.rejected].map(|value| value.load(Ordering::Relaxed));
            Reading { labels: self.labels.pairs(set), committed, rejected }
        };
        series.iter().map(|(set, totals)| (Some(set), totals)).chain([(None, &*overflow)]).map(reading).collect()
    }

    /// Returns the total lag of each label set in which a flow reads from a broker.
    fn lags(&self) -> Family<Vec<(String, String)>, MetricGauge> {
        let Table { series, overflow, flows } = &*self.table();
        let mut sums = HashMap::new();
        for (totals, lag) in flows.values().filter_map(|it| Some((&it.totals, it.gauge.as_ref()?.lag()?))) {
            let sum = sums.entry(Arc::as_ptr(totals)).or_insert(0_i64);
            *sum = sum.saturating_add_unsigned(lag);
        }
        let lags = Family::<_, MetricGauge>::default();
        for (set, totals) in series.iter().map(|(set, totals)| (Some(set), totals)).chain([(None, overflow)]) {
            if let Some(sum) = sums.get(&Arc::as_ptr(totals)) {
                lags.get_or_create(&self.labels.pairs(set)).set(*sum);
            }
        }
        lags
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

/// Returns the totals of a flow's label set, and adds the label set if it is new. Returns `None` if a limit is exceeded.
fn totals_for(
    series: &mut HashMap<LabelSet, Arc<SetTotals>>,
    labels: &MetricLabels,
    document: &Document,
) -> Option<Arc<SetTotals>> {
    let set = labels.label_set(&document.labels)?;
    (series.len() < labels.limit || series.contains_key(&set)).then(|| Arc::clone(series.entry(set).or_default()))
}

impl Followed {
    /// Adds what the pipeline has done since the last call to the totals of the flow's label set.
    fn count(&mut self, now: Moment) {
        self.totals.used_at.store(now.0, Ordering::Relaxed);
        let Some(gauge) = &self.gauge else { return };
        let counts = [&gauge.committed, &gauge.rejected].map(|counter| counter.load(Ordering::Relaxed));
        let before = std::mem::replace(&mut self.counted, counts);
        self.totals.committed.fetch_add(counts[0] - before[0], Ordering::Relaxed);
        self.totals.rejected.fetch_add(counts[1] - before[1], Ordering::Relaxed);
    }
}

impl Collector for LabelledFlows {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let [settled, rejections] = [(); 2].map(|()| Family::<Vec<(String, String)>, Counter>::default());
        for Reading { labels, committed, rejected } in self.read(self.clock.now()) {
            settled.get_or_create(&labels).inc_by(committed);
            rejections.get_or_create(&labels).inc_by(rejected);
        }
        let help = "Records that this node has durably committed, by --metric-labels.";
        encode(&mut encoder, "labelled_records_settled", help, &settled)?;
        let help = "Messages at brokers that this node's flows have not committed yet, by --metric-labels.";
        encode(&mut encoder, "labelled_source_lag_messages", help, &self.lags())?;
        let help = "Bad records that this node has rejected, by --metric-labels.";
        encode(&mut encoder, "labelled_records_rejected", help, &rejections)
    }
}

impl fmt::Debug for LabelledFlows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LabelledFlows").field("labels", &self.labels).finish_non_exhaustive()
    }
}
