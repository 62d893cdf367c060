//! The task that copies entries into the fences, and removes what idle writers have left. A failure only delays that
//! work, because claims and the view read the entries themselves.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use tenure_flow_rules::packing::{BUCKETS, FOLD_INTERVAL, RETIRE_TIMEOUT};
use tenure_postgres::error::error_message;
use tracing::debug;

use crate::postgres::{
    session::Purpose,
    shared::{FOR_FOLDS, Shared},
};

/// The number of rounds after the last commit, which is enough to retire this node's own writer.
const IDLE_ROUNDS: u64 = RETIRE_TIMEOUT.as_secs() / FOLD_INTERVAL.as_secs() + 2;
/// Maximum number of writers that a node retires in one round.
const MAX_RETIRED: u64 = 8;
/// Maximum time to wait for a response. It is longer than the connection's statement timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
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
        let idle = RETIRE_TIMEOUT.as_secs();
        execute(&shared, &format!("SELECT tenure_packed_retire_v1('{idle} s') FROM generate_series(1, {MAX_RETIRED})"))
            .await;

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
    let packer = &shared.packing.packer;
    let due = packer.lock().await.as_mut().and_then(|it| it.take_fold(bucket).then(|| it.writer().cast_signed()));
    if let Some(writer) = due
        && !execute(shared, &format!("SELECT tenure_packed_fold_v1('{writer}', {bucket})")).await
    {
        packer.lock().await.iter_mut().for_each(|packer| packer.retry_fold(bucket));
    }
}

/// Returns whether the statement has succeeded. It is sent as one message, so that a frozen node holds no lock.
async fn execute(shared: &Shared, statement: &str) -> bool {
    let Ok(session) = shared.connect(Purpose::Claim, FOR_FOLDS).await else { return false };
    let sql = format!("{LOCK_TIMEOUT_SQL} {statement}");
    let Some(done) = shared.world.timeout(RESPONSE_TIMEOUT, session.execute(&sql)).await else { return false };
    session.release();
    if let Err(error) = &done {
        debug!(sink = %shared.address, error = %error_message(error), "cannot fold packed commits; retrying later");
    }
    done.is_ok()
}
