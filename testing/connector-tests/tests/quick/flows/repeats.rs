//! Tests which records of a live feed with `order: increasing` are dropped as repeats after a reconnect or a move.

use std::{ops::RangeInclusive, sync::Arc};

use tenure_document::flow::Spec;

use super::{
    live_stage::{AMPLE, LiveStage, advance},
    stage::{FeedAction, positioned},
};
use crate::support::spec;

/// Longer than the search for the last stored record.
const SEARCH_MS: u64 = 4000;

/// Returns the records with these IDs. `position` maps an ID to its position.
fn records(ids: RangeInclusive<u64>, position: impl Fn(u64) -> u64) -> String {
    ids.map(|id| format!("{{\"seq\":{},\"id\":{id}}}\n", position(id))).collect()
}

/// Stores `text`, and then opens a new connection, on another node if the flow `moves`.
async fn reconnected(spec: Arc<Spec>, text: &str, moves: bool) -> LiveStage {
    let mut stage = LiveStage::new(spec, AMPLE);
    stage.run().await;
    stage.send(text).await;
    advance(SEARCH_MS).await;
    if moves {
        stage.hand_over().await;
    } else {
        stage.script.then(FeedAction::Breaks);
        advance(30_000).await;
    }
    stage.run().await;
    stage
}

/// Sends `text`, and returns the numbers of stored, rejected and repeated records since the flow's first start.
async fn counts_after(stage: &LiveStage, text: &str) -> [u64; 3] {
    stage.send(text).await;
    advance(SEARCH_MS).await;
    let [stored, rejected, _, repeated] = stage.counts();
    [stored, rejected, repeated]
}

#[tokio::test(start_paused = true)]
async fn the_records_of_a_restarted_counter_are_rejected_instead_of_dropped() {
    for (last, moves) in [(50, false), (300, false), (300, true)] {
        let stage = reconnected(positioned("increasing"), &records(1..=last, |id| id), moves).await;
        let counts = counts_after(&stage, &records(last + 1..=last + 400, |id| id - last)).await;
        assert_eq!(counts, [400, last, 0], "{last}, {moves}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_record_is_dropped_after_a_position_that_is_far_ahead() {
    let position = |id| if id == 20 { 1_000_000 } else { id };
    for moves in [false, true] {
        let stage = reconnected(positioned("increasing"), &records(1..=500, position), moves).await;
        let [stored, rejected, repeated] = counts_after(&stage, &records(501..=1000, position)).await;
        assert_eq!((stored + rejected, repeated), (1000, 0), "{moves}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_stored_records_is_dropped_even_if_it_arrives_late_and_in_parts() {
    for (per_position, moves) in [(1, false), (1, true), (4, false), (4, true)] {
        let position = |id: u64| id.div_ceil(per_position);
        let stage = reconnected(positioned("increasing"), &records(1..=5000, position), moves).await;
        advance(SEARCH_MS).await;
        for first in (1..3000).step_by(1000) {
            stage.send(&records(first..=first + 999, position)).await;
            advance(2000).await;
        }
        let counts = counts_after(&stage, &records(3001..=5001, position)).await;
        assert_eq!(counts, [5001, 0, 5000], "{per_position}, {moves}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_search_loses_no_record_if_the_write_before_it_fails() {
    let mut stage = reconnected(positioned("increasing"), &records(1..=3, |id| id), true).await;
    stage.fail_write(&format!("{{\"seq\":null}}\n{}", records(4..=5, |id| id - 3)), false).await;
    stage.run().await;
    assert_eq!(counts_after(&stage, "").await, [4, 2, 0]);
}

#[tokio::test(start_paused = true)]
async fn doubtful_records_are_written_if_the_flow_declares_a_key_that_skips_repeats() {
    for (key, expected) in [(r#","key": ["id"]"#, [6, 0, 0]), (r#","key": ["seq"]"#, [3, 3, 0]), ("", [3, 3, 0])] {
        let spec = spec(&format!(
            r#"{{"id": "f", "source": {{"tcp": {{"address": "feed:1"}}}},
                 "codec": {{"ndjson": {{"position": {{"at": "/seq", "order": "increasing"}}}}}},
                 "sink": {{"sqlite": {{"path": "x", "table": "t", "on_conflict": "skip"{key},
                     "columns": {{"id": "/id", "seq": {{"at": "/seq", "type": "bigint unique"}}}}}}}}}}"#
        ));
        let stage = reconnected(spec, &records(1..=3, |id| id), true).await;
        assert_eq!(counts_after(&stage, &records(4..=6, |id| id - 3)).await, expected, "{key}");
    }
}
