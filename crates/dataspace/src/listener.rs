//! Serves the connections of one port. This does not use `axum::serve`, which cannot close a connection without sending
//! a response.

use std::{future::pending, io, pin::pin, sync::Arc};

use axum::{Router, body::Body, http::StatusCode, response::IntoResponse, serve::Listener as _};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tenure_api::{ApiSettings, health, listener::ApiListener, open_requests::closing, problem::Problem};
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::gateway::{ConsumerConnection, PullGateway};

const HEALTH_PATH: &str = "/healthz";

/// When this server closes a connection.
enum Closing {
    AfterRequest,
    Now,
}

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
            // The set polls a future only when that one is woken. Polling `closed` takes a lock that all connections share.
            let ends = [
                closed.map(|()| Closing::AfterRequest).left_future(),
                watched.stopped().map(|()| Closing::Now).right_future(),
            ];
            let mut ends = FuturesUnordered::from_iter(ends);
            loop {
                tokio::select! {
                    biased;
                    _ended = &mut connection => break,
                    Some(end) = ends.next() => match end {
                        Closing::AfterRequest => connection.as_mut().graceful_shutdown(),
                        Closing::Now => break,
                    },
                }
            }
            drop(open);
        });
    }
    drop(listener);
    pending().await
}
