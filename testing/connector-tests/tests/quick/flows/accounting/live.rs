//! The same property for a feed that never sends a record again. No record may remain in flight.

use std::collections::BTreeSet;

use tenure_document::moment::Rng;
use tenure_flow_rules::backlog::{POSITION_SEARCH_TIMEOUT, is_live};
use tenure_testbed::size::size;

use super::feed::{Kind, Shape, SimulatedFeed, id_in};
use crate::flows::{
    live_stage::{AMPLE, LiveStage, advance},
    stage::FeedAction,
};

/// Injects a fault that leaves the connection open.
async fn disturb_writer(stage: &mut LiveStage, rng: &mut Rng) {
    match rng.below(8) {
        0 | 1 if stage.sink.waiting() > 0 => assert!(stage.sink.reply()),
        2 if stage.sink.waiting() > 0 => stage.sink.fail(rng.below(2) == 0),
        3 => advance(1000).await,
        4 => {
            stage.stop().await;
            end_abandoned_write(stage, rng);
        }
        _ => stage.run().await,
    }
    advance(0).await;
}

fn end_abandoned_write(stage: &LiveStage, rng: &mut Rng) {
    if stage.sink.waiting() > 0 && rng.below(2) == 0 {
        stage.sink.reply();
    }
    stage.sink.drop_waiting();
}

/// Replaces the connection, and perhaps the node.
async fn disturb_reader(stage: &mut LiveStage, rng: &mut Rng) {
    match rng.below(3) {
        0 => {
            stage.script.then(FeedAction::Breaks);
            advance(30_000).await;
        }
        1 => {
            // A position without rows waits for two seconds before its write starts.
            advance(3000).await;
            stage.kill().await;
            end_abandoned_write(stage, rng);
        }
        _ => {
            let old = stage.hand_over().await;
            end_abandoned_write(stage, rng);
            stage.receive_from(&old, rng.below(2) == 0).await;
            stage.receive_from(&old, true).await;
        }
    }
    stage.run().await;
}

async fn run(feed: &SimulatedFeed, rng: &mut Rng) -> LiveStage {
    let mut stage = LiveStage::new(feed.shape.spec(), AMPLE);
    stage.sink.hold(true);
    stage.run().await;
    for message in 0..feed.messages.len() {
        let text = feed.text(message);
        if feed.shape.has_messages() {
            stage.script.then(FeedAction::SendsMessage(text.into()));
            advance(0).await;
        } else {
            let (start, rest) = text.split_at(rng.below(text.len() as u64 - 2) as usize);
            stage.send(start).await;
            disturb_writer(&mut stage, rng).await;
            stage.send(rest).await;
        }
        disturb_writer(&mut stage, rng).await;
        // With `order: increasing`, a new connection that starts below the stored position is taken for a replay.
        if (feed.is_in_order || !feed.shape.is_increasing()) && rng.below(5) == 0 {
            disturb_reader(&mut stage, rng).await;
        }
    }
    stage.sink.hold(false);
    assert!(stage.sink.waiting() == 0 || stage.sink.reply());
    stage.run().await;
    // A doubtful record waits for the last stored one, and the harness does not let a stop wait.
    advance(POSITION_SEARCH_TIMEOUT.as_millis() as u64).await;
    stage.close_reader(true);
    stage.stop().await;
    stage
}

#[tokio::test(start_paused = true)]
async fn every_record_of_a_live_feed_is_accounted_for() {
    let mut cases = 0;
    for seed in 0..size(400, 40_000) as u64 {
        let mut rng = Rng::from_seed(seed);
        let feed = SimulatedFeed::draw(Shape::draw(&mut rng), &mut rng);
        if !is_live(&feed.shape.spec()) {
            continue;
        }
        let (stage, case) = (run(&feed, &mut rng).await, format!("seed {seed}, {:?}", feed.shape));
        let ids = |texts: Vec<String>| Vec::from_iter(texts.iter().map(|text| id_in(text)));
        let (rows, rejected, sent) =
            (ids(stage.sink.rows()), ids(stage.sink.rejected()), || feed.messages.iter().flatten());
        let wanted = BTreeSet::from_iter(sent().filter(|it| it.kind != Kind::Filtered).map(|it| it.id));
        assert_eq!(BTreeSet::from_iter(rows.iter().chain(&rejected).copied()), wanted, "{case}");
        if stage.spec.sink.database().is_some() {
            let counts = [rows.len(), rejected.len(), sent().count() - wanted.len(), 0].map(|count| count as u64);
            assert_eq!((stage.counts(), rows.len() + rejected.len()), (counts, wanted.len()), "{case}");
            if feed.is_in_order || !feed.shape.is_increasing() {
                assert_eq!(rows, Vec::from_iter(sent().filter(|it| it.kind == Kind::Good).map(|it| it.id)), "{case}");
            }
        }
        cases += 1;
    }
    assert!(cases > 100, "{cases} cases");
}
