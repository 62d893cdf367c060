//! Lost responses, frozen uploads, and races between holders.

use futures_util::future::join_all;
use serde_json::json;
use tenure_connector::sink::{ClaimError, Written, archive::RejectedOrder};
use tenure_testbed::size::size;

use super::{Lake, SERVER};
use crate::{
    sinks::commit_faults::{CommitFaults, Cut},
    support::{
        self,
        archive::{rejected, rejecting, texts},
        eventually,
        sinks::*,
    },
};

/// The ends of the requests that stage a file, commit it and publish it.
pub(super) const STEPS: [&[&[u8]]; 3] = [&[b"\0\0PAR1"], &[br#""staged":{"#], &[b"</CompleteMultipartUpload>"]];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_creates_exactly_one_file_even_if_any_of_its_requests_or_responses_is_lost() {
    for step in STEPS {
        let (lake, faults) = (Lake::on(&SERVER), CommitFaults::at(SERVER.port, step));
        let (sink, g) = first_claim(lake.open_through(&faults.proxy)).await;
        for (seq, cut) in (1..).zip([Cut::BeforeTheLastMessage, Cut::BeforeTheResponse, Cut::LeavingAZombie]) {
            faults.cut_once(cut);
            assert_eq!(write(&sink, &g, seq, rows([seq as i64])).await, committed(1, 0));
            assert!(faults.has_cut());
        }
        assert_eq!((lake.numbers(), lake.files(), sink.warnings()), (vec![1, 2, 3], 3, vec![]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_upload_stores_nothing_after_another_node_has_claimed_the_flow() {
    let (lake, faults) = (Lake::on(&SERVER), CommitFaults::at(SERVER.port, STEPS[0]));
    let old = first_claim(lake.open_through(&faults.proxy)).await;
    faults.cut_once(Cut::Freezing);
    let frozen = start_write(&old, 1, at("2", rejecting(&["stale", "stale"], rows([1, 2]))));
    eventually("the upload freezes", || faults.has_cut()).await;

    let (new, g) = (lake.open(json!({})), grant("f", 2, 2));
    assert_eq!(new.claim(&g).await, claimed(0, None));
    assert_eq!(write(&new, &g, 1, rejecting(&["a", "b", "c"], rows([1, 2, 3]))).await, committed(3, 3));
    faults.thaw();
    assert_eq!(frozen.await.unwrap(), fenced(2));
    assert_eq!((lake.numbers(), lake.files()), (vec![1, 2, 3], 1));
    assert!(
        !SERVER
            .request(&[], &format!("{}?prefix=t%2Ff%2F000000000001.parquet&uploads=", lake.bucket))
            .contains("<UploadId>")
    );
    assert_eq!(texts(&rejected(&new, "f", RejectedOrder::OldestFirst).await), ["a", "b", "c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_row_is_stored_once_when_several_nodes_compete_for_a_flow() {
    let (lake, epochs, last) = (Lake::on(&SERVER), std::cell::Cell::new(0), size(40, 400) as i64);
    // Each process takes the flow back after it was fenced, as soon as another process has stored a row.
    let (stored, fenced_writes) = (tokio::sync::watch::Sender::new(0), std::cell::Cell::new(0));
    let process = async |holder| {
        let sink = lake.open(json!({}));
        while *stored.borrow() < last {
            let g = grant("f", epochs.replace(epochs.get() + 1) + 1, holder);
            match sink.claim(&g).await {
                Ok(claimed) => {
                    let first = claimed.position.map_or(1, |position| position.0.parse::<i64>().unwrap() + 1);
                    for (seq, n) in (claimed.seq + 1..).zip(first..=last) {
                        if let Written::Fenced { .. } = write(&sink, &g, seq, at(&n.to_string(), rows([n]))).await {
                            fenced_writes.set(fenced_writes.get() + 1);
                            break;
                        }
                        stored.send_modify(|stored| *stored = n.max(*stored));
                    }
                }
                Err(error) => assert!(matches!(error, ClaimError::Higher(_)), "{error}"),
            }
            let next = last.min(*stored.borrow() + 1);
            stored.subscribe().wait_for(|stored| *stored >= next).await.unwrap();
        }
    };
    join_all((1..=3).map(process)).await;
    println!("{} claims, {} fenced writes", epochs.get(), fenced_writes.get());
    assert!(fenced_writes.get() > 0);
    assert_eq!(lake.numbers(), Vec::from_iter(1..=last));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_position_is_discarded_when_the_position_field_changes() {
    let lake = Lake::on(&SERVER);
    let by = |pointer| {
        let document = document("f", lake.sink(json!({})), json!({ "ndjson": { "position": pointer } }));
        open(&sinks("a/1"), &support::spec(&document.to_string()))
    };
    let (sink, g) = first_claim(by("/n")).await;
    assert_eq!(write(&sink, &g, 1, at("7", rows([7]))).await, committed(1, 0));
    by("/time").fence(&grant("f", 2, 1)).await.unwrap();
    assert_eq!(by("/n").claim(&grant("f", 3, 1)).await, claimed(1, Some("7")));
    assert_eq!(by("/time").claim(&grant("f", 4, 1)).await, claimed(1, None));
}
