//! The change from format version 1 to version 2.

use std::sync::Arc;

use serde_json::json;
use tenure_core::release::Release;
use tenure_pipeline::sink::{FlowSink, archive::RejectedOrder};
use tokio::sync::watch;

use super::{Lake, SERVER, SteppedClock};
use crate::support::{
    archive::{rejected, rejecting, texts},
    eventually,
    sinks::*,
};

/// Opens the flow in a cluster that has a node of 0.3.0, until the returned sender reports another release.
fn open_beside_0_3_0(lake: &Lake<'_>) -> (Arc<dyn FlowSink>, watch::Sender<Option<Release>>) {
    let (oldest, receiver) = watch::channel(Some(Release(0, 3, 0)));
    (lake.open_in(&Arc::<SteppedClock>::default().sinks().with_oldest_release(receiver), json!({})), oldest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_flow_changes_its_format_once_the_last_old_node_is_gone() {
    for is_quiet in [true, false] {
        let lake = Lake::on(&SERVER);
        let (sink, oldest) = open_beside_0_3_0(&lake);
        let (sink, g) = first_claim(sink).await;
        assert_eq!(write(&sink, &g, 1, at("1", rejecting(&["a"], rows([1])))).await, committed(1, 1));
        assert_eq!((lake.state()["version"].as_u64(), lake.files()), (Some(1), 2));
        oldest.send_replace(Some(Release(0, 4, 0)));
        if is_quiet {
            eventually("the flow changes its format", || lake.state()["version"] == 2).await;
        }
        assert_eq!(write(&sink, &g, 2, at("2", rejecting(&["b"], rows([2])))).await, committed(1, 1));
        assert_eq!((lake.state()["version"].as_u64(), lake.files(), lake.numbers()), (Some(2), 4, vec![1, 2]));
        assert_eq!(texts(&rejected(&sink, "f", RejectedOrder::OldestFirst).await), ["a", "b"]);
        assert_eq!(open_beside_0_3_0(&lake).0.claim(&grant("f", 2, 2)).await, claimed(2, Some("2")));
        assert_eq!((lake.state()["version"].as_u64(), sink.warning()), (Some(2), None), "there is no way back");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_continues_from_version_1_after_its_files_were_deleted() {
    let lake = Lake::on(&SERVER);
    let (old, g) = first_claim(open_beside_0_3_0(&lake).0).await;
    assert_eq!(write(&old, &g, 1, at("1", rows([1]))).await, committed(1, 0));
    (1..=2).for_each(|file| lake.delete_file(file));
    let (new, h) = (lake.open(json!({})), grant("f", 2, 2));
    assert_eq!(new.claim(&h).await, claimed(1, Some("1")));
    assert_eq!(write(&old, &g, 2, rows([2])).await, fenced(2));
    assert_eq!(write(&new, &h, 2, rows([2])).await, committed(1, 0));
    assert_eq!(lake.numbers(), [2]);
}
