//! Helpers shared by all tests of this crate. They provide a real clock, build validated flows and `Grant` values, and
//! poll with a timeout.

#![allow(dead_code, reason = "each binary uses a part of it")]

pub(crate) mod archive;
pub(crate) mod columns;
pub(crate) mod conflicts;
pub(crate) mod fence;
pub(crate) mod latest;
pub(crate) mod lost_tables;
pub(crate) mod sharing;
pub(crate) mod sinks;
pub(crate) mod tables;
pub(crate) mod usage;
pub(crate) mod values;

use std::{
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_document::{
    flow::{Document, OnLeaseLoss, Spec},
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};
use tenure_flow_rules::grant::{Grant, Validity};

/// Defines the module `$module`, with a test for each of the functions in `$contract`. Each test gets a new database.
#[macro_export]
macro_rules! contract_tests {
    ($module:ident, $contract:path, $database:expr; $($promise:ident)+) => {
        mod $module {
            use $contract as contract;
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $promise() {
                    contract::$promise(&$database).await;
                }
            )+
        }
    };
}

/// Timeout for every wait in these tests. It is far longer than anything should take, so reaching it means that the
/// test has failed.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A `World` that uses the system's monotonic clock and Tokio's timers.
#[derive(Debug)]
pub(crate) struct RealWorld(Instant);

impl World for RealWorld {
    fn now(&self) -> Moment {
        // Tokio's clock is the system's, unless a test has paused it to skip a long timeout.
        Moment(1 + tokio::time::Instant::from_std(self.0).elapsed().as_millis() as u64)
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

/// Returns a `World` that uses the real clock. Every `World` that this function returns measures time from the same
/// instant.
pub(crate) fn world() -> Arc<RealWorld> {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Arc::new(RealWorld(*START))
}

/// Parses and validates a flow from a JSON document.
pub(crate) fn spec(json: &str) -> Arc<Spec> {
    Arc::new(serde_json::from_str::<Document>(json).unwrap().check().unwrap())
}

/// Returns a `Grant` (a node's right to run a flow) for the flow `f`. It is valid until the clock reaches 1000 ms.
pub(crate) fn grant(on_lease_loss: OnLeaseLoss, epoch: u64) -> Grant {
    Grant {
        flow: FlowId::new("f").unwrap(),
        token: Token::first(1, epoch),
        holder: Holder(u128::from(epoch)),
        origin: 0,
        context: None,
        on_lease_loss,
        validity: Validity::until(Moment(1000)),
    }
}

/// Polls until `holds` returns true. Panics after [`TIMEOUT`], with `what` in the message.
pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
