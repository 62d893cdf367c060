//! Tests of the backlog of a feed that resumes.

use std::sync::Arc;

use serde_json::json;
use tenure_document::flow::Spec;

use super::{
    backlogs::{in_outage, records, resuming, stored},
    live_stage::{AMPLE, LiveStage, advance},
    stage::{FeedAction, positioned},
};
use crate::support::spec;

/// The positions are opaque, so nothing would hide a doubled record.
fn flow() -> Arc<Spec> {
    resuming(&positioned("opaque"))
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_resumes_keeps_its_connection_through_several_outages() {
    for is_stored in [false, true] {
        let mut stage = in_outage(flow(), is_stored).await;
        stage.send(&records(3..=4)).await;
        advance(60_000).await;
        assert!(stage.node.spool_bytes() > 0);
        stage.run().await;
        stage.sink.hold(true);
        stage.send(&records(5..=5)).await;
        assert_eq!(stage.node.backlogs().waiting(&stage.spec.id), None, "the flow decodes directly again");
        stage.fail_write(&records(6..=6), is_stored).await;
        stage.send(&records(7..=7)).await;
        stage.run().await;
        assert_eq!((stored(&stage), stage.connections.take().len()), (Vec::from_iter(1..=7), 1));
    }
}

#[tokio::test(start_paused = true)]
async fn the_records_of_a_large_read_are_stored_once_if_their_write_fails() {
    for (is_stored, line_break) in [(false, "\n"), (true, "\n"), (false, "\r\n")] {
        let mut stage = LiveStage::new(flow(), AMPLE);
        stage.run().await;
        stage.fail_write(&records(1..=1_000).replace('\n', line_break), is_stored).await;
        stage.send(&records(1_001..=2_000)).await;
        stage.run().await;
        assert!(stored(&stage).into_iter().eq(1..=2_000));
        assert_eq!((stage.sink.rejected().len(), stage.connections.take().len()), (0, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn the_header_of_a_feed_that_resumes_outlasts_an_outage() {
    let flow = json!({
        "id": "f", "source": { "tcp": { "address": "feed:1", "hello": "FROM {position}\n" } },
        "codec": { "csv": { "header": true, "position": "/seq" } },
        "sink": { "sqlite": { "path": "x", "table": "t", "columns": { "seq": "/seq" } } },
    });
    for is_stored in [false, true] {
        let mut stage = LiveStage::new(spec(&flow.to_string()), AMPLE);
        stage.run().await;
        stage.send("other,seq\na,1\n").await;
        stage.fail_write("b,2\nc,", is_stored).await;
        stage.run().await;
        stage.send("3\n").await;
        assert_eq!(stored(&stage), [1, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_resumes_disconnects_instead_of_dropping_records() {
    let mut stage = LiveStage::new(flow(), (1024, 0));
    stage.run().await;
    stage.fail_write(&records(1..=1), false).await;
    let mut last = 1;
    while stage.script.is_open() {
        last += 1;
        assert!(last < 1000, "the backlog never fills up");
        stage.send(&records(last..=last)).await;
    }
    stage.run().await;
    assert_eq!(stage.connections.take(), ["open from the start".to_owned(), format!("open from {last}")]);
    assert_eq!((stored(&stage), stage.node.backlogs().status().dropped), (Vec::from_iter(1..=last), 0));
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_breaks_during_an_outage_resumes_after_its_last_complete_record() {
    let mut stage = in_outage(flow(), false).await;
    stage.send("{\"seq\":3}\n{\"seq\":4").await;
    stage.script.then(FeedAction::Breaks);
    advance(60_000).await;
    stage.run().await;
    assert_eq!(stage.connections.take(), ["open from the start", "open from 3"]);
    assert_eq!((stored(&stage), stage.sink.rejected().len()), (vec![1, 2, 3], 0));
}

#[tokio::test(start_paused = true)]
async fn the_next_holder_of_a_feed_that_resumes_stores_the_leftover_before_it_connects() {
    const LAST: u64 = 50_000;
    for is_stored in [false, true] {
        let mut stage = in_outage(flow(), is_stored).await;
        // These records need two parcels.
        for first in (3..=LAST).step_by(1000) {
            stage.send(&records(first..=LAST.min(first + 999))).await;
        }
        let old = stage.hand_over().await;
        advance(0).await;
        stage.receive_from(&old, true).await;
        stage.run().await;
        advance(1000).await;
        assert_eq!(stage.connections.take(), ["open from the start".to_owned(), format!("open from {LAST}")]);
        assert!(stored(&stage).into_iter().eq(1..=LAST));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leftover_is_discarded_if_its_records_were_requested_again() {
    for is_running in [false, true] {
        let mut stage = in_outage(flow(), false).await;
        stage.send(&records(3..=4)).await;
        let old = stage.hand_over().await;
        stage.run().await;
        stage.send(&records(2..=3)).await;
        if !is_running {
            stage.stop().await;
        }
        stage.receive_from(&old, true).await;
        stage.run().await;
        advance(1000).await;
        stage.send(&records(4..=4)).await;
        assert_eq!((stored(&stage), stage.sink.rejected().len()), (vec![1, 2, 3, 4], 0));
        assert_eq!(stage.node.backlogs().waiting(&stage.spec.id), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_feed_that_resumes_continues_after_its_spool_when_its_node_is_killed() {
    for is_stored in [false, true] {
        let mut stage = in_outage(flow(), is_stored).await;
        stage.send(&records(3..=4)).await;
        advance(1000).await;
        stage.kill().await;
        stage.run().await;
        assert_eq!(stage.connections.take(), ["open from the start", "open from 4"]);
        assert_eq!(stored(&stage), [1, 2, 3, 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_stored_if_the_flow_changes_to_a_source_with_other_positions() {
    let mut stage = in_outage(flow(), false).await;
    stage.send(&records(3..=4)).await;
    stage.close_reader(true);
    let edited = serde_json::to_string(stage.spec.document()).unwrap().replace("/seq", "/n").replace("feed:1", "v2:1");
    (stage.spec, stage.seek) = (spec(&edited), Some((1, "")));
    stage.run().await;
    advance(1000).await;
    stage.send("{\"n\":50}\n").await;
    assert_eq!((stored(&stage), stage.sink.rejected().len()), (vec![1, 2, 3, 4, 50], 0));
}

#[tokio::test(start_paused = true)]
async fn a_sink_without_a_fence_gets_its_backlog_although_it_has_accepted_part_of_it() {
    let mut document = serde_json::to_value(flow().document()).unwrap();
    document["sink"] = json!({ "http": { "url": "http://receiver/" } });
    let mut stage = in_outage(spec(&document.to_string()), true).await;
    stage.send(&records(3..=3)).await;
    stage.run().await;
    advance(1000).await;
    assert_eq!(stage.sink.rows(), [1, 2, 2, 3].map(|seq| format!("{{\"seq\":{seq}}}")));
    assert_eq!(stage.connections.take(), ["open from the start"]);
}
