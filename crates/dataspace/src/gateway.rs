//! The pull gateway. It answers below one fixed path, finds the transfer by the request's token, and fetches from the
//! asset's server. Every server does this by itself, without the flow's holder.

mod fetch;
mod pass;
mod places;
mod refresh;
mod response;
mod served;
mod target;

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderValue, StatusCode, header::WWW_AUTHENTICATE},
    response::{IntoResponse as _, Response},
};
use hyper::{Request, body::Incoming};
use tenure_api::{
    gateway_usage::UsageSender,
    ingest::{flow_token, wrong_token},
    problem::Problem,
    serve::require_http_1_1,
};
use tenure_config::DpsConfig;
use tenure_control::transfer::gateway::GatewayDenial;
use tenure_document::id::FlowId;
use tenure_net::{http::HttpClient, oauth2::TokenClient};
use tenure_node::backend::TransferBackend;
use tenure_system::access::FlowAccess;
use tokio::time::{Instant, sleep};

pub(crate) use self::{pass::ConsumerConnection, refresh::REFRESH_PATH};
use self::{
    pass::{CLUSTER_TIMEOUT, Pass},
    places::Places,
    served::{ServedTransfer, ServedTransfers},
};
use crate::{client::BoundedClient, tokens};

/// Maximum time to wait before reporting that a transfer is unknown or suspended. A consumer may arrive just before this
/// server learns that the transfer was created or resumed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the flows' holders learn what the gateway has served.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The gateway of one server.
pub(crate) struct PullGateway {
    backend: Arc<dyn TransferBackend>,
    config: DpsConfig,
    access: FlowAccess,
    http: HttpClient,
    logins: TokenClient,
    /// The client for the DID documents of consumers.
    documents: BoundedClient,
    transfers: ServedTransfers,
    places: Places,
}

impl PullGateway {
    pub(crate) fn new(backend: Arc<dyn TransferBackend>, config: DpsConfig, access: FlowAccess) -> PullGateway {
        let (http, documents) = (HttpClient::default(), BoundedClient::for_messages(&config));
        let (logins, transfers) = (TokenClient::new(http.clone()), ServedTransfers::default());
        PullGateway { backend, config, access, http, logins, documents, transfers, places: Places::new() }
    }

    /// Whether the gateway answers requests for this path.
    pub(crate) fn has_path(&self, path: &str) -> bool {
        path == REFRESH_PATH || self.below(path).is_some()
    }

    /// Returns what follows the gateway's own path in `path`. That is empty, or starts with a slash.
    fn below<'p>(&self, path: &'p str) -> Option<&'p str> {
        path.strip_prefix(&self.config.gateway_path).filter(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    pub(crate) async fn respond(&self, request: Request<Incoming>, connection: &ConsumerConnection) -> Response {
        if request.uri().path() == REFRESH_PATH {
            return Box::pin(self.refresh(request.map(Body::new))).await;
        }
        self.forward(request, connection).await.unwrap_or_else(|problem| {
            let mut response = problem.into_response();
            if response.status() == StatusCode::UNAUTHORIZED {
                response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            }
            response
        })
    }

    async fn forward(&self, request: Request<Incoming>, connection: &ConsumerConnection) -> Result<Response, Problem> {
        require_http_1_1(request.version())?;
        let token = flow_token(request.headers())?;
        let id = tokens::claimed_flow(token).ok_or_else(wrong_token)?;
        let transfer = self.find(&id).await?;
        transfer.authenticate(token)?;
        let pass = Pass::new(Arc::clone(&self.backend), id, transfer.places.take()?, connection);
        self.fetch(&transfer, pass, request).await
    }

    /// Returns a transfer that this server may serve.
    async fn find(&self, id: &FlowId) -> Result<Arc<ServedTransfer>, Problem> {
        let mut began = None;
        loop {
            let denial = match self.backend.admit(id) {
                Ok(flow) => return self.served(id, flow.value).await,
                Err(denial) => denial,
            };
            let timeout = match denial {
                GatewayDenial::Unknown | GatewayDenial::Suspended => CATCH_UP_TIMEOUT,
                GatewayDenial::OutOfTouch => CLUSTER_TIMEOUT,
                GatewayDenial::Ended => Duration::ZERO,
            };
            if began.get_or_insert_with(Instant::now).elapsed() >= timeout {
                return Err(denied(denial));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports to the flows' holders what this server has served, and forgets idle transfers. Never returns.
    pub(crate) async fn report_usage(&self, sender: UsageSender) {
        loop {
            sleep(REPORT_INTERVAL).await;
            sender.send(self.transfers.take_usage(self.backend.me())).await;
        }
    }
}

fn denied(denial: GatewayDenial) -> Problem {
    match denial {
        GatewayDenial::Unknown => wrong_token(),
        GatewayDenial::Suspended => {
            let detail = "the transfer is suspended, and cannot be read until it is resumed";
            Problem::new(StatusCode::FORBIDDEN, "flow_suspended", detail)
        }
        GatewayDenial::Ended => {
            Problem::new(StatusCode::GONE, "flow_ended", "the transfer has ended and cannot be read")
        }
        GatewayDenial::OutOfTouch => Problem::retry_later(
            "cluster_unavailable",
            "this server cannot reach its cluster, so it cannot tell whether the transfer has been stopped",
        ),
    }
}
