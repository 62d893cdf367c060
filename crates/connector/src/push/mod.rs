//! The `http` sink, which sends each batch until the receiver accepts it.
//!
//! Receivers do not check fencing tokens, so flows with this sink are strict: they stop when their node cannot renew
//! its session in time. Their positions are kept in checkpoints in the cluster's store.
//!
//! This module does not depend on an async runtime, so it also runs in the simulator.

mod body;
mod single_records;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::record::{Batch, Position};
use tenure_document::{
    flow::{
        Reason, Spec,
        guarantees::{Replay, guarantees},
        reason::Code,
        spec::{BodyLayout, Sink},
    },
    id::FlowId,
    moment::Rng,
};
use tenure_flow_rules::{
    backlog::is_live,
    checkpoint::Checkpoint,
    grant::{Grant, Permit, Validity},
    scope::{FormerPosition, Switched},
    supervisor::backoff,
};
use tokio::sync::watch;

use crate::{
    sink::{ClaimError, Claimed, FlowSink, PendingWrite, Written, position_scope},
    world::{World, validity_ended},
};

/// Maximum time to wait for the receiver's response before the batch is sent again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request body, in bytes, that every receiver is assumed to accept. If a request with a larger body
/// fails, the size may be the cause.
const MAX_SMALL_BODY_BYTES: usize = 4096;

/// Storage for the flows' checkpoints. It is a trait because this crate has no access to the cluster's store.
pub trait Checkpoints: Send + Sync {
    /// Returns the flow's latest checkpoint.
    fn latest(&self, flow: FlowId) -> BoxFuture<'static, Result<Option<Checkpoint>, Reason>>;

    /// Queues a checkpoint to be written soon.
    fn committed(&self, grant: &Grant, checkpoint: Checkpoint);

    /// Completes when the flow's queued checkpoint has been written, or when it is clear that the checkpoint cannot be
    /// written at the moment. Returns false after a timeout, in which case another call may succeed.
    fn flush(&self, flow: FlowId) -> BoxFuture<'static, bool>;
}

/// The endpoint that batches are sent to.
pub trait Receiver: Send + Sync {
    /// Makes one attempt to deliver `body`. No bytes are sent once `until` has expired or the future has been dropped.
    fn post<'a>(&'a self, key: &'a str, body: Bytes, until: &'a Validity) -> BoxFuture<'a, Result<(), NotAccepted>>;
}

/// The error for a batch that was not accepted. The reason code is `sink_refuses` if a retry is unlikely to succeed.
#[derive(Debug)]
pub struct NotAccepted {
    /// The reason to show to the user.
    pub reason: Reason,
    /// The delay that the receiver requested before the next attempt.
    pub wait: Duration,
}

impl From<Reason> for NotAccepted {
    fn from(reason: Reason) -> NotAccepted {
        NotAccepted { reason, wait: Duration::ZERO }
    }
}

/// The handle that a flow uses to write to an `http` sink. A new one is created each time the flow starts.
pub struct PushSink(Arc<Push>);

struct Push {
    flow: FlowId,
    about: Box<str>,
    /// The former positions that the claim has found, which every checkpoint repeats.
    former: OnceLock<Vec<FormerPosition>>,
    layout: BodyLayout,
    /// Whether records that were not accepted can be read from the upstream again.
    resumes: bool,
    /// Whether the flow will receive records again if the HTTP receiver did not accept them. This is true if the flow
    /// resumes from a stored position. It is also true for an `ingest` source, whose sender still has the records.
    ///
    /// A flow that resumes does not read single records again, because a smaller batch would not change their requests.
    is_redelivered: bool,
    is_finite: bool,
    /// Whether a failed batch stays in a backlog, from which smaller batches can be made.
    has_backlog: bool,
    /// True until a source that chooses its own start has a checkpoint. Without one, the next holder of a flow with
    /// `start: latest` would skip messages, so the first write waits for its checkpoint.
    awaits_start: AtomicBool,
    /// Set when a finite feed contained a record that cannot be sent. The checkpoint then stops advancing. A restarted
    /// flow therefore reads that record again, instead of skipping it and finishing as if the feed were complete.
    has_gap: AtomicBool,
    /// The number of checkpoints that were made in the middle of a batch. It is added to the sequence number of each
    /// checkpoint, because a checkpoint replaces only those with a lower number.
    partial_checkpoints: AtomicU64,
    receiver: Box<dyn Receiver>,
    checkpoints: Arc<dyn Checkpoints>,
    world: Arc<dyn World>,
    stops: watch::Sender<bool>,
    last_error: watch::Sender<Option<Reason>>,
}

impl PushSink {
    /// Creates the handle. Nothing is sent before the first write.
    pub fn new(
        spec: &Spec,
        receiver: Box<dyn Receiver>,
        checkpoints: Arc<dyn Checkpoints>,
        world: Arc<dyn World>,
    ) -> PushSink {
        let (flow, resumes, (stops, last_error)) =
            (spec.id.clone(), guarantees(spec).replay == Replay::Repeats, Default::default());
        let layout = if let Sink::Http(sink) = &spec.sink { sink.body } else { BodyLayout::Lines };
        PushSink(Arc::new(Push {
            flow,
            about: position_scope(spec),
            former: OnceLock::new(),
            layout,
            resumes,
            is_redelivered: resumes && layout != BodyLayout::Record || spec.source.capabilities().is_pushed,
            has_backlog: is_live(spec.document()) && layout != BodyLayout::Record,
            is_finite: spec.source.finite,
            awaits_start: AtomicBool::new(spec.source.capabilities().keeps_position),
            has_gap: AtomicBool::new(false),
            partial_checkpoints: AtomicU64::new(0),
            receiver,
            checkpoints,
            world,
            stops,
            last_error,
        }))
    }
}

impl FlowSink for PushSink {
    /// Reads the flow's checkpoint. No fence is needed, because it is harmless if a former holder writes a checkpoint
    /// late: the receiver has accepted every record up to that checkpoint.
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (push, grant) = (Arc::clone(&self.0), grant.clone());
        Box::pin(async move {
            // An earlier run on this node may have ended before its start was saved.
            if push.awaits_start.load(Ordering::Relaxed) {
                push.save_start().await;
            }
            let latest = push.checkpoints.latest(grant.flow.clone()).await.map_err(ClaimError::Failed)?;
            let Some(latest) = latest else { return Ok(Claimed::default()) };
            let Switched { position, former } = latest.position_for(&grant, &push.about).map_err(ClaimError::Higher)?;
            let position = position.map(|text| Position(text.into()));
            push.former.get_or_init(|| former);
            push.awaits_start.fetch_and(position.is_none(), Ordering::Relaxed);
            // A request to carry the position over is cleared after the claim, so its result must be in the store.
            if let Some(position) = position.clone().filter(|_| latest.about != *push.about) {
                push.checkpoint(&grant, latest.seq, position);
                push.save_start().await;
            }
            Ok(Claimed { seq: latest.seq, position, ..Claimed::default() })
        })
    }

    /// Does nothing, because there are no late writes for a fence to block. A pipeline resets its connection when it
    /// exits, so no writes can arrive afterwards.
    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> PendingWrite {
        let (push, grant) = (Arc::clone(&self.0), permit.grant.clone());
        PendingWrite::running(async move {
            let delivered = tokio::select! {
                biased;
                () = validity_ended(&*push.world, Some(&grant.validity)) => {
                    Err(Reason::new(Code::LeaseDoubtful, "the node could not renew its session in time; the request \
                        was abandoned before the receiver responded"))
                }
                delivered = push.deliver_batch(&grant, seq, &batch) => delivered,
            };
            if let Err(reason) = delivered {
                return Written::Failed(reason);
            }
            push.has_gap.fetch_or(push.is_finite && !batch.rejected.is_empty(), Ordering::Relaxed);
            if let Some(position) = batch.position {
                push.checkpoint(&grant, seq, position);
                if push.awaits_start.swap(false, Ordering::Relaxed) {
                    push.save_start().await;
                }
            }
            Written::Committed { rows: batch.rows.len() as u64, rejected: batch.rejected.len() as u64 }
        })
    }

    fn begin_stop(&self) -> bool {
        self.0.stops.send_if_modified(|stops| !std::mem::replace(stops, true));
        self.0.resumes
    }

    fn finish(&self) -> Option<BoxFuture<'static, ()>> {
        Some(Box::pin(self.0.checkpoints.flush(self.0.flow.clone()).map(drop)))
    }

    fn warnings(&self) -> Vec<Reason> {
        Vec::from_iter(self.0.last_error.borrow().clone())
    }
}

impl Push {
    /// Waits until the queued checkpoint is in the store, or the node's session has ended.
    async fn save_start(&self) {
        while !self.checkpoints.flush(self.flow.clone()).await {
            tracing::warn!(flow = %self.flow, "cannot save the flow's start position: the store timed out; retrying");
        }
    }

    async fn deliver_batch(&self, grant: &Grant, seq: u64, batch: &Batch) -> Result<(), Reason> {
        let body = match self.layout {
            BodyLayout::Lines => body::lines(&batch.rows),
            BodyLayout::Array => body::array(&batch.rows),
            BodyLayout::Record => return self.deliver_singly(grant, seq, batch).await,
        };
        self.deliver(grant, batch_key(grant, seq), body).await
    }

    /// Queues a checkpoint, because the receiver has accepted every record up to `position`.
    fn checkpoint(&self, grant: &Grant, seq: u64, Position(position): Position) {
        if self.has_gap.load(Ordering::Relaxed) {
            return;
        }
        let seq = seq + self.partial_checkpoints.load(Ordering::Relaxed);
        let (about, position) = (self.about.to_string(), position.into());
        let former = self.former.get().cloned().unwrap_or_default();
        self.checkpoints
            .committed(grant, Checkpoint { token: grant.token, seq, origin: grant.origin, about, position, former });
    }

    /// Sends one request, with retries. A request that the receiver has rejected is retried only if the source does not
    /// supply its records again.
    async fn deliver(&self, grant: &Grant, key: String, body: Bytes) -> Result<(), Reason> {
        let (mut rng, mut stops) = (Rng::from_seed(0).fork(&key), self.stops.subscribe());
        for failures in (1..).take_while(|_| !body.is_empty()) {
            let response =
                self.world.timeout(RESPONSE_TIMEOUT, self.receiver.post(&key, body.clone(), &grant.validity)).await;
            let timed_out = || {
                Err(Reason::new(
                    Code::SinkUnreachable,
                    format!("the receiver did not respond within {RESPONSE_TIMEOUT:?}"),
                )
                .into())
            };
            let may_be_too_large = body.len() > MAX_SMALL_BODY_BYTES && (response.is_none() || failures >= 3);
            let Err(NotAccepted { reason, wait }) = response.unwrap_or_else(timed_out) else { break };
            // The batch was rejected or may be too large, so fail the flow. When the flow restarts, it reads these
            // records again and sends them in batches of half the size.
            let is_redelivered = self.is_redelivered || self.has_backlog && body.len() > MAX_SMALL_BODY_BYTES;
            if (reason.code == Code::SinkRefuses || may_be_too_large && wait.is_zero()) && is_redelivered {
                return Err(reason);
            }
            self.last_error.send_replace(Some(reason.clone()));
            if self.world.timeout(wait.max(backoff(failures, &mut rng)), stops.wait_for(|stops| *stops)).await.is_some()
            {
                return Err(reason);
            }
        }
        self.last_error.send_replace(None);
        Ok(())
    }
}

/// Returns the `Idempotency-Key` of a batch.
fn batch_key(grant: &Grant, seq: u64) -> String {
    format!("{}:{}:{seq}", grant.flow, grant.token)
}
