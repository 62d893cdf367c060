//! The HTTP API, which has its own request and response types. It reads this node's cluster state and makes changes
//! through a single [`Backend`]. A worker has no cluster state, and relays every request to a server.

pub mod access;
mod acknowledge;
mod app;
mod archive_relay;
pub mod archives;
mod bulk;
mod backfill;
mod caller;
mod catalogs;
mod cluster;
mod cluster_problems;
mod dashboard;
mod condition;
mod connections;
mod backup;
pub mod data_routes;
mod diff;
pub mod director;
pub mod exposition;
mod flows;
mod gaps;
pub mod gateway_usage;
pub mod guard;
pub mod health;
mod holds;
mod idempotency;
pub mod ingest;
mod internal_paths;
mod uploads;
mod labelled_flows;
mod labelled_tokens;
mod lifecycle;
pub mod listener;
mod locate;
mod nodes;
pub mod open_requests;
pub mod openapi;
pub mod parcels;
pub mod problem;
pub mod proxy;
pub mod readiness;
mod rejected;
mod rejected_flows;
pub mod relay;
pub mod request;
mod revocations;
mod rewinds;
mod rollouts;
mod seek;
pub mod serve;
mod settings;
pub mod store_view;
mod stream;
mod tail;
pub mod trial_runner;
mod trials;
mod usage;
pub mod views;

use std::{
    convert::Infallible,
    io,
    sync::{Arc, OnceLock},
};

use axum::{
    Router,
    extract::{Request, State},
    http::{Method, StatusCode},
    middleware,
    response::{IntoResponse, Response},
    routing::get,
};
use idempotency::ResponseCache;
use listener::{ApiListener, ConnectionInfo};
use relay::Relay;
pub use settings::ApiSettings;
use tenure_node::backend::Backend;
use tenure_system::keyring::Keyring;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use self::{
    app::{App, RequestCounters},
    open_requests::closing,
    openapi::documented,
    problem::{unknown_method, unknown_path},
};

/// Determines whether this node handles requests itself or relays them to a server.
pub enum Front {
    /// A server handles requests itself.
    Server(Arc<dyn Backend>),
    /// A worker relays requests, because it does not have the cluster state.
    Relay(Box<Relay>),
}

/// Serves requests until the listener fails. A node may have to wait a long time for other nodes before `front`
/// resolves. Until then `/healthz` succeeds and every other request gets a "not ready" error.
///
/// # Errors
/// Returns the listener's I/O error.
pub async fn serve(listener: TcpListener, front: impl Future<Output = Front>, settings: ApiSettings) -> io::Result<()> {
    // On loopback the API serves only plain HTTP. Supporting TLS too would mean waiting for each connection's first
    // byte to detect the protocol. That wait could be long, because some clients open a connection well before they use
    // it.
    let identity = settings.identity.clone().filter(|_| !settings.loopback_only);
    let listener = ApiListener::on(listener, settings.stop_timeout, identity)?;
    let inner_router = Arc::new(OnceLock::new());
    let state = (Arc::clone(&inner_router), Arc::new(settings.clone()));
    let waiting =
        Router::new().fallback(dispatch).layer(middleware::from_fn(guard::buffer_small_body)).with_state(state);
    let install_router = async {
        let router = match front.await {
            Front::Server(backend) => router(backend, settings),
            Front::Relay(relay) => relay::router(*relay, &settings),
        };
        inner_router.get_or_init(|| router);
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        served = axum::serve(listener, waiting.into_make_service_with_connect_info::<ConnectionInfo>()) => served,
        never = install_router => match never {},
    }
}

async fn dispatch(
    State((inner_router, settings)): State<(Arc<OnceLock<Router>>, Arc<ApiSettings>)>,
    request: Request,
) -> Response {
    let node = &settings.health;
    match inner_router.get() {
        Some(router) if request.method() == Method::POST && request.uri().path().starts_with("/data/") => {
            let (stays_open, open) = (node.requests.note_request(), node.requests.open());
            let response = match &open {
                Ok(_) => route(router, request).await,
                Err(refusal) => refusal.clone().into_response(),
            };
            if stays_open { response } else { closing(response) }
        }
        Some(router) if request.uri().path() != "/readyz" => route(router, request).await,
        None if request.uri().path() == "/healthz" => health::alive().await.into_response(),
        // The reason why a node is not ready can name flows, variables and databases.
        router => {
            let is_operator = access::is_operator(&settings, &request);
            let response = match router {
                Some(router) => route(router, request).await,
                None => node.not_in_a_cluster().into_response(),
            };
            if response.status() != StatusCode::SERVICE_UNAVAILABLE || is_operator.await {
                response
            } else {
                readiness::without_reason().into_response()
            }
        }
    }
}

async fn route(router: &Router, request: Request) -> Response {
    router.clone().oneshot(request).await.unwrap_or_else(|never| match never {})
}

/// Returns the router for a server's API.
pub fn router(backend: Arc<dyn Backend>, settings: ApiSettings) -> Router {
    let (trusts_loopback, access_settings) = (settings.trusts_loopback(), settings.clone());
    let mark_prefix = format!("{}:{:08x}:", backend.me(), getrandom::u32().unwrap_or_default());
    let data = data_routes::public(Arc::clone(&backend), &settings).merge(data_routes::between_nodes(&settings));
    let (request_counters, event_keys) = (RequestCounters::default(), Keyring::random());
    let app = Arc::new(App { backend, settings, request_counters, mark_prefix, event_keys });
    let (router, _) = documented().split_for_parts();
    router
        .merge(dashboard::router())
        .route("/v1/directors", director::known_directors(&access_settings))
        .route("/metrics", get(health::metrics))
        .route("/openapi.json", get(openapi::serve))
        .fallback(unknown_path)
        .method_not_allowed_fallback(unknown_method)
        .layer(middleware::from_fn_with_state(ResponseCache::default(), idempotency::remember))
        .layer(middleware::from_fn_with_state(app.clone(), labelled_tokens::restrict))
        .layer(middleware::from_fn_with_state(app.clone(), health::count))
        .layer(middleware::from_fn(guard::body_length))
        .layer(middleware::from_fn_with_state(access_settings, access::require_token))
        .layer(middleware::from_fn_with_state(trusts_loopback, guard::check_origin))
        .with_state(app)
        .merge(data)
}

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;
