//! Data Plane Signaling: the endpoint for control planes of dataspaces, and the one for other participants' data.
//!
//! A control plane takes every answer but 2xx as final, and repeats only what got none. So where another API would say
//! 503, this one closes the connection.

mod address;
pub mod callback;
mod calls;
mod message;

use std::{future::pending, io, net::SocketAddr, sync::Arc};

use axum::{Router, body::Body, http::StatusCode, middleware, response::IntoResponse, serve::Listener as _};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use self::calls::DataPlane;
use super::{
    backend::{ApiSettings, TransferBackend},
    guard, health, ingest,
    listener::Listener,
    problem::Problem,
};
use crate::config::DpsConfig;

/// The listeners that are configured.
pub struct DataPlanePorts {
    signals: Option<TcpListener>,
    data: Option<TcpListener>,
}

impl DataPlanePorts {
    /// Takes the ports. Callers wait there until the node is in its cluster.
    ///
    /// # Errors
    /// Which one cannot be had.
    pub async fn bind(config: &DpsConfig) -> Result<DataPlanePorts, String> {
        let bind = async |setting: &str, address: Option<SocketAddr>| match address {
            Some(address) => TcpListener::bind(address)
                .await
                .map(Some)
                .map_err(|error| format!("dps.{setting}: cannot listen on {address}: {error}")),
            None => Ok(None),
        };
        Ok(DataPlanePorts { signals: bind("listen", config.listen).await?, data: bind("data", config.data).await? })
    }

    /// Answers for as long as the process lives.
    pub async fn serve(self, backend: Arc<dyn TransferBackend>, config: DpsConfig, mut settings: ApiSettings) {
        let data = ingest::public(backend.clone(), &settings);
        settings.identity = settings.identity.filter(|_| config.is_encrypted);
        // Without the secret in its path, any web page could have a browser call it.
        let pages = middleware::from_fn_with_state(config.path.is_none(), guard::who_asks);
        let plane = Arc::new(DataPlane { backend, config, stop_within: settings.stop_within });
        let signals = Router::new().fallback(calls::answer).layer(pages).with_state(plane);
        tokio::select! {
            () = listen(self.signals, signals, &settings, |status| !status.is_server_error()) => (),
            () = listen(self.data, data, &settings, |_| true) => (),
        }
    }
}

/// `axum::serve` cannot close a connection without an answer.
async fn listen(port: Option<TcpListener>, router: Router, settings: &ApiSettings, is_said: fn(StatusCode) -> bool) {
    let Some(port) = port else { return pending().await };
    let Ok(mut listener) = Listener::on(port, settings.stop_within, settings.identity.clone()) else { return };
    let router = router.route("/healthz", axum::routing::get(health::alive));
    let plain = Router::new().fallback(async || {
        Problem::new(StatusCode::BAD_REQUEST, "https_required", "call it as https://").into_response()
    });
    loop {
        let (stream, way) = listener.accept().await;
        let router = if way.protected || settings.identity.is_none() { &router } else { &plain }.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let answer = router.clone().oneshot(request.map(Body::new));
            async move { answer.await.ok().filter(|it| is_said(it.status())).ok_or_else(|| io::Error::other("no answer")) }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}
