//! Cuts off a request and its response as soon as this server may no longer serve their transfer.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_control::transfer::gateway::GatewayDenial;
use tenure_document::id::FlowId;
use tenure_node::backend::TransferBackend;
use tokio::time::{Instant, Sleep, sleep};

use super::places::RequestPlace;

/// Maximum time that a request is paused while this server is out of touch with its cluster.
pub(super) const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a request that moves no data checks whether its transfer has stopped.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often a connection checks whether its request has been stopped without noticing.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The permission to pass on data for one request.
pub(super) struct Pass {
    request: Arc<AdmittedRequest>,
    timer: Option<Pin<Box<Sleep>>>,
    paused_at: Option<Instant>,
}

struct AdmittedRequest {
    backend: Arc<dyn TransferBackend>,
    flow: FlowId,
    _place: RequestPlace,
}

/// A consumer's connection. A [`Pass`] is polled only while the consumer reads, so the connection checks it too.
#[derive(Clone, Default)]
pub(crate) struct ConsumerConnection(Arc<Mutex<Weak<AdmittedRequest>>>);

impl ConsumerConnection {
    /// Completes when the connection must be closed. The [`Pass`] first gets the time to end the request with a response.
    pub(crate) async fn stopped(&self) {
        let mut denied_at = None;
        loop {
            sleep(CONNECTION_CHECK_INTERVAL).await;
            let request = self.0.lock().upgrade();
            let denial = request.and_then(|request| request.backend.admit(&request.flow).err());
            denied_at = denial.map(|_| denied_at.unwrap_or_else(Instant::now));
            let pause = if denial == Some(GatewayDenial::OutOfTouch) { CLUSTER_TIMEOUT } else { Duration::ZERO };
            if denied_at.is_some_and(|at| at.elapsed() >= pause + CONNECTION_CHECK_INTERVAL) {
                return;
            }
        }
    }
}

impl Pass {
    pub(super) fn new(
        backend: Arc<dyn TransferBackend>,
        flow: FlowId,
        place: RequestPlace,
        on: &ConsumerConnection,
    ) -> Pass {
        let request = Arc::new(AdmittedRequest { backend, flow, _place: place });
        *on.0.lock() = Arc::downgrade(&request);
        Pass { request, timer: None, paused_at: None }
    }

    /// Returns a pass for another body of the same request.
    pub(super) fn another(&self) -> Pass {
        Pass { request: Arc::clone(&self.request), timer: None, paused_at: None }
    }

    /// Calls `poll` only if the transfer may be served. While the result is pending, the task is woken regularly.
    pub(super) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, GatewayDenial>> {
        match self.request.backend.admit(&self.request.flow) {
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
