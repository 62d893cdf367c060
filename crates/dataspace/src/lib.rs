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
mod listener;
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
mod s3_address;
mod tokens;

use std::{net::SocketAddr, sync::Arc};

use axum::{Router, middleware};
use tenure_api::{ApiSettings, data_routes, gateway_usage::UsageSender, guard};
use tenure_config::DpsConfig;
use tenure_node::backend::TransferBackend;
use tenure_system::{access::FlowAccess, error::StartError};
use tokio::net::TcpListener;

pub use self::control_planes::ControlPlanes;
use self::{auth::Authenticator, gateway::PullGateway, listener::listen, own_key::OwnKey, plane::DataPlane};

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
    pub async fn bind(config: &DpsConfig) -> Result<DataPlanePorts, StartError> {
        config.check_secrets()?;
        OwnKey::load(&config.tokens).await.map_err(StartError)?;
        let bind = async |setting: &str, address: Option<SocketAddr>| match address {
            Some(address) => TcpListener::bind(address)
                .await
                .map(Some)
                .map_err(|error| StartError(format!("{setting}: cannot listen on {address}: {error}"))),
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
