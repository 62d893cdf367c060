//! Data Plane Signaling: one endpoint for dataspace control planes, and one for data from other participants.
//!
//! A control plane treats any response other than 2xx as final, and retries only requests that got no response. On a
//! temporary failure, the signaling endpoint therefore closes the connection instead of returning 503.

mod address;
mod asset;
mod auth;
mod builder;
mod built_in;
pub mod callback;
mod calls;
pub mod check;
mod client;
mod control_planes;
mod create;
mod data_address;
mod did;
mod gateway;
mod jwt;
mod legacy;
mod message;
mod notification;
mod own_endpoint;
mod own_key;
mod plane;
mod problems;
pub mod register;
mod registration_routes;
mod renewable;
pub mod renewer;
mod tokens;

use std::{future::pending, io, net::SocketAddr, sync::Arc};

use axum::{Router, body::Body, http::StatusCode, middleware, response::IntoResponse, serve::Listener as _};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tenure_api::{
    ApiSettings, data_routes, gateway_usage::UsageSender, guard, health, listener::ApiListener, problem::Problem,
};
use tenure_config::DpsConfig;
use tenure_node::backend::TransferBackend;
use tenure_system::access::FlowAccess;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

pub use self::control_planes::ControlPlanes;
use self::{auth::Authenticator, gateway::PullGateway, own_key::OwnKey, plane::DataPlane};

/// The configured listeners of the data plane.
pub struct DataPlanePorts {
    signals: Option<TcpListener>,
    data: Option<TcpListener>,
}

impl DataPlanePorts {
    /// Binds the ports. Connections wait in the backlog until the node has joined its cluster.
    ///
    /// # Errors
    /// Returns a message that names the address that could not be bound, or the secret that could not be read.
    pub async fn bind(config: &DpsConfig) -> Result<DataPlanePorts, String> {
        config.check_secrets()?;
        OwnKey::load(&config.tokens).await?;
        let bind = async |setting: &str, address: Option<SocketAddr>| match address {
            Some(address) => TcpListener::bind(address)
                .await
                .map(Some)
                .map_err(|error| format!("{setting}: cannot listen on {address}: {error}")),
            None => Ok(None),
        };
        Ok(DataPlanePorts {
            signals: bind("dps.listen", config.listen).await?,
            data: bind(config.data_setting, config.data).await?,
        })
    }

    /// Serves requests until the process exits. `access` restricts the files that the gateway reads for a flow.
    pub async fn serve(
        self,
        backend: Arc<dyn TransferBackend>,
        control_planes: Arc<ControlPlanes>,
        mut settings: ApiSettings,
        access: FlowAccess,
    ) {
        let config = control_planes.config.clone();
        let data = data_routes::public(backend.clone(), &settings);
        let gateway = Arc::new(PullGateway::new(backend.clone(), config.clone(), access));
        let usage = UsageSender::new(backend.clone(), &settings);
        settings.identity = settings.identity.filter(|_| config.is_encrypted);
        // Unless requests need a secret path or credentials, accept only requests to a loopback host name. This stops
        // a web page from calling the endpoint through DNS rebinding.
        let is_open = config.path.is_none() && config.incoming.is_none();
        let pages = middleware::from_fn_with_state(is_open, guard::check_origin);
        let plane = Arc::new(DataPlane { backend, config, stop_timeout: settings.stop_timeout, control_planes });
        let credentials = middleware::from_fn_with_state(Arc::new(Authenticator::new(Arc::clone(&plane))), auth::admit);
        let signals = Router::new().fallback(calls::reply).layer(credentials).layer(pages).with_state(plane);
        tokio::select! {
            () = listen(self.signals, signals, None, &settings, |status| !status.is_server_error()) => (),
            () = listen(self.data, data, Some(Arc::clone(&gateway)), &settings, |_| true) => (),
            () = gateway.report_usage(usage) => (),
        }
    }
}

/// Serves `gateway` and `router` on `port`. This does not use `axum::serve`, which cannot close a connection without
/// sending a response.
async fn listen(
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
    let router = router.route("/healthz", axum::routing::get(health::alive));
    let plain = Router::new().fallback(async || {
        Problem::new(StatusCode::BAD_REQUEST, "https_required", "this endpoint requires HTTPS; use an https:// URL")
            .into_response()
    });
    loop {
        let (stream, way) = listener.accept().await;
        let is_allowed = way.protected || settings.identity.is_none();
        let (router, gateway) = if is_allowed { (router.clone(), gateway.clone()) } else { (plain.clone(), None) };
        let service = service_fn(move |request: Request<Incoming>| {
            let handler = gateway.as_ref().filter(|gateway| gateway.has_path(request.uri().path())).cloned();
            let handler = handler.ok_or_else(|| router.clone());
            async move {
                let response = match handler {
                    Ok(gateway) => Some(gateway.respond(request).await),
                    Err(router) => router.oneshot(request.map(Body::new)).await.ok(),
                };
                response
                    .filter(|it| should_respond(it.status()))
                    .ok_or_else(|| io::Error::other("closing the connection without a response"))
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}
