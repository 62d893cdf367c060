//! Loaders and lifecycle rules that remove objects.

use std::sync::Arc;

use serde_json::json;
use tenure_codec::record::Batch;
use tenure_connector::sink::FlowSink;
use tenure_document::{flow::reason::Code, moment::Moment};
use tenure_flow_rules::grant::{Grant, Validity};

use super::{Lake, SERVER, STATE, SteppedClock, holders::STEPS};
use crate::{
    sinks::commit_faults::{CommitFaults, Cut},
    support::{eventually, sinks::*},
};

#[track_caller]
pub(super) fn assert_notice(sink: &Arc<dyn FlowSink>, expected: &str) {
    let notices = sink.warnings();
    let is_notice = |code| matches!(code, Code::FileMissing | Code::StateRestored);
    assert!(notices.iter().any(|it| is_notice(it.code) && it.detail.contains(expected)), "{notices:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_keeps_its_position_when_all_of_its_files_are_deleted() {
    let lake = Lake::on(&SERVER);
    let (old, g) = lake.claim().await;
    for seq in 1..=2 {
        assert_eq!(write(&old, &g, seq, at(&seq.to_string(), rows([seq as i64]))).await, committed(1, 0));
        lake.delete_file(seq as usize);
    }
    let (new, h) = (lake.open(json!({})), grant("f", 2, 2));
    assert_eq!(new.claim(&h).await, claimed(2, Some("2")));
    assert_eq!(write(&old, &g, 3, rows([3])).await, fenced(2));
    assert_eq!(write(&new, &h, 3, rows([3])).await, committed(1, 0));
    assert_eq!((lake.numbers(), new.warnings()), (vec![3], vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_and_batches_without_rows_create_no_file() {
    let lake = Lake::on(&SERVER);
    let (sink, g) = lake.claim().await;
    assert_eq!(write(&sink, &g, 1, at("1", Batch::default())).await, committed(0, 0));
    assert_eq!(write(&sink, &g, 2, unreadable(1)).await, committed(0, 1));
    assert_eq!(write(&sink, &g, 3, text_rows([["no number"]])).await, committed(0, 1));
    sink.fence(&grant("f", 2, 1)).await.unwrap();
    assert_eq!((sink.claim(&grant("f", 3, 1)).await, lake.files()), (claimed(3, Some("1")), 0));
}

/// Commits a batch at the position 2, and freezes its holder before the file is published.
async fn freeze_before_publishing(lake: &Lake<'_>, clock: &Arc<SteppedClock>) -> (CommitFaults, impl Future + use<>) {
    let faults = CommitFaults::at(SERVER.port, STEPS[2]);
    let endpoint = json!({ "endpoint": format!("http://{}", faults.proxy.address) });
    let old = first_claim(lake.open_in(&clock.sinks(), endpoint)).await;
    assert_eq!(write(&old.0, &old.1, 1, at("1", Batch::default())).await, committed(0, 0));
    faults.cut_once(Cut::Freezing);
    let frozen = start_write(&old, 2, at("2", rows([2])));
    eventually("the holder freezes", || faults.has_cut()).await;
    assert_eq!(lake.files(), 0);
    (faults, frozen)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_publishes_a_committed_file_and_a_frozen_holder_cannot_publish_it_again() {
    let lake = Lake::on(&SERVER);
    let (faults, frozen) = freeze_before_publishing(&lake, &Arc::default()).await;
    assert_eq!(lake.open(json!({})).claim(&grant("f", 2, 2)).await, claimed(2, Some("2")));
    assert_eq!(lake.numbers(), [2]);
    lake.delete_file(1);
    faults.thaw();
    frozen.await;
    assert_eq!(lake.files(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_committed_upload_that_the_store_has_discarded_is_reported() {
    let (lake, clock) = (Lake::on(&SERVER), Arc::default());
    let _frozen = freeze_before_publishing(&lake, &clock).await;
    let staged = &lake.state()["staged"];
    lake.run(&format!("DELETE t/f/000000000001.parquet?uploadId={}", staged["upload"].as_str().unwrap()));
    clock.advance_minutes(24 * 60);
    let new = lake.open_in(&clock.sinks(), json!({}));
    assert_eq!(new.claim(&grant("f", 2, 2)).await, claimed(2, Some("2")));
    assert_notice(&new, r#"records are missing, and `tenure flow seek` to position "1""#);
    let gaps = "t/_tenure/f/gaps.json".to_owned();
    eventually("a gap is recorded", || lake.tables().contains(&gaps)).await;
    assert!(SERVER.request(&[], &format!("{}/{gaps}", lake.bucket)).contains(r#""position_before":"1""#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_of_a_quiet_flow_is_written_again_before_a_rule_could_expire_it() {
    let (lake, clock) = (Lake::on(&SERVER), Arc::<SteppedClock>::default());
    let (sink, g) = first_claim(lake.open_in(&clock.sinks(), json!({}))).await;
    assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
    assert!(lake.state()["staged"].is_object());
    clock.advance_minutes(121);
    eventually("the state is refreshed", || lake.state()["staged"].is_null()).await;
    assert_eq!(write(&sink, &g, 2, at("2", rows([2]))).await, committed(1, 0));
    assert_eq!(lake.numbers(), [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_state_is_restored_by_the_holder_or_from_the_newest_file() {
    let (lake, g) = (Lake::on(&SERVER), Grant { validity: Validity::until(Moment(u64::MAX)), ..grant("f", 1, 1) });
    let old = lake.open(json!({}));
    old.claim(&g).await.unwrap();
    for seq in 1..=2 {
        assert_eq!(write(&old, &g, seq, at(&seq.to_string(), rows([seq as i64]))).await, committed(1, 0));
        lake.run(&format!("DELETE {STATE}"));
    }
    let (new, h) = (lake.open(json!({})), grant("f", 2, 2));
    assert_eq!(new.claim(&h).await, claimed(2, Some("2")));
    assert_notice(&new, "the flow's state was deleted");
    assert_eq!(write(&new, &h, 3, rows([3])).await, committed(1, 0));
    assert_eq!(lake.numbers(), [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_numbered_across_partitions_and_changes_of_partition() {
    let (lake, clock) = (Lake::on(&SERVER), Arc::<SteppedClock>::default());
    let steps = [(json!(null), 0), (json!("day"), 24 * 60 - 1), (json!("day"), 1), (json!("hour"), 5 * 60)];
    for (seq, (partition, minutes)) in (1..).zip(steps) {
        clock.advance_minutes(minutes);
        let (sink, g) = (lake.open_in(&clock.sinks(), json!({ "partition": partition })), grant("f", seq, 1));
        sink.claim(&g).await.unwrap();
        assert_eq!(write(&sink, &g, seq, at(&seq.to_string(), rows([seq as i64]))).await, committed(1, 0));
    }
    let folders = ["", "date=2030-03-01/", "date=2030-03-02/", "date=2030-03-02/hour=05/"];
    let expected = Vec::from_iter((1..).zip(folders).map(|(n, folder)| format!("t/f/{folder}{n:012}.parquet")));
    assert_eq!(Vec::from_iter(lake.tables().into_iter().filter(|key| key.starts_with("t/f/"))), expected);
    lake.run(&format!("DELETE {STATE}"));
    assert_eq!(lake.open(json!({})).claim(&grant("f", 5, 1)).await, claimed(4, Some("4")));
}
