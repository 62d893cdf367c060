//! Gives the signalling listener and the notification sender access to the registered control planes.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_api::problem::Problem;
use tenure_config::DpsConfig;
use tenure_control::control_plane::registry::{ControlPlaneRegistry, RegistryChange, RegistryDenial, Requester};
use tenure_node::backend::{BackendError, ControlPlaneBackend};
use tokio::time::{Instant, sleep, timeout};

/// Maximum time for a read or a change, including retries. A control plane that is kept waiting handles no transfers.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one attempt. It limits the wait for a request that was sent to a store leader that has since failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The control planes that this cluster knows from its settings and from registrations.
pub struct ControlPlanes {
    pub(crate) backend: Arc<dyn ControlPlaneBackend>,
    pub(crate) config: DpsConfig,
}

impl ControlPlanes {
    /// Creates the handle that a server's tasks share.
    pub fn new(backend: Arc<dyn ControlPlaneBackend>, config: DpsConfig) -> Arc<ControlPlanes> {
        Arc::new(ControlPlanes { backend, config })
    }

    /// Returns true if notifications for `caller` have a destination even without a callback address.
    ///
    /// Also returns true if the store is unavailable, because a rejection would end the transfer for good. If there is
    /// no destination after all, the notifications are logged as failed and are retried.
    pub(crate) async fn has_endpoint(&self, caller: Option<&str>) -> bool {
        self.config.control_plane.is_some()
            || self.registry().await.ok().is_none_or(|registry| registry.destination(caller, None, None).is_some())
    }

    pub(crate) async fn registry(&self) -> Result<ControlPlaneRegistry, Problem> {
        retried(|| self.backend.control_planes()).await
    }

    pub(crate) async fn change(
        &self,
        requester: &Requester,
        change: &RegistryChange,
    ) -> Result<Result<(), RegistryDenial>, Problem> {
        retried(|| self.backend.change_control_plane(requester, change)).await
    }
}

/// Repeats a store operation while it fails temporarily, for example during an election.
async fn retried<'a, T>(attempt: impl Fn() -> BoxFuture<'a, Result<T, BackendError>>) -> Result<T, Problem> {
    let until = Instant::now() + STORE_TIMEOUT;
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        match timeout(ATTEMPT_TIMEOUT.min(left), attempt()).await {
            Ok(Err(BackendError::Raced | BackendError::Unavailable(_) | BackendError::Unknown(_))) | Err(_) => (),
            Ok(outcome) => return outcome.map_err(Problem::from),
        }
        sleep(RETRY_DELAY).await;
    }
    Err(Problem::unavailable("the store, which holds the registrations of control planes, is unavailable"))
}
