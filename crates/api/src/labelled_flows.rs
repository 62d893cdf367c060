//! Counts the cluster's flows by state, reason and data problem, and finds the stalest feed, for each label set of
//! `--metric-labels`.

use std::{
    collections::{BTreeMap, HashMap},
    sync::atomic::AtomicU64,
    time::Duration,
};

use prometheus_client::{
    metrics::{
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use tenure_control::{flow_status::State, store_entry::Desired};
use tenure_document::{
    flow::{reason::Code, spec::Sink},
    id::Revision,
    moment::Moment,
};
use tenure_node::{
    metric_labels::{LabelSet, MetricLabels},
    read_model::{ObservedFlow, ReadModel},
};

/// Maximum number of flows that are examined at a time. Status reports and the store's changes wait in the meantime.
const MAX_FLOWS_PER_LOCK: usize = 500;

/// The flows of one label set.
#[derive(Default)]
struct Tally {
    /// The revision at which the oldest of the flows was created.
    oldest: Revision,
    flows: BTreeMap<(State, Option<Code>), i64>,
    /// The age of the stalest feed.
    stalest: Option<Duration>,
    /// The number of flows that have each data problem.
    data_problems: BTreeMap<Code, i64>,
    /// The numbers of missing records, and of rejected records that wait for a replay.
    missing: i64,
    waiting: i64,
}

/// Registers the gauges. If there are too many label sets, those with the oldest flows keep their series. All servers
/// therefore choose the same label sets, and a new flow never displaces an existing label set.
pub(crate) async fn register(read_model: &ReadModel, now: Moment, labels: &MetricLabels, registry: &mut Registry) {
    let mut tallies = Vec::from_iter(count(read_model, now, labels).await);
    tallies.sort_unstable_by(|(a, of_a), (b, of_b)| (a.is_none(), of_a.oldest, a).cmp(&(b.is_none(), of_b.oldest, b)));
    let [flows, problems, missing, waiting] = [(); 4].map(|()| Family::<Vec<(String, String)>, Gauge>::default());
    let ages = Family::<Vec<(String, String)>, Gauge<f64, AtomicU64>>::default();
    for (rank, (set, tally)) in tallies.iter().enumerate() {
        let set = set.as_ref().filter(|_| rank < labels.limit);
        if let Some(age) = tally.stalest {
            let oldest = ages.get_or_create(&labels.pairs(set));
            oldest.set(oldest.get().max(age.as_secs_f64()));
        }
        for ((state, reason), number) in &tally.flows {
            let mut pairs = labels.pairs(set);
            pairs.push(("state".to_owned(), state.as_str().to_owned()));
            pairs.push(("reason".to_owned(), reason.map_or("", Code::as_str).to_owned()));
            flows.get_or_create(&pairs).inc_by(*number);
        }
        for (code, number) in &tally.data_problems {
            let mut pairs = labels.pairs(set);
            pairs.push(("reason".to_owned(), code.as_str().to_owned()));
            problems.get_or_create(&pairs).inc_by(*number);
        }
        for (family, records) in [(&missing, tally.missing), (&waiting, tally.waiting)] {
            if records > 0 {
                let sum = family.get_or_create(&labels.pairs(set));
                sum.set(sum.get().saturating_add(records));
            }
        }
    }
    registry.register(
        "cluster_labelled_flows",
        "Number of flows in the cluster, by --metric-labels, observed state and reason",
        flows,
    );
    registry.register(
        "cluster_labelled_data_problems",
        "Number of flows in the cluster that have each data problem, by --metric-labels",
        problems,
    );
    registry.register(
        "cluster_labelled_records_missing",
        "Records that are known to have been lost in the last 24 hours, by --metric-labels",
        missing,
    );
    registry.register(
        "cluster_labelled_rejected_waiting",
        "Rejected records that have been neither replayed nor deleted, by --metric-labels",
        waiting,
    );
    registry.register(
        "labelled_stalest_feed_age_seconds",
        "Time since the stalest feed in the cluster last sent a record, by --metric-labels",
        ages,
    );
    registry.register(
        "cluster_label_sets",
        "Number of distinct label sets among the cluster's flows, including those above --metric-label-limit",
        ConstGauge::new(tallies.iter().filter(|(set, _)| set.is_some()).count() as i64),
    );
}

/// Counts all flows. The key `None` is for the flows that have a label value that is too long.
async fn count(read_model: &ReadModel, now: Moment, labels: &MetricLabels) -> HashMap<Option<LabelSet>, Tally> {
    let (mut tallies, mut after) = (HashMap::new(), None);
    loop {
        after = {
            let (snapshot, mut last) = (read_model.snapshot(), None);
            for flow in snapshot.flows(now, after.as_ref()).take(MAX_FLOWS_PER_LOCK) {
                let set = labels.label_set(&flow.record.value.document.labels);
                let tally = tallies.entry(set).or_insert(Tally { oldest: flow.record.created, ..Tally::default() });
                tally.oldest = tally.oldest.min(flow.record.created);
                tally.stalest = tally.stalest.max(feed_age(&flow));
                *tally.flows.entry((flow.state, flow.reason.map(|reason| reason.code))).or_default() += 1;
                if let Some(data) = flow.data {
                    for problem in &data.problems {
                        *tally.data_problems.entry(problem.code).or_default() += 1;
                    }
                    tally.missing = tally.missing.saturating_add_unsigned(data.missing.unwrap_or(0));
                    tally.waiting = tally.waiting.saturating_add_unsigned(data.waiting.unwrap_or(0));
                }
                last = Some(flow.id);
            }
            last.cloned()
        };
        if after.is_none() {
            return tallies;
        }
        tokio::task::yield_now().await;
    }
}

/// Returns how long a flow's feed has been silent, or else how long the flow has been waiting for its first start.
fn feed_age(flow: &ObservedFlow<'_>) -> Option<Duration> {
    let record = &flow.record.value;
    let is_expected = record.desired == Desired::Run && !matches!(record.document.sink, Sink::Serve(_));
    flow.silent_for.or(flow.down_for).filter(|_| is_expected)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prometheus_client::encoding::text::encode;
    use serde_json::json;
    use tenure_control::{
        cluster_state::{Fact, Stored},
        mirror::WatchEvent,
        store_entry::Flow,
    };

    use super::*;

    #[tokio::test]
    async fn flows_are_counted_in_an_overflow_metric_if_there_are_too_many_distinct_labels() {
        let long = "x".repeat(300);
        let customers = [long.as_str(), "z\"\\\n"].into_iter().chain(["m"; 1200]).chain(["a", "b"]);
        let flows = customers.zip(1..).map(|(customer, number)| {
            let document = json!({
                "id": format!("f{number}"),
                "labels": {"customer": customer},
                "source": {"tcp": {"address": "h:1"}},
                "codec": {"lines": {}},
                "sink": {"sqlite": {"path": "x.db", "table": "t"}},
            });
            let flow = Flow::new(serde_json::from_value(document).unwrap());
            WatchEvent::Has(Fact::Flow(flow.document.id.clone(), Some(Stored::fresh(Arc::new(flow), Revision(number)))))
        });
        let (read_model, ready) = (ReadModel::default(), WatchEvent::Ready(Revision(2000)));
        read_model.watched(Moment(0), [WatchEvent::Begin].into_iter().chain(flows).chain([ready]).collect());

        let labels = MetricLabels::new(&["customer".to_owned()], Some(2)).unwrap().unwrap();
        let (mut registry, mut text) = (Registry::default(), String::new());
        register(&read_model, Moment(1500), &labels, &mut registry).await;
        encode(&mut text, &registry).unwrap();
        let mut samples = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
        samples.sort_unstable();
        let expected = [
            "cluster_label_sets 4",
            r#"cluster_labelled_flows{customer="m",state="pending",reason="starting"} 1200"#,
            r#"cluster_labelled_flows{customer="z\"\\\\n",state="pending",reason="starting"} 1"#,
            r#"cluster_labelled_flows{overflow="true",state="pending",reason="starting"} 3"#,
            r#"labelled_stalest_feed_age_seconds{customer="m"} 1.5"#,
            r#"labelled_stalest_feed_age_seconds{customer="z\"\\\\n"} 1.5"#,
            r#"labelled_stalest_feed_age_seconds{overflow="true"} 1.5"#,
        ];
        assert_eq!(samples, expected);
    }
}
