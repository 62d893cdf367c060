//! One flow's handle to its files.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use parking_lot::{Mutex, MutexGuard};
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
    ClaimError, Claimed, FlowSink, Pacing, Written, archive::Archive, ledger::Ledger, nonce_rng, position_scope,
};
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{S3Hub, archive::S3Archive, file::Schema, log::FileLog, upload::Upload};
use crate::{rejections::RejectionStreaks, retry::must_keep_batch};

/// Limits the number of batches that are encoded at the same time. Each needs a thread and a copy of its values.
static ENCODERS: Semaphore = Semaphore::const_new(4);
/// Delay before a batch is sent again to a store that is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often a batch is sent again after an error such as status 403. The flow then restarts, and reads its keys again.
const MAX_REFUSALS: u32 = 30;

pub(super) struct SinkHandle(Arc<FlowFiles>);

struct FlowFiles {
    hub: Arc<S3Hub>,
    flow: FlowId,
    about: Box<str>,
    schema: Schema,
    period: Duration,
    rejections: RejectionStreaks,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last file that this handle created. It is absent after a failed write, because the rejected records of that
    /// write may be stored under the next file's number. Only a claim may take that number.
    newest: Option<FileCommit>,
    /// The last error of the write that is being retried.
    error: Option<Reason>,
    /// Whether a failed upload is repeated. See [`must_keep_batch`]. A stop ends the retries.
    keeps_batch: bool,
}

impl SinkHandle {
    pub(super) fn new(hub: Arc<S3Hub>, spec: &Spec, sink: &S3Sink, rejections: RejectionStreaks) -> SinkHandle {
        let (flow, about, schema, period) = (spec.id.clone(), position_scope(spec), Schema::of(sink), sink.period());
        let state = Mutex::new(State { keeps_batch: must_keep_batch(spec), ..State::default() });
        SinkHandle(Arc::new(FlowFiles { hub, flow, about, schema, period, rejections, state }))
    }
}

impl FlowFiles {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn log(&self) -> FileLog<'_> {
        FileLog { store: &self.hub.store, flow: &self.flow }
    }

    async fn raise(self: Arc<Self>, grant: Grant, will_write: bool) -> Result<Claimed, ClaimError> {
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
        self.state().newest = Some(commit);
        Ok(claimed)
    }

    async fn commit(self: &Arc<Self>, grant: &Grant, seq: u64, batch: Batch) -> Result<Written, Reason> {
        let follows = |newest: &mut FileCommit| newest.is_held_by(grant.token, grant.holder) && newest.seq + 1 == seq;
        let previous = self.state().newest.take_if(follows);
        let Some(previous) = previous else {
            return Ok(Written::Fenced { by: self.log().newest().await?.map_or(grant.token, |newest| newest.token) });
        };
        let mut upload = self.encode(batch, &previous).await?;
        let mut refusals = 0;
        let written = loop {
            let error = match Box::pin(upload.send(self.log(), &previous)).await {
                Ok(written) => break written,
                Err(error) => error,
            };
            refusals += u32::from(error.code != Code::SinkUnreachable);
            if refusals > MAX_REFUSALS || !self.state().keeps_batch {
                return Err(error);
            }
            self.state().error = Some(error);
            self.hub.world.sleep(RETRY_DELAY).await;
        };
        if matches!(written, Written::Committed { .. }) {
            self.state().newest.get_or_insert(upload.commit);
        }
        Ok(written)
    }

    async fn encode(self: &Arc<Self>, batch: Batch, previous: &FileCommit) -> Result<Upload, Reason> {
        let (position, now) =
            (batch.position.as_ref().map(|position| &*position.0), self.hub.world.unix_micros() / 1000);
        let (commit, files) = (previous.next_batch(position, nonce_rng().next_u64(), now), Arc::clone(self));
        let _permit = ENCODERS.acquire().await;
        let encoded =
            spawn_blocking(move || Upload::encode(&files.schema, batch, commit, files.rejections.of(&files.flow)));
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

impl FlowSink for SinkHandle {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(Arc::clone(&self.0).raise(grant.clone(), true))
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(Arc::clone(&self.0).raise(grant.clone(), false).map_ok(drop))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> BoxFuture<'static, Written> {
        let (files, grant, until) = (Arc::clone(&self.0), permit.grant.clone(), permit.until.cloned());
        Box::pin(async move {
            let (unreadable, is_replay) = (batch.rejected.len() as u64, !batch.replayed.is_empty());
            let rows = batch.rows.len() as u64;
            let written = tokio::select! {
                biased;
                reason = files.expired(until) => Written::Failed(reason),
                result = files.commit(&grant, seq, batch) => result.unwrap_or_else(Written::Failed),
            };
            files.state().error = None;
            if !is_replay {
                files.rejections.note(&grant.flow, &written, rows, unreadable);
            }
            written
        })
    }

    fn ledger(&self) -> Option<&Ledger> {
        Some(&self.0.hub.ledger)
    }

    fn archive(&self) -> Option<Arc<dyn Archive>> {
        Some(Arc::new(S3Archive { store: Arc::clone(&self.0.hub.store), world: Arc::clone(&self.0.hub.world) }))
    }

    fn check(&self) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        let files = Arc::clone(&self.0);
        Some(Box::pin(async move { files.log().newest().await.map(drop) }))
    }

    fn begin_stop(&self) -> bool {
        self.0.state().keeps_batch = false;
        false
    }

    fn blocked(&self) -> Option<Reason> {
        self.0.state().error.clone()
    }

    fn pacing(&self) -> &dyn Pacing {
        self
    }
}

impl Pacing for SinkHandle {
    fn file_period(&self) -> Option<Duration> {
        Some(self.0.period)
    }
}
