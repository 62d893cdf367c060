//! Transcript tests of one flow's pipeline, which the tests drive step by step.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering},
};

use tenure_connector::{gauge::PipelinePhase, stop::Stop};
use tenure_document::{
    flow::{
        OnLeaseLoss::{RideThrough, Stop as Strict},
        reason::Code,
    },
    moment::{Moment, Rng},
    token::Token,
};
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::{
    pipeline,
    pipeline::{BATCH_BYTES, BATCH_RECORDS, Parts, memory::MemoryBudget},
};

use super::{
    model::{Log, ModelSink},
    stage::{FeedAction, Script, Stage, positioned},
};
use crate::support::{grant, spec};

fn fenced() -> Stage {
    Stage::new(positioned("opaque"), grant(RideThrough, 1))
}

fn strict() -> Stage {
    Stage::new(positioned("opaque"), grant(Strict, 1))
}

fn records(seqs: impl IntoIterator<Item = u64>) -> String {
    seqs.into_iter().map(|seq| format!("{{\"seq\":{seq}}}\n")).collect()
}

fn code(exit: Option<Exit>) -> Code {
    match exit {
        Some(Exit::Failed(reason)) => reason.code,
        other => panic!("not a failure: {other:?}"),
    }
}

#[test]
fn a_pipeline_claims_the_fence_before_it_opens_the_source_at_the_stored_position() {
    let mut first = fenced();
    first.script.sends(&records([1, 2]));
    assert_eq!(first.run(), None);
    assert_eq!(
        first.log.take(),
        ["Claiming", "claim 1.1.0", "Opening", "open from the start", "Running", "write 1: 1 2 -> 2"]
    );
    let mut second =
        Stage::with_sink(positioned("opaque"), grant(RideThrough, 2), first.log.clone(), first.sink.clone());
    second.script.sends(&records([3]));
    assert_eq!(second.run(), None);
    assert_eq!(second.log.take(), ["Claiming", "claim 1.2.0", "Opening", "open from 2", "Running", "write 2: 3 -> 3"]);
    assert_eq!(second.sink.rows(), ["1", "2", "3"]);
    assert_eq!(second.gauge.committed.load(Ordering::Relaxed), 1);
}

#[test]
fn a_pipeline_exits_without_opening_the_source_if_the_fence_has_a_higher_token() {
    let mut greater = Stage::new(positioned("opaque"), grant(RideThrough, 7));
    assert_eq!(greater.run(), None);
    let mut stage = Stage::with_sink(positioned("opaque"), grant(RideThrough, 3), Log::default(), greater.sink.clone());
    assert_eq!(stage.run(), Some(Exit::Regressed { stored: Token::first(1, 7) }));
    assert_eq!(stage.log.take(), ["Claiming"]);
}

#[test]
fn a_failed_claim_fails_the_pipeline_without_opening_the_source() {
    let mut stage = fenced();
    stage.sink.claims_fail();
    assert_eq!(code(stage.run()), Code::SinkUnreachable);
    assert!(!stage.script.is_open());
}

#[test]
fn records_that_arrive_during_a_write_are_collected_in_the_next_batch() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    for seq in [2, 3, 4] {
        stage.script.sends(&records([seq]));
        assert_eq!(stage.run(), None);
    }
    assert_eq!(stage.log.take().last().unwrap(), "write 1: 1 -> 1", "one write at a time");
    assert_eq!(
        stage.gauge.committed.load(Ordering::Relaxed),
        0,
        "nothing counts as committed before the sink confirms it"
    );
    assert!(stage.sink.reply());
    assert_eq!(stage.run(), None);
    assert_eq!(stage.log.take(), ["write 2: 2 3 4 -> 4"]);
    assert_eq!(stage.gauge.committed.load(Ordering::Relaxed), 1);
}

#[test]
fn a_pipeline_stops_reading_its_source_while_the_next_batch_is_full() {
    let mut stage = fenced();
    stage.sink.hold(true);
    let all = 6 * BATCH_RECORDS as u64 + 7;
    stage.script.sends(&records(1..=all));
    stage.script.sends(&records([all + 1]));
    assert_eq!(stage.run(), None);
    assert_eq!(stage.script.unread(), 1, "the second chunk waits");
    while stage.sink.waiting() > 0 {
        // A 200 ms write counts as neither fast nor slow, so the pipeline does not change its batch size limit.
        stage.clock.step(200);
        assert!(stage.sink.reply());
        assert_eq!(stage.run(), None);
    }
    let wanted: Vec<String> = (1..=all + 1).map(|seq| seq.to_string()).collect();
    assert_eq!(stage.sink.rows(), wanted, "in order, once each");
    let log = stage.log.take();
    let full = format!(" {BATCH_RECORDS} rows ");
    let batches: Vec<&String> = log.iter().filter(|line| line.contains(" rows ")).collect();
    assert_eq!(batches.len(), 6, "{batches:?}");
    assert!(batches.iter().all(|line| line.contains(&full)), "{batches:?}");
}

#[test]
fn a_pipeline_keeps_reading_during_a_slow_write_if_it_must_answer_pings() {
    let mut stage = fenced();
    stage.script.expects_replies();
    stage.sink.hold(true);
    let all = 6 * BATCH_RECORDS as u64;
    for seq in 1..=all {
        stage.script.sends(&records([seq]));
    }
    while stage.script.unread() > 0 {
        let unread = stage.script.unread();
        assert_eq!(stage.run(), None);
        assert!(stage.script.unread() < unread, "{unread} chunks are waiting for the sink, and may contain pings");
    }
    while stage.sink.waiting() > 0 {
        assert!(stage.sink.reply());
        assert_eq!(stage.run(), None);
    }
    let wanted: Vec<String> = (1..=all).map(|seq| seq.to_string()).collect();
    assert_eq!(stage.sink.rows(), wanted, "in order, once each");
}

#[test]
fn a_feed_that_is_silent_for_too_long_is_disconnected() {
    let document = r#"{"id": "f", "source": {"tcp": {"address": "feed:1"}}, "codec": {"ndjson": {"position": "/seq"}},
                       "sink": {"sqlite": {"path": "x", "table": "t", "columns": {"seq": "/seq"}}},
                       "supervision": {"reconnect": "60s"}}"#;
    let mut stage = Stage::new(spec(document), grant(RideThrough, 1));
    stage.clock.step(1000);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    for _ in 0..3 {
        stage.clock.step(40_000);
        stage.script.sends(&records([2]));
        assert_eq!(stage.run(), None, "a feed that sends now and then stays connected");
    }
    stage.clock.step(60_000);
    assert_eq!(code(stage.run()), Code::Quiet);
    assert!(stage.script.was_closed(), "the source is closed gracefully");
}

#[test]
fn the_batch_size_adapts_to_the_speed_of_the_sink() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records(1..=40 * BATCH_RECORDS as u64));
    assert_eq!(stage.run(), None);
    assert!(stage.log.take().iter().any(|line| line.contains(&format!(" {BATCH_RECORDS} rows "))));
    for (ms, times) in [(10, 1), (10, 2), (10, 4), (10, 8), (10, 8), (500, 8), (500, 4)] {
        stage.clock.step(ms);
        assert!(stage.sink.reply());
        assert_eq!(stage.run(), None);
        let wanted = format!(" {} rows ", times * BATCH_RECORDS);
        let log = stage.log.take();
        assert!(log.iter().any(|line| line.contains(&wanted)), "{ms} ms, {times}: {log:?}");
    }
}

#[test]
fn a_pipeline_stops_reading_when_a_batch_reaches_its_byte_limit() {
    let mut stage = fenced();
    stage.sink.hold(true);
    let long = format!("{{\"seq\":\"{}\"}}\n", "x".repeat(4000));
    for _ in 0..4 * BATCH_BYTES / long.len() {
        stage.script.sends(&long);
    }
    assert_eq!(stage.run(), None);
    let unread = stage.script.unread();
    assert!(unread * long.len() > BATCH_BYTES, "{unread} chunks are still to be read");
}

#[test]
fn a_graceful_stop_commits_the_records_that_were_already_read() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    stage.script.sends("{\"seq\":2}\n{\"seq\":");
    assert_eq!(stage.run(), None);
    stage.stop.raise(Stop::Flush);
    stage.script.sends("3}\n");
    assert_eq!(stage.run(), None);
    assert!(!stage.script.is_open(), "the source is closed at once");
    assert_eq!(stage.gauge.phase(), PipelinePhase::Stopping);
    assert!(stage.sink.reply());
    assert_eq!(stage.run(), None);
    assert!(stage.sink.reply());
    assert_eq!(stage.run(), Some(Exit::Stopped));
    assert_eq!(stage.sink.rows(), ["1", "2"], "a partial record is not stored");
}

#[test]
fn a_graceful_stop_commits_records_that_did_not_fit_into_the_current_batch() {
    let mut stage = fenced();
    stage.sink.hold(true);
    let all = 4 * BATCH_RECORDS as u64;
    stage.script.sends(&records(1..=all));
    assert_eq!(stage.run(), None);
    stage.stop.raise(Stop::Flush);
    let exit = loop {
        if let Some(exit) = stage.run() {
            break exit;
        }
        assert!(stage.sink.reply());
    };
    assert_eq!((exit, stage.sink.rows().len() as u64), (Exit::Stopped, all));
}

#[test]
fn an_aborted_strict_flow_stops_without_waiting_for_its_pending_write() {
    let mut stage = strict();
    stage.sink.hold(true);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    stage.stop.raise(Stop::Drop);
    assert_eq!(stage.run(), Some(Exit::Stopped));
    assert!(!stage.sink.reply(), "the pipeline no longer waits for the result");
}

#[test]
fn aborting_a_fenced_flow_lets_only_the_write_in_progress_finish() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    stage.script.sends(&records([2]));
    assert_eq!(stage.run(), None);
    stage.stop.raise(Stop::Flush);
    stage.stop.raise(Stop::Drop);
    assert_eq!(stage.run(), None);
    assert!(stage.sink.reply());
    assert_eq!(stage.run(), Some(Exit::Stopped));
    assert_eq!(stage.sink.rows(), ["1"]);
    assert_eq!(stage.gauge.committed.load(Ordering::Relaxed), 1);
}

#[test]
fn an_aborted_fenced_flow_abandons_its_pending_write_if_the_session_has_expired() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    stage.grant.validity.set(Moment(0));
    stage.stop.raise(Stop::Drop);
    assert_eq!(stage.run(), Some(Exit::Stopped));
}

#[test]
fn a_stop_cancels_the_opening_of_the_source() {
    for stop in [Stop::Flush, Stop::Drop] {
        let mut stage = fenced();
        stage.opens.never.store(true, Ordering::SeqCst);
        assert_eq!(stage.run(), None);
        assert_eq!(stage.gauge.phase(), PipelinePhase::Opening);
        stage.stop.raise(stop);
        assert_eq!(stage.run(), Some(Exit::Stopped));
    }
}

#[test]
fn a_pipeline_stops_when_the_fence_rejects_its_write() {
    let mut stage = fenced();
    assert_eq!(stage.run(), None);
    let by = Token::first(1, 2);
    stage.sink.claimed_by_another(&stage.grant.flow, by);
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), Some(Exit::Fenced { by }));
    assert!(stage.sink.rows().is_empty());
    assert_eq!(stage.gauge.committed.load(Ordering::Relaxed), 0);
}

#[test]
fn a_pipeline_stops_when_a_write_fails() {
    for carried_out in [true, false] {
        let mut stage = fenced();
        stage.sink.hold(true);
        stage.script.sends(&records([1]));
        assert_eq!(stage.run(), None);
        stage.sink.fail(carried_out);
        assert_eq!(code(stage.run()), Code::SinkUnreachable);
        assert_eq!(stage.gauge.committed.load(Ordering::Relaxed), 0);
        assert!(!stage.script.is_open());
    }
}

#[test]
fn a_strict_flow_writes_nothing_after_its_session_expires() {
    let mut stage = strict();
    stage.script.sends(&records([1]));
    assert_eq!(stage.run(), None);
    stage.clock.step(1000);
    stage.script.sends(&records([2]));
    assert_eq!(code(stage.run()), Code::LeaseDoubtful);
    assert_eq!(stage.sink.rows(), ["1"]);

    let mut late = strict();
    late.clock.step(1000);
    assert_eq!(code(late.run()), Code::LeaseDoubtful);
    assert_eq!(late.log.take(), ["Claiming"], "not even claimed");

    let mut rides_through = fenced();
    rides_through.clock.step(5000);
    rides_through.script.sends(&records([1]));
    assert_eq!(rides_through.run(), None);
    assert_eq!(rides_through.sink.rows(), ["1"]);
}

#[test]
fn an_idle_strict_flow_stops_exactly_when_its_session_expires() {
    let mut stage = strict();
    assert_eq!(stage.run(), None);
    stage.grant.validity.set(Moment(1500));
    stage.clock.step(1000);
    assert_eq!(stage.run(), None);
    stage.clock.step(499);
    assert_eq!(stage.run(), None);
    stage.clock.step(1);
    assert_eq!(code(stage.run()), Code::LeaseDoubtful);
}

#[test]
fn a_pipeline_commits_its_received_records_when_the_source_disconnects() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records([1, 2]));
    stage.script.then(FeedAction::Breaks);
    assert_eq!(stage.run(), None);
    assert!(stage.sink.reply());
    assert_eq!(code(stage.run()), Code::SourceClosed);
    assert_eq!(stage.sink.rows(), ["1", "2"]);
}

#[test]
fn a_pipeline_that_is_asked_to_stop_exits_cleanly_even_if_its_source_has_closed() {
    let mut stage = fenced();
    stage.sink.hold(true);
    stage.script.sends(&records([1]));
    stage.script.then(FeedAction::Breaks);
    assert_eq!(stage.run(), None);
    stage.stop.raise(Stop::Flush);
    assert_eq!(stage.run(), None);
    assert!(stage.sink.reply());
    assert_eq!(stage.run(), Some(Exit::Stopped));
}

#[test]
fn a_rejected_record_is_written_in_the_same_batch_as_the_valid_records() {
    let mut stage = fenced();
    stage.script.sends("{\"seq\":1}\nhalf a reco\n{\"seq\":2}\n");
    assert_eq!(stage.run(), None);
    assert_eq!(stage.log.take().last().unwrap(), "write 1: 1 2 +1 bad -> 2");
    assert_eq!(stage.gauge.rejected.load(Ordering::Relaxed), 1);
}

#[test]
fn records_are_split_at_message_boundaries_and_at_newlines() {
    let mut stage = fenced();
    stage.script.then(FeedAction::SendsMessage(b"{\"seq\":1}\n{\"seq\":2}".to_vec()));
    stage.script.then(FeedAction::SendsMessage(b"{\"seq\":3}".to_vec()));
    assert_eq!(stage.run(), None);
    assert_eq!(stage.sink.rows(), ["1", "2", "3"]);
}

#[test]
fn a_record_that_is_resent_at_the_stored_position_is_dropped_as_a_duplicate() {
    let mut first = Stage::new(positioned("increasing"), grant(RideThrough, 1));
    first.script.sends(&records([9, 10]));
    assert_eq!(first.run(), None);
    let mut second =
        Stage::with_sink(positioned("increasing"), grant(RideThrough, 2), first.log.clone(), first.sink.clone());
    second.script.sends(&records([10, 11]));
    assert_eq!(second.run(), None);
    assert_eq!(second.sink.rows(), ["9", "10", "11"]);
    assert_eq!(second.gauge.repeated.load(Ordering::Relaxed), 1);
}

#[test]
fn only_new_records_are_stored_when_a_feed_resends_its_history() {
    let mut first = Stage::new(positioned("increasing"), grant(RideThrough, 1));
    first.script.sends(&records([1_000_000]));
    assert_eq!(first.run(), None);
    let mut stage = Stage::with_sink(positioned("increasing"), grant(RideThrough, 2), first.log, first.sink);
    (0..20).for_each(|_| stage.script.sends(&records(100_000..110_000)));
    stage.script.sends(&records([1_000_001]));
    assert_eq!(stage.run(), None);
    assert_eq!(stage.sink.rows(), ["1000000", "1000001"]);
    assert_eq!(stage.gauge.repeated.load(Ordering::Relaxed), 200_000);
}

#[test]
fn a_partial_record_does_not_update_the_last_record_timestamp() {
    let mut stage = fenced();
    assert_eq!(stage.run(), None);
    assert_eq!(stage.gauge.last_record.load(Ordering::Relaxed), 0);
    stage.clock.step(40);
    stage.script.sends("{\"seq\":1}\n{\"s");
    assert_eq!(stage.run(), None);
    stage.clock.step(40);
    stage.script.sends("eq\":");
    assert_eq!(stage.run(), None);
    assert_eq!(stage.gauge.bytes.load(Ordering::Relaxed), 17);
    assert_eq!(stage.gauge.last_record.load(Ordering::Relaxed), 40, "a partial record does not count");
}

#[test]
fn a_panic_in_the_source_propagates_out_of_the_pipeline() {
    let mut stage = fenced();
    stage.script.then(FeedAction::Panics);
    assert!(catch_unwind(AssertUnwindSafe(|| stage.run())).is_err());
}

#[test]
fn a_flow_without_positions_writes_its_records_without_a_position() {
    let lines = spec(
        r#"{"id": "f", "source": {"tcp": {"address": "feed:1"}}, "codec": {"lines": {}},
            "sink": {"sqlite": {"path": "x", "table": "t"}}}"#,
    );
    let mut stage = Stage::new(lines, grant(RideThrough, 1));
    stage.script.sends("a\nb\n");
    assert_eq!(stage.run(), None);
    assert_eq!(stage.log.take().last().unwrap(), "write 1: a b -> -");
}

/// Scripts a feed that sends the records `from..=upto` in chunks of random size and then disconnects.
fn feed(script: &Script, from: u64, upto: u64, rng: &mut Rng) {
    let text = records(from..=upto);
    let mut rest = text.as_bytes();
    while !rest.is_empty() {
        let (chunk, behind) = rest.split_at(rest.len().min(1 + rng.below(40) as usize));
        script.then(FeedAction::Sends(chunk.to_vec()));
        rest = behind;
    }
    script.then(FeedAction::Breaks);
}

/// Runs the flow repeatedly against one sink, with random stops, failures and takeovers, until the feed's last record
/// is stored. Returns the stored rows.
fn run_with_random_faults(seed: u64, order: &str) -> Vec<String> {
    const LAST: u64 = 60;
    let (log, mut rng) = (Log::default(), Rng::from_seed(seed));
    let sink = ModelSink::new(log.clone());
    sink.hold(true);
    for epoch in 1..500 {
        let stored = sink.rows().len() as u64;
        if stored == LAST {
            break;
        }
        let mut stage = Stage::with_sink(positioned(order), grant(RideThrough, epoch), log.clone(), sink.clone());
        let inclusive = u64::from(order == "increasing" && stored > 0);
        feed(&stage.script, stored + 1 - inclusive, LAST, &mut rng);
        while stage.run().is_none() {
            match rng.below(12) {
                0 => stage.stop.raise(Stop::Flush),
                1 if sink.waiting() > 0 => sink.fail(true),
                2 if sink.waiting() > 0 => sink.fail(false),
                3 => sink.claimed_by_another(&stage.grant.flow, stage.grant.token.next_attempt()),
                _ if sink.waiting() > 0 => assert!(sink.reply()),
                _ => {}
            }
        }
    }
    sink.rows()
}

#[test]
fn each_record_is_stored_exactly_once_and_in_order_despite_random_faults() {
    let wanted: Vec<String> = (1..=60).map(|seq| seq.to_string()).collect();
    for seed in 0..300 {
        for order in ["opaque", "increasing"] {
            assert_eq!(run_with_random_faults(seed, order), wanted, "seed {seed}, {order}");
        }
    }
}

#[test]
fn the_future_of_a_pipeline_takes_at_most_1_kib() {
    let Stage { log, clock, sink, opens, stop, gauge, grant, .. } = fenced();
    let parts = Parts {
        grant,
        spec: positioned("opaque"),
        sink: Arc::new(sink),
        opener: opens,
        world: clock,
        memory: MemoryBudget::default(),
        stop,
        gauge,
        on_phase: Arc::new(move |_| log.push("")),
    };
    let size = size_of_val(&pipeline::run(parts));
    assert!(size <= 1024, "{size} bytes");
}
