//! Copies a body into an object in S3. The object appears only once it is complete.
//!
//! The requests use the `http` sink's own connections, so they obey `reach` and `proxy`, and end with the node's session.

use std::{error::Error, fmt, iter::successors, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request,
    header::{CONTENT_ENCODING, CONTENT_TYPE},
};
use object_store::{
    Attribute, Attributes, MultipartUpload, ObjectStore as _,
    client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse},
    path::Path,
};
use tenure_aws::{Credentials, s3::external};
use tenure_connector::{gauge::PipelinePhase, sink::driver::DrivenFlow, source::OPEN_TIMEOUT, world::World};
use tenure_document::flow::{Reason, reason::Code, spec::S3Write};
use tenure_flow_rules::grant::Validity;
use tenure_net::{download::Download, http::take_destination};
use tenure_system::secret;

use super::{
    connection::{RECEIVER_TIMEOUT, SendProgress},
    content::Content,
    receiver::HttpReceiver,
};

/// The limits that S3 sets for an upload in parts.
const MIN_PART_BYTES: u64 = 5 * 1024 * 1024;
const MAX_PARTS: u64 = 10_000;
/// Maximum size of a part, which is held in memory.
const MAX_PART_BYTES: u64 = 128 * 1024 * 1024;
/// If the length is unknown, the size of the parts doubles after this many.
const PARTS_PER_SIZE: u64 = 1000;
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Copies the download into the object.
pub(super) async fn store(
    receiver: &Arc<HttpReceiver>,
    object: &S3Write,
    mut download: Download,
    flow: &DrivenFlow,
) -> Result<(), Reason> {
    let too_large = || Reason::new(Code::SinkRefuses, "the body is too large for an object of 10,000 parts of 128 MiB");
    if download.length.is_some_and(|length| length > MAX_PARTS * MAX_PART_BYTES) {
        return Err(too_large());
    }
    let keys = object.keys.clone();
    let keys = tokio::task::spawn_blocking(move || keys.resolve(secret::resolve)).await;
    let (id, key, token) = keys.map_err(|error| Reason::new(Code::SecretMissing, error.to_string()))??;
    let sender =
        Sender { receiver: Arc::clone(receiver), world: Arc::clone(&flow.world), until: flow.grant.validity.clone() };
    let send: external::SendRequest = Arc::new(move |request| Box::pin(sender.clone().send(request)));
    let url = receiver.target().await?.url();
    let client =
        external::client(&url, &object.region, Credentials::from_keys(id, key, token), send).map_err(failed)?;
    let path = Path::parse(&object.name).map_err(|error| failed(error.into()))?;

    download.expect_end(&flow.spec);
    let mut parts =
        Parts { content: Content::streamed(download, flow), rest: Bytes::new(), count: 0, has_ended: false };
    let described = [(Attribute::ContentType, CONTENT_TYPE), (Attribute::ContentEncoding, CONTENT_ENCODING)];
    let attributes = Attributes::from_iter(described.into_iter().filter_map(|(attribute, header)| {
        Some((attribute, parts.content.headers.get(header)?.to_str().ok()?.to_owned()))
    }));
    flow.enter(PipelinePhase::Running);
    let mut part = parts.next().await?;
    if parts.has_ended {
        return client.put_opts(&path, part.into(), attributes.into()).await.map(drop).map_err(failed);
    }
    let mut unfinished = AbortOnDrop(Some(client.put_multipart_opts(&path, attributes.into()).await.map_err(failed)?));
    let upload = unfinished.0.as_mut().expect("the upload has just been started");
    while !part.is_empty() {
        if parts.count > MAX_PARTS {
            return Err(too_large());
        }
        upload.put_part(part.into()).await.map_err(failed)?;
        part = parts.next().await?;
    }
    upload.complete().await.map_err(failed)?;
    unfinished.0 = None;
    Ok(())
}

/// Splits a body into parts.
struct Parts {
    content: Content,
    /// The bytes of the latest chunk that belong to the next part.
    rest: Bytes,
    count: u64,
    has_ended: bool,
}

impl Parts {
    /// Returns the next part, which is empty after the last one.
    async fn next(&mut self) -> Result<Bytes, Reason> {
        let size = match self.content.length {
            Some(length) => length.div_ceil(MAX_PARTS),
            None => MIN_PART_BYTES << (self.count / PARTS_PER_SIZE),
        };
        let (size, mut part) = (size.clamp(MIN_PART_BYTES, MAX_PART_BYTES) as usize, BytesMut::new());
        self.count += 1;
        while part.len() < size && !self.has_ended {
            if self.rest.is_empty() {
                let chunk = self.content.chunks.next().await.transpose()?;
                (self.has_ended, self.rest) = (chunk.is_none(), chunk.unwrap_or_default());
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(size - part.len())));
        }
        Ok(part.freeze())
    }
}

/// Discards the parts of an upload that has failed or was stopped. The bucket's owner would otherwise pay for them.
struct AbortOnDrop(Option<Box<dyn MultipartUpload>>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some((mut upload, runtime)) = self.0.take().zip(tokio::runtime::Handle::try_current().ok()) {
            runtime.spawn(async move { upload.abort().await });
        }
    }
}

#[derive(Clone)]
struct Sender {
    receiver: Arc<HttpReceiver>,
    world: Arc<dyn World>,
    until: Validity,
}

/// Carries the reason for a failed request through the client.
#[derive(Debug)]
struct RequestFailed(Reason);

impl Sender {
    async fn send(self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        Box::pin(self.exchange(request)).await.map_err(|reason| {
            let kind =
                if reason.code == Code::SinkUnreachable { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
            HttpError::new(kind, RequestFailed(reason))
        })
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, Reason> {
        let unreachable = |detail: String| Reason::new(Code::SinkUnreachable, detail);
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(|error| unreachable(error.to_string()))?.to_bytes();
        let mut request = Request::from_parts(head, Full::new(body));
        let server = take_destination(&mut request).map_err(|reason| unreachable(reason.detail))?;
        let (address, progress) = (&server.address, Arc::new(SendProgress::default()));
        let connecting = self.receiver.connect(&server, &self.until, Some(Arc::clone(&progress)));
        let connected = tokio::time::timeout(OPEN_TIMEOUT, connecting).await;
        let connected = connected.map_err(|_| unreachable(format!("{address}: no connection within {OPEN_TIMEOUT:?}")));
        let mut connection = connected?.map_err(|reason| unreachable(reason.detail))?;
        progress.end_body();
        let response = tokio::select! {
            response = connection.exchange(request, MAX_RESPONSE_BYTES) => response,
            what = progress.stalled(&*self.world) => {
                return Err(unreachable(format!("the S3 server at {address} {what} for {RECEIVER_TIMEOUT:?}")));
            }
        };
        let response = response.map_err(|error| unreachable(format!("{address}: {error}")))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.map(Into::into));
        }
        let (name, is_transient) = external::error_code(status.as_u16(), response.body());
        let code = if is_transient { Code::SinkUnreachable } else { Code::SinkRefuses };
        let detail = format!("the S3 server at {address} responded with {status} {name}");
        Err(Reason::new(code, detail.trim_end()).with_status(status.as_u16()))
    }
}

/// Returns the reason for an error of the client. The client's own text can have the URL or the response, and is omitted.
fn failed(error: object_store::Error) -> Reason {
    let mut causes = successors(Some(&error as &dyn Error), |error| (*error).source());
    let unexpected = || Reason::new(Code::SinkRefuses, "the destination does not respond like S3; check its URL");
    causes.find_map(|cause| cause.downcast_ref()).map_or_else(unexpected, |RequestFailed(reason)| reason.clone())
}

impl fmt::Display for RequestFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for RequestFailed {}
