//! A flow's state is replaced with an older copy.

use std::{ops::RangeInclusive, sync::Arc};

use serde_json::{Value, json};
use tenure_connector::sink::{ClaimError, archive::RejectedOrder};
use tenure_document::moment::Moment;
use tenure_flow_rules::grant::{Grant, Validity};

use super::{Lake, SERVER, STATE, SteppedClock, loaders::assert_notice};
use crate::support::{
    archive::{rejected, rejecting, texts},
    eventually,
    sinks::*,
};

fn put_back(lake: &Lake<'_>, state: &Value) {
    SERVER.request(&["-X", "PUT", "--data-binary", &state.to_string()], &format!("{}/{STATE}", lake.bucket));
}

/// Stores each number as a batch with that sequence number, position and row.
async fn store((sink, grant): &Claim, numbers: RangeInclusive<u64>) {
    for n in numbers {
        assert_eq!(write(sink, grant, n, at(&n.to_string(), rows([n as i64]))).await, committed(1, 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_flow_replaces_an_older_state_whether_it_is_busy_or_quiet() {
    let (lake, clock) = (Lake::on(&SERVER), Arc::<SteppedClock>::default());
    let g = Grant { validity: Validity::until(Moment(u64::MAX)), ..grant("f", 1, 1) };
    let flow = (lake.open_in(&clock.sinks(), json!({})), g);
    flow.0.claim(&flow.1).await.unwrap();
    store(&flow, 1..=1).await;
    let copy = lake.state();
    store(&flow, 2..=2).await;
    put_back(&lake, &copy);
    store(&flow, 3..=3).await;
    assert_notice(&flow.0, "restored from the memory of its node");

    put_back(&lake, &copy);
    clock.advance_minutes(121);
    eventually("the state is restored", || lake.state()["file"] == 3).await;
    assert_eq!(lake.numbers(), [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_adopts_the_files_that_are_later_than_the_state_in_any_partition() {
    let (none, day, hour) = (None, Some("day"), Some("hour"));
    for (before, after) in [(none, none), (day, day), (hour, hour), (none, day), (hour, none)] {
        let (lake, clock) = (Lake::on(&SERVER), Arc::<SteppedClock>::default());
        let old = first_claim(lake.open_in(&clock.sinks(), json!({ "partition": before }))).await;
        store(&old, 1..=1).await;
        let copy = lake.state();
        store(&old, 2..=3).await;
        put_back(&lake, &copy);

        let later = Arc::<SteppedClock>::default();
        later.advance_minutes(3 * 24 * 60);
        let new = (lake.open_in(&later.sinks(), json!({ "partition": after })), grant("f", 2, 2));
        assert_eq!(new.0.claim(&new.1).await, claimed(3, Some("3")), "{before:?} {after:?}");
        assert_notice(&new.0, "restored from its newest file");
        store(&new, 4..=4).await;
        let sql = "SELECT n FROM read_parquet('t/f/**/*.parquet', hive_partitioning = false) ORDER BY n";
        assert_eq!(Vec::from_iter(SERVER.query(&lake.bucket, sql).lines()), ["1", "2", "3", "4"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_adopts_the_fence_and_the_rejected_records_of_later_files() {
    let lake = Lake::on(&SERVER);
    store(&lake.claim().await, 1..=1).await;
    let (copy, sink, g) = (lake.state(), lake.open(json!({})), grant("f", 3, 3));
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 2, at("2", rejecting(&["a"], rows([2])))).await, committed(1, 1));
    put_back(&lake, &copy);

    assert_eq!(sink.claim(&grant("f", 2, 2)).await, Err(ClaimError::Higher(g.token)));
    sink.fence(&grant("f", 4, 4)).await.unwrap();
    assert_eq!(lake.state()["position"], "2");
    assert_eq!(texts(&rejected(&sink, "f", RejectedOrder::OldestFirst).await), ["a"]);
}

/// The restored state is the one that the old holder wrote last, so its conditional write succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_holder_cannot_overwrite_a_file_after_its_state_is_put_back() {
    let lake = Lake::on(&SERVER);
    let old = lake.claim().await;
    store(&old, 1..=1).await;
    let path = format!("{}/{STATE}", lake.bucket);
    let copy = SERVER.request(&[], &path);
    let new = (lake.open(json!({})), grant("f", 2, 2));
    new.0.claim(&new.1).await.unwrap();
    store(&new, 2..=3).await;
    SERVER.request(&["-X", "PUT", "--data-binary", &copy], &path);

    assert_eq!(write(&old.0, &old.1, 2, at("9", rows([9]))).await, fenced(2));
    assert_eq!(lake.state()["position"], "3");
    store(&new, 4..=4).await;
    assert_eq!(lake.numbers(), [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_waits_until_an_unknown_file_with_its_name_is_removed() {
    let lake = Lake::on(&SERVER);
    let (sink, g) = lake.claim().await;
    let path = format!("{}/t/f/000000000001.parquet", lake.bucket);
    SERVER.request(&["-X", "PUT", "-d", "other data"], &path);
    assert_refuses(&failure(write(&sink, &g, 1, at("1", rows([1]))).await), "Tenure did not write this file");
    assert_eq!(SERVER.request(&[], &path), "other data");

    lake.delete_file(1);
    assert_eq!(sink.claim(&grant("f", 2, 2)).await, claimed(1, Some("1")));
    assert_eq!(lake.numbers(), [1]);
}
