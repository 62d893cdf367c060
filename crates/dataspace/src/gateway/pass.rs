//! Cuts off a request and its response as soon as this server may no longer serve their transfer.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tenure_control::transfer::gateway::GatewayDenial;
use tenure_document::id::FlowId;
use tenure_node::backend::TransferBackend;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, Sleep, sleep},
};

/// Maximum time that a request is paused while this server is out of touch with its cluster.
pub(super) const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a request that moves no data checks whether its transfer has stopped.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The permission to pass on data for one request.
pub(super) struct Pass {
    backend: Arc<dyn TransferBackend>,
    flow: FlowId,
    timer: Option<Pin<Box<Sleep>>>,
    paused_at: Option<Instant>,
    /// The request's places among the open requests of its transfer and of this server.
    _places: Option<[OwnedSemaphorePermit; 2]>,
}

impl Pass {
    pub(super) fn new(backend: Arc<dyn TransferBackend>, flow: FlowId, places: [OwnedSemaphorePermit; 2]) -> Pass {
        Pass { backend, flow, timer: None, paused_at: None, _places: Some(places) }
    }

    /// Returns a pass for another body of the same request.
    pub(super) fn another(&self) -> Pass {
        Pass {
            backend: Arc::clone(&self.backend),
            flow: self.flow.clone(),
            timer: None,
            paused_at: None,
            _places: None,
        }
    }

    /// Calls `poll` only if the transfer may be served. While the result is pending, the task is woken regularly.
    pub(super) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, GatewayDenial>> {
        match self.backend.admit(&self.flow) {
            Ok(_) => {
                self.paused_at = None;
                if let Poll::Ready(output) = poll(cx) {
                    return Poll::Ready(Ok(output));
                }
            }
            // A slow election must not abort a long download.
            Err(GatewayDenial::OutOfTouch)
                if self.paused_at.get_or_insert_with(Instant::now).elapsed() < CLUSTER_TIMEOUT => {}
            Err(denial) => return Poll::Ready(Err(denial)),
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
        loop {
            ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
    }

    /// Runs `work` for as long as the transfer may be served.
    pub(super) async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<T, GatewayDenial> {
        let mut work = pin!(work);
        poll_fn(|cx| self.poll(cx, |cx| work.as_mut().poll(cx))).await
    }
}
