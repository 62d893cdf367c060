//! What is needed to turn a request into a transfer. A server and `tenure dps check` apply the same rules, and differ
//! only in their [`Environment`].

use std::{net::IpAddr, time::Duration};

use tenure_config::DpsConfig;
use tenure_document::flow::spec::Secret;
use tenure_document::host::Host;
use tenure_net::signatures::SigningKey;
use tokio::{net::lookup_host, time::timeout};

/// Timeout for resolving a host name. After a timeout, the host is checked only when the data plane connects to it.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Validates requests and addresses, and builds the flows of transfers.
pub(crate) struct TransferBuilder<'a, E> {
    pub(crate) config: &'a DpsConfig,
    pub(crate) environment: &'a E,
}

/// The facts about the cluster and the machine that decide whether a request is accepted.
pub(crate) trait Environment: Sync {
    /// Whether a node uses this port for its API or for its peers.
    fn is_node_port(&self, port: u16) -> bool;

    /// Whether a host counts as trusted because the settings are unknown.
    fn assumes_trust(&self, _host: &Host) -> bool {
        false
    }

    /// Returns the addresses of a host, or `None` if they are unknown.
    fn resolve(&self, host: &str) -> impl Future<Output = Option<Vec<IpAddr>>> + Send;

    /// Returns a reference to the secret that an asset names, or the reason why that secret cannot be used.
    fn secret(&self, name: &str, kind: SecretKind) -> impl Future<Output = Result<Secret, String>> + Send;
}

/// What the file of a secret must contain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SecretKind {
    Text,
    PrivateKey,
}

/// Resolves a host on this machine. An IPv6 address may be in brackets.
pub(crate) async fn look_up(host: &str) -> Option<Vec<IpAddr>> {
    let found = timeout(RESOLVE_TIMEOUT, lookup_host(format!("{host}:0"))).await.ok()?.ok()?;
    Some(found.map(|address| address.ip()).collect())
}

/// Returns a reference to a file in `dps.secrets.dir`, and checks that this machine can use the file.
pub(crate) async fn secret_file(config: &DpsConfig, name: &str, kind: SecretKind) -> Result<Secret, String> {
    let fix = || format!("set dps.secrets.dir to a directory that has the secret {name:?} as a file");
    let secret = Secret::File(config.secrets.as_ref().ok_or_else(fix)?.dir.join(name).to_string_lossy().into_owned());
    let value = tenure_system::secret::resolve_async(&secret).await.map_err(|reason| reason.detail)?;
    if kind == SecretKind::PrivateKey {
        SigningKey::parse(&value)?;
    }
    Ok(secret)
}
