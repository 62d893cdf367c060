//! The `http` sink with the `bytes` codec, which sends the source's response body to the receiver as one request.
//!
//! Nothing is buffered for a retry. After any failure the request is aborted, and the flow's next attempt starts again
//! from the first byte.

use std::{
    error::Error,
    io,
    pin::Pin,
    sync::{Arc, OnceLock, atomic::Ordering},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::BoxStream};
use hyper::{
    body::{Body, Frame, SizeHint},
    header::{CONNECTION, CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING},
};
use tenure_connector::{
    gauge::PipelinePhase,
    sink::driver::{DrivenFlow, FlowDriver, lease_unconfirmed},
    source::OPEN_TIMEOUT,
};
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::supervisor::{Exit, HEALTHY_THRESHOLD};
use tenure_net::download::Download;

use super::{
    body_file::BodyFiles,
    connection::{RECEIVER_TIMEOUT, SendProgress},
    content::Content,
    receiver::{HttpReceiver, judge},
};

/// Copies the body of a flow's source to a receiver. It has [`BodyFiles`] if the receiver requires a length.
pub(crate) struct Upload(pub(crate) Arc<HttpReceiver>, pub(crate) Option<Arc<BodyFiles>>);

impl FlowDriver for Upload {
    fn run<'a>(&'a self, flow: &'a DrivenFlow) -> BoxFuture<'a, Exit> {
        Box::pin(async move {
            flow.enter(PipelinePhase::Opening);
            let download = match flow.opener.download(&flow.spec).await {
                Ok(download) => download,
                Err(reason) => return Exit::Failed(reason),
            };
            let is_stream = download.length.is_none() && self.1.is_none();
            let (place, began) = (download.place.clone(), flow.world.now());
            let reason = match Box::pin(self.send(download, flow)).await {
                Ok(()) if flow.spec.source.finite => return Exit::Finished,
                Ok(()) => {
                    let detail = format!("{place} ended its response; set `source.finite` to copy it only once");
                    Reason::new(Code::SourceClosed, detail)
                }
                Err(_) if flow.grant.permit(flow.world.now()).is_none() => return lease_unconfirmed(),
                Err(reason) => reason,
            };
            // A stream that flowed for a while and was then ended by its upstream is reopened without a long backoff.
            // Bytes that the receiver refused, or that belong to an incomplete file, are not progress.
            let has_lasted = flow.world.now().since(began) >= HEALTHY_THRESHOLD;
            let is_progress = is_stream && has_lasted && reason.code == Code::SourceClosed;
            flow.gauge.made_progress.store(is_progress, Ordering::Relaxed);
            Exit::Failed(reason)
        })
    }
}

impl Upload {
    /// Sends the request. Succeeds only if the receiver's 2xx response ends after the entire body was sent.
    async fn send(&self, download: Download, flow: &DrivenFlow) -> Result<(), Reason> {
        match self.0.object() {
            #[cfg(feature = "s3")]
            Some(object) => return super::object::store(&self.0, object, download, flow).await,
            #[cfg(not(feature = "s3"))]
            Some(_) => return Err(crate::built::not_built("s3")),
            None => (),
        }
        let DrivenFlow { world, gauge, grant, .. } = flow;
        let unreachable = |detail: String| Reason::new(Code::SinkUnreachable, detail);
        let content = match self.1.as_ref().filter(|_| download.length.is_none()) {
            Some(files) => Content::measured(download, files, flow).await?,
            None => Content::streamed(download, flow),
        };
        let target = self.0.target().await?;
        let (mut request, server) = self.0.request(&target).map_err(|reason| unreachable(reason.detail))?;
        let headers = request.headers_mut();
        let mut described = content.headers;
        self.0.own_headers().for_each(|name| drop(described.remove(name)));
        headers.extend(described);
        headers.remove(TRANSFER_ENCODING);
        headers.extend(content.length.map(|length| (CONTENT_LENGTH, HeaderValue::from(length))));
        headers.insert(CONNECTION, HeaderValue::from_static("close"));

        let (address, progress) = (&server.address, Arc::new(SendProgress::default()));
        let connecting = self.0.connect(&server, &grant.validity, Some(Arc::clone(&progress)));
        let connected = tokio::time::timeout(OPEN_TIMEOUT, connecting).await;
        let connected = connected.map_err(|_| unreachable(format!("{address}: no connection within {OPEN_TIMEOUT:?}")));
        let mut connection = connected?.map_err(|reason| unreachable(reason.detail))?;
        if gauge.phase() != PipelinePhase::Running {
            flow.enter(PipelinePhase::Running);
        }

        let source_error = Arc::new(OnceLock::new());
        if content.length == Some(0) {
            progress.end_body();
        }
        let body = UploadBody {
            remaining: content.length,
            chunks: content.chunks,
            progress: Arc::clone(&progress),
            source_error: Arc::clone(&source_error),
        };
        let response = tokio::select! {
            biased;
            response = connection.send(request.map(|_| body)) => response,
            what = progress.stalled(&**world) => {
                return Err(unreachable(format!("the receiver at {address} {what} for {RECEIVER_TIMEOUT:?}")));
            }
        };
        if let Some(reason) = source_error.get() {
            return Err(Reason::clone(reason));
        }
        let head =
            response.map_err(|error| unreachable(format!("the receiver at {address} {}", described_error(&error))))?;
        judge(&target, &head).map_err(|refusal| refusal.reason)?;
        if !progress.is_sent() {
            let detail = format!(
                "the receiver at {address} responded with {} before the entire body was sent; it must read the \
                 request to its end first",
                head.status
            );
            return Err(Reason::new(Code::SinkRefuses, detail));
        }
        Ok(())
    }
}

fn described_error(error: &hyper::Error) -> String {
    let mut cause: &(dyn Error + 'static) = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    match cause.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::TimedOut) => format!("read no data for {RECEIVER_TIMEOUT:?}, or became unreachable"),
        _ => format!("did not complete the request: {cause}"),
    }
}

/// The request body. It reads from the source only when the connection can take more data.
struct UploadBody {
    chunks: BoxStream<'static, Result<Bytes, Reason>>,
    /// The number of bytes that are still to come, if the length is known.
    remaining: Option<u64>,
    progress: Arc<SendProgress>,
    source_error: Arc<OnceLock<Reason>>,
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let body = self.get_mut();
        let chunk = match ready!(body.chunks.poll_next_unpin(cx)).transpose() {
            Ok(chunk) => chunk,
            // An error makes the connection close without the end of the body, so the receiver cannot take it for
            // complete.
            Err(reason) => {
                body.source_error.get_or_init(|| reason);
                return Poll::Ready(Some(Err(io::Error::other("the source failed"))));
            }
        };
        if let Some(chunk) = &chunk {
            body.remaining = body.remaining.map(|remaining| remaining.saturating_sub(chunk.len() as u64));
        }
        if chunk.is_none() || body.remaining == Some(0) {
            body.progress.end_body();
        }
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
