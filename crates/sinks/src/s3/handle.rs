//! One flow's handle to its files.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::record::{Batch, Position, PositionTag};
use tenure_connector::sink::{
    ClaimError, Claimed, Pacing, PendingWrite, Written, archive::Archive, ledger::Ledger, position_scope,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{FileLayout, FilePartition, S3Sink},
    },
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::{
    files::{FileClaim, FileCommit},
    gap::FenceBefore,
    grant::{Grant, Permit, Validity},
};
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{
    S3Hub,
    archive::S3Archive,
    claim::{self, RaisedFence},
    file::Schema,
    log::FileLog,
    store::ObjectVersion,
    upkeep::REFRESH_INTERVAL,
    upload::Upload,
};
use crate::{handle::FlowTable, load::NewLoad, retry::Retries};

/// Limits the number of batches that are encoded at the same time. Each needs a thread and a copy of its values.
static ENCODERS: Semaphore = Semaphore::const_new(4);
/// Delay before a batch is sent again to a store that is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often a batch is sent again after an error such as status 403. The flow then restarts, and reads its keys again.
const MAX_REFUSALS: u32 = 30;

pub(super) struct FlowFiles {
    pub(super) hub: Arc<S3Hub>,
    flow: FlowId,
    about: Box<str>,
    pub(super) schema: Schema,
    period: Duration,
    pub(super) partition: Option<FilePartition>,
    layout: FileLayout,
    /// Absent after a failed write, because the rejected records of that write may be stored under the next revision.
    /// Only a claim may take that revision.
    pub(super) held: tokio::sync::Mutex<Option<HeldState>>,
    /// Describes damage, for the status of the flow.
    pub(super) notices: Mutex<Vec<Reason>>,
}

/// The state that a handle has last written.
pub(super) struct HeldState {
    pub(super) state: FileCommit,
    /// The version of the state object, on which the next write is conditional.
    pub(super) version: Option<ObjectVersion>,
    pub(super) grant: Grant,
    pub(super) upkeep_after: Moment,
}

impl FlowFiles {
    pub(super) fn new(hub: Arc<S3Hub>, spec: &Spec, sink: &S3Sink) -> FlowFiles {
        let (flow, about, schema, period) = (spec.id.clone(), position_scope(spec), Schema::of(sink), sink.period());
        FlowFiles {
            hub,
            flow,
            about,
            schema,
            period,
            partition: sink.partition,
            layout: sink.layout,
            held: Default::default(),
            notices: Mutex::default(),
        }
    }

    pub(super) fn log(&self) -> FileLog<'_> {
        FileLog::new(&self.hub.store, &self.flow).with_layout(self.layout)
    }

    /// Makes the next write restore the state object. `found` is the version of an older copy, or `None` if the object
    /// has been deleted.
    pub(super) fn prepare_restore(&self, held: &mut HeldState, found: Option<ObjectVersion>) -> Result<(), Reason> {
        if held.grant.validity.get() <= self.hub.world.now() {
            let why = "the flow's state was deleted or replaced, and another node may have taken over the flow";
            return Err(self.hub.store.error(Code::LeaseDoubtful, &self.log().state_name(), why));
        }
        held.version = found;
        self.report_restored_state("the memory of its node");
        Ok(())
    }

    async fn claim(self: Arc<Self>, grant: Grant, will_write: bool) -> Result<Claimed, ClaimError> {
        let RaisedFence { state, version, before } = self.raise_fence(&grant, will_write).await?;
        // After a change of scope, the gap begins at the position from which the flow resumes.
        let before = before.as_ref().map(FileCommit::before_claim);
        let before = before.map(|it| FenceBefore { position: state.position.clone().or(it.position), ..it });
        self.hub.ledger.claimed(&grant, before);
        let position = state.position.as_deref().map(|text| Position(text.into()));
        let claimed = Claimed { seq: state.seq, position, tag: PositionTag::of_nonce(state.nonce) };
        if will_write {
            let (grant, upkeep_after) = (Grant { context: None, ..grant }, self.next_upkeep());
            *self.held.lock().await = Some(HeldState { state, version: Some(version), grant, upkeep_after });
            self.hub.add_flow(Arc::downgrade(&self));
        }
        Ok(claimed)
    }

    async fn raise_fence(&self, grant: &Grant, will_write: bool) -> Result<RaisedFence, ClaimError> {
        let (log, hub) = (self.log(), &self.hub);
        // This comes before the probe, so that the claims do not fail one after the other if the store is unreachable.
        let stored = log.state().await.map_err(ClaimError::Failed)?;
        // A flow that has never stored a batch must be able to stop, even if its store is refused.
        if will_write || stored.as_ref().is_some_and(|(state, _)| state.seq > 0) {
            hub.probed.get_or_try_init(|| hub.store.probe()).await.map_err(ClaimError::Failed)?;
        }
        let claim = FileClaim {
            token: grant.token,
            holder: grant.holder,
            origin: grant.origin,
            about: will_write.then_some(&*self.about),
            carried: grant.carried(),
        };
        claim::claim(self, grant, claim, stored, hub.world.unix_micros() / 1000).await
    }

    fn next_upkeep(&self) -> Moment {
        self.hub.world.now().after(REFRESH_INTERVAL)
    }

    async fn commit(self: &Arc<Self>, grant: &Grant, seq: u64, load: NewLoad) -> Result<Written, Reason> {
        let NewLoad { batch, rejected_before, retries, .. } = load;
        let follows = |it: &mut HeldState| it.state.is_held_by(grant.token, grant.holder) && it.state.seq + 1 == seq;
        let (mut slot, mut refusals) = (self.held.lock().await, 0);
        let Some(mut held) = slot.take_if(follows) else {
            return Ok(Written::Fenced { by: self.log().newest().await?.map_or(grant.token, |newest| newest.token) });
        };
        let mut upload = self.encode(batch, held.state.clone(), rejected_before).await?;
        let written = loop {
            match Box::pin(upload.send(self, &mut held)).await {
                Ok(written) => break written,
                Err(error) => self.wait_to_retry(error, &mut refusals, &retries).await?,
            }
        };
        if matches!(written, Written::Committed { .. }) {
            held.upkeep_after = self.next_upkeep();
            *slot = Some(held);
        }
        Ok(written)
    }

    /// Returns the error if the write must not be repeated.
    async fn wait_to_retry(&self, error: Reason, refusals: &mut u32, retries: &Retries) -> Result<(), Reason> {
        *refusals += u32::from(error.code != Code::SinkUnreachable);
        // Each request has already been repeated for as long as a write usually is.
        if *refusals > MAX_REFUSALS || !retries.continue_after(&error, true) {
            return Err(error);
        }
        self.hub.world.sleep(RETRY_DELAY).await;
        Ok(())
    }

    async fn encode(
        self: &Arc<Self>,
        batch: Batch,
        previous: FileCommit,
        rejected_before: u32,
    ) -> Result<Upload, Reason> {
        let (files, now) = (Arc::clone(self), self.hub.world.unix_micros() / 1000);
        let _permit = ENCODERS.acquire().await;
        let encoded = spawn_blocking(move || Upload::encode(&files.schema, batch, &previous, now, rejected_before));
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

    fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad) -> PendingWrite {
        let (this, grant, until, end) = (Arc::clone(self), permit.grant.clone(), permit.until.cloned(), load.ending());
        PendingWrite::running(async move {
            let written = tokio::select! {
                biased;
                reason = this.expired(until) => Written::Failed(reason),
                result = this.commit(&grant, seq, load) => result.unwrap_or_else(Written::Failed),
            };
            end(&grant.flow, written)
        })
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

    fn warnings(&self) -> Vec<Reason> {
        self.notices.lock().clone()
    }
}

impl Pacing for FlowFiles {
    fn file_period(&self) -> Option<Duration> {
        Some(self.period)
    }
}
