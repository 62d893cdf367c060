//! The HTTP client with which nodes and other directors call a director.

use std::{sync::Arc, time::Duration};

use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};
use tenure_core::director::BaseUrl;

use crate::{
    api::problem::Problem,
    config::Config,
    identity::{
        Identity,
        access::{Access, AccessRole},
        http::{NeighbourClients, root_cause},
    },
    runtime::error::StartError,
};

/// Maximum time for a request to a director. A complete table of services can be a few megabytes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct DirectorClient {
    clients: NeighbourClients,
    access: Access,
    /// True if this client may use only HTTPS. This is the case when the client belongs to a director that requires API
    /// tokens. Such a director trusts only peers that present the cluster's certificate.
    needs_tls: bool,
}

impl DirectorClient {
    pub(super) fn new(
        config: &Config,
        identity: Option<Arc<Identity>>,
        role: AccessRole,
    ) -> Result<DirectorClient, StartError> {
        let clients =
            NeighbourClients::new(config.name.as_str(), identity).map_err(|error| StartError(error.to_string()))?;
        let access = Access { role, name: config.name.as_str().replace('.', "-"), until: String::new() };
        Ok(DirectorClient { clients, access, needs_tls: role == AccessRole::Director && config.is_protected() })
    }

    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        director: &BaseUrl,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, String> {
        if self.needs_tls && !director.as_str().starts_with("https:") {
            return Err(
                "a director that has a cluster secret can only call other directors at https:// URLs".to_owned()
            );
        }
        let call = self
            .clients
            .call(method, director.as_str(), path, Some(&self.access))
            .map_err(|error| error.to_string())?;
        let response =
            call.json(body).timeout(REQUEST_TIMEOUT).send().await.map_err(|error| match root_cause(&error) {
                why if why.starts_with("invalid peer certificate") => {
                    format!("{why}; check that both processes have the same TENURE_SECRET")
                }
                why => why,
            })?;
        match response.status() {
            status if status.is_success() => response.json().await.map_err(|error| root_cause(&error)),
            status => Err(response
                .json()
                .await
                .map_or_else(|_| format!("the director responded with {status}"), |it: Problem| it.detail.clone())),
        }
    }
}
