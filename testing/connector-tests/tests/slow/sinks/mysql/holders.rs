//! Lost responses, frozen holders and locked fences.

use std::time::Instant;

use futures_util::future::join_all;
use serde_json::json;

use super::Schema;
use crate::sinks::faults::Server as _;
use crate::{
    sinks::commit_faults::Cut,
    support::{eventually, sinks::*},
};

on_both_servers!(
    a_commit_without_a_response_is_stored_and_counted_once
    a_claim_kills_the_transaction_of_a_frozen_holder
    a_commit_that_never_arrives_is_repeated_on_another_connection
    a_fenced_flow_and_a_deleted_fence_do_not_affect_the_other_flows
    an_operators_lock_on_one_fence_is_not_killed_and_blocks_no_other_claim
);

async fn a_commit_without_a_response_is_stored_and_counted_once(schema: Schema<'_>) {
    let (schema, faults) = schema.behind_proxy();
    let (sink, g) = schema.claim().await;
    for (seq, cut) in (1_u64..).zip([Cut::BeforeTheLastMessage, Cut::BeforeTheResponse, Cut::LeavingAZombie]) {
        faults.cut_once(cut);
        let batch = text_rows([[&*seq.to_string()], [&*format!("x{seq}")]]);
        assert_eq!(write(&sink, &g, seq, batch).await, committed(1, 1));
        assert!(faults.has_cut());
    }
    assert_eq!((schema.numbers(), &*schema.sql("SELECT count(*) FROM tenure_rejected")), (vec![1, 2, 3], "3"));
}

async fn a_claim_kills_the_transaction_of_a_frozen_holder(schema: Schema<'_>) {
    let (proxied, faults) = schema.behind_proxy();
    let old = proxied.claim().await;
    assert_eq!(write(&old.0, &old.1, 1, at("1", rows([1]))).await, committed(1, 0));
    faults.cut_once(Cut::Freezing);
    let frozen = start_write(&old, 2, at("2", rows([2])));
    eventually("the holder freezes before its commit", || faults.has_cut()).await;

    // The claim would fail long before the server ends the transaction by itself.
    let (new, g, start) = (schema.open(json!({})), grant("f", 2, 2), Instant::now());
    assert_eq!(new.claim(&g).await, claimed(1, Some("1")));
    println!("{:?}: the claim took {:.2?}", schema.server.flavour, start.elapsed());
    assert_eq!(write(&new, &g, 2, rows([2, 3])).await, committed(2, 0));
    faults.thaw();
    assert_eq!((frozen.await.unwrap(), schema.numbers()), (fenced(2), vec![1, 2, 3]));
}

async fn a_commit_that_never_arrives_is_repeated_on_another_connection(schema: Schema<'_>) {
    let (schema, faults) = schema.behind_proxy();
    let (sink, g) = schema.claim().await;
    faults.cut_once(Cut::Freezing);
    assert_eq!(write(&sink, &g, 1, rows([1])).await, committed(1, 0));
    assert_eq!((faults.has_cut(), schema.numbers()), (true, vec![1]));
}

async fn a_fenced_flow_and_a_deleted_fence_do_not_affect_the_other_flows(schema: Schema<'_>) {
    let flows = first_claims(&schema, &sinks("a/1"), 50).await;
    schema.handle(&sinks("b/2"), "f48").claim(&grant("f48", 2, 2)).await.unwrap();
    schema.sql("DELETE FROM tenure_flow_fence WHERE flow = 'f49'");
    let mut results = join_all((0..).zip(&flows).map(|(n, (sink, g))| write(sink, g, 1, rows([n])))).await;
    assert_refuses(&failure(results.pop().unwrap()), "is missing");
    assert_eq!(results, [vec![committed(1, 0); 48], vec![fenced(2)]].concat());
    assert_refuses(&failure(write(&flows[49].0, &flows[49].1, 1, rows([49])).await), "is missing");
    assert_eq!(schema.numbers(), Vec::from_iter(0..48));
}

async fn an_operators_lock_on_one_fence_is_not_killed_and_blocks_no_other_claim(schema: Schema<'_>) {
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(schema.handle(&sinks, "f")).await;
    assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
    let locks = schema.lock("BEGIN; UPDATE tenure_flow_fence SET position = 'x' WHERE flow = 'f'");
    let (reason, _) = tokio::join!(claim_failure(&sink, 2), first_claims(&schema, &sinks, 3));
    assert_refuses(&reason, "is locked by another transaction");
    drop(locks);
    assert_eq!(sink.claim(&grant("f", 3, 1)).await, claimed(1, Some("1")));
}
