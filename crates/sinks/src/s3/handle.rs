//! One flow's handle to its files.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::record::{Batch, Position};
use tenure_core::{
    flow::{
        Reason, Spec,
        files::{FileClaim, FileCommit, FileRefusal},
        gap::FenceBefore,
        reason::Code,
        spec::S3Sink,
    },
    grant::{Grant, Permit, Validity},
    id::FlowId,
};
use tenure_pipeline::sink::{
    ClaimError, Claimed, Pacing, Written, archive::Archive, ledger::Ledger, nonce_rng, position_scope,
};
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{S3Hub, archive::S3Archive, file::Schema, log::FileLog, upload::Upload};
use crate::{handle::FlowTable, load::Load};

/// Limits the number of batches that are encoded at the same time. Each needs a thread and a copy of its values.
static ENCODERS: Semaphore = Semaphore::const_new(4);
/// Delay before a batch is sent again to a store that is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often a batch is sent again after an error such as status 403. The flow then restarts, and reads its keys again.
const MAX_REFUSALS: u32 = 30;

pub(super) struct FlowFiles {
    hub: Arc<S3Hub>,
    flow: FlowId,
    about: Box<str>,
    schema: Schema,
    period: Duration,
    /// The last file that this handle created. It is absent after a failed write, because the rejected records of that
    /// write may be stored under the next file's number. Only a claim may take that number.
    newest: Mutex<Option<FileCommit>>,
}

impl FlowFiles {
    pub(super) fn new(hub: Arc<S3Hub>, spec: &Spec, sink: &S3Sink) -> FlowFiles {
        let (flow, about, schema, period) = (spec.id.clone(), position_scope(spec), Schema::of(sink), sink.period());
        FlowFiles { hub, flow, about, schema, period, newest: Mutex::default() }
    }

    fn log(&self) -> FileLog<'_> {
        FileLog { store: &self.hub.store, flow: &self.flow }
    }

    async fn claim(self: Arc<Self>, grant: Grant, will_write: bool) -> Result<Claimed, ClaimError> {
        let (log, hub) = (self.log(), &self.hub);
        // This comes before the probe, so that the claims do not fail one after the other if the store is unreachable.
        let mut newest = log.newest().await.map_err(ClaimError::Failed)?;
        // A flow that has never stored a batch must be able to stop, even if its store is refused.
        if will_write || newest.as_ref().is_some_and(|newest| newest.seq > 0) {
            hub.probed.get_or_try_init(|| hub.store.probe()).await.map_err(ClaimError::Failed)?;
        }
        let about = will_write.then_some(&*self.about);
        let claim = FileClaim {
            token: grant.token,
            holder: grant.holder,
            origin: grant.origin,
            about,
            carried: grant.carried(),
        };
        let commit = loop {
            let commit =
                claim.after(newest.as_ref(), hub.world.unix_micros() / 1000).map_err(|refusal| match refusal {
                    FileRefusal::Higher(token) => ClaimError::Higher(token),
                    FileRefusal::Lost(file) => {
                        ClaimError::Failed(log.lost(file, newest.as_ref().and_then(|it| it.position.as_deref())))
                    }
                })?;
            let file = self.schema.file(Vec::new(), &commit).map_err(ClaimError::Failed)?;
            let found = log.create(&commit, file).await.map_err(ClaimError::Failed)?;
            if commit.outcome(&found).is_ok() {
                break commit;
            }
            newest = Some(found);
        };
        // After a change of scope, the gap begins at the position from which the flow resumes.
        let before = newest.as_ref().map(FileCommit::before_claim);
        let before = before.map(|it| FenceBefore { position: commit.position.clone().or(it.position), ..it });
        hub.ledger.claimed(&grant, before);
        log.save_hint(&commit).await;
        let claimed =
            Claimed { seq: commit.seq, position: commit.position.as_deref().map(|text| Position(text.into())) };
        *self.newest.lock() = Some(commit);
        Ok(claimed)
    }

    async fn commit(self: &Arc<Self>, grant: &Grant, seq: u64, load: Load<()>) -> Result<Written, Reason> {
        let Load { batch, rejected_before, retries, .. } = load;
        let follows = |newest: &mut FileCommit| newest.is_held_by(grant.token, grant.holder) && newest.seq + 1 == seq;
        let previous = self.newest.lock().take_if(follows);
        let Some(previous) = previous else {
            return Ok(Written::Fenced { by: self.log().newest().await?.map_or(grant.token, |newest| newest.token) });
        };
        let mut upload = self.encode(batch, &previous, rejected_before).await?;
        let mut refusals = 0;
        let written = loop {
            let error = match Box::pin(upload.send(self.log(), &previous)).await {
                Ok(written) => break written,
                Err(error) => error,
            };
            refusals += u32::from(error.code != Code::SinkUnreachable);
            // Each request has already been repeated for as long as a write usually is.
            if refusals > MAX_REFUSALS || !retries.continue_after(&error, true) {
                return Err(error);
            }
            self.hub.world.sleep(RETRY_DELAY).await;
        };
        if matches!(written, Written::Committed { .. }) {
            self.newest.lock().get_or_insert(upload.commit);
        }
        Ok(written)
    }

    async fn encode(
        self: &Arc<Self>,
        batch: Batch,
        previous: &FileCommit,
        rejected_before: u32,
    ) -> Result<Upload, Reason> {
        let (position, now) =
            (batch.position.as_ref().map(|position| &*position.0), self.hub.world.unix_micros() / 1000);
        let (commit, files) = (previous.next_batch(position, nonce_rng().next_u64(), now), Arc::clone(self));
        let _permit = ENCODERS.acquire().await;
        let encoded = spawn_blocking(move || Upload::encode(&files.schema, batch, commit, rejected_before));
        encoded
            .await
            .map_err(|error| Reason::new(Code::SinkRefuses, format!("cannot encode a Parquet file: {error}")))?
    }

    /// Completes when a strict flow may no longer write.
    async fn expired(&self, until: Option<Validity>) -> Reason {
        let (Some(until), world) = (until, &self.hub.world) else { return pending().await };
        while world.now() < until.get() {
            world.sleep(until.get().since(world.now())).await;
        }
        Reason::new(Code::LeaseDoubtful, "the node could not renew its session in time; the upload was abandoned")
    }
}

impl FlowTable for FlowFiles {
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(self.claim(grant.clone(), will_write))
    }

    async fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: Load<()>) -> Written {
        tokio::select! {
            biased;
            reason = self.expired(permit.until.cloned()) => Written::Failed(reason),
            result = self.commit(permit.grant, seq, load) => result.unwrap_or_else(Written::Failed),
        }
    }

    fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    fn archive(&self) -> Arc<dyn Archive> {
        Arc::new(S3Archive { store: Arc::clone(&self.hub.store), world: Arc::clone(&self.hub.world) })
    }

    fn check(self: Arc<Self>) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        Some(Box::pin(async move { self.log().newest().await.map(drop) }))
    }
}

impl Pacing for FlowFiles {
    fn file_period(&self) -> Option<Duration> {
        Some(self.period)
    }
}
