//! A flow's state is replaced with an older copy.

use std::{ops::RangeInclusive, sync::Arc};

use serde_json::{Value, json};
use tenure_document::moment::Moment;
use tenure_flow_rules::grant::{Grant, Validity};

use super::{Lake, SERVER, STATE, SteppedClock, loaders::assert_notice};
use crate::support::{eventually, sinks::*};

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
