//! Tests of a standby's takeover from a holder that has missed the records 3 to 59, and has then stored 60.
//!
//! Record `n` arrives `n` seconds after the start, unless it is part of a snapshot.

use std::ops::RangeInclusive;

use serde_json::json;
use tenure_document::{
    flow::{Document, Spec},
    token::Token,
};
use tenure_flow_rules::continuity::{BacklogPart, CommitLog, ComparisonBasis, LoggedBatch, Matcher, RepeatRule};

use super::{Arrival, ConnectionMerge, Frame, FrameDecoder, FrameEvidence, ReplayProof, steps_tests::rows};
use crate::record::{Batch, Position};

const START_MS: i64 = 1_000_000;

fn flow() -> Spec {
    let flow = json!({
        "id": "f", "source": { "tcp": { "address": "h:1" } },
        "codec": { "ndjson": { "position": { "at": "/n", "order": "increasing" } } },
        "sink": { "sqlite": { "path": "f", "table": "t", "columns": { "n": "/n" } } },
        "continuity": { "mode": "standby", "settle": "20s" },
    });
    serde_json::from_value::<Document>(flow).unwrap().check().unwrap()
}

fn part(reader: u64) -> BacklogPart {
    BacklogPart { reader: Token::first(1, reader), bytes: 0..1 }
}

fn arrive(decoder: &mut FrameDecoder, second: i64) {
    decoder.arrive(Arrival { unix_micros: (START_MS + second * 1000) * 1000, metadata: None });
}

fn deliver(decoder: &mut FrameDecoder, n: i64, second: i64, batch: &mut Batch) {
    arrive(decoder, second);
    // The standby's backlog reaches the last stored record.
    decoder.set_evidence(FrameEvidence { proof: ReplayProof::Found, is_contested: false });
    decoder.decode(&Frame { bytes: json!({ "n": n }).to_string().into_bytes().into(), defect: None }, batch);
}

/// If `has_hole`, the log lacks a commit of another holder that followed record 2.
fn holders_log(spec: &Spec, has_hole: bool) -> CommitLog {
    let (mut holder, mut log) = (FrameDecoder::new(spec, None), CommitLog::default());
    holder.set_merge(Some(ConnectionMerge::new(spec)));
    [1, 2, 60].into_iter().for_each(|n| deliver(&mut holder, n, n, &mut Batch::default()));
    log.claimed(ComparisonBasis::of(spec), 0, START_MS, None);
    log.submit(LoggedBatch { seq: 1, origin: part(1), records: holder.merge().unwrap().take_unlogged() });
    log.committed();
    log.set_horizon(START_MS + 6_000, START_MS + 60_000);
    log.claimed(ComparisonBasis::of(spec), if has_hole { 2 } else { 1 }, START_MS + 4_000, None);
    log
}

/// Each connection has the second at which it opens, and its records. Returns the stored records, the number of
/// rejected ones, and the lengths of the runs that fill the holder's gap.
fn take_over(connections: &[(i64, RangeInclusive<i64>)], has_hole: bool) -> (Vec<i64>, usize, Vec<u64>) {
    let spec = flow();
    let matcher = Matcher::of(&holders_log(&spec, has_hole), &part(2), true, None, RepeatRule::Position);
    let (mut merge, mut batch) = (ConnectionMerge::new(&spec), Batch::default());
    merge.match_with(matcher, None, true, false);
    merge.note_adoption(START_MS + 61_000, None);
    let mut standby = FrameDecoder::new(&spec, Some(Position("60".into())));
    standby.set_merge(Some(merge));
    for (opened, records) in connections {
        arrive(&mut standby, *opened);
        standby.reconnect(None);
        records.clone().for_each(|n| deliver(&mut standby, n, n.max(*opened), &mut batch));
    }
    let merge = standby.merge().unwrap();
    merge.submit();
    let runs = merge.take_recovered().iter().map(|run| run.count).collect();
    (rows(&spec, &batch).iter().map(|row| row["n"].as_i64().unwrap()).collect(), batch.rejected.len(), runs)
}

#[test]
fn a_standby_that_has_reconnected_keeps_the_records_that_the_holder_has_missed() {
    // The records 57 to 59 arrive so close to the holder's 60 that they may be that record with other values.
    let stored = Vec::from_iter((3..=56).chain([61]));
    assert_eq!(take_over(&[(0, 1..=3), (4, 4..=61)], false), (stored, 3, vec![1, 56]));
}

#[test]
fn the_snapshot_of_a_standbys_next_connection_is_not_stored_again() {
    assert_eq!(take_over(&[(0, 1..=5), (7, 0..=7)], false), (vec![3, 4, 5, 6, 7], 0, vec![3, 2]));
}

#[test]
fn a_snapshot_is_not_stored_if_the_log_may_lack_its_records() {
    for opened in [0, 9] {
        assert_eq!(take_over(&[(opened, 1..=2), (10, 3..=5)], true), (vec![], 0, vec![]));
    }
}

#[test]
fn a_snapshot_is_not_stored_if_the_holder_has_stored_records_since_the_last_match() {
    // The holder's record 2 may be one of these in another form.
    assert_eq!(take_over(&[(0, 1..=1), (10, 3..=5)], false), (vec![], 0, vec![]));
}

#[test]
fn without_any_match_only_the_start_of_a_connection_counts_as_a_snapshot() {
    // The records 31 to 59 arrive after `settle`.
    assert_eq!(take_over(&[(10, 0..=0), (10, 10..=61)], false), (vec![61], 29, vec![29]));
}
