//! Addresses out of messages, judged so that a control plane hears of a wrong one at once. The code that dials judges the host
//! again, since a name may come to mean something else; a port cannot.

use std::time::Duration;

use axum::http::Uri;
use tenure_connect::reach::Reach;
use tokio::{net::lookup_host, time::timeout};

use super::calls::DataPlane;

/// A name that is not found by then is judged when it is dialed.
const RESOLVE_WITHIN: Duration = Duration::from_secs(1);

impl DataPlane {
    /// The complaint names `field`, and nothing of the URL but its host.
    pub(super) async fn judge(&self, field: &str, url: &str) -> Result<(), String> {
        let uri: Uri = url.parse().unwrap_or_default();
        let (Some(host), Some(scheme @ ("http" | "https"))) = (uri.host(), uri.scheme_str()) else {
            return Err(format!("{field} is no URL that starts with https:// or http://"));
        };
        let (is_encrypted, reach) = (scheme == "https", Reach::public_and(&self.config.reach));
        let port = uri.port_u16().unwrap_or(if is_encrypted { 443 } else { 80 });
        // An API on 443 takes a token, and nearly every receiver has that port.
        if !(is_encrypted && port == 443) && self.is_own(port) {
            return Err(format!("{field}: {port} is a port of this cluster's own API, peers or signaling"));
        }
        let Ok(Ok(mut found)) = timeout(RESOLVE_WITHIN, lookup_host(format!("{host}:{port}"))).await else {
            return Ok(());
        };
        if found.any(|address| reach.allows(address.ip(), is_encrypted)) {
            return Ok(());
        }
        Err(format!("{field}: {host} is out of reach; it takes https and a public address, or a network of dps.reach"))
    }

    fn is_own(&self, port: u16) -> bool {
        let (known, end) = (self.backend.read_model().snapshot(), format!(":{port}"));
        let mut addresses =
            known.records().nodes.values().flat_map(|node| node.value.peer.iter().chain([&node.value.api]));
        addresses.any(|address| address.ends_with(&end))
            || self.config.listen.is_some_and(|listen| listen.port() == port)
    }
}
