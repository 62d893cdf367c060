//! Replays the first response when a request is repeated with the same `Idempotency-Key`. The latest
//! [`MAX_CACHED_RESPONSES`] responses are kept in this node's memory. A request that is repeated on another server or
//! after a restart is executed again, which is safe for every route of this API.

use std::{
    collections::{HashMap, VecDeque, hash_map::DefaultHasher},
    hash::{Hash, Hasher},
    sync::Arc,
    task::Poll,
};

use axum::{
    body::{Body, Bytes},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode},
    middleware::Next,
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    guard::{is_bulk, is_mutating},
    problem::Problem,
    request,
    request::BodyReader,
};

/// Maximum number of cached responses.
const MAX_CACHED_RESPONSES: usize = 1024;
/// Maximum size of a cached response body in bytes. Larger responses are not cached.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// Maximum length of an idempotency key in bytes.
pub(crate) const MAX_KEY_BYTES: usize = 255;

/// A cache of the responses to requests that had an idempotency key.
#[derive(Clone, Default)]
pub(crate) struct ResponseCache(Arc<Mutex<CacheEntries>>);

#[derive(Default)]
struct CacheEntries {
    by_key: HashMap<String, Entry>,
    order: VecDeque<String>,
}

struct Entry {
    /// A hash of the request's method, URI and body. The body of a bulk apply is not included.
    request_hash: u64,
    /// The response, or `None` while the request is in progress.
    response: Option<StoredResponse>,
    /// The hash of the request body if the request is a bulk apply, or `None` for other requests.
    bulk: Option<u64>,
}

/// The hash of a body, computed while the body is streamed.
#[derive(Clone, Default)]
struct Digest(Arc<Mutex<Hashed>>);

#[derive(Default)]
struct Hashed {
    hasher: DefaultHasher,
    is_complete: bool,
}

#[derive(Clone)]
struct StoredResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

enum Lookup {
    First(Ticket),
    Repeat(StoredResponse, Option<u64>),
    InProgress,
    DifferentRequest,
}

/// A reservation of an idempotency key. Dropping it releases the key, unless a response was cached.
struct Ticket {
    cache: ResponseCache,
    key: String,
    is_cached: bool,
}

/// Middleware that replays the cached response to a repeated request, and caches the response to a new one.
pub(crate) async fn remember(State(cache): State<ResponseCache>, request: Request, next: Next) -> Response {
    let key = request.headers().get("idempotency-key").cloned();
    // A stream of live records has no end, so it cannot be stored for a replay.
    let is_replayable = is_mutating(request.method()) && !request::is_tail(request.uri().path());
    let Some(key) = key.filter(|_| is_replayable) else { return next.run(request).await };
    let key = match key.to_str() {
        Ok(text) if (1..=MAX_KEY_BYTES).contains(&text.len()) => text.to_owned(),
        _ => {
            let detail = format!("an Idempotency-Key must have 1 to {MAX_KEY_BYTES} visible ASCII characters");
            return Problem::new(StatusCode::BAD_REQUEST, "bad_idempotency_key", detail).into_response();
        }
    };
    let (request_hash, request) = match fingerprint(request).await {
        Ok(both) => both,
        Err(problem) => return problem.into_response(),
    };
    match cache.begin(&key, request_hash) {
        Lookup::First(ticket) if is_bulk(&request) => {
            let digest = Digest::default();
            let response = next.run(request.map(|body| digest.over(body))).await;
            ticket.keep(response, Some(&digest)).await
        }
        Lookup::First(ticket) => ticket.keep(next.run(request).await, None).await,
        Lookup::Repeat(stored, None) => stored.into_response(),
        Lookup::Repeat(stored, Some(bulk)) => match Digest::of(request.into_body()).await {
            Ok(digest) if digest == Some(bulk) => stored.into_response(),
            Ok(_) => reused(),
            Err(problem) => problem.into_response(),
        },
        Lookup::InProgress => Problem::new(
            StatusCode::CONFLICT,
            "still_under_way",
            "a request with this Idempotency-Key is still in progress",
        )
        .retry_after(1)
        .into_response(),
        Lookup::DifferentRequest => reused(),
    }
}

fn reused() -> Response {
    let detail = "this Idempotency-Key was already used for a different request";
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused", detail)
        .hint("use a new key for each request, and reuse a key only to retry the same request")
        .into_response()
}

impl Digest {
    fn over(&self, body: Body) -> Body {
        let (parts, end) = (self.clone(), self.clone());
        let hashed = body.into_data_stream().inspect_ok(move |part| parts.lock().hasher.write(part));
        Body::from_stream(hashed.chain(stream::poll_fn(move |_| {
            end.lock().is_complete = true;
            Poll::Ready(None)
        })))
    }

    /// Returns the hash, or `None` if the body has not been read to its end.
    fn finish(&self) -> Option<u64> {
        let read = self.lock();
        read.is_complete.then(|| read.hasher.finish())
    }

    async fn of(body: Body) -> Result<Option<u64>, Problem> {
        let digest = Digest::default();
        let mut reader = BodyReader::of(digest.over(body));
        while reader.next().await?.is_some() {}
        Ok(digest.finish())
    }

    fn lock(&self) -> MutexGuard<'_, Hashed> {
        self.0.lock()
    }
}

/// Hashes the request's method, URI and body. The body of a bulk apply is left out, because it is applied while it is
/// still being streamed.
async fn fingerprint(request: Request) -> Result<(u64, Request), Problem> {
    let mut hasher = DefaultHasher::new();
    request.method().as_str().hash(&mut hasher);
    request.uri().to_string().hash(&mut hasher);
    if is_bulk(&request) {
        return Ok((hasher.finish(), request));
    }
    let (parts, body) = request.into_parts();
    let bytes = request::body(body).await?;
    bytes.hash(&mut hasher);
    Ok((hasher.finish(), Request::from_parts(parts, Body::from(bytes))))
}

impl ResponseCache {
    fn begin(&self, key: &str, request_hash: u64) -> Lookup {
        let mut kept = self.0.lock();
        match kept.by_key.get(key) {
            Some(entry) if entry.request_hash != request_hash => return Lookup::DifferentRequest,
            Some(Entry { response: Some(stored), bulk, .. }) => return Lookup::Repeat(stored.clone(), *bulk),
            Some(_) => return Lookup::InProgress,
            None => (),
        }
        if kept.order.len() == MAX_CACHED_RESPONSES
            && let Some(oldest) = kept.order.pop_front()
        {
            kept.by_key.remove(&oldest);
        }
        kept.order.push_back(key.to_owned());
        kept.by_key.insert(key.to_owned(), Entry { request_hash, response: None, bulk: None });
        Lookup::First(Ticket { cache: self.clone(), key: key.to_owned(), is_cached: false })
    }
}

impl Ticket {
    /// Caches the response, unless a retry might succeed (409 or 5xx) or the request body was only partly read.
    async fn keep(mut self, response: Response, digest: Option<&Digest>) -> Response {
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        let stored = StoredResponse { status: parts.status, headers: parts.headers, body };
        let bulk = digest.map(Digest::finish);
        let is_transient =
            stored.status.is_server_error() || matches!(stored.status, StatusCode::CONFLICT) || bulk == Some(None);
        if !is_transient && stored.body.len() <= MAX_RESPONSE_BYTES {
            let mut kept = self.cache.0.lock();
            if let Some(entry) = kept.by_key.get_mut(&self.key) {
                entry.response = Some(stored.clone());
                entry.bulk = bulk.flatten();
                self.is_cached = true;
            }
        }
        (stored.status, stored.headers, stored.body).into_response()
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_cached {
            let mut kept = self.cache.0.lock();
            kept.by_key.remove(&self.key);
            kept.order.retain(|key| *key != self.key);
        }
    }
}

impl IntoResponse for StoredResponse {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.headers, self.body).into_response();
        response.headers_mut().insert("idempotency-replayed", HeaderValue::from_static("true"));
        response
    }
}
