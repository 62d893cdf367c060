//! Writes the list of revoked API tokens.

use tenure_control::store_entry::revocations::{Revocation, Revocations, compat};
use tenure_document::id::NodeName;

use super::Backups;
use crate::{
    backend::BackendError,
    records::{keys, revocations},
    runtime::calls::MAX_ATTEMPTS,
};

impl Backups {
    /// Adds the revocations that the cluster lacks.
    pub(in crate::runtime) async fn add_revocations(&self, more: &[Revocation]) -> Result<(), BackendError> {
        if more.is_empty() {
            return Ok(());
        }
        self.change_revocations(|all| more.iter().for_each(|revocation| all.add(revocation))).await
    }

    /// Applies `change` to the stored revocations, again after each conflict, and returns its result.
    pub(in crate::runtime) async fn change_revocations<T>(
        &self,
        change: impl Fn(&mut Revocations) -> T,
    ) -> Result<T, BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            let seen = self.read(vec![keys::REVOCATIONS.into()]).await?;
            let mut all = revocations::stored(&seen)?;
            let result = change(&mut all);
            match self.commit(revocations::put(&seen, &all)?).await {
                Err(BackendError::Raced) => (),
                outcome => return outcome.map(|_| result),
            }
        }
        Err(BackendError::Raced)
    }
}

/// Rejects revocations that any of these nodes would ignore.
pub(super) fn check_enforced(imported: &[Revocation], nodes: &[(NodeName, String)]) -> Result<(), BackendError> {
    match compat::ignored_by(nodes.iter().map(|(name, version)| (name, version.as_str()))) {
        Some(unread) if !imported.is_empty() => Err(BackendError::OlderNode(unread)),
        Some(_) | None => Ok(()),
    }
}
