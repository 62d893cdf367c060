//! The settings that the API is started with.

use std::{sync::Arc, time::Duration};

use tenure_config::Config;
use tenure_connector::outlets::Outlets;
use tenure_identity::Identity;
use tenure_node::metric_labels::MetricLabels;
use tenure_sources::ingest::Inlets;
use tokio::sync::watch;

use crate::{
    archives::Archives, parcels::ParcelInbox, readiness::NodeHealth, store_view::StoreView, views::DirectorsView,
};

/// The settings and shared handles that the API is started with.
#[derive(Clone, Debug)]
pub struct ApiSettings {
    /// Maximum time that suspend, terminate and delete wait for the flow to stop: twice the session TTL.
    pub stop_timeout: Duration,
    /// Whether the API is bound to a loopback address, where it serves plain HTTP.
    pub loopback_only: bool,
    /// Whether `--insecure` is set, so that a request over plain HTTP needs no API token.
    pub insecure: bool,
    /// The identity derived from the cluster secret, if there is one. Callers must present an API token signed with
    /// that secret.
    pub identity: Option<Arc<Identity>>,
    /// The records that decide which requests are accepted. `None` for a director, which has no store.
    pub store_view: Option<StoreView>,
    /// The directors to which this node sends its advertisements.
    pub directors: watch::Sender<DirectorsView>,
    /// The flows with an `ingest` source that run on this node.
    pub inlets: Inlets,
    /// The flows with a `serve` sink that run on this node.
    pub outlets: Outlets,
    /// The viewers of live records on this node.
    pub tails: tenure_node::tails::Tails,
    /// This node's access to the gaps and rejected records in the flows' databases.
    pub archives: Archives,
    /// Tests the rows of catalogs.
    pub trials: crate::trial_runner::Trials,
    /// Accepts the backlogs that other nodes pass to this node.
    pub parcels: ParcelInbox,
    /// This node's health. The readiness check uses it together with the state of the node's session.
    pub health: NodeHealth,
    /// The flow labels that metrics are grouped by, if any.
    pub metric_labels: Option<MetricLabels>,
}

impl ApiSettings {
    /// Creates the settings for a node or a director, with handles that nothing else shares yet.
    pub fn new(config: &Config, identity: Option<Arc<Identity>>) -> ApiSettings {
        ApiSettings {
            stop_timeout: config.timing.ttl * 2,
            loopback_only: config.api_is_loopback(),
            insecure: config.insecure,
            identity,
            store_view: Some(StoreView::default()),
            directors: Default::default(),
            inlets: Default::default(),
            outlets: Default::default(),
            tails: Default::default(),
            archives: Default::default(),
            trials: Default::default(),
            parcels: Default::default(),
            health: Default::default(),
            metric_labels: config.metric_labels.clone(),
        }
    }

    /// Whether the API needs no token and relies on its loopback address. It then serves only requests whose `Host` is
    /// a loopback host, so that a web page cannot reach it through DNS rebinding.
    pub fn trusts_loopback(&self) -> bool {
        self.loopback_only && (self.identity.is_none() || self.insecure)
    }
}
