//! A node's access to the keys that seal the cluster's secrets. The keys are created when the first secret is sealed.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_control::{cluster_state::Stored, store_entry::SealingRecord};
use tenure_pipeline::world::World;
use tenure_store::Store;
use tenure_system::keyring::{KeySource, Keyring};
use tokio::sync::{Mutex, watch};
use tracing::{error, info};

use super::calls::{self, MAX_ATTEMPTS, STORE_TIMEOUT};
use crate::{
    backend::BackendError,
    records::{
        keys,
        sealing::{self, WrappingKeys},
    },
};

/// How often to check whether the node's cluster secret has changed.
const SECRET_POLL_INTERVAL: Duration = Duration::from_millis(500);
const CANNOT_DECRYPT_MESSAGE: &str = "this node's TENURE_SECRET cannot decrypt the cluster's sealing keys; set \
    TENURE_SECRET to both the new and the previous secret, separated by a space. If the previous secret is lost, \
    `tenure cluster rekey --force` creates new keys";

/// Reads, creates and caches the keys that seal the cluster's secrets.
pub struct ClusterKeys {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    wrapping: Box<dyn Fn() -> WrappingKeys + Send + Sync>,
    known: watch::Sender<Option<Arc<Keyring>>>,
    /// Held while reading the keys from the store, so that a thousand flows starting together cause only one read.
    read_lock: Mutex<()>,
}

impl ClusterKeys {
    /// Creates the key cache. `wrapping` returns the wrapping keys derived from the node's current cluster secret.
    pub fn new(
        world: Arc<dyn World>,
        store: Arc<dyn Store>,
        wrapping: impl Fn() -> WrappingKeys + Send + Sync + 'static,
    ) -> Arc<ClusterKeys> {
        Arc::new(ClusterKeys {
            world,
            store,
            wrapping: Box::new(wrapping),
            known: watch::Sender::default(),
            read_lock: Mutex::default(),
        })
    }

    /// Returns the keys that encrypt secrets, and creates the keys if necessary. Always reads the store instead of the
    /// cache, because the store may have lost recent commits, including the cached keys.
    pub(super) async fn for_sealing(&self) -> Result<Keyring, BackendError> {
        self.update(|wrapping, existing| match existing {
            Some(record) => Ok((open(wrapping, record)?, record.clone())),
            None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    /// Returns the keys for a dry run. If the cluster has none, returns temporary keys and writes nothing.
    pub(super) async fn for_comparing(&self) -> Result<Keyring, BackendError> {
        Ok(self.stored().await?.unwrap_or_else(Keyring::random))
    }

    /// Decrypts a keyring with this node's cluster secrets. The keyring comes from an export or from an earlier state
    /// of the store.
    pub(super) fn open_foreign(&self, record: &SealingRecord) -> Option<Keyring> {
        (self.wrapping)().open(record)
    }

    /// Adds a new key to the keyring, and uses that key to encrypt all secrets from now on. Also deletes the copies of
    /// the keyring that were encrypted with previous cluster secrets. If this node cannot decrypt the existing keyring,
    /// `force` discards that keyring.
    pub(super) async fn renew(&self, force: bool) -> Result<Keyring, BackendError> {
        self.update(|wrapping, existing| match existing.map(|record| open(wrapping, record)) {
            Some(Ok(keyring)) => Ok(wrapped(wrapping, keyring.with_new_key())),
            Some(Err(locked)) if !force => Err(locked),
            Some(Err(_)) | None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    /// Watches for changes to this node's cluster secrets. For each secret, ensures that the store has a copy of the
    /// keyring encrypted with that secret. After a rotation, the previous secret can then be retired.
    pub async fn follow(self: Arc<Self>) {
        let mut done = WrappingKeys::NONE;
        loop {
            let wrapping = (self.wrapping)();
            if wrapping != done {
                match self.wrap_for(&wrapping).await {
                    Ok(()) => done = wrapping,
                    Err(BackendError::WrongState(why)) => {
                        error!("{why}");
                        done = wrapping;
                    }
                    Err(_) => (),
                }
            }
            self.world.sleep(SECRET_POLL_INTERVAL).await;
        }
    }

    async fn wrap_for(&self, wrapping: &WrappingKeys) -> Result<(), BackendError> {
        let Some(existing) = self.read().await? else { return Ok(()) };
        let record = wrapping.added_to(&existing.value, &open(wrapping, &existing.value)?);
        if record != existing.value {
            calls::commit(&*self.world, &*self.store, sealing::put(Some(existing.modified), &record)).await?;
            info!("saved a copy of the keys for stored secrets, encrypted with this node's cluster secret");
        }
        Ok(())
    }

    async fn update(
        &self,
        change: impl Fn(&WrappingKeys, Option<&SealingRecord>) -> Result<(Keyring, SealingRecord), BackendError>,
    ) -> Result<Keyring, BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            let (existing, seen) = self.read().await?.map(|existing| (existing.value, existing.modified)).unzip();
            let (keyring, record) = change(&(self.wrapping)(), existing.as_ref())?;
            if existing.as_ref() == Some(&record) {
                return Ok(keyring);
            }
            match calls::commit(&*self.world, &*self.store, sealing::put(seen, &record)).await {
                Err(BackendError::Raced) => (),
                result => return result.map(|_| keyring),
            }
        }
        Err(BackendError::Raced)
    }

    async fn stored(&self) -> Result<Option<Keyring>, BackendError> {
        self.read().await?.map(|existing| open(&(self.wrapping)(), &existing.value)).transpose()
    }

    async fn read(&self) -> Result<Option<Stored<SealingRecord>>, BackendError> {
        calls::read(&*self.world, &*self.store, keys::SEALING.into()).await
    }
}

impl KeySource for ClusterKeys {
    fn keyring_with<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Arc<Keyring>, String>> {
        Box::pin(async move {
            let known = || self.known.borrow().clone().filter(|keyring| keyring.has(key));
            if let Some(keyring) = known() {
                return Ok(keyring);
            }
            let _guard = self
                .world
                .timeout(STORE_TIMEOUT, self.read_lock.lock())
                .await
                .ok_or("timed out waiting for the store")?;
            if let Some(keyring) = known() {
                return Ok(keyring);
            }
            let stored = self.stored().await.map_err(|error| error.to_string())?;
            let keyring = Arc::new(stored.ok_or("the cluster has no sealing keys")?);
            self.known.send_replace(Some(Arc::clone(&keyring)));
            Ok(keyring)
        })
    }
}

fn open(wrapping: &WrappingKeys, record: &SealingRecord) -> Result<Keyring, BackendError> {
    wrapping.open(record).ok_or_else(|| BackendError::WrongState(CANNOT_DECRYPT_MESSAGE.to_owned()))
}

fn wrapped(wrapping: &WrappingKeys, keyring: Keyring) -> (Keyring, SealingRecord) {
    let record = wrapping.wrap(&keyring);
    (keyring, record)
}
