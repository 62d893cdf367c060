//! A node's access to the keys that seal the cluster's secrets. The keys are created when the first secret is sealed.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_connect::{
    keyring::{KeySource, Keyring},
    world::World,
};
use tenure_core::{cluster_state::Stored, record::SealingRecord};
use tenure_store::Store;
use tokio::sync::{Mutex, watch};
use tracing::{error, info};

use super::calls::{self, PATIENCE, TRIES};
use crate::{
    api::backend::Refusal,
    records::{
        keys,
        sealing::{self, WrappingKeys},
    },
};

/// How often to check whether the node's cluster secret has changed.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const LOCKED: &str = "this node's TENURE_SECRET cannot decrypt the cluster's sealing keys; list the previous secret in it \
    together with the new one. If the previous secret is lost, `tenure cluster rekey --force` creates new keys";

/// Reads, creates and caches the keys that seal the cluster's secrets.
pub struct ClusterKeys {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    wrapping: Box<dyn Fn() -> WrappingKeys + Send + Sync>,
    known: watch::Sender<Option<Arc<Keyring>>>,
    /// Held while reading the keys from the store, so that a thousand flows starting together cause only one read.
    asking: Mutex<()>,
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
            asking: Mutex::default(),
        })
    }

    /// Returns the keys for sealing, and creates them if necessary. They are read from the store every time, because a
    /// store that has lost recent commits may no longer have the cached keys.
    pub(super) async fn for_sealing(&self) -> Result<Keyring, Refusal> {
        self.update(|wrapping, there| match there {
            Some(record) => Ok((open(wrapping, record)?, record.clone())),
            None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    /// Returns the keys for a dry run. If the cluster has none, returns temporary keys and writes nothing.
    pub(super) async fn for_comparing(&self) -> Result<Keyring, Refusal> {
        Ok(self.stored().await?.unwrap_or_else(Keyring::random))
    }

    /// Decrypts the keys of an export, or of an earlier state of the store, with this node's cluster secrets.
    pub(super) fn open_foreign(&self, record: &SealingRecord) -> Option<Keyring> {
        (self.wrapping)().open(record)
    }

    /// Adds a new key for all future sealing, and drops the copies of the keyring that are wrapped only for previous
    /// cluster secrets. With `force`, a keyring that cannot be decrypted is discarded.
    pub(super) async fn renew(&self, force: bool) -> Result<Keyring, Refusal> {
        self.update(|wrapping, there| match there.map(|record| open(wrapping, record)) {
            Some(Ok(keyring)) => Ok(wrapped(wrapping, keyring.with_new_key())),
            Some(Err(locked)) if !force => Err(locked),
            Some(Err(_)) | None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    /// Keeps the keyring wrapped for every cluster secret that this node has or is given later, so that the previous
    /// secret can be retired.
    pub async fn follow(self: Arc<Self>) {
        let mut done = WrappingKeys::NONE;
        loop {
            let wrapping = (self.wrapping)();
            if wrapping != done {
                match self.wrap_for(&wrapping).await {
                    Ok(()) => done = wrapping,
                    Err(Refusal::NotNow(why)) => {
                        error!("{why}");
                        done = wrapping;
                    }
                    Err(_) => (),
                }
            }
            self.world.sleep(LOOK_EVERY).await;
        }
    }

    async fn wrap_for(&self, wrapping: &WrappingKeys) -> Result<(), Refusal> {
        let Some(there) = self.read().await? else { return Ok(()) };
        let record = wrapping.added_to(&there.value, &open(wrapping, &there.value)?);
        if record != there.value {
            calls::commit(&*self.world, &*self.store, sealing::put(Some(there.modified), &record)).await?;
            info!("wrapped the sealing keys for this node's cluster secret");
        }
        Ok(())
    }

    async fn update(
        &self,
        change: impl Fn(&WrappingKeys, Option<&SealingRecord>) -> Result<(Keyring, SealingRecord), Refusal>,
    ) -> Result<Keyring, Refusal> {
        for _ in 0..TRIES {
            let (there, seen) = self.read().await?.map(|there| (there.value, there.modified)).unzip();
            let (keyring, record) = change(&(self.wrapping)(), there.as_ref())?;
            if there.as_ref() == Some(&record) {
                return Ok(keyring);
            }
            match calls::commit(&*self.world, &*self.store, sealing::put(seen, &record)).await {
                Err(Refusal::Raced) => (),
                settled => return settled.map(|_| keyring),
            }
        }
        Err(Refusal::Raced)
    }

    async fn stored(&self) -> Result<Option<Keyring>, Refusal> {
        self.read().await?.map(|there| open(&(self.wrapping)(), &there.value)).transpose()
    }

    async fn read(&self) -> Result<Option<Stored<SealingRecord>>, Refusal> {
        calls::read(&*self.world, &*self.store, keys::SEALING.into()).await
    }
}

impl KeySource for ClusterKeys {
    fn having<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Arc<Keyring>, String>> {
        Box::pin(async move {
            let known = || self.known.borrow().clone().filter(|keyring| keyring.has(key));
            if let Some(keyring) = known() {
                return Ok(keyring);
            }
            let _asking =
                self.world.within(PATIENCE, self.asking.lock()).await.ok_or("timed out waiting for the store")?;
            if let Some(keyring) = known() {
                return Ok(keyring);
            }
            let stored = self.stored().await.map_err(|refusal| refusal.to_string())?;
            let keyring = Arc::new(stored.ok_or("the cluster has no sealing keys")?);
            self.known.send_replace(Some(Arc::clone(&keyring)));
            Ok(keyring)
        })
    }
}

fn open(wrapping: &WrappingKeys, record: &SealingRecord) -> Result<Keyring, Refusal> {
    wrapping.open(record).ok_or_else(|| Refusal::NotNow(LOCKED.to_owned()))
}

fn wrapped(wrapping: &WrappingKeys, keyring: Keyring) -> (Keyring, SealingRecord) {
    let record = wrapping.wrap(&keyring);
    (keyring, record)
}
