//! Validates the addresses in control plane messages, so that a bad address is reported immediately. The host is
//! checked again on connecting, because a name may resolve differently by then. The port cannot change, so it is
//! checked only here.

use axum::http::Uri;
use tenure_document::host::Host;
use tenure_net::reach::Reach;

use crate::builder::{Environment, TransferBuilder};

impl<E: Environment> TransferBuilder<'_, E> {
    /// Checks that the data plane may connect to `url`. The error names `field`, and reveals only the URL's host or
    /// port.
    pub(crate) async fn check_address(&self, field: &str, url: &str) -> Result<(), String> {
        let uri: Uri = url.parse().unwrap_or_default();
        let (Some(host), Some(scheme @ ("http" | "https"))) = (uri.host(), uri.scheme_str()) else {
            return Err(format!("{field} must be a URL that starts with https:// or http://"));
        };
        let (is_encrypted, reach) = (scheme == "https", Reach::public_and(&self.config.reach));
        let port = uri.port_u16().unwrap_or(if is_encrypted { 443 } else { 80 });
        // HTTPS on port 443 is always allowed, because nearly every receiver uses it. If the cluster's own API is on
        // that port, it is still protected by its API token.
        if !(is_encrypted && port == 443) && self.is_cluster_port(port) {
            return Err(format!(
                "{field}: port {port} is not allowed, because this cluster uses it for its own API, peer or \
                 signaling traffic"
            ));
        }
        let Some(found) = self.environment.resolve(host).await else { return Ok(()) };
        let found = found.into_iter().map(|address| (address, port).into()).collect();
        if reach.select(&Host::at(host, port), found, is_encrypted).is_ok() {
            return Ok(());
        }
        Err(format!(
            "{field}: {host} is not allowed; use https with a public address, or an address in a network listed \
             in dps.reach"
        ))
    }

    /// Checks that an asset may have the data plane's own credentials sent to `url`.
    pub(crate) fn check_trusted(&self, field: &str, url: &str) -> Result<(), String> {
        let host = Host::of_url(url);
        // A connection without TLS can go only to the networks in `dps.reach`.
        let is_in_reach =
            url.starts_with("http://") || Reach::public_and(&self.config.reach).allows_unresolved(&host, false);
        if is_in_reach
            || self.config.trusted_hosts.iter().any(|it| it.includes(&host))
            || self.environment.assumes_trust(&host)
        {
            return Ok(());
        }
        Err(format!(
            "{field}: {} would receive this data plane's own credentials; add the host to dps.trusted-hosts, or give \
             the asset credentials of its own",
            host.name()
        ))
    }

    fn is_cluster_port(&self, port: u16) -> bool {
        self.environment.is_node_port(port) || self.config.listen.is_some_and(|listen| listen.port() == port)
    }
}
