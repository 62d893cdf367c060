use serde_json::json;
use tenure_control::store_entry::{Assignment, Flow, Purpose, Why};
use tenure_document::id::{NodeName, Revision, SessionId};

use super::*;

fn by_customer(limit: usize) -> LabelledFlows {
    LabelledFlows::new(MetricLabels::new(&["customer".to_owned()], Some(limit)).unwrap().unwrap(), Clock::default())
}

fn order(id: &str, customer: &str) -> Arc<InboxOrder> {
    let document = json!({
        "id": id,
        "labels": {"customer": customer},
        "source": {"tcp": {"address": "h:1"}},
        "codec": {"lines": {}},
        "sink": {"sqlite": {"path": "x.db", "table": "t"}},
    });
    let assignment =
        Assignment::first(NodeName::new("n1").unwrap(), SessionId(1), 1, Purpose::Run, Revision(1), Why::New);
    Arc::new(InboxOrder { assignment, flow: Flow::new(serde_json::from_value(document).unwrap()) })
}

/// Starts a pipeline at the time `at`, and lets it commit `records` records.
fn start(flows: &LabelledFlows, at: u64, order: &InboxOrder, records: u64) -> Arc<Gauge> {
    let gauge = Arc::new(Gauge::default());
    flows.started(Moment(at), &order.flow.document, Arc::clone(&gauge));
    gauge.committed.store(records, Ordering::Relaxed);
    gauge
}

fn hold(flows: &LabelledFlows, at: u64, orders: &[&Arc<InboxOrder>]) {
    flows.refresh_with(Moment(at), |id| orders.iter().find(|it| it.flow.document.id == *id).map(|it| Some(*it)));
}

/// Returns the committed records for a customer, or for `true`, which is the overflow.
fn values(flows: &LabelledFlows, at: u64, customer: &str) -> Option<u64> {
    flows.read(Moment(at)).into_iter().find(|reading| reading.labels[0].1 == customer).map(|reading| reading.committed)
}

#[test]
fn a_labelled_counter_keeps_its_value_when_a_flow_restarts_or_moves() {
    let (flows, a) = (by_customer(9), order("a", "acme"));
    start(&flows, 0, &a, 5);
    let gauge = start(&flows, 0, &a, 2);
    assert_eq!(values(&flows, 0, "acme"), Some(7));
    gauge.committed.store(3, Ordering::Relaxed);
    gauge.rejected.store(4, Ordering::Relaxed);
    hold(&flows, 0, &[]);
    assert_eq!(values(&flows, 0, "acme"), Some(8));
    start(&flows, 0, &a, 1);
    assert_eq!(values(&flows, 0, "acme"), Some(9));
    assert_eq!(flows.read(Moment(0))[0].rejected, 4);
}

#[test]
fn records_stored_before_a_label_change_stay_counted_under_the_old_label() {
    let flows = by_customer(9);
    let gauge = start(&flows, 0, &order("a", "acme"), 5);
    hold(&flows, 0, &[&order("a", "globex")]);
    gauge.committed.store(6, Ordering::Relaxed);
    assert_eq!([values(&flows, 0, "acme"), values(&flows, 0, "globex")], [Some(5), Some(1)]);
}

#[test]
fn the_counters_of_a_pipeline_are_freed_when_the_pipeline_ends() {
    let (flows, a) = (by_customer(9), order("a", "acme"));
    let gauge = start(&flows, 0, &a, 2);
    flows.ended(Moment(0), &a.flow.document.id);
    assert_eq!((Arc::strong_count(&gauge), values(&flows, 0, "acme")), (1, Some(2)));
}

#[test]
fn flows_beyond_the_label_limit_are_counted_in_an_overflow_series() {
    let (flows, b) = (by_customer(1), order("b", "globex"));
    start(&flows, 0, &order("a", "acme"), 1);
    let gauge = start(&flows, 0, &b, 2);
    let ttl = UNUSED_SERIES_TTL.as_millis() as u64;
    hold(&flows, 0, &[&b]);
    hold(&flows, ttl - 1, &[&b]);
    let all = || ["acme", "globex", "true"].map(|customer| values(&flows, ttl, customer));
    assert_eq!(all(), [Some(1), None, Some(2)]);
    hold(&flows, ttl, &[&b]);
    gauge.committed.store(5, Ordering::Relaxed);
    assert_eq!(all(), [None, Some(3), Some(2)]);
}
