//! Handles GET requests for flows with a `serve` sink. Any server accepts a request, and relays the response from the
//! flow's holder, which checks the flow's token.
//!
//! A response ends cleanly only if its feed is complete. In every other case it is aborted, on each hop.

use std::{io, sync::Arc, time::Duration};

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header},
    response::{IntoResponse as _, Response},
};
use futures_util::{TryStreamExt as _, stream};
use tenure_connector::outlets::{Outlets, ReadRefusal, ReadRequest, ServedBody};
use tenure_control::store_entry::Desired;
use tenure_document::{flow::spec::Sink, id::FlowId};
use tokio::time::{Instant, sleep};

use crate::{
    ingest::{Endpoint, HOLDER_TIMEOUT, Holder, POLL_INTERVAL, flow_token, wrong_method, wrong_token},
    problem::Problem,
    request::{Path, without_hop_by_hop},
};

/// The path prefix at which a flow's holder receives the GET requests that servers forward to it.
pub(crate) const OUTLETS_PATH: &str = "/internal/outlets/";
/// The header that carries the reader's token in a forwarded request. `Authorization` cannot be used, because it
/// carries the forwarding server's API token.
const READER_TOKEN_HEADER: &str = "tenure-reader-token";
/// The header that marks a holder's response as meant for the reader. Any other response concerns only the two nodes.
const FOR_READER_HEADER: &str = "tenure-for-reader";
const LAST_EVENT_ID: &str = "last-event-id";
/// Maximum time to wait before reporting that a flow is unknown or suspended. A reader may arrive just before this
/// server learns that the flow was created or resumed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a relay checks that a silent holder still has the flow. A frozen holder closes no connection.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before a response is aborted. The server discards what it has not written yet, which could be the headers and
/// all records of a short response.
const ABORT_DELAY: Duration = Duration::from_millis(20);
/// The headers of every response with a flow's data. The last one keeps nginx from holding back data in its buffer.
pub const DATA_HEADERS: [(HeaderName, HeaderValue); 3] = [
    (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
];

/// Refuses a reader that could not tell an aborted response from a complete one.
pub fn require_http_1_1(version: Version) -> Result<(), Problem> {
    if version >= Version::HTTP_11 {
        return Ok(());
    }
    let detail = "a feed requires HTTP/1.1 or later, because HTTP/1.0 cannot show that a response was cut off";
    Err(Problem::new(StatusCode::HTTP_VERSION_NOT_SUPPORTED, "http_version", detail)
        .hint("if a proxy is in between, configure it to use HTTP/1.1; in nginx, set `proxy_http_version 1.1`, and publish only /data/"))
}

/// Returns the error for a reader whose source has failed. The details are only for the flow's operator.
pub fn source_failed() -> Problem {
    Problem::new(StatusCode::BAD_GATEWAY, "source_failed", "the flow cannot read its source at the moment")
        .hint("retry later; the flow's operator can see the cause with `tenure flow why`")
}

pub(crate) async fn read(
    State(endpoint): State<Arc<Endpoint>>,
    Path(id): Path<FlowId>,
    version: Version,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    require_http_1_1(version)?;
    let began = Instant::now();
    loop {
        let holder = match holder(&endpoint, &id) {
            Err(problem) if matches!(problem.status, 403 | 404) && began.elapsed() < CATCH_UP_TIMEOUT => None,
            found => found?,
        };
        if let Some(holder) = holder {
            let request = read_request(flow_token(&headers)?, &headers);
            let response = match holder {
                Holder::Here => respond(&endpoint.settings.outlets, &id, request).await,
                Holder::At(api) => Remote { endpoint: Arc::clone(&endpoint), id: id.clone(), api }.relay(request).await,
            };
            if let Some(response) = response {
                let closed = endpoint.settings.health.requests.closed();
                return Ok(if response.status().is_success() {
                    response.map(|it| until(closed, it))
                } else {
                    response
                });
            }
        }
        if began.elapsed() >= HOLDER_TIMEOUT {
            self::holder(&endpoint, &id)?;
            return Err(Problem::retry_later("no_home", "the flow is not running at the moment"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Aborts a feed when the port closes. A shutdown must not wait for a feed, which may be endless and can resume elsewhere.
fn until(closed: impl Future<Output = ()> + Send + 'static, feed: Body) -> Body {
    Body::from_stream(stream::try_unfold((feed.into_data_stream(), Box::pin(closed)), |(mut feed, mut closed)| async {
        tokio::select! {
            biased;
            () = &mut closed => Err(axum::Error::new("this server is shutting down")),
            chunk = feed.try_next() => Ok(chunk?.map(|chunk| (chunk, (feed, closed)))),
        }
    }))
}

pub(crate) async fn read_forwarded(
    State(outlets): State<Outlets>,
    Path(id): Path<FlowId>,
    headers: HeaderMap,
) -> Response {
    let token = headers.get(READER_TOKEN_HEADER).and_then(|token| token.to_str().ok()).unwrap_or_default();
    match respond(&outlets, &id, read_request(token, &headers)).await {
        Some(response) => ([(FOR_READER_HEADER, "1")], response).into_response(),
        None => StatusCode::MISDIRECTED_REQUEST.into_response(),
    }
}

fn read_request<'r>(token: &'r str, headers: &'r HeaderMap) -> ReadRequest<'r> {
    let accepted = headers.get_all(header::ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
    let mut types = accepted.flat_map(|value| value.split([',', ';']));
    ReadRequest {
        token,
        last_event_id: headers.get(LAST_EVENT_ID).map(HeaderValue::as_bytes).unwrap_or_default(),
        wants_events: types.any(|kind| kind.trim().eq_ignore_ascii_case("text/event-stream")),
    }
}

/// Returns the holder of a flow that may be read, or `None` if the flow has no holder at the moment.
fn holder(endpoint: &Endpoint, id: &FlowId) -> Result<Option<Holder>, Problem> {
    let is_current = endpoint.backend.ready().is_ok();
    let snapshot = endpoint.backend.read_model().snapshot();
    let flow = match snapshot.flow(endpoint.backend.now(), id) {
        Some(flow) if matches!(flow.record.value.document.sink, Sink::Serve(_)) => flow,
        Some(flow) if flow.record.value.document.source.capabilities().is_pushed => return Err(wrong_method("POST")),
        _ if !is_current => return Ok(None),
        _ => {
            let detail = format!("there is no flow {id} with a serve sink");
            return Err(Problem::new(StatusCode::NOT_FOUND, "flow_not_found", detail));
        }
    };
    match flow.record.value.desired {
        Desired::Run => Ok(endpoint.holder_of(&flow)),
        Desired::Suspended => {
            let detail = format!("flow {id} is suspended, and cannot be read until it is resumed");
            Err(Problem::new(StatusCode::FORBIDDEN, "flow_suspended", detail))
        }
        Desired::Terminated => {
            Err(Problem::new(StatusCode::GONE, "flow_ended", format!("flow {id} is terminated and cannot be read")))
        }
    }
}

/// Returns the response of a flow that runs on this node, or `None` if it does not run here.
async fn respond(outlets: &Outlets, id: &FlowId, request: ReadRequest<'_>) -> Option<Response> {
    let problem = match outlets.read(id, request).await {
        Ok((headers, body)) => return Some((headers, DATA_HEADERS, Feed::Local(body).into_body()).into_response()),
        Err(ReadRefusal::NotHere) => return None,
        Err(ReadRefusal::WrongToken) => wrong_token(),
        Err(ReadRefusal::BadPosition(why)) => {
            Problem::new(StatusCode::BAD_REQUEST, "bad_position", format!("Last-Event-ID {why}"))
        }
        Err(ReadRefusal::NeedsEvents) => {
            let detail = "this feed can be read only as an event stream, because it cannot resume after every record";
            Problem::new(StatusCode::NOT_ACCEPTABLE, "events_required", detail)
                .hint("send `Accept: text/event-stream`; in a transfer profile, set `pull.events = true`")
        }
        Err(ReadRefusal::Busy) => Problem::retry_later("busy", "the flow has too many readers; retry later"),
        Err(ReadRefusal::Replaced) => {
            let detail = "a newer request has replaced this one, because the flow serves one reader at a time";
            Problem::new(StatusCode::CONFLICT, "reader_replaced", detail)
        }
        Err(ReadRefusal::SourceFailed) => source_failed(),
    };
    Some(problem.into_response())
}

/// A flow that another node holds.
struct Remote {
    endpoint: Arc<Endpoint>,
    id: FlowId,
    /// The address of the holder's API.
    api: String,
}

impl Remote {
    /// Returns the holder's response, or `None` if that node does not run the flow or cannot be reached.
    async fn relay(self, request: ReadRequest<'_>) -> Option<Response> {
        let response = self.while_held(self.request(request)).await??;
        let (status, mut headers) = (response.status(), without_hop_by_hop(response.headers()));
        headers.remove(FOR_READER_HEADER)?;
        Some((status, headers, Feed::Relayed(self, Box::new(response)).into_body()).into_response())
    }

    async fn request(&self, request: ReadRequest<'_>) -> Option<reqwest::Response> {
        let (neighbours, path) = (self.endpoint.neighbours()?, format!("{OUTLETS_PATH}{}", self.id));
        for node in neighbours.urls(&self.api) {
            let call = neighbours.call(Method::GET, &node, &path, None).ok()?;
            let call =
                call.header(READER_TOKEN_HEADER, request.token.as_bytes()).header(LAST_EVENT_ID, request.last_event_id);
            let accept = if request.wants_events { "text/event-stream" } else { "*/*" };
            if let Ok(response) = call.header(header::ACCEPT, accept).send().await {
                return Some(response);
            }
        }
        None
    }

    /// Returns the result of `work`, or `None` once this server knows that the flow was stopped or moved. Data that is
    /// still buffered between the two nodes is then not passed on.
    async fn while_held<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let is_held = || matches!(holder(&self.endpoint, &self.id), Ok(Some(Holder::At(api))) if api == self.api);
        let released = async {
            loop {
                sleep(HOLDER_CHECK_INTERVAL).await;
                if !is_held() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            done = work => is_held().then_some(done),
            () = released => None,
        }
    }
}

/// The body of a response to a reader.
enum Feed {
    Local(ServedBody),
    Relayed(Remote, Box<reqwest::Response>),
}

impl Feed {
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        match self {
            Feed::Local(body) => body.next().await.map_err(io::Error::other),
            Feed::Relayed(remote, response) => match remote.while_held(response.chunk()).await {
                Some(chunk) => chunk.map_err(io::Error::other),
                None => Err(io::Error::other("the flow was stopped or moved")),
            },
        }
    }

    /// Turns the feed into a body. An error in the body makes the server close the connection without ending the body.
    fn into_body(self) -> Body {
        Body::from_stream(stream::try_unfold(self, |mut feed| async move {
            let chunk = feed.next().await;
            if chunk.is_err() {
                sleep(ABORT_DELAY).await;
            }
            chunk.map(|chunk| chunk.map(|chunk| (chunk, feed)))
        }))
    }
}
