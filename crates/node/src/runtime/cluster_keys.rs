//! A node's access to the keys that seal the cluster's secrets. The keys are created when the first secret is sealed.

use std::{
    convert::identity,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_control::{cluster_state::Stored, store_entry::SealingRecord};
use tenure_store::Store;
use tenure_system::keyring::{KeySource, Keyring, KeysUnavailable};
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
/// How often the keys for rejected records are read again, so that a new key comes into use on all nodes.
const RECORD_KEYS_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const STORE_TIMED_OUT: &str = "timed out waiting for the store";

/// Reads, creates and caches the keys that seal the cluster's secrets.
pub struct ClusterKeys {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    wrapping: Box<dyn Fn() -> WrappingKeys + Send + Sync>,
    known: watch::Sender<Option<Arc<Keyring>>>,
    /// The keys of dry runs while the cluster has none. Nothing that they seal is stored.
    temporary: OnceLock<Arc<Keyring>>,
    /// The keys that seal rejected records, or the reason why this node cannot decrypt them.
    record_keys: watch::Sender<Option<Result<Arc<Keyring>, KeysUnavailable>>>,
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
            temporary: OnceLock::new(),
            record_keys: watch::Sender::default(),
            read_lock: Mutex::default(),
        })
    }

    /// Returns the keys that encrypt secrets, and creates the keys if necessary. Always reads the store instead of the
    /// cache, because the store may have lost recent commits, including the cached keys.
    pub(super) async fn for_sealing(&self) -> Result<Keyring, BackendError> {
        self.existing_or_new(keys::SEALING).await
    }

    async fn existing_or_new(&self, key: &str) -> Result<Keyring, BackendError> {
        self.update(key, |wrapping, existing| match existing {
            Some(record) => Ok((open(wrapping, record)?, record.clone())),
            None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    async fn read_record_keys(&self) -> Result<Arc<Keyring>, KeysUnavailable> {
        let keyring = match self.existing_or_new(keys::RECORD_KEYS).await {
            Ok(keyring) => Ok(Arc::new(keyring)),
            Err(BackendError::WrongState(why)) => {
                error!("rejected records that contain secrets will not be replayable, because {why}");
                Err(KeysUnavailable(why))
            }
            Err(unavailable) => return Err(KeysUnavailable(unavailable.to_string())),
        };
        self.record_keys.send_replace(Some(keyring.clone()));
        keyring
    }

    /// Returns the keys for a dry run. If the cluster has none, returns temporary keys and writes nothing.
    pub(super) async fn for_comparing(&self) -> Result<Keyring, BackendError> {
        let temporary = || Keyring::clone(self.temporary.get_or_init(|| Arc::new(Keyring::random())));
        Ok(self.stored().await?.unwrap_or_else(temporary))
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
        let renewed = |wrapping: &WrappingKeys, existing: Option<&SealingRecord>| match existing
            .map(|record| open(wrapping, record))
        {
            Some(Ok(keyring)) => Ok(wrapped(wrapping, keyring.with_new_key())),
            Some(Err(locked)) if !force => Err(locked),
            Some(Err(_)) | None => Ok(wrapped(wrapping, Keyring::random())),
        };
        if self.read(keys::RECORD_KEYS).await?.is_some() {
            let keyring = self.update(keys::RECORD_KEYS, renewed).await?;
            self.record_keys.send_replace(Some(Ok(Arc::new(keyring))));
        }
        self.update(keys::SEALING, renewed).await
    }

    /// Watches for changes to this node's cluster secrets. For each secret, ensures that the store has a copy of the
    /// keyring encrypted with that secret. After a rotation, the previous secret can then be retired.
    pub async fn follow(self: Arc<Self>) {
        let (mut done, mut refreshed_at) = (WrappingKeys::NONE, self.world.now());
        loop {
            let wrapping = (self.wrapping)();
            let is_due = wrapping != done || self.world.now().since(refreshed_at) >= RECORD_KEYS_REFRESH_INTERVAL;
            if is_due && self.record_keys.borrow().is_some() {
                refreshed_at = self.world.now();
                drop(self.read_record_keys().await);
            }
            if wrapping != done {
                let wrapped = match self.wrap_for(keys::RECORD_KEYS, &wrapping).await {
                    // The first flow that needs these keys reports the error.
                    Ok(()) | Err(BackendError::WrongState(_)) => self.wrap_for(keys::SEALING, &wrapping).await,
                    unavailable => unavailable,
                };
                match wrapped {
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

    async fn wrap_for(&self, key: &str, wrapping: &WrappingKeys) -> Result<(), BackendError> {
        let Some(existing) = self.read(key).await? else { return Ok(()) };
        let record = wrapping.added_to(&existing.value, &open(wrapping, &existing.value)?);
        if record != existing.value {
            calls::commit(&*self.world, &*self.store, sealing::put(key, Some(existing.modified), &record)).await?;
            info!("saved a copy of the keys for stored secrets, encrypted with this node's cluster secret");
        }
        Ok(())
    }

    async fn update(
        &self,
        key: &str,
        change: impl Fn(&WrappingKeys, Option<&SealingRecord>) -> Result<(Keyring, SealingRecord), BackendError>,
    ) -> Result<Keyring, BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            let (existing, seen) = self.read(key).await?.map(|existing| (existing.value, existing.modified)).unzip();
            let (keyring, record) = change(&(self.wrapping)(), existing.as_ref())?;
            if existing.as_ref() == Some(&record) {
                return Ok(keyring);
            }
            match calls::commit(&*self.world, &*self.store, sealing::put(key, seen, &record)).await {
                Err(BackendError::Raced) => (),
                result => return result.map(|_| keyring),
            }
        }
        Err(BackendError::Raced)
    }

    async fn stored(&self) -> Result<Option<Keyring>, BackendError> {
        self.read(keys::SEALING).await?.map(|existing| open(&(self.wrapping)(), &existing.value)).transpose()
    }

    async fn read(&self, key: &str) -> Result<Option<Stored<SealingRecord>>, BackendError> {
        calls::read(&*self.world, &*self.store, key.into()).await
    }
}

fn timed_out() -> KeysUnavailable {
    KeysUnavailable(STORE_TIMED_OUT.to_owned())
}

impl KeySource for ClusterKeys {
    fn keyring_with<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Arc<Keyring>, KeysUnavailable>> {
        Box::pin(async move {
            let known = || self.known.borrow().clone().filter(|keyring| keyring.has(key));
            if let Some(keyring) = known().or_else(|| self.temporary.get().filter(|it| it.has(key)).cloned()) {
                return Ok(keyring);
            }
            let _guard = self.world.timeout(STORE_TIMEOUT, self.read_lock.lock()).await.ok_or_else(timed_out)?;
            if let Some(keyring) = known() {
                return Ok(keyring);
            }
            let stored = self.stored().await.map_err(|error| KeysUnavailable(error.to_string()))?;
            let keyring = Arc::new(stored.ok_or_else(|| KeysUnavailable("the cluster has no sealing keys".into()))?);
            self.known.send_replace(Some(Arc::clone(&keyring)));
            Ok(keyring)
        })
    }

    fn load_record_keys(&self) -> BoxFuture<'_, Result<Arc<Keyring>, KeysUnavailable>> {
        Box::pin(async move {
            let changes = self.record_keys.subscribe();
            let _guard = self.world.timeout(STORE_TIMEOUT, self.read_lock.lock()).await.ok_or_else(timed_out)?;
            // A thousand flows must not each wait for a read that has just finished, or that will fail again.
            let known = self.record_keys.borrow().clone();
            match known.filter(|known| known.is_err() || changes.has_changed().is_ok_and(identity)) {
                Some(known) => known,
                None => self.read_record_keys().await,
            }
        })
    }

    fn record_keys(&self) -> Option<Arc<Keyring>> {
        self.record_keys.borrow().clone()?.ok()
    }
}

fn open(wrapping: &WrappingKeys, record: &SealingRecord) -> Result<Keyring, BackendError> {
    wrapping.open(record).ok_or_else(|| BackendError::WrongState(CANNOT_DECRYPT_MESSAGE.to_owned()))
}

fn wrapped(wrapping: &WrappingKeys, keyring: Keyring) -> (Keyring, SealingRecord) {
    let record = wrapping.wrap(&keyring);
    (keyring, record)
}
