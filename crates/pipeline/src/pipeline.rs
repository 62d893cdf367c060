//! The pipeline of one flow, which passes a feed from a reader to a writer. It does not depend on an async runtime. It
//! awaits only the futures that it is given, and gets the time only from its [`World`](tenure_connector::world::World).
//!
//! A pipeline claims the fence once, and ends if a write fails. The node then starts another one after a backoff, which
//! is the retry policy for all sinks. A feed that resumes is opened after the claim, at the position from that claim. A
//! streaming feed stays connected between pipelines, and its records wait in a [backlog](crate::backlog).
//!
//! Batches are written one at a time, and each write needs a permit, which shows that the node may still write. A record
//! is acknowledged, or released from the backlog, only after the sink has confirmed it.

mod driven;
mod feed;
pub mod memory;
mod parts;
mod previous_run;
mod reader;
mod repair;
mod running;
mod seek;
mod shard;
mod start;
mod writer;

use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_connector::stop::Stop;
use tenure_flow_rules::supervisor::Exit;

pub(crate) use self::driven::drive;
pub use self::{
    parts::Parts,
    reader::{Announcements, LiveFeed, LiveFeeds, ReaderHook, WarmTotals, WarmUp},
    shard::Shard,
    writer::{BATCH_BYTES, BATCH_RECORDS, MAX_WINDOW_FACTOR, MIN_WINDOW_RECORDS},
};

/// Maximum time that a pipeline waits for the ledger. It allows for one repeated write.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(2);
const LEDGER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a flow with back pressure until it ends. Panics in a connector are not caught here.
pub fn run(parts: Parts) -> impl Future<Output = Exit> + Send {
    running::run(start::start(parts, None), None)
}

/// Like [`run`], for a flow that has a backlog.
pub fn run_buffered(parts: Parts, feed: LiveFeed) -> BoxFuture<'static, Exit> {
    if feed.is_live() && parts.spec.continuity.is_some() {
        return Box::pin(async move {
            let exit = running::run(start::start(parts.clone(), Some(feed)), None).await;
            // Without a standby, the flow must reconnect at once after a failure.
            let has_standby = parts.spec.is_standby_mode();
            if matches!(exit, Exit::Stopped | Exit::Failed(_)) && (has_standby || parts.stop.get().is_some()) {
                wait_for_ledger(&parts).await;
            }
            exit
        });
    }
    let candidate = feed.shard(&parts.spec).map(Shard::candidate);
    Box::pin(running::run(start::start(parts, Some(feed)), candidate))
}

/// Gives the ledger time to write the flow's events. A second node can take over within milliseconds, and the ledger
/// ignores a holder once its successor has written a gap.
async fn wait_for_ledger(parts: &Parts) {
    let (Some(ledger), end) = (parts.sink.ledger(), parts.world.now().after(LEDGER_TIMEOUT)) else { return };
    while ledger.is_behind(&parts.grant.flow) && parts.world.now() < end && parts.stop.get() != Some(Stop::Drop) {
        parts.world.sleep(LEDGER_POLL_INTERVAL).await;
    }
}
