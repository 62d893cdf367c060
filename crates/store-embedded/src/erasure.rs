//! Removes replaced values from this server's files when the store [asks for it](tenure_store::ERASE_KEY).

use std::{io, sync::Arc, time::Duration};

use tenure_store::Revision;
use tracing::{info, warn};

use crate::core::Core;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Carries out each request once. `done` is the latest request that this server has completed.
pub(crate) async fn run(core: Arc<Core>, mut done: Option<Revision>) {
    let mut progress = core.shared.subscribe();
    progress.mark_changed();
    while progress.changed().await.is_ok() {
        let (request, applied) = core.shared.with_applied(|it| (it.state.erasure_request(), it.last));
        let Some((request, applied)) = request.filter(|it| Some(*it) > done).zip(applied) else { continue };
        while let Err(error) = erase(&core, request, applied.index).await {
            warn!("cannot erase replaced values from the store's files: {error}; retrying in {RETRY_DELAY:?}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        info!("erased replaced values from the store's log and snapshots");
        done = Some(request);
    }
}

/// Leaves only a snapshot that covers the entry `through`, and later entries.
async fn erase(core: &Core, request: Revision, through: u64) -> io::Result<()> {
    loop {
        let metrics = core.metrics();
        match metrics.snapshot {
            _ if metrics.purged.is_some_and(|purged| purged.index >= through) => break,
            Some(snapshot) if snapshot.index >= through => core.raft.trigger().purge_log(through).await,
            _ => core.raft.trigger().snapshot().await,
        }
        .map_err(io::Error::other)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let snapshots = Arc::clone(&core.snapshots);
    core.snapshots.mode().run(move || snapshots.keep_only_newest()).await?;
    core.log.rewrite(request).await
}
