//! Receives POST requests for flows with an `ingest` source. Any server accepts a request and forwards it to the flow's
//! holder, which checks the flow's ingest token. GET requests to the same path are handled in [`super::serve`].

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, Bytes, HttpBody as _},
    extract::State,
    http::{HeaderMap, Method, StatusCode, header},
    middleware,
    routing::{get, post},
};
use tenure_connect::{
    http::charset,
    source::ingest::{BodyRejection, Ingested, Inlets},
};
use tenure_core::{id::FlowId, record::Desired};
use tokio::time::{Instant, sleep};

use super::{
    access, archives,
    backend::{ApiSettings, Backend},
    guard,
    problem::{MAYBE_CHANGED, Problem},
    request::{self, Path},
    serve, tail,
    uploads::{MAX_UPLOAD_BYTES, Uploads},
};
use crate::{identity::http::NeighbourClients, read_model::ObservedFlow};

/// The path prefix at which a flow's holder receives the ingest requests that servers forward to it.
pub(super) const INLETS_PATH: &str = "/internal/inlets/";
/// The header that carries the sender's ingest token in a forwarded request. `Authorization` cannot be used, because it
/// carries the forwarding server's API token.
const INGEST_TOKEN_HEADER: &str = "tenure-ingest-token";
/// Maximum size of a body that is read before its ingest token is checked. Before reading a larger body, the server
/// checks the token by sending an empty body to the flow's holder.
const MAX_UNCHECKED_BYTES: u64 = 64 * 1024;
/// Maximum time to wait for a flow to start running, for example because it is new or is moving.
pub(super) const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum time to wait for the holder to store a body. Shorter than the request timeout of an `http` sink.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// The HTTP status with which the holder reports each outcome to the forwarding server.
const STATUSES: [(Ingested, StatusCode); 4] = [
    (Ingested::Stored, StatusCode::NO_CONTENT),
    (Ingested::NotHere, StatusCode::MISDIRECTED_REQUEST),
    (Ingested::WrongToken, StatusCode::PROXY_AUTHENTICATION_REQUIRED),
    (Ingested::Busy, StatusCode::TOO_MANY_REQUESTS),
];

/// The state of the `/data/FLOW` route.
pub(super) struct Endpoint {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) settings: ApiSettings,
    uploads: Uploads,
    /// The clients for other nodes, created on first use.
    neighbours: OnceLock<Option<NeighbourClients>>,
}

/// Returns the `/data/FLOW` route. It requires the flow's own token, and no API token.
pub(super) fn public(backend: Arc<dyn Backend>, settings: &ApiSettings) -> Router {
    let endpoint =
        Endpoint { backend, settings: settings.clone(), uploads: Uploads::new(), neighbours: OnceLock::new() };
    // HEAD is refused, because it would otherwise be handled as a GET and replace the flow's reader.
    let methods = post(receive).get(serve::read).head(async || wrong_method()).fallback(async || wrong_method());
    Router::new().route("/data/{id}", methods).with_state(Arc::new(endpoint))
}

pub(super) fn wrong_method() -> Problem {
    let detail = "records must be sent with POST to a flow with an ingest source, and read with GET from a flow with a \
        serve sink";
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail)
}

pub(super) fn between_nodes(settings: &ApiSettings) -> Router {
    // These routes return records without checking a flow's own token, so web pages must not reach them on loopback.
    let records = archives::between_nodes(&settings.archives)
        .route(&format!("{}{{id}}", tail::TAILS_PATH), post(tail::tail_forwarded).with_state(settings.tails.clone()))
        .route_layer(middleware::from_fn_with_state(settings.loopback_only, guard::check_origin));
    Router::new()
        .route(&format!("{INLETS_PATH}{{id}}"), post(receive_forwarded).with_state(settings.inlets.clone()))
        .route(
            &format!("{}{{id}}", serve::OUTLETS_PATH),
            get(serve::read_forwarded).with_state(settings.outlets.clone()),
        )
        .merge(records)
        .route_layer(middleware::from_fn_with_state(settings.clone(), access::require_token))
}

async fn receive_forwarded(
    State(inlets): State<Inlets>,
    Path(id): Path<FlowId>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Problem> {
    let token = headers.get(INGEST_TOKEN_HEADER).and_then(|token| token.to_str().ok()).unwrap_or_default();
    let outcome = inlets.post(&id, token, request::body_up_to(body, MAX_UPLOAD_BYTES).await?).await;
    if let Ingested::Refused(error) = outcome {
        return Err(to_problem(error));
    }
    Ok(STATUSES.iter().find(|(it, _)| *it == outcome).map_or(StatusCode::SERVICE_UNAVAILABLE, |(_, status)| *status))
}

fn to_problem(error: BodyRejection) -> Problem {
    match error {
        BodyRejection::TooLarge(why) => Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", why),
        BodyRejection::Unreadable(why) => Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_records", why),
    }
}

/// Converts the holder's response into an outcome.
async fn of_response(response: reqwest::Response) -> Ingested {
    let error = match response.status() {
        StatusCode::PAYLOAD_TOO_LARGE => BodyRejection::TooLarge,
        StatusCode::UNPROCESSABLE_ENTITY => BodyRejection::Unreadable,
        status => return STATUSES.into_iter().find(|(_, it)| *it == status).map_or(Ingested::Unknown, |(it, _)| it),
    };
    response
        .json::<Problem>()
        .await
        .map_or(Ingested::Unknown, |problem| Ingested::Refused(error(problem.detail.clone())))
}

/// Converts the body to UTF-8 if its byte order mark or `Content-Type` indicates another encoding.
fn as_utf8(body: Bytes, headers: &HeaderMap) -> Bytes {
    let named = headers.get(header::CONTENT_TYPE).and_then(|value| charset(value.to_str().ok()?));
    tenure_connect::encoding::to_utf8(&body, named).map_or(body, Bytes::from)
}

async fn receive(
    State(endpoint): State<Arc<Endpoint>>,
    Path(id): Path<FlowId>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Problem> {
    let token = flow_token(&headers)?;
    if headers.get(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "compressed",
            "compressed bodies are not supported; send the records uncompressed",
        ));
    }
    endpoint.wait_for(&id).await?;
    if body.size_hint().upper().is_some_and(|length| length <= MAX_UNCHECKED_BYTES) {
        return deliver(&endpoint, &id, token, as_utf8(request::body(body).await?, &headers)).await;
    }
    deliver(&endpoint, &id, token, Bytes::new()).await?;
    let body = endpoint.uploads.read(&id, body).await?;
    deliver(&endpoint, &id, token, as_utf8(body, &headers)).await
}

/// Returns the token in the `Authorization` header, which may be given with or without `Bearer`.
pub(super) fn flow_token(headers: &HeaderMap) -> Result<&str, Problem> {
    let authorization =
        headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).ok_or_else(wrong_token)?;
    let bearer = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    Ok(bearer.map_or(authorization, |(_, token)| token.trim()))
}

pub(super) fn wrong_token() -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, "token_required", "send the flow's token as `Authorization: Bearer TOKEN`")
}

async fn deliver(endpoint: &Endpoint, id: &FlowId, token: &str, body: Bytes) -> Result<StatusCode, Problem> {
    let until = Instant::now() + HOLDER_TIMEOUT;
    loop {
        let outcome = match endpoint.holder(id)? {
            Some(holder) => tokio::time::timeout(STORE_TIMEOUT, endpoint.forward_to(holder, id, token, body.clone()))
                .await
                .unwrap_or(Ingested::Unknown),
            None => Ingested::NotHere,
        };
        match outcome {
            Ingested::Stored => return Ok(StatusCode::NO_CONTENT),
            Ingested::NotHere if Instant::now() < until => sleep(POLL_INTERVAL).await,
            Ingested::NotHere => return Err(Problem::retry_later("no_home", "the flow is not running at the moment")),
            Ingested::WrongToken => return Err(wrong_token()),
            Ingested::Busy => {
                return Err(Problem::retry_later("busy", "too many requests are queued for this flow; retry later"));
            }
            Ingested::Refused(error) => return Err(to_problem(error)),
            Ingested::Unknown => {
                return Err(Problem::retry_later(
                    "outcome_unknown",
                    "the flow was interrupted before it confirmed the records; send them again",
                )
                .changed(MAYBE_CHANGED));
            }
        }
    }
}

pub(super) enum Holder {
    Here,
    /// The flow runs on another node, whose API has this address.
    At(String),
}

impl Endpoint {
    /// Waits briefly for an unknown flow to appear. A client may send records to a new flow just before this server
    /// learns that the flow exists.
    async fn wait_for(&self, id: &FlowId) -> Result<(), Problem> {
        let until = Instant::now() + HOLDER_TIMEOUT / 5;
        while Instant::now() < until && self.holder(id).is_err_and(|problem| problem.status == 404) {
            sleep(POLL_INTERVAL).await;
        }
        self.holder(id).map(drop)
    }

    fn holder(&self, id: &FlowId) -> Result<Option<Holder>, Problem> {
        let is_current = self.backend.ready().is_ok();
        let snapshot = self.backend.read_model().snapshot();
        let Some(flow) =
            snapshot.flow(self.backend.now(), id).filter(|it| it.record.value.document.source.capabilities().is_pushed)
        else {
            return if is_current {
                Err(Problem::new(
                    StatusCode::NOT_FOUND,
                    "flow_not_found",
                    format!("there is no flow {id} with an ingest source"),
                ))
            } else {
                Ok(None)
            };
        };
        if flow.record.value.desired == Desired::Terminated {
            return Err(Problem::new(
                StatusCode::GONE,
                "flow_ended",
                format!("flow {id} is terminated and accepts no more records"),
            ));
        }
        Ok(self.holder_of(&flow))
    }

    pub(super) fn holder_of(&self, flow: &ObservedFlow<'_>) -> Option<Holder> {
        let (held, node) = flow.held().zip(flow.holder)?;
        Some(if held.node == *self.backend.me() { Holder::Here } else { Holder::At(node.api.clone()) })
    }

    pub(super) fn neighbours(&self) -> Option<&NeighbourClients> {
        let make = || NeighbourClients::new(self.backend.me().as_str(), self.settings.identity.clone()).ok();
        self.neighbours.get_or_init(make).as_ref()
    }

    async fn forward_to(&self, holder: Holder, id: &FlowId, token: &str, body: Bytes) -> Ingested {
        let Holder::At(api) = holder else { return self.settings.inlets.post(id, token, body).await };
        let Some(neighbours) = self.neighbours() else { return Ingested::NotHere };
        for node in neighbours.urls(&api) {
            let Ok(call) = neighbours.call(Method::POST, &node, &format!("{INLETS_PATH}{id}"), None) else { continue };
            match call.header(INGEST_TOKEN_HEADER, token).body(body.clone()).send().await {
                Ok(response) => return of_response(response).await,
                Err(error) if error.is_connect() => (),
                Err(_) => return Ingested::Unknown,
            }
        }
        Ingested::NotHere
    }
}
