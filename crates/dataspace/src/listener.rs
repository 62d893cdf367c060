//! Serves the connections of one port. This does not use `axum::serve`, which cannot close a connection without sending
//! a response.

use std::{future::pending, io, pin::pin, sync::Arc};

use axum::{Router, body::Body, http::StatusCode, response::IntoResponse, serve::Listener as _};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tenure_api::{ApiSettings, health, listener::ApiListener, open_requests::closing, problem::Problem};
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::gateway::{ConsumerConnection, PullGateway};

const HEALTH_PATH: &str = "/healthz";

/// Serves `gateway` and `router` on `port`. Never returns, but closes the port during a shutdown.
pub(crate) async fn listen(
    port: Option<TcpListener>,
    router: Router,
    gateway: Option<Arc<PullGateway>>,
    settings: &ApiSettings,
    should_respond: fn(StatusCode) -> bool,
) {
    let Some(port) = port else { return pending().await };
    let Ok(mut listener) = ApiListener::http1_on(port, settings.stop_timeout, settings.identity.clone()) else {
        return;
    };
    let router = router.route(HEALTH_PATH, axum::routing::get(health::alive));
    let plain = Router::new().fallback(async || {
        Problem::new(StatusCode::BAD_REQUEST, "https_required", "this endpoint requires HTTPS; use an https:// URL")
            .into_response()
    });
    loop {
        let requests = settings.health.requests.clone();
        let (stream, way) = tokio::select! {
            accepted = listener.accept() => accepted,
            () = requests.closed() => break,
        };
        let (Ok(open), closed) = (requests.open(), requests.closed()) else { break };
        let is_allowed = way.protected || settings.identity.is_none();
        let (router, gateway) = if is_allowed { (router.clone(), gateway.clone()) } else { (plain.clone(), None) };
        let consumer = ConsumerConnection::default();
        let watched = consumer.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let stays_open = request.uri().path() == HEALTH_PATH || requests.note_request();
            let handler = gateway.as_ref().filter(|gateway| gateway.has_path(request.uri().path())).cloned();
            let (handler, consumer) = (handler.ok_or_else(|| router.clone()), consumer.clone());
            async move {
                let response = match handler {
                    Ok(gateway) => Some(gateway.respond(request, &consumer).await),
                    Err(router) => router.oneshot(request.map(Body::new)).await.ok(),
                };
                response
                    .filter(|it| should_respond(it.status()))
                    .map(|it| if stays_open { it } else { closing(it) })
                    .ok_or_else(|| io::Error::other("closing the connection without a response"))
            }
        });
        tokio::spawn(async move {
            let mut connection = pin!(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            let serve = async {
                tokio::select! {
                    biased;
                    _ended = &mut connection => return,
                    () = closed => connection.as_mut().graceful_shutdown(),
                }
                let _ended = connection.await;
            };
            tokio::select! {
                biased;
                () = serve => (),
                () = watched.stopped() => (),
            }
            drop(open);
        });
    }
    drop(listener);
    pending().await
}
