//! Tests whether a store enforces conditional writes, on which the fence depends.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use object_store::{ObjectStore as _, PutMode, UpdateVersion};
use parking_lot::Mutex;
use tenure_connector::sink::nonce_rng;
use tenure_document::flow::{Reason, reason::Code};

use super::store::{ObjectStore, ObjectVersion};

/// The object with which conditional writes are tested. No flow's ID starts with an underscore.
const PROBE: &str = "_tenure/_probe";
const TEXT: &str = "Tenure tests conditional writes with this object.\n";
/// A store that checks a condition and writes in separate steps does not lose every race.
const RACES: usize = 6;
/// The number of races after a store has failed one. Its flows retry, so it must not be able to pass by chance.
const RACES_AFTER_FAILURE: usize = 200;
const WRITERS_PER_RACE: usize = 3;

/// The URLs of the prefixes that have failed a race.
static FAILED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

impl ObjectStore {
    /// Fails unless the store refuses to create an object twice, and lets only one write replace a given version.
    pub(super) async fn probe(&self) -> Result<(), Reason> {
        let body = Bytes::from_static(TEXT.as_bytes());
        let other = ObjectVersion(UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: None });
        let fault = if self.create(PROBE, body.clone()).await? && self.create(PROBE, body.clone()).await? {
            "ignores conditional writes (If-None-Match)"
        } else if self.replace(PROBE, Some(&other), body).await?.is_some() {
            "ignores conditional writes (If-Match)"
        } else if self.allows_two_winners().await? {
            FAILED.lock().insert(self.url.clone());
            "has accepted two concurrent conditional writes (If-Match) of the same version"
        } else {
            return Ok(());
        };
        let why = format!(
            "the store {fault}, so a former holder could store records again; use Amazon S3, or upgrade the store and \
             any proxy in front of it"
        );
        Err(self.error(Code::SinkRefuses, PROBE, why))
    }

    /// Lets several writes race to replace one version. Other nodes' probes and rate limits can only make a write lose.
    async fn allows_two_winners(&self) -> Result<bool, Reason> {
        let (path, mut rng) = (self.path(PROBE)?, nonce_rng());
        let Some((_, ObjectVersion(mut version))) = self.get(PROBE, None).await? else { return Ok(false) };
        let races = if FAILED.lock().contains(&self.url) { RACES_AFTER_FAILURE } else { RACES };
        for _ in 0..races {
            // An `ETag` is usually a hash of the contents, so no two writes may have the same body.
            let writes = (0..WRITERS_PER_RACE).map(|_| {
                let body = format!("{TEXT}{:016x}\n", rng.next_u64());
                self.client.put_opts(&path, body.into(), PutMode::Update(version.clone()).into())
            });
            let mut winners = join_all(writes).await.into_iter().flatten();
            version = match (winners.next(), winners.next()) {
                (Some(_), Some(_)) => return Ok(true),
                (Some(winner), None) => winner.into(),
                (None, _) => self.get(PROBE, None).await?.map_or(version, |(_, latest)| latest.0),
            };
        }
        Ok(false)
    }
}
