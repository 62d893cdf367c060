//! A node's way to the keys that seal the cluster's secrets. They are made when the first secret is sealed.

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

/// How often it is looked whether the node's secret has changed.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const LOCKED: &str = "no TENURE_SECRET of this node opens the cluster's keys; give it the former secret beside the new \
                      one. If that is lost, `tenure cluster rekey --force` makes new keys";

/// See the module's head.
pub struct ClusterKeys {
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    wrapping: Box<dyn Fn() -> WrappingKeys + Send + Sync>,
    known: watch::Sender<Option<Arc<Keyring>>>,
    /// Held while the store is asked, so that a thousand flows that start ask once.
    asking: Mutex<()>,
}

impl ClusterKeys {
    /// `wrapping` says what follows from the node's secret now.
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

    /// The keys to seal with. They are read each time: a store that went back in time may have lost those that were known.
    pub(super) async fn for_sealing(&self) -> Result<Keyring, Refusal> {
        self.update(|wrapping, there| match there {
            Some(record) => Ok((open(wrapping, record)?, record.clone())),
            None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    /// The keys for a dry run, which writes none.
    pub(super) async fn for_comparing(&self) -> Result<Keyring, Refusal> {
        Ok(self.stored().await?.unwrap_or_else(Keyring::random))
    }

    /// Opens the keys of an export, or of an earlier state of the store, with this node's secrets.
    pub(super) fn open_foreign(&self, record: &SealingRecord) -> Option<Keyring> {
        (self.wrapping)().open(record)
    }

    /// Adds a key that seals from now on, and drops what only former secrets open. With `force`, keys that cannot be
    /// opened are given up.
    pub(super) async fn renew(&self, force: bool) -> Result<Keyring, Refusal> {
        self.update(|wrapping, there| match there.map(|record| open(wrapping, record)) {
            Some(Ok(keyring)) => Ok(wrapped(wrapping, keyring.with_new_key())),
            Some(Err(locked)) if !force => Err(locked),
            Some(Err(_)) | None => Ok(wrapped(wrapping, Keyring::random())),
        })
        .await
    }

    /// Wraps the keys for each secret that this node has or gets, so that the former one can be dropped later.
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
            info!("the keys of sealed secrets are wrapped for this node's secret");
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
            let _asking = self.world.within(PATIENCE, self.asking.lock()).await.ok_or("the store does not answer")?;
            if let Some(keyring) = known() {
                return Ok(keyring);
            }
            let stored = self.stored().await.map_err(|refusal| refusal.to_string())?;
            let keyring = Arc::new(stored.ok_or("the cluster has no keys")?);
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
