//! Handles the API requests that revoke API tokens and reinstate them.

use futures_util::future::BoxFuture;
use tenure_control::store_entry::revocations::{Revocation, Revocations, compat};

use super::ServerBackend;
use crate::{
    backend::{BackendError, Caller, tokens::RevocationBackend},
    records::core_revision,
    runtime::backup::Backups,
};

impl RevocationBackend for ServerBackend {
    fn revoke(
        &self,
        name: String,
        through_ms: Option<i64>,
        caller: Caller,
    ) -> BoxFuture<'_, Result<Revocation, BackendError>> {
        Box::pin(async move {
            self.check_admitted()?;
            self.catch_up().await?;
            if let Some(unread) = compat::ignored_by(self.read_model.snapshot().records().versions()) {
                return Err(BackendError::OlderNode(unread));
            }
            let stamp = self.stamp(caller);
            let revocation = Revocation { name, through_ms: stamp.at_ms.max(through_ms.unwrap_or(0)), stamp };
            Backups::of(self).change_revocations(|all| all.add(&revocation)).await?;
            drop(self.catch_up().await);
            Ok(revocation)
        })
    }

    fn reinstate(&self, name: String, by: Option<(String, i64)>) -> BoxFuture<'_, Result<Revocation, BackendError>> {
        Box::pin(async move {
            // The API may still use a list from before the caller's own revocation.
            let remove = |all: &mut Revocations| match &by {
                Some((by, created_ms)) if all.covers(by, *created_ms) => {
                    Err(BackendError::WrongState(format!("the API token {by} has been revoked")))
                }
                Some(_) | None => Ok(all.remove(&name)),
            };
            let removed = Backups::of(self).change_revocations(remove).await??;
            drop(self.catch_up().await);
            removed.ok_or(BackendError::NotFound { kind: "revocation", name })
        })
    }
}

impl ServerBackend {
    /// Waits until this server's view of the cluster includes every commit so far.
    async fn catch_up(&self) -> Result<(), BackendError> {
        let now = Backups::of(self).read(Vec::new()).await?;
        self.wait_for_revision(core_revision(now.at)).await;
        Ok(())
    }
}
