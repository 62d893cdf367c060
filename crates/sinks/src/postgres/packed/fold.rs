//! The task that copies entries into the fences, and removes what idle writers have left. A failure only delays that
//! work, because claims and the view read the entries themselves.

use std::sync::{Arc, Weak, atomic::Ordering};

use tenure_core::flow::packing::{BUCKETS, FOLD_INTERVAL, RETIRE_TIMEOUT};
use tenure_pipeline::committer::RETRY_TIMEOUT;
use tenure_postgres::error::error_message;
use tokio_postgres::types::Type;
use tracing::debug;

use crate::postgres::{
    session::{Purpose, Values},
    shared::{FOR_FOLDS, Shared},
};

/// The number of rounds after the last commit, which is enough to retire this node's own writer.
const IDLE_ROUNDS: u64 = RETIRE_TIMEOUT.as_secs() / FOLD_INTERVAL.as_secs() + 2;
/// A fold gives way to claims and commits, long before PostgreSQL would choose the victim of a deadlock.
const LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '200ms';";

/// Starts the task unless it is running. The caller holds the lock on the writer.
pub(super) fn start(shared: &Arc<Shared>) {
    if !shared.packing.is_folding.swap(true, Ordering::Relaxed) {
        tokio::spawn(run(Arc::downgrade(shared)));
    }
}

/// Folds one bucket at a time, until the hub is dropped or has been idle for several rounds.
async fn run(hub: Weak<Shared>) -> Option<()> {
    let (mut latest, mut idle_rounds) = (None, 0);
    loop {
        for bucket in 0..BUCKETS {
            let pause = hub.upgrade()?.world.sleep(FOLD_INTERVAL / BUCKETS as u32);
            pause.await;
            fold(&*hub.upgrade()?, bucket).await;
        }
        let shared = hub.upgrade()?;
        let retire = format!("SELECT tenure_packed_retire_v1('{} s')", RETIRE_TIMEOUT.as_secs());
        while query(&shared, &retire, &[]).await == Some(true) {}

        let mut packer = shared.packing.packer.lock().await;
        let current = packer.as_ref().map(|packer| (packer.writer(), packer.next_number()));
        idle_rounds = if std::mem::replace(&mut latest, current) == current { idle_rounds + 1 } else { 0 };
        if idle_rounds == IDLE_ROUNDS {
            *packer = None;
            shared.packing.is_folding.store(false, Ordering::Relaxed);
            return Some(());
        }
    }
}

async fn fold(shared: &Shared, bucket: u64) {
    let due = shared.packing.packer.lock().await.as_mut().and_then(|it| it.take_fold(bucket).then(|| it.writer()));
    if let Some(writer) = due {
        let values: &Values<'_> = &[(&writer.cast_signed(), Type::INT8), (&bucket.cast_signed(), Type::INT8)];
        query(shared, "SELECT true FROM tenure_packed_fold_v1($1, $2)", values).await;
    }
}

/// Runs a query that returns one boolean. Returns `None` if it fails.
async fn query(shared: &Shared, sql: &str, values: &Values<'_>) -> Option<bool> {
    let session = shared.connect(Purpose::Claim, FOR_FOLDS).await.ok()?;
    let rows = shared.world.timeout(3 * RETRY_TIMEOUT, session.query_with(LOCK_TIMEOUT_SQL, sql, values)).await?;
    session.release();
    match rows {
        Ok(rows) => Some(rows.first()?.get(0)),
        Err(error) => {
            debug!(sink = %shared.address, error = %error_message(&error), "cannot fold packed commits; retrying later");
            None
        }
    }
}
