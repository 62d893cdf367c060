//! The rules for following a redirect, which keep credentials and private networks away from other servers.

use std::net::IpAddr;

use hyper::{Method, Response, StatusCode, Uri, header::LOCATION};
use url::Url;

use crate::{http::Route, reach::Reach, tls::Files};

/// Maximum number of redirects that one request follows.
pub const MAX_REDIRECTS: usize = 5;

/// Returns the URL to which a response to a request for `from` redirects, if it is a redirect with a valid `Location`.
pub fn target<B>(from: &Uri, response: &Response<B>) -> Option<Uri> {
    let location = String::from_utf8_lossy(response.headers().get(LOCATION)?.as_bytes());
    resolve(from, response.status().as_u16(), &location)?.as_str().parse().ok()
}

/// Like [`target`], for the response to a WebSocket handshake. Proxies often redirect to an `http` or `https` URL.
pub fn websocket_target(from: &Uri, status: u16, location: &str) -> Option<Uri> {
    let mut url = resolve(from, status, location)?;
    let scheme = match url.scheme() {
        "ws" | "http" => "ws",
        "wss" | "https" => "wss",
        _ => return None,
    };
    url.set_scheme(scheme).ok()?;
    url.as_str().parse().ok()
}

fn resolve(from: &Uri, status: u16, location: &str) -> Option<Url> {
    let is_redirect = matches!(status, 301..=303 | 307 | 308);
    is_redirect.then(|| Url::parse(&from.to_string()).ok()?.join(location).ok())?
}

/// Whether a redirect leads from https or wss to a scheme without TLS. Such a redirect must not be followed.
pub fn is_downgrade(from: &Uri, to: &Uri) -> bool {
    is_encrypted(from) && !is_encrypted(to)
}

/// Whether both URLs have the same host and port. The default ports of http and https count as the same.
///
/// Once a request has left its own server, it must carry neither its headers nor its body, even if it returns there.
pub fn is_same_server(from: &Uri, to: &Uri) -> bool {
    let port = |uri: &Uri| uri.port_u16().unwrap_or(if is_encrypted(uri) { 443 } else { 80 });
    let is_same_host = from.host().zip(to.host()).is_some_and(|(from, to)| from.eq_ignore_ascii_case(to));
    is_same_host && (port(from) == port(to) || from.port().is_none() && to.port().is_none())
}

/// Whether a redirect turns the request into a GET without a body.
pub fn changes_to_get(status: StatusCode, method: &Method) -> bool {
    match status {
        StatusCode::SEE_OTHER => method != Method::HEAD,
        StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND => method == Method::POST,
        _ => false,
    }
}

/// Returns the route for a request that has left its own server. `own` is the route of the first request, and
/// `redirected_by` is the server that sent the latest redirect. The new route has no client certificate.
pub fn route_to_other_server(own: &Route, redirected_by: Option<IpAddr>) -> Route {
    let reach = own.reach.after_redirect(redirected_by);
    let files = Files { ca: own.files.ca.clone(), ..Files::default() };
    Route { reach, files, proxy: own.proxy.clone(), is_bulk: own.is_bulk }
}

/// A request whose response may name the next server. That server is subject to the same rules as after a redirect.
#[derive(Debug)]
pub struct Referrer {
    /// The request's URL.
    pub uri: Uri,
    /// The address of the server that responded, if it is known.
    pub server: Option<IpAddr>,
    /// The addresses that the request was allowed to reach.
    pub reach: Reach,
}

impl Referrer {
    /// Returns the addresses that a request to `to` may reach, or `None` if that request would give up TLS.
    pub fn reach_of(&self, to: &Uri) -> Option<Reach> {
        (!is_downgrade(&self.uri, to)).then(|| match is_same_server(&self.uri, to) {
            true => self.reach.clone(),
            false => self.reach.after_redirect(self.server),
        })
    }
}

fn is_encrypted(uri: &Uri) -> bool {
    matches!(uri.scheme_str(), Some("https" | "wss"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_server_can_name_neither_a_private_address_nor_one_without_tls() {
        let (uri, server) = (Uri::from_static("https://api.example/ticket"), "11.0.0.1".parse().ok());
        let referrer = Referrer { uri, server, reach: Reach::anywhere() };
        let allows = |to: &'static str, address: &str| {
            let host = tenure_document::host::Host::at(address, 443);
            referrer.reach_of(&Uri::from_static(to)).map(|reach| reach.allows_unresolved(&host, true))
        };
        assert_eq!(allows("wss://eu.example/", "11.0.0.2"), Some(true));
        assert_eq!(allows("wss://eu.example/", "10.0.0.2"), Some(false));
        assert_eq!(allows("ws://api.example/", "11.0.0.1"), None);
    }
}
