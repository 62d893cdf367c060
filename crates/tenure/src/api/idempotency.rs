//! Replays the first response when a request is repeated with the same `Idempotency-Key`. The latest
//! [`MAX_CACHED_RESPONSES`] responses are kept in this node's memory. A request that is repeated on another server or
//! after a restart is executed again, which is safe for every route of this API.

use std::{
    collections::{HashMap, VecDeque, hash_map::DefaultHasher},
    hash::{Hash, Hasher},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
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

use super::{
    Shared,
    bulk::Arrival,
    guard::{changes, is_bulk},
    problem::Problem,
    request,
};

/// Maximum number of cached responses.
const KEPT: usize = 1024;
/// Maximum size of a cached response body in bytes. Larger responses are not cached.
const ANSWER_MAX: usize = 1024 * 1024;
/// Maximum length of an idempotency key in bytes.
pub(super) const KEY_MAX: usize = 255;

/// A cache of the responses to requests that had an idempotency key.
#[derive(Clone, Default)]
pub(super) struct Answers(Arc<Mutex<Kept>>);

#[derive(Default)]
struct Kept {
    by_key: HashMap<String, Entry>,
    order: VecDeque<String>,
}

struct Entry {
    /// A hash of the request's method, URI and body. The body of a bulk apply is not included.
    call: u64,
    /// The response, or `None` while the request is in progress.
    answer: Option<StoredResponse>,
    /// The hash of the body, for a bulk apply.
    bulk: Option<u64>,
}

/// The hash of a body, computed while the body is streamed.
#[derive(Clone, Default)]
struct Digest(Arc<Mutex<Hashed>>);

#[derive(Default)]
struct Hashed {
    hasher: DefaultHasher,
    is_whole: bool,
}

#[derive(Clone)]
struct StoredResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

enum Begun {
    First(Ticket),
    Repeat(StoredResponse, Option<u64>),
    UnderWay,
    OtherCall,
}

/// A reservation of an idempotency key. Dropping it releases the key, unless a response was cached.
struct Ticket {
    answers: Answers,
    key: String,
    answered: bool,
}

/// Middleware that replays the cached response to a repeated request, and caches the response to a new one.
pub(super) async fn remember(State(app): State<Shared>, request: Request, next: Next) -> Response {
    let key = request.headers().get("idempotency-key").cloned();
    let Some(key) = key.filter(|_| changes(request.method())) else { return next.run(request).await };
    let key = match key.to_str() {
        Ok(text) if (1..=KEY_MAX).contains(&text.len()) => text.to_owned(),
        _ => {
            let detail = format!("an Idempotency-Key must have 1 to {KEY_MAX} visible ASCII characters");
            return Problem::new(StatusCode::BAD_REQUEST, "bad_idempotency_key", detail).into_response();
        }
    };
    let (call, request) = match fingerprint(request).await {
        Ok(both) => both,
        Err(problem) => return problem.into_response(),
    };
    match app.answers.begin(&key, call) {
        Begun::First(ticket) if is_bulk(&request) => {
            let digest = Digest::default();
            let response = next.run(request.map(|body| digest.over(body))).await;
            ticket.keep(response, Some(&digest)).await
        }
        Begun::First(ticket) => ticket.keep(next.run(request).await, None).await,
        Begun::Repeat(answer, None) => answer.into_response(),
        Begun::Repeat(answer, Some(bulk)) => match Digest::of(request.into_body()).await {
            Ok(digest) if digest == Some(bulk) => answer.into_response(),
            Ok(_) => reused(),
            Err(problem) => problem.into_response(),
        },
        Begun::UnderWay => Problem::new(
            StatusCode::CONFLICT,
            "still_under_way",
            "a request with this Idempotency-Key is still in progress",
        )
        .retry_after(1)
        .into_response(),
        Begun::OtherCall => reused(),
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
            end.lock().is_whole = true;
            Poll::Ready(None)
        })))
    }

    /// Returns the hash, or `None` if the body has not been read to its end.
    fn whole(&self) -> Option<u64> {
        let read = self.lock();
        read.is_whole.then(|| read.hasher.finish())
    }

    async fn of(body: Body) -> Result<Option<u64>, Problem> {
        let digest = Digest::default();
        let mut arrival = Arrival::of(digest.over(body));
        while arrival.next().await?.is_some() {}
        Ok(digest.whole())
    }

    fn lock(&self) -> MutexGuard<'_, Hashed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Hashes the request's method, URI and body. A bulk body is left out, because it is applied while it is still being
/// streamed.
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

impl Answers {
    fn begin(&self, key: &str, call: u64) -> Begun {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match kept.by_key.get(key) {
            Some(entry) if entry.call != call => return Begun::OtherCall,
            Some(Entry { answer: Some(answer), bulk, .. }) => return Begun::Repeat(answer.clone(), *bulk),
            Some(_) => return Begun::UnderWay,
            None => (),
        }
        if kept.order.len() == KEPT
            && let Some(oldest) = kept.order.pop_front()
        {
            kept.by_key.remove(&oldest);
        }
        kept.order.push_back(key.to_owned());
        kept.by_key.insert(key.to_owned(), Entry { call, answer: None, bulk: None });
        Begun::First(Ticket { answers: self.clone(), key: key.to_owned(), answered: false })
    }
}

impl Ticket {
    /// Caches the response, unless a retry might succeed (409 or 5xx) or the request body was only partly read.
    async fn keep(mut self, response: Response, digest: Option<&Digest>) -> Response {
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
        let answer = StoredResponse { status: parts.status, headers: parts.headers, body };
        let bulk = digest.map(Digest::whole);
        let passing =
            answer.status.is_server_error() || matches!(answer.status, StatusCode::CONFLICT) || bulk == Some(None);
        if !passing && answer.body.len() <= ANSWER_MAX {
            let mut kept = self.answers.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(entry) = kept.by_key.get_mut(&self.key) {
                entry.answer = Some(answer.clone());
                entry.bulk = bulk.flatten();
                self.answered = true;
            }
        }
        (answer.status, answer.headers, answer.body).into_response()
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.answered {
            let mut kept = self.answers.0.lock().unwrap_or_else(PoisonError::into_inner);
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
