//! Answers the questions of a start request without a cluster, and records those that it cannot answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use parking_lot::Mutex;
use tenure_config::LocalDpsConfig;
use tenure_document::flow::spec::Secret;
use tenure_document::host::Host;
use tokio::sync::OnceCell;

use crate::builder::{self, Environment};

/// The host of the destination in the requests that are checked. It is never resolved.
pub(super) const SAMPLE_HOST: &str = "consumer.invalid";

/// The result of resolving a host, which all assets on that host share.
type Resolution = Arc<OnceCell<Option<Vec<IpAddr>>>>;

/// The machine on which the check runs.
#[derive(Default)]
pub(super) struct LocalMachine<'a> {
    settings: Option<&'a LocalDpsConfig>,
    hosts: Mutex<BTreeMap<String, Resolution>>,
    unchecked_secrets: Mutex<BTreeSet<String>>,
    assumed_trusted: Mutex<BTreeSet<String>>,
}

impl<'a> LocalMachine<'a> {
    pub(super) fn new(settings: Option<&'a LocalDpsConfig>) -> LocalMachine<'a> {
        LocalMachine { settings, ..LocalMachine::default() }
    }

    /// Returns the hosts whose addresses were not compared with `dps.reach`.
    pub(super) fn unchecked_hosts(&self) -> Vec<String> {
        let hosts = self.hosts.lock();
        hosts
            .iter()
            .filter(|(_, found)| found.get().is_none_or(Option::is_none))
            .map(|(host, _)| host.clone())
            .collect()
    }

    /// Returns the hosts that were not compared with `dps.trusted-hosts`.
    pub(super) fn assumed_trusted(&self) -> Vec<String> {
        self.assumed_trusted.lock().iter().cloned().collect()
    }

    /// Returns the names of the secrets whose files were not looked for.
    pub(super) fn unchecked_secrets(&self) -> Vec<String> {
        self.unchecked_secrets.lock().iter().cloned().collect()
    }
}

impl Environment for LocalMachine<'_> {
    fn is_node_port(&self, port: u16) -> bool {
        self.settings.is_some_and(|settings| settings.node_ports.contains(&port))
    }

    fn assumes_trust(&self, host: &Host) -> bool {
        self.assumed_trusted.lock().extend(self.settings.is_none().then(|| host.name().to_owned()));
        self.settings.is_none()
    }

    async fn resolve(&self, host: &str) -> Option<Vec<IpAddr>> {
        if host == SAMPLE_HOST {
            return None;
        }
        let resolution = Arc::clone(self.hosts.lock().entry(host.to_owned()).or_default());
        self.settings?;
        resolution.get_or_init(|| builder::look_up(host)).await.clone()
    }

    async fn secret(&self, name: &str, kind: builder::SecretKind) -> Result<Secret, String> {
        if let Some(settings) = self.settings {
            return builder::secret_file(&settings.dps, name, kind).await;
        }
        self.unchecked_secrets.lock().insert(name.to_owned());
        Ok(Secret::File(format!("/{name}")))
    }
}
