//! Passes on to the holders of pull transfers what a server's gateway has served, so that each flow's status and metrics
//! show it. A report that is lost is not repeated, because nothing but the status depends on it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{Method, StatusCode},
};
use futures_util::future::join_all;
pub use tenure_connector::outlets::GatewayUsage;
use tenure_connector::outlets::Outlets;
use tenure_node::backend::Backend;
use tokio::time::timeout;
use tracing::debug;

use crate::{
    ApiSettings,
    ingest::{Endpoint, Holder},
    internal_paths::USAGE_PATH,
};

/// Timeout for one request. It limits how long a frozen holder delays the next reports.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of flows in one request, which keeps its body below the API's limit.
const MAX_FLOWS_PER_REQUEST: usize = 1000;

/// Sends a gateway's reports.
pub struct UsageSender(Endpoint);

impl UsageSender {
    /// Creates the sender of the server that `backend` belongs to.
    pub fn new(backend: Arc<dyn Backend>, settings: &ApiSettings) -> UsageSender {
        UsageSender(Endpoint::new(backend, settings))
    }

    /// Sends each report to the holder of its flow, if the flow has one.
    pub async fn send(&self, reports: Vec<GatewayUsage>) {
        let (backend, mut by_node) = (&self.0.backend, BTreeMap::<String, Vec<GatewayUsage>>::new());
        for usage in reports {
            let known = backend.read_model().snapshot();
            let holder = known.flow(backend.now(), &usage.flow).and_then(|flow| self.0.holder_of(&flow));
            drop(known);
            match holder {
                Some(Holder::Here) => self.0.settings.outlets.note(usage),
                Some(Holder::At(api)) => by_node.entry(api).or_default().push(usage),
                None => (),
            }
        }
        let requests = by_node.iter().flat_map(|(api, all)| all.chunks(MAX_FLOWS_PER_REQUEST).map(move |it| (api, it)));
        join_all(Vec::from_iter(requests.map(|(api, reports)| timeout(SEND_TIMEOUT, self.post(api, reports))))).await;
    }

    async fn post(&self, api: &str, reports: &[GatewayUsage]) {
        let Some(neighbours) = self.0.neighbours() else { return };
        for url in neighbours.urls(api) {
            let Ok(call) = neighbours.call(Method::POST, &url, USAGE_PATH, None) else { continue };
            match call.json(reports).send().await {
                Ok(_) => return,
                Err(error) => debug!(api, %error, "cannot report the use of pull transfers to their holder"),
            }
        }
    }
}

pub(crate) async fn receive(State(outlets): State<Outlets>, Json(reports): Json<Vec<GatewayUsage>>) -> StatusCode {
    reports.into_iter().for_each(|usage| outlets.note(usage));
    StatusCode::NO_CONTENT
}
