//! The HTTP client with which nodes, services and other directors call a director.

use std::{fmt, sync::Arc, time::Duration};

use reqwest::{Client, Method, RequestBuilder, StatusCode, redirect::Policy};
use serde::{Serialize, de::DeserializeOwned};
use tenure_api::problem::Problem;
use tenure_config::Config;
use tenure_document::base_url::BaseUrl;
use tenure_identity::{
    Identity,
    access::{Access, AccessRole, cluster_of},
    authority::client_of,
    http,
    http::{NeighbourClients, root_cause},
};
use tenure_system::error::StartError;

/// Maximum time for a request to a director. A complete table of services can be a few megabytes.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) enum DirectorClient {
    /// The client of a node or director, which signs its own API tokens if it has the cluster secret.
    Member {
        clients: NeighbourClients,
        access: Access,
        /// True if this client may use only HTTPS. This is the case when the client belongs to a director that requires
        /// API tokens. Such a director trusts only peers that present the cluster's certificate.
        needs_tls: bool,
    },
    /// The client of a service, which may have been given an API token.
    Service { http: Client, token: Option<String> },
}

/// Why a request to a director failed.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct DirectorError {
    why: String,
    /// True if the director rejected the request's content or credentials, so that a retry would fail too.
    pub(crate) is_permanent: bool,
}

impl DirectorError {
    fn temporary(why: impl ToString) -> DirectorError {
        DirectorError { why: why.to_string(), is_permanent: false }
    }
}

impl fmt::Display for DirectorError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl DirectorClient {
    pub(crate) fn new(
        config: &Config,
        identity: Option<Arc<Identity>>,
        role: AccessRole,
    ) -> Result<DirectorClient, StartError> {
        let clients =
            NeighbourClients::new(config.name.as_str(), identity).map_err(|error| StartError(error.to_string()))?;
        let access = Access::internal(role, config.name.as_str());
        Ok(DirectorClient::Member { clients, access, needs_tls: role == AccessRole::Director && config.is_protected() })
    }

    /// Creates a service's client. It trusts the system's root certificates, and the cluster that issued `token`.
    pub(crate) fn of_a_service(token: Option<String>) -> Result<DirectorClient, StartError> {
        let builder = match token.as_deref().and_then(cluster_of) {
            Some(cluster) => http::client(client_of(&cluster).map_err(|error| StartError(error.to_string()))?),
            None => http::public(),
        };
        let http = builder.redirect(Policy::none()).build().map_err(|error| StartError(error.to_string()))?;
        Ok(DirectorClient::Service { http, token })
    }

    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        director: &BaseUrl,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, DirectorError> {
        let request = self.request(method, director, path)?.json(body).timeout(REQUEST_TIMEOUT);
        let response = request.send().await.map_err(|error| match root_cause(&error) {
            why if http::is_invalid_certificate(&error) => {
                DirectorError::temporary(format!("{why}; {}", self.certificate_remedy()))
            }
            why => DirectorError::temporary(why),
        })?;
        let status = response.status();
        if status.is_success() {
            return response.json().await.map_err(|error| DirectorError::temporary(root_cause(&error)));
        }
        let Ok(problem) = response.json::<Problem>().await else {
            return Err(DirectorError::temporary(format!("the director responded with {status}")));
        };
        Err(DirectorError {
            why: problem.hint.iter().fold(problem.detail.clone(), |why, hint| format!("{why}; {hint}")),
            is_permanent: status.is_client_error()
                && ![StatusCode::CONFLICT, StatusCode::REQUEST_TIMEOUT].contains(&status),
        })
    }

    fn request(&self, method: Method, director: &BaseUrl, path: &str) -> Result<RequestBuilder, DirectorError> {
        let is_https = director.as_str().starts_with("https:");
        match self {
            DirectorClient::Member { needs_tls: true, .. } if !is_https => Err(DirectorError::temporary(
                "a director that has a cluster secret can only call other directors at https:// URLs",
            )),
            DirectorClient::Member { clients, access, .. } => {
                clients.call(method, director.as_str(), path, Some(access)).map_err(DirectorError::temporary)
            }
            DirectorClient::Service { http, token } => {
                let request = http.request(method, format!("{director}{path}"));
                Ok(token
                    .iter()
                    .filter(|_| http::may_carry_token(director.as_str()))
                    .fold(request, RequestBuilder::bearer_auth))
            }
        }
    }

    fn certificate_remedy(&self) -> &'static str {
        match self {
            DirectorClient::Member { .. } => "check that both processes have the same TENURE_SECRET",
            DirectorClient::Service { .. } => {
                "set TENURE_TOKEN to a token that `tenure token NAME --serves PATH` has created with the directors' secret"
            }
        }
    }
}
