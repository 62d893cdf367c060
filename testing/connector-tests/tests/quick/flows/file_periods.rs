//! Tests that a flow which writes files collects its records across reconnects.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tenure_connector::stop::Stop;
use tenure_document::flow::{OnLeaseLoss::RideThrough, Spec};
use tenure_flow_rules::supervisor::Exit;

use super::{
    live_stage::{AMPLE, LiveStage, advance},
    stage::{FeedAction, Stage},
};
use crate::support::{grant, spec};

const HOUR: Duration = Duration::from_secs(3600);

fn flow(tcp: Value, codec: Value) -> Arc<Spec> {
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "seq": "/seq" } } });
    spec(&json!({ "id": "f", "source": { "tcp": tcp }, "codec": { "ndjson": codec }, "sink": sink }).to_string())
}

/// Returns the writes and connections of the next milliseconds.
fn after(stage: &mut Stage, ms: u64) -> Vec<String> {
    assert_eq!(stage.run(), None);
    stage.clock.step(ms);
    assert_eq!(stage.run(), None);
    stage.log.take()
}

/// Starts a flow that resumes, whose first record is stored, and whose second record waits for its file.
fn collecting() -> Stage {
    let tcp = json!({ "address": "feed:1", "hello": "FROM {position|0}\n" });
    let mut stage = Stage::new(flow(tcp, json!({ "position": "/seq" })), grant(RideThrough, 1));
    stage.sink.set_file_period(HOUR);
    for seq in [1, 2] {
        stage.script.sends(&format!("{{\"seq\":{seq}}}\n"));
        after(&mut stage, 2000);
    }
    assert_eq!(stage.sink.rows(), ["1"]);
    stage
}

#[test]
fn a_feed_that_resumes_reconnects_from_its_last_record_without_a_file() {
    let mut stage = collecting();
    for seq in 3..=8 {
        stage.script.sends("{\"seq\":9");
        stage.script.then(FeedAction::Breaks);
        assert_eq!(after(&mut stage, 500), [format!("open from {}", seq - 1)]);
        stage.script.sends(&format!("{{\"seq\":{seq}}}\n"));
    }
    assert_eq!(after(&mut stage, 3_600_000), ["write 2: 2 3 4 5 6 7 8 -> 8"]);
}

#[test]
fn a_feed_that_keeps_closing_without_records_is_reported_after_its_file_is_written() {
    let mut stage = collecting();
    for attempt in 0..4 {
        stage.script.then(FeedAction::Breaks);
        assert_eq!(after(&mut stage, 500 << attempt), ["open from 2"]);
    }
    stage.script.then(FeedAction::Breaks);
    assert!(matches!(stage.run(), Some(Exit::Failed(_))));
    assert_eq!(stage.sink.rows(), ["1", "2"]);
}

#[test]
fn a_flow_that_stops_between_two_connections_writes_its_file() {
    let mut stage = collecting();
    stage.opens.never.store(true, std::sync::atomic::Ordering::SeqCst);
    stage.script.then(FeedAction::Breaks);
    assert_eq!(after(&mut stage, 500), ["open from 2"]);
    stage.stop.raise(Stop::Flush);
    assert_eq!((stage.run(), stage.sink.rows()), (Some(Exit::Stopped), vec!["1".to_owned(), "2".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn a_live_feed_reconnects_without_a_file() {
    let mut stage = LiveStage::new(flow(json!({ "address": "feed:1" }), json!({})), AMPLE);
    stage.sink.set_file_period(HOUR);
    for seq in 1..=6 {
        stage.run().await;
        stage.send(&format!("{{\"seq\":{seq}}}\n")).await;
        advance(11_000).await;
        stage.script.then(FeedAction::Breaks);
        advance(500).await;
    }
    assert_eq!((stage.connections.take().len(), stage.sink.rows()), (7, vec!["1".to_owned()]));
    advance(3_600_000).await;
    assert_eq!(stage.sink.rows(), ["1", "2", "3", "4", "5", "6"]);
}
