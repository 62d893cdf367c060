use serde_json::json;
use tenure_document::flow::Document;

use super::*;

fn flow() -> FlowId {
    FlowId::new("f").unwrap()
}

fn listener(tails: &Tails) -> WatchedFlow {
    tails.flows.lock()[&flow()].clone()
}

/// Reports a batch of the flow `f`, as its pipeline would.
fn send(tails: &Tails, records: &[&str], rejected: Vec<Rejected>) {
    let source = json!({ "tcp": { "address": "127.0.0.1:9000" } });
    let sink = json!({ "sqlite": { "path": "feeds.db", "table": "t" } });
    let document = json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink });
    let spec = Arc::new(serde_json::from_value::<Document>(document).unwrap().check().unwrap());
    let rows = records.iter().map(|record| [Cell::Json(record)]).collect();
    listener(tails).batch(&Batch { rows, rejected, ..Batch::default() }, &spec, None);
}

fn record(text: &str, error: Option<&str>) -> TailItem {
    let outcome = if error.is_some() { RecordOutcome::Rejected } else { RecordOutcome::Accepted };
    TailItem::Record { text: text.to_owned(), is_truncated: false, outcome, error: error.map(str::to_owned) }
}

#[test]
fn a_slow_viewer_receives_the_number_of_records_that_it_missed() {
    let tails = Tails::default();
    let (slow, fast) = (tails.watch(&flow(), TailMode::Rows).unwrap(), tails.watch(&flow(), TailMode::Rows).unwrap());
    for _ in 0..5 {
        send(&tails, &["{}"; 600], Vec::new());
        assert_eq!(fast.take().len(), 600);
    }
    send(&tails, &[], vec![Rejected::new("not JSON", b"x")]);
    let items = slow.take();
    assert_eq!(items[MAX_QUEUED_RECORDS..], [record("x", Some("not JSON")), TailItem::Skipped(2000)]);
    send(&tails, &["[1]"], Vec::new());
    assert_eq!(slow.take(), [record("[1]", None)]);
}

#[test]
fn each_viewer_receives_either_rows_or_raw_records() {
    let tails = Tails::default();
    let [rows, raw] = [TailMode::Rows, TailMode::Raw].map(|mode| tails.watch(&flow(), mode).unwrap());
    let records = vec![RawRecord::new(b"K\xf6ln", RecordOutcome::Accepted); MAX_QUEUED_RECORDS + 2];
    listener(&tails).raw(&records, 3, None);
    send(&tails, &["{}"], vec![Rejected::new("not JSON", b"x")]);
    assert_eq!(rows.take(), [record("{}", None), record("x", Some("not JSON"))]);
    assert_eq!(raw.take()[MAX_QUEUED_RECORDS - 1..], [record(r"K\xf6ln", None), TailItem::Skipped(5)]);
    assert!(listener(&tails).wants_raw());
    drop(raw);
    assert!(!listener(&tails).wants_raw());
}

#[test]
fn long_records_are_truncated_before_they_are_queued_for_a_viewer() {
    let tails = Tails::default();
    let viewer = tails.watch(&flow(), TailMode::Rows).unwrap();
    let long = "€".repeat(MAX_SHOWN_BYTES);
    send(&tails, &[long.as_str(); 100], Vec::new());
    let items = viewer.take();
    let text = "€".repeat(MAX_SHOWN_BYTES / 3);
    assert_eq!(items[0], TailItem::Record { text, is_truncated: true, outcome: RecordOutcome::Accepted, error: None });
    assert_eq!(items[MAX_QUEUED_BYTES / MAX_SHOWN_BYTES..], [TailItem::Skipped(68)]);
}

#[test]
fn a_row_that_the_table_rejects_is_shown_once_even_if_the_transaction_is_retried() {
    let tails = Tails::default();
    let viewer = tails.watch(&flow(), TailMode::Rows).unwrap();
    for _batch in 0..2 {
        send(&tails, &["{}"], Vec::new());
        for _attempt in 0..2 {
            listener(&tails).rejected_row(0, &Rejected::new("too small", b"{}"));
        }
        assert_eq!(viewer.take(), [record("{}", None), record("{}", Some("too small"))]);
    }
}

#[test]
fn a_flow_stops_copying_records_for_viewers_when_the_last_viewer_leaves() {
    let (tails, gauge) = (Tails::default(), Arc::new(Gauge::default()));
    let found = Arc::clone(&gauge);
    tails.find_gauges_with(move |_| Some(Arc::clone(&found)));
    let mut viewers: Vec<TailViewer> =
        std::iter::from_fn(|| tails.watch(&flow(), TailMode::Rows)).take(MAX_VIEWERS + 1).collect();
    assert_eq!(viewers.len(), MAX_VIEWERS);
    let watched = Arc::downgrade(&listener(&tails).0);
    viewers.truncate(1);
    assert_eq!(watched.strong_count(), 2, "the table of flows and the gauge's tap refer to the viewers");
    viewers.clear();
    assert_eq!(watched.strong_count(), 0);
}
