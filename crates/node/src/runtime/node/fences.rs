//! Raises and queries fences in sinks. The work runs on the threads that run the pipelines, and the results are sent to
//! the node's state machine.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tenure_connector::sink::{ClaimError, label::SinkLabel};
use tenure_control::{
    node::{Closed, FenceReading, Input},
    store_entry::{FencedBefore, InboxOrder},
};
use tenure_document::{
    flow::{Document, Reason, Spec, reason::Code},
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::grant::{ClaimContext, Grant, Validity};
use tracing::info;

use super::{super::pipelines::Pipelines, Shell};

/// Timeout for querying fences. If it expires, the state machine receives `FenceReading::NoResponse`.
const FENCE_QUERY_TIMEOUT: Duration = Duration::from_millis(900);
/// Timeout for one attempt to raise a fence. A failed attempt is retried.
const RAISE_FENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for raising a fence when a flow is stopped with `--force`.
const FORCED_RAISE_FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the first retry of raising the fence in a sink that the flow used earlier. The delay doubles after each
/// failure.
const FORMER_SINK_MIN_BACKOFF: Duration = Duration::from_secs(1);
const FORMER_SINK_MAX_BACKOFF: Duration = Duration::from_secs(60);

impl Shell {
    /// Raises the fences in the sinks that the flow used before, so that an earlier holder can no longer write to them.
    /// The work runs in the background, and is retried until the current run of the flow ends.
    ///
    /// Callers need not wait for the result. Stopping the flow raises the same fences again, and does wait.
    pub(super) fn fence_off_former_sinks(
        &self,
        flow: &FlowId,
        token: Token,
        order: &InboxOrder,
        fenced_before: FencedBefore,
    ) {
        let left: Vec<Document> = order.flow.active_documents(fenced_before).skip(1).cloned().collect();
        if left.is_empty() {
            return;
        }
        let (this, flow, to_node) = (self.closer(order.flow.origin), flow.clone(), self.to_node.clone());
        self.pipelines.spawn(Box::pin(async move {
            let each = left.iter().map(|document| this.close_while_running(&flow, token, document));
            if join_all(each).await.into_iter().all(|closed| closed) {
                drop(to_node.send(Input::FormerSinksFenced(flow, token)));
            }
        }));
    }

    /// Raises the fence in the flow's current sink and in all the sinks that it used before, concurrently. A holder
    /// that has not seen the change of sink may still be writing to an old sink.
    pub(super) fn close_fence(&self, flow: FlowId, token: Token, order: &InboxOrder, fenced_before: FencedBefore) {
        let timeout = if order.flow.force { FORCED_RAISE_FENCE_TIMEOUT } else { RAISE_FENCE_TIMEOUT };
        let documents: Vec<Document> = order.flow.active_documents(fenced_before).cloned().collect();
        let local = self.machine.flows().get(&flow);
        let interruptions = local.map(|it| it.interruptions.before_stop(self.world.now(), order)).unwrap_or_default();
        let context = Some(Arc::new(ClaimContext { interruptions, ..ClaimContext::default() }));
        let (this, to_node) = (Closer { context, ..self.closer(order.flow.origin) }, self.to_node.clone());
        self.pipelines.spawn(Box::pin(async move {
            let closings = documents.iter().map(|document| this.close(&flow, token, document, timeout));
            let mut closed = join_all(closings).await.into_iter();
            let present = closed.next().unwrap_or(Closed::Done);
            // A higher token in one of the flow's former sinks counts as success, because that sink already rejects
            // writes with our token.
            let closed = closed.map(Closed::or_above).fold(present, worse);
            drop(to_node.send(Input::FenceClosed(flow, token, closed)));
        }));
    }

    fn closer(&self, origin: u64) -> Closer {
        let (holder, validity) = (self.record.holder, self.validity.clone());
        Closer { pipelines: self.pipelines.clone(), holder, origin, validity, context: None }
    }

    pub(super) fn query_fences(&self, flows: Vec<(FlowId, Arc<InboxOrder>)>) {
        let spec = |order: &InboxOrder| Arc::new(order.flow.document.clone().into_fence_spec());
        let specs: Vec<(FlowId, Arc<Spec>)> = flows.into_iter().map(|(flow, order)| (flow, spec(&order))).collect();
        let names: Vec<FlowId> = specs.iter().map(|(flow, _)| flow.clone()).collect();
        let (to_node, query) = (self.to_node.clone(), self.pipelines.connectors().read_fences(specs));
        let world = Arc::clone(self.pipelines.data());
        self.pipelines.spawn(Box::pin(async move {
            let mut seen = world.timeout(FENCE_QUERY_TIMEOUT, query).await.unwrap_or_default();
            for flow in names {
                let result = match seen.remove(&flow) {
                    Some(Ok(fence)) => FenceReading::Fence(fence.map(|fence| fence.token)),
                    Some(Err(_)) | None => FenceReading::NoResponse,
                };
                drop(to_node.send(Input::FenceRead(flow, result)));
            }
        }));
    }
}

/// Raises fences on behalf of a node.
struct Closer {
    pipelines: Pipelines,
    holder: Holder,
    /// The flow's count of `restart --from-start` requests. It is written to the sink whenever the fence is raised. The
    /// restart therefore takes effect even if the flow is removed before its next holder claims the fence.
    origin: u64,
    validity: Validity,
    /// What the sink records in the gap ledger.
    context: Option<Arc<ClaimContext>>,
}

impl Closer {
    /// Raises the fence, retrying until the current run of the flow ends. Returns false if the run ended before the
    /// fence was raised.
    async fn close_while_running(&self, flow: &FlowId, token: Token, document: &Document) -> bool {
        let mut retries = 0;
        while let Closed::Failed(reason) = self.close(flow, token, document, RAISE_FENCE_TIMEOUT).await {
            info!(%flow, %token, %reason, "cannot raise the fence in a sink that the flow used earlier; retrying");
            let wait = tenure_backoff::delay(FORMER_SINK_MIN_BACKOFF, FORMER_SINK_MAX_BACKOFF, retries);
            self.pipelines.data().sleep(wait).await;
            if self.pipelines.gauge(flow).is_none_or(|(runs, _)| runs != token) {
                return false;
            }
            retries = retries.saturating_add(1);
        }
        true
    }

    async fn close(&self, flow: &FlowId, token: Token, document: &Document, timeout: Duration) -> Closed {
        let spec = document.clone().into_fence_spec();
        let sink = SinkLabel(&spec.sink).to_string();
        let (on_lease_loss, validity) = (spec.on_lease_loss(), self.validity.clone());
        let (holder, origin) = (self.holder, self.origin);
        let grant =
            Grant { flow: flow.clone(), token, holder, origin, on_lease_loss, validity, context: self.context.clone() };
        let closing = self.pipelines.connectors().close(grant, Arc::new(spec));
        match self.pipelines.data().timeout(timeout, closing).await {
            Some(Ok(())) => Closed::Done,
            Some(Err(ClaimError::Higher(stored))) => Closed::Higher(stored),
            Some(Err(ClaimError::Failed(Reason { code, detail, .. }))) => {
                Closed::Failed(Reason::new(code, format!("cannot raise the fence in {sink}: {detail}")))
            }
            None => Closed::Failed(Reason::new(
                Code::SinkUnreachable,
                format!("cannot raise the fence in {sink}: timed out after {} s", timeout.as_secs()),
            )),
        }
    }
}

/// Returns the worse of two results of raising a fence. `Failed` is the worst, because the sink may still accept writes
/// from the old holder. `Higher` is the second worst: the sink has a higher token, so it does reject writes with our
/// token.
fn worse(a: Closed, b: Closed) -> Closed {
    match (a, b) {
        (Closed::Failed(reason), _) | (_, Closed::Failed(reason)) => Closed::Failed(reason),
        (Closed::Higher(token), _) | (_, Closed::Higher(token)) => Closed::Higher(token),
        (Closed::Done, Closed::Done) => Closed::Done,
    }
}
