//! Extracts paths, queries and bodies from requests, and reports failures as API errors.

use std::time::Duration;

use axum::{
    body::{Body, BodyDataStream, Bytes, HttpBody as _},
    extract::{self, FromRequestParts, Query},
    http::{HeaderMap, HeaderName, StatusCode, header, request::Parts},
};
use futures_util::StreamExt as _;
use serde::de::DeserializeOwned;
use tenure_document::id::{FlowId, NodeName};
use tenure_node::backend::MAX_BODY_BYTES;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::problem::Problem;

/// Hop-by-hop headers, which apply to a single connection and are not forwarded.
pub(crate) const HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Maximum size of the body of a bulk apply, in bytes. That body is streamed.
pub const MAX_BULK_BYTES: usize = 64 * 1024 * 1024;

/// Maximum time for a request body to arrive.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of bytes of each body that are exempt from the memory budget. Small requests can therefore be read even when
/// the budget is exhausted.
const UNRESERVED_BYTES: usize = 16 * 1024;
/// A body that is larger than this is kept in separate blocks until it is complete. Growing one buffer would leave
/// copies behind that the allocator does not release at once, so unfinished bodies would exceed their budget.
const BLOCK_BYTES: usize = 1024 * 1024;

/// The memory budget that all request bodies in this process share. The first `UNRESERVED_BYTES` of each body do not
/// count towards it. One permit is one byte. `ingest` uploads have a separate budget.
static BODY_MEMORY: Semaphore = Semaphore::const_new(2 * MAX_BULK_BYTES + MAX_BULK_BYTES / 2);

/// A buffered body, which holds its memory reservation until it is dropped.
struct Reserved {
    bytes: Vec<u8>,
    permits: Option<SemaphorePermit<'static>>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Grows the reservation `held` to cover a body of `length` bytes.
pub(crate) fn reserve(held: &mut Option<SemaphorePermit<'static>>, length: usize) -> Result<(), Problem> {
    let needed = length.saturating_sub(UNRESERVED_BYTES + held.as_ref().map_or(0, SemaphorePermit::num_permits));
    let busy = |_| Problem::retry_later("busy", "too many large requests are in progress; retry later");
    let more = BODY_MEMORY.try_acquire_many(needed as u32).map_err(busy)?;
    match held {
        Some(held) => held.merge(more),
        None => *held = Some(more),
    }
    Ok(())
}

/// Extracts the query string, and rejects invalid or unknown parameters.
pub(crate) struct Params<T>(pub(crate) T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Params<T>, Problem> {
        let read = Query::<T>::try_from_uri(&parts.uri);
        read.map(|Query(query)| Params(query))
            .map_err(|refused| Problem::new(StatusCode::BAD_REQUEST, "bad_query", refused.body_text()))
    }
}

/// Extracts a path parameter.
pub struct Path<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Path<T>, Problem> {
        let read = extract::Path::<T>::from_request_parts(parts, state).await;
        read.map(|extract::Path(part)| Path(part))
            .map_err(|refused| Problem::new(StatusCode::BAD_REQUEST, "bad_path", refused.body_text()))
    }
}

/// Parses a flow ID from a path.
pub fn flow_id(given: &str) -> Result<FlowId, Problem> {
    FlowId::new(given).map_err(|error| Problem::bad_name(&error))
}

/// Returns the last segment of a path of the form `/v1/flows/ID/ACTION`.
pub(crate) fn flow_action(path: &str) -> Option<&str> {
    Some(path.strip_prefix("/v1/flows/")?.split_once('/')?.1)
}

/// Parses a node name from a path.
pub(crate) fn node_name(given: &str) -> Result<NodeName, Problem> {
    NodeName::new(given).map_err(|error| Problem::bad_name(&error))
}

/// Reads a complete body, up to the default size limit.
pub async fn body(body: Body) -> Result<Bytes, Problem> {
    body_up_to(body, MAX_BODY_BYTES).await
}

/// Reads a complete body of up to `limit` bytes.
pub async fn body_up_to(body: Body, limit: usize) -> Result<Bytes, Problem> {
    let declared = body.size_hint().upper().and_then(|length| usize::try_from(length).ok()).unwrap_or(limit);
    let read = async {
        let (mut parts, mut all) = (body.into_data_stream(), Reserved { bytes: Vec::new(), permits: None });
        let (mut blocks, mut length) = (Vec::new(), 0);
        while let Some(part) = parts.next().await {
            let part = part.map_err(|error| incomplete_body(&error))?;
            if length + part.len() > limit {
                return Err(Problem::too_large(limit));
            }
            reserve(&mut all.permits, length + part.len())?;
            if part.len() > all.bytes.capacity() - all.bytes.len() {
                if length >= BLOCK_BYTES {
                    blocks.push(std::mem::take(&mut all.bytes));
                }
                // Grow the buffer explicitly, because `Vec`'s doubling could allocate twice the reserved memory.
                let left = declared.min(limit).saturating_sub(length);
                all.bytes.reserve_exact(length.min(BLOCK_BYTES).min(left).max(part.len()));
            }
            all.bytes.extend_from_slice(&part);
            length += part.len();
        }
        if !blocks.is_empty() {
            blocks.push(all.bytes);
            all.bytes = blocks.concat();
        }
        Ok(Bytes::from_owner(all))
    };
    timeout(BODY_TIMEOUT, read).await.map_err(|_| too_slow())?
}

pub(crate) fn too_slow() -> Problem {
    Problem::retry_later("body_broken", "the body did not arrive within a minute; send smaller requests")
}

/// Reads a complete body of up to `limit` bytes. The caller must reserve the memory and apply a timeout.
pub(crate) async fn unreserved_body(body: Body, limit: usize) -> Result<Bytes, Problem> {
    axum::body::to_bytes(body, limit).await.map_err(|error| {
        let too_long = std::error::Error::source(&error).is_some_and(|e| e.is::<http_body_util::LengthLimitError>());
        if too_long { Problem::too_large(limit) } else { incomplete_body(&error) }
    })
}

/// Returns the error for a body that arrived incomplete.
pub(crate) fn incomplete_body(error: &axum::Error) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, "body_broken", format!("the body arrived incomplete: {error}"))
}

/// Validates a body as UTF-8.
pub fn text(bytes: &[u8]) -> Result<&str, Problem> {
    std::str::from_utf8(bytes)
        .map_err(|e| Problem::new(StatusCode::BAD_REQUEST, "not_utf8", format!("the body is not UTF-8 text: {e}")))
}

/// Parses a request's options from a small JSON body. An empty body yields the defaults.
pub(crate) async fn options<T: DeserializeOwned + Default>(given: Body) -> Result<T, Problem> {
    let bytes = body(given).await?;
    if bytes.trim_ascii().is_empty() {
        return Ok(T::default());
    }
    serde_json::from_slice(&bytes)
        .map_err(|error| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_options", format!("body: {error}")))
}

/// A streaming request body that enforces the size limit and the read timeout.
pub(crate) struct BodyReader {
    stream: BodyDataStream,
    pub(crate) bytes_read: usize,
}

impl BodyReader {
    pub(crate) fn of(body: Body) -> BodyReader {
        BodyReader { stream: body.into_data_stream(), bytes_read: 0 }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<axum::body::Bytes>, Problem> {
        let next = timeout(BODY_TIMEOUT, self.stream.next()).await.map_err(|_| too_slow())?;
        let Some(part) = next else { return Ok(None) };
        let part = part.map_err(|error| incomplete_body(&error))?;
        self.bytes_read += part.len();
        if self.bytes_read > MAX_BULK_BYTES { Err(Problem::too_large(MAX_BULK_BYTES)) } else { Ok(Some(part)) }
    }
}

/// The header that marks a relayed request, so that it is never relayed in a loop.
pub(crate) const RELAYED_HEADER: &str = "tenure-relayed";

/// Returns whether `path` is that of [`tail`].
pub(crate) fn is_tail(path: &str) -> bool {
    path.strip_prefix("/v1/flows/").is_some_and(|rest| rest.ends_with("/tail"))
}

/// Returns the headers that a proxy passes on.
pub fn without_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| !HOP_BY_HOP.contains(name));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}
