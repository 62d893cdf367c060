//! Keeps slow work off the threads that run flows.

use tenure_document::{catalog::ListError, flow::spec::Secret};
use tenure_system::secret;

/// Runs `work` on the blocking thread pool. File access can be slow, and so can parsing up to 64 MiB of rows. Neither
/// may stall the threads that run flows.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ListError> + Send + 'static,
) -> Result<T, ListError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

pub(crate) async fn resolved(secret: &Secret) -> Result<String, String> {
    secret::resolve_async(secret).await.map_err(|reason| reason.detail)
}
