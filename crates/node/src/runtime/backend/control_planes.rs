//! Reads and changes the registrations of control planes in the store.

use futures_util::future::BoxFuture;
use tenure_control::control_plane::registry::{ControlPlaneRegistry, RegistryChange, RegistryDenial, Requester};
use tenure_document::flow::spec::{Secret, Text};
use tenure_store::Snapshot;
use tenure_system::{keyring, keyring::Keyring};

use super::{ServerBackend, calls, catalogs::resealed};
use crate::{
    backend::{BackendError, ControlPlaneBackend, UndecryptableSecret},
    records::{control_planes, keys},
    runtime::backup::Backups,
};

impl ControlPlaneBackend for ServerBackend {
    fn control_planes(&self) -> BoxFuture<'_, Result<ControlPlaneRegistry, BackendError>> {
        Box::pin(async move { Ok(control_planes::registry(&self.read_control_planes().await?)?) })
    }

    fn change_control_plane<'a>(
        &'a self,
        requester: &'a Requester,
        change: &'a RegistryChange,
    ) -> BoxFuture<'a, Result<Result<(), RegistryDenial>, BackendError>> {
        Box::pin(async move {
            let mut change = change.clone();
            if let RegistryChange::Put(record) = &mut change {
                self.seal(std::slice::from_mut(&mut **record)).await?;
            }
            let seen = self.read_control_planes().await?;
            let next = match control_planes::registry(&seen)?.changed(requester, &change) {
                Ok(Some(next)) => next,
                unchanged => return Ok(unchanged.map(drop)),
            };
            self.commit(control_planes::put(&seen, &next)).await.map(|_| Ok(()))
        })
    }

    fn open_secret(&self, secret: Secret) -> BoxFuture<'_, Result<String, UndecryptableSecret>> {
        Box::pin(async move {
            match keyring::opened(Text::Secret(secret), &*self.keys).await {
                Ok(Text::Secret(Secret::Value(value))) => Ok(value),
                Ok(_) | Err(_) => Err(UndecryptableSecret),
            }
        })
    }
}

impl ServerBackend {
    async fn read_control_planes(&self) -> Result<Snapshot, BackendError> {
        calls::read_all(&*self.world, &*self.store, vec![keys::CONTROL_PLANES.into()]).await
    }

    /// Seals the secrets in the registrations with the current key. Returns the number of store entries that changed.
    pub(super) async fn reseal_control_planes(&self, keyring: &Keyring) -> Result<usize, BackendError> {
        let plan = |seen: &Snapshot| {
            Ok(resealed(&control_planes::registry(seen)?, keyring).map(|next| control_planes::put(seen, &next)))
        };
        Ok(usize::from(Backups::of(self).update(&[keys::CONTROL_PLANES], plan).await?.is_some()))
    }
}
