//! Documents and tables that cannot have a second connection.

use serde_json::{Value, json};

use super::{ContinuityBed, Mode, Variant};
use crate::support::person::{tenure, write};

/// Asserts that `tenure apply` fails with an error that contains all of `expected`, and creates no flow.
async fn assert_refused(bed: &mut ContinuityBed, document: &Value, expected: &[&str]) {
    write(&bed.live.bed, "flow.json", document);
    let (code, output) = tenure(&mut bed.live.bed, "apply -f flow.json");
    assert!(code != 0 && expected.iter().all(|part| output.contains(part)), "{document}: {code}: {output}");
    assert!(bed.live.bed.flows().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn continuity_is_refused_for_a_flow_that_cannot_detect_repeated_records() {
    let mut bed = ContinuityBed::without_flows(&["all"], Variant::each(&[Mode::Overlap], 1), 5.0).await;
    let mut document = bed.document(0);
    document["codec"] = json!({ "ndjson": {} });
    assert_refused(&mut bed, &document, &["continuity", "position", "on_conflict"]).await;

    // The table `trades` has no unique key, which only the sink can find out.
    bed.apply(|_, document| document["sink"]["postgres"]["table"] = json!("trades")).await;
    let is_decided = |feed: usize, flow: &Value| match feed {
        0 => flow["state"] == "running",
        _ => flow["reason"]["detail"].as_str().is_some_and(|detail| detail.contains("unique")),
    };
    bed.until_each("the flow with a position runs, and the other reports the missing key", is_decided).await;
    assert_eq!(bed.live.number("SELECT count(*) FROM trades WHERE feed = 1"), 0);
}
