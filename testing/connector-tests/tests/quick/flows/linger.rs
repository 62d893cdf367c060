//! Tests when a pipeline holds back a batch, and when it lets the sink delay a batch.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tenure_codec::record::{
    Batch, Rejected,
    tap::{Redactor, Tap, TapListener},
};
use tenure_connector::stop::Stop;
use tenure_document::flow::{OnLeaseLoss::RideThrough, Spec};
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::pipeline::BATCH_RECORDS;

use super::stage::Stage;
use crate::support::{grant, spec};

/// Starts a flow whose sink has the given `linger`, which may be null.
fn started(source: Value, linger: Value) -> Stage {
    let sink = json!({"sqlite": {"path": "x", "table": "t", "columns": {"seq": "/seq"}, "linger": linger}});
    let document = json!({"id": "f", "source": source, "codec": {"ndjson": {}}, "sink": sink});
    let mut stage = Stage::new(spec(&document.to_string()), grant(RideThrough, 1));
    assert_eq!(stage.run(), None);
    stage.log.take();
    stage
}

fn tcp() -> Value {
    json!({"tcp": {"address": "feed:1"}})
}

fn send(stage: &mut Stage, seqs: impl IntoIterator<Item = usize>) {
    stage.script.sends(&seqs.into_iter().map(|seq| format!("{{\"seq\":{seq}}}\n")).collect::<String>());
    assert_eq!(stage.run(), None);
}

fn after(stage: &mut Stage, ms: u64) -> Vec<String> {
    stage.clock.step(ms);
    assert_eq!(stage.run(), None);
    stage.log.take()
}

#[test]
fn rows_are_buffered_until_the_linger_interval_ends() {
    let mut stage = started(tcp(), json!("2s"));
    after(&mut stage, 500);
    send(&mut stage, [1]);
    assert!(after(&mut stage, 1499).is_empty());
    send(&mut stage, [2]);
    assert_eq!(after(&mut stage, 1), ["write 1: 1 2 -> -"]);
    assert!(!stage.sink.may_delay(), "the rows have already waited");
    send(&mut stage, [3]);
    assert!(after(&mut stage, 1999).is_empty());
    assert_eq!(after(&mut stage, 1), ["write 2: 3 -> -"]);
}

#[test]
fn an_overdue_batch_is_written_as_soon_as_the_previous_write_finishes() {
    let mut stage = started(tcp(), json!("1s"));
    stage.sink.hold(true);
    send(&mut stage, [1]);
    assert_eq!(after(&mut stage, 1000), ["write 1: 1 -> -"]);
    send(&mut stage, [2]);
    assert!(after(&mut stage, 1500).is_empty());
    stage.sink.reply();
    assert_eq!(after(&mut stage, 0), ["write 2: 2 -> -"]);
}

#[test]
fn a_flow_waits_for_the_interval_that_its_sink_asks_for_unless_it_was_quiet_or_stops() {
    let mut stage = started(tcp(), Value::Null);
    stage.sink.set_min_write_interval(Duration::from_secs(10));
    send(&mut stage, [0]);
    assert_eq!(after(&mut stage, 0), ["write 1: 0 -> -"], "a flow that has just started does not wait");
    after(&mut stage, 30_500);
    send(&mut stage, [1]);
    assert_eq!(after(&mut stage, 0), ["write 2: 1 -> -"]);
    send(&mut stage, [2]);
    assert!(after(&mut stage, 9999).is_empty());
    send(&mut stage, [3]);
    assert_eq!(after(&mut stage, 1), ["write 3: 2 3 -> -"]);
    send(&mut stage, [4]);
    stage.stop.raise(Stop::Flush);
    assert_eq!((stage.run(), stage.sink.rows().len()), (Some(Exit::Stopped), 5));
}

#[test]
fn flows_with_linger_still_write_together_while_their_sink_asks_for_an_interval() {
    let mut stage = started(tcp(), json!("1s"));
    stage.sink.set_min_write_interval(Duration::from_millis(2_500));
    after(&mut stage, 30_400);
    for (seq, wait) in [(1, 600), (2, 2_000)] {
        send(&mut stage, [seq]);
        assert!(after(&mut stage, wait - 1).is_empty());
        assert_eq!(after(&mut stage, 1), [format!("write {seq}: {seq} -> -")]);
    }
}

#[test]
fn linger_does_not_extend_the_interval_that_the_sink_asks_for() {
    // A standby with the default window limits the interval to 45 seconds.
    for (linger, interval, wait) in [(40, 45, 40), (30, 45, 30), (30, 60, 60), (59, 60, 59)] {
        let mut stage = started(tcp(), json!(format!("{linger}s")));
        stage.sink.set_min_write_interval(Duration::from_secs(interval));
        after(&mut stage, 3_000 * linger - 1);
        send(&mut stage, [1]);
        assert_eq!(after(&mut stage, 1), ["write 1: 1 -> -"]);
        send(&mut stage, [2]);
        assert!(after(&mut stage, wait * 1_000 - 1).is_empty(), "linger: {linger}s");
        assert_eq!(after(&mut stage, 1), ["write 2: 2 -> -"], "linger: {linger}s");
    }
}

#[test]
fn rows_are_written_at_once_if_linger_is_zero() {
    let mut stage = started(tcp(), json!("0s"));
    send(&mut stage, [1]);
    assert_eq!((stage.sink.rows().len(), stage.sink.may_delay()), (1, false));
}

#[test]
fn the_linger_setting_does_not_delay_webhook_requests() {
    for linger in [Value::Null, json!("60s")] {
        let mut stage = started(json!({"ingest": {"token": {"env": "TOKEN"}}}), linger);
        send(&mut stage, [1]);
        assert_eq!((stage.sink.rows().len(), stage.sink.may_delay()), (1, false));
    }
}

#[test]
fn a_batch_is_written_without_lingering_when_it_is_full_or_the_flow_stops() {
    let mut stage = started(tcp(), json!("60s"));
    send(&mut stage, 0..BATCH_RECORDS + 1);
    assert_eq!(stage.sink.rows().len(), BATCH_RECORDS);
    stage.stop.raise(Stop::Flush);
    assert_eq!(stage.run(), Some(Exit::Stopped));
    assert_eq!(stage.sink.rows().len(), BATCH_RECORDS + 1);
}

#[test]
fn a_full_batch_or_a_stop_request_ends_the_write_delay_of_the_sink() {
    let fill: fn(&mut Stage) = |stage| send(stage, 0..BATCH_RECORDS);
    let stop: fn(&mut Stage) = |stage| stage.stop.raise(Stop::Flush);
    for hurry in [fill, stop] {
        let mut stage = started(tcp(), Value::Null);
        stage.sink.hold(true);
        send(&mut stage, [1]);
        send(&mut stage, [2]);
        assert!(stage.sink.may_delay());
        hurry(&mut stage);
        assert_eq!((stage.run(), stage.sink.may_delay()), (None, false));
    }
}

#[test]
fn the_batch_size_is_not_reduced_when_the_sink_is_slow_because_it_has_many_tables() {
    for (allowance, rows) in [(0, BATCH_RECORDS / 4), (4, BATCH_RECORDS)] {
        let mut stage = started(tcp(), Value::Null);
        stage.sink.set_table_allowance(Duration::from_secs(allowance));
        stage.sink.hold(true);
        send(&mut stage, [1]);
        after(&mut stage, 4000);
        stage.sink.reply();
        after(&mut stage, 0);
        send(&mut stage, 0..2 * BATCH_RECORDS);
        assert_eq!(stage.log.take(), [format!("write 2: {rows} rows -> -")]);
    }
}

/// Starts a flow that writes one file an hour, and keeps only the records 2 and 3.
fn started_with_files() -> Stage {
    let codec = json!({"ndjson": {"position": "/seq", "where": {"/seq": [2, 3]}}});
    let sink = json!({"sqlite": {"path": "x", "table": "t", "columns": {"seq": "/seq"}}});
    let document = json!({"id": "f", "source": tcp(), "codec": codec, "sink": sink});
    let mut stage = Stage::new(spec(&document.to_string()), grant(RideThrough, 1));
    stage.sink.set_file_period(Duration::from_secs(3600));
    after(&mut stage, 0);
    stage
}

#[test]
fn the_first_row_of_a_flow_is_written_to_a_file_within_two_seconds() {
    let mut stage = started_with_files();
    send(&mut stage, [1]);
    assert!(after(&mut stage, 5000).is_empty());
    send(&mut stage, [2]);
    assert_eq!(after(&mut stage, 2000), ["write 1: 2 -> 2"]);
    send(&mut stage, [3]);
    assert!(after(&mut stage, 5000).is_empty());
    assert_eq!(after(&mut stage, 3_600_000), ["write 2: 3 -> 3"]);
}

#[test]
fn rows_are_written_to_a_file_within_two_seconds_while_a_user_tails_the_flow() {
    struct Viewer;
    impl TapListener for Viewer {
        fn batch(&self, _: &Batch, _: &Arc<Spec>, _: Option<&Redactor>) {}
        fn rejected_row(&self, _: usize, _: &Rejected) {}
    }
    let mut stage = started_with_files();
    stage.gauge.set_tap(Tap::new(Viewer));
    for seq in [2, 3] {
        send(&mut stage, [seq]);
        assert_eq!(after(&mut stage, 2000), [format!("write {}: {seq} -> {seq}", seq - 1)]);
    }
}
