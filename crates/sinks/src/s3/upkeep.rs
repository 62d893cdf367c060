//! Maintains the states of running flows, even if those flows have nothing to write.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use tenure_connector::{sink::ClaimError, world::World};
use tracing::warn;

use super::{
    S3Hub,
    handle::{FlowFiles, HeldState},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A state of this age is written again. An expiry rule, whose age is at least a day, therefore never selects it.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(2 * 3600);
const RETRY_DELAY: Duration = Duration::from_secs(300);
const CONCURRENT_FLOWS: usize = 8;

/// Runs until the hub is dropped.
pub(super) async fn run(hub: Weak<S3Hub>, world: Arc<dyn World>) {
    loop {
        world.sleep(CHECK_INTERVAL).await;
        let Some(flows) = hub.upgrade().map(|hub| hub.open_flows()) else { return };
        let maintain = |flow: Weak<FlowFiles>| async move {
            if let Some(flow) = flow.upgrade() {
                flow.maintain().await;
            }
        };
        stream::iter(flows).for_each_concurrent(CONCURRENT_FLOWS, maintain).await;
    }
}

impl FlowFiles {
    async fn maintain(&self) {
        // A flow that is writing needs no upkeep.
        let Ok(mut held) = self.held.try_lock() else { return };
        let Some(held) = held.as_mut().filter(|held| self.hub.world.now() >= held.upkeep_after) else { return };
        let delay = match Box::pin(self.refresh(held)).await {
            // The flow's next write finds that it has been fenced.
            Ok(()) | Err(ClaimError::Higher(_)) => REFRESH_INTERVAL,
            Err(ClaimError::Failed(reason)) => {
                warn!(flow = %self.log().flow, %reason, "cannot write the flow's state; retrying in 5m");
                RETRY_DELAY
            }
        };
        held.upkeep_after = self.hub.world.now().after(delay);
    }

    /// Writes the state again. It then no longer names a staged file, which a much later claim would report as missing.
    async fn refresh(&self, held: &mut HeldState) -> Result<(), ClaimError> {
        let log = self.log();
        match log.state().await.map_err(ClaimError::Failed)? {
            Some((found, version)) if found.published() == held.state => held.version = Some(version),
            Some((found, version)) if found.is_older_than(&held.state) => {
                self.prepare_restore(held, Some(version)).map_err(ClaimError::Failed)?;
            }
            Some((found, _)) => return Err(ClaimError::Higher(found.token)),
            None => self.prepare_restore(held, None).map_err(ClaimError::Failed)?,
        }
        let version = log.write_state(&held.state, held.version.as_ref()).await.map_err(ClaimError::Failed)?;
        held.version = version.or(held.version.take());
        Ok(())
    }
}
