//! The API of a worker, which does not have the cluster state. Each request is relayed to the servers in turn until one
//! responds; the worker makes no decisions and caches nothing. If no server responds, the worker still serves reads of
//! its own flows.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderMap, Method, StatusCode, Uri, header},
    middleware,
    response::{IntoResponse, Response},
    routing::{any, get},
};
use futures_util::future::BoxFuture;
use prometheus_client::registry::Registry;
use reqwest::RequestBuilder;
use serde_json::json;
use tenure_document::{
    id::{FlowId, NodeName},
    moment::Moment,
};
use tenure_identity::{
    access::Access,
    http::{NeighbourClients, root_cause},
};
use tenure_node::{
    backend::{MAX_BODY_BYTES, NotReady},
    read_model::ReadModel,
};

use crate::{
    ApiSettings, access,
    archives::reads_a_database,
    dashboard, data_routes, director,
    exposition::exposition,
    guard, health, openapi,
    problem::{MAYBE_CHANGED, Problem, unknown_path},
    readiness::{NodeHealth, ReadyQuery},
    request,
    request::{RELAYED_HEADER, without_hop_by_hop},
    views::{FlowView, LocateView},
};

/// A function that returns the servers' API addresses (`host:port`), in the order in which to try them.
pub type Servers = Arc<dyn Fn() -> BoxFuture<'static, Vec<String>> + Send + Sync>;

/// The state of a worker's API.
pub struct Relay {
    name: NodeName,
    servers: Servers,
    registry: Registry,
    ready: Readiness,
    own: OwnFlows,
    neighbours: NeighbourClients,
}

/// A function that returns this node's local view of a flow that it holds, together with the current time.
pub type OwnFlows = Arc<dyn Fn(FlowId) -> BoxFuture<'static, Option<(Moment, ReadModel)>> + Send + Sync>;

/// A function that succeeds if the node is ready, and otherwise returns the reason.
pub type Readiness = Arc<dyn Fn() -> Result<(), NotReady> + Send + Sync>;

/// Maximum time for a server to respond to a liveness check before it is skipped.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for a server to start responding to a read before it is skipped, since it may be frozen.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for a server to respond to a change. It is long because a change may wait for a flow to stop, or for
/// the ten thousand commits of a bulk apply.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

impl Relay {
    /// Creates a relay that calls `servers` on every request to get the current addresses.
    pub fn new(
        name: NodeName,
        servers: Servers,
        registry: Registry,
        ready: Readiness,
        own: OwnFlows,
        neighbours: NeighbourClients,
    ) -> Relay {
        Relay { name, servers, registry, ready, own, neighbours }
    }
}

/// Returns the router for a worker's API.
pub fn router(relay: Relay, settings: &ApiSettings) -> Router {
    let node = settings.health.clone();
    Router::new()
        .merge(dashboard::router())
        .route("/v1/{*rest}", any(forward))
        .route("/v1/directors", director::known_directors(settings))
        .route("/healthz", get(health::alive))
        .route("/readyz", get(move |relay, uri| ready(relay, uri, node.clone())))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(openapi::serve))
        .fallback(unknown_path)
        .layer(middleware::from_fn(guard::body_length))
        .layer(middleware::from_fn_with_state(settings.clone(), access::require_token))
        .layer(middleware::from_fn_with_state(settings.trusts_loopback(), guard::check_origin))
        .with_state(Arc::new(relay))
        .merge(data_routes::between_nodes(settings))
}

async fn ready(State(relay): State<Arc<Relay>>, uri: Uri, node: NodeHealth) -> Response {
    match node.check_ready((relay.ready)(), &ReadyQuery::of(&uri)) {
        Ok(()) => Json(json!({ "ready": true, "node": relay.name.as_str(), "relays": true })).into_response(),
        Err(problem) => problem.into_response(),
    }
}

async fn metrics(State(relay): State<Arc<Relay>>, headers: HeaderMap) -> Response {
    exposition(&headers, &[&relay.registry])
}

const LOCAL_FALLBACK_DELAY: Duration = Duration::from_secs(2);

async fn forward(State(relay): State<Arc<Relay>>, request: Request) -> Response {
    if request.headers().contains_key(RELAYED_HEADER) {
        let detail = format!("the request was relayed to {}, which is a worker and not a server", relay.name);
        return Problem::unavailable(detail).into_response();
    }
    // Only a server restricts a response to the labels of a token.
    let sees_all = request.extensions().get::<Access>().is_none_or(|access| access.labels.is_empty());
    let path = (request.method() == Method::GET && sees_all).then(|| request.uri().path().to_owned());
    // A request to a frozen server takes a long time to time out. If no server has responded after a short delay, try
    // to respond from this node's own state.
    let meanwhile = async {
        tokio::time::sleep(LOCAL_FALLBACK_DELAY).await;
        relay.local_response(path.clone()).await
    };
    let forwarded = tokio::select! {
        forwarded = relay.forward(request) => forwarded,
        Some(own) = meanwhile => return own,
    };
    match forwarded {
        Ok(response) if response.status() != StatusCode::SERVICE_UNAVAILABLE => response,
        refused => relay.local_response(path).await.unwrap_or_else(|| refused.into_response()),
    }
}

/// A request body that is either buffered and can be resent, or streamed and can be sent only once.
enum RequestBody {
    Buffered(axum::body::Bytes),
    Stream(Body),
}

impl Relay {
    /// Serves a GET request for a flow that runs on this node, from local state. Returns `None` for any other path.
    async fn local_response(&self, path: Option<String>) -> Option<Response> {
        let (call, id) =
            path.as_deref()?.rsplit_once('/').filter(|(call, _)| ["/v1/flows", "/v1/locate"].contains(call))?;
        let id = FlowId::new(id).ok()?;
        let (now, known) = (self.own)(id.clone()).await?;
        let view = FlowView::of(&known.snapshot().flow(now, &id)?, now, known.events());
        if call == "/v1/flows" {
            return Some(Json(view).into_response());
        }
        let found = LocateView {
            id: view.line.id,
            node: self.name.to_string(),
            api: view.holder?.api?,
            token: view.line.token?,
        };
        Some(
            (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, format!("/v1/flows/{id}"))], Json(found))
                .into_response(),
        )
    }

    async fn forward(&self, request: Request) -> Result<Response, Problem> {
        let (parts, body) = request.into_parts();
        let length = parts.headers.get(header::CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse::<usize>().ok());
        let bodiless = length.is_none() && !parts.headers.contains_key(header::TRANSFER_ENCODING);
        let keep = bodiless || length.is_some_and(|l| l <= MAX_BODY_BYTES);
        let load = if keep { RequestBody::Buffered(request::body(body).await?) } else { RequestBody::Stream(body) };
        let servers: Vec<String> = (self.servers)().await.iter().flat_map(|addr| self.neighbours.urls(addr)).collect();
        let caller = parts.extensions.get::<Access>();
        match load {
            RequestBody::Buffered(bytes) => {
                for server in &servers {
                    // Check that the server is alive before sending it a change. A frozen server still accepts
                    // connections, so the change would time out and its outcome would be unknown.
                    if may_be_slow(&parts.method, &parts.uri) && !self.is_alive(server).await {
                        continue;
                    }
                    let send =
                        self.send(server, &parts.method, &parts.uri, &parts.headers, bytes.clone().into(), caller);
                    match send.await {
                        Ok(response) => return Ok(response),
                        // Try the next server if nothing was sent, or if the request is a read.
                        Err(ForwardError { sent: false, .. }) => (),
                        Err(_) if !guard::is_mutating(&parts.method) => (),
                        Err(lost) => return Err(lost.problem(server)),
                    }
                }
            }
            RequestBody::Stream(body) => {
                for server in &servers {
                    if self.is_alive(server).await {
                        let body = reqwest::Body::wrap_stream(body.into_data_stream());
                        let send = self.send(server, &parts.method, &parts.uri, &parts.headers, body, caller);
                        return send.await.map_err(|lost| lost.problem(server));
                    }
                }
            }
        }
        let attempted = if servers.is_empty() { "no servers are known".to_owned() } else { servers.join(", ") };
        Err(Problem::unavailable(format!("worker {} cannot reach any server ({attempted})", self.name)))
    }

    /// Returns whether `server` responds to a liveness check. Used before sending a request that cannot be resent.
    async fn is_alive(&self, server: &str) -> bool {
        let Ok(call) = self.neighbours.call(Method::GET, server, "/healthz", None) else { return false };
        call.timeout(LIVENESS_TIMEOUT).send().await.is_ok_and(|response| response.status().is_success())
    }

    async fn send(
        &self,
        server: &str,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        body: reqwest::Body,
        caller: Option<&Access>,
    ) -> Result<Response, ForwardError> {
        let path = uri.path_and_query().map_or("/", |p| p.as_str());
        let call = self.neighbours.call(method.clone(), server, path, caller);
        let call = call.map_err(|error| ForwardError { sent: false, why: error.to_string() })?;
        let timeout = if may_be_slow(method, uri) { CHANGE_TIMEOUT } else { READ_TIMEOUT };
        forward_request(call.header(RELAYED_HEADER, "1"), headers, body, timeout).await
    }
}

/// Returns whether a healthy server may need longer than [`READ_TIMEOUT`] for a request.
fn may_be_slow(method: &Method, uri: &Uri) -> bool {
    guard::is_mutating(method) || reads_a_database(uri.path())
}

/// Forwards a request with the caller's headers, and streams the response back.
pub(crate) async fn forward_request(
    call: RequestBuilder,
    request_headers: &HeaderMap,
    body: reqwest::Body,
    timeout: Duration,
) -> Result<Response, ForwardError> {
    let mut request_headers = without_hop_by_hop(request_headers);
    // The origin and the API token were already checked on this node.
    request_headers.remove(header::ORIGIN);
    request_headers.remove(header::AUTHORIZATION);
    let response = match tokio::time::timeout(timeout, call.headers(request_headers).body(body).send()).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(ForwardError { sent: !error.is_connect(), why: root_cause(&error) }),
        Err(_) => return Err(ForwardError { sent: true, why: format!("no response within {timeout:?}") }),
    };
    let headers = without_hop_by_hop(response.headers());
    Ok((response.status(), headers, Body::from_stream(response.bytes_stream())).into_response())
}

/// The error for a forwarded request that got no response.
pub(crate) struct ForwardError {
    /// Whether the request may have reached the server.
    pub(crate) sent: bool,
    pub(crate) why: String,
}

impl ForwardError {
    pub(crate) fn problem(&self, server: &str) -> Problem {
        let detail = format!("the response from server {server} was lost: {}", self.why);
        Problem::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", detail)
            .changed(MAYBE_CHANGED)
            .hint("it is safe to retry: a change that has already been made is not made twice")
    }
}
