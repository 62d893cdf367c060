//! HTTP clients with the TLS settings that a cluster needs.

use std::{
    error::Error,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, Url, redirect::Policy};
use rustls::ClientConfig;
use tenure_aws::{Environment, Provider};

use crate::{
    DerivedKeys, Identity, access,
    access::{Access, AccessRole},
    authority,
    derive::IdentityError,
};

/// Maximum time to connect to another node before it is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a client builder that uses the TLS configuration `tls` and no proxy.
pub fn client(tls: ClientConfig) -> ClientBuilder {
    Client::builder().no_proxy().tls_backend_preconfigured(tls)
}

/// Returns a client builder for plain HTTP.
pub fn plain() -> ClientBuilder {
    client(authority::client_without_roots())
}

/// Returns a client builder that trusts the system's root certificates.
pub fn public() -> ClientBuilder {
    client(authority::client_with_system_roots())
}

/// Returns this process's AWS credential provider and HTTP client. They are set up lazily, so an invalid proxy or CA
/// bundle is reported on the first request.
pub fn aws(connect_timeout: Duration) -> Provider {
    Provider::configured(Environment::of_this_process(), connect_timeout)
}

/// Returns the root cause of a failed request, without the errors that wrap it.
pub fn root_cause(error: &reqwest::Error) -> String {
    let mut why: &dyn Error = error;
    while let Some(deeper) = why.source() {
        why = deeper;
    }
    why.to_string()
}

/// Whether a request failed because the server's certificate was not accepted.
pub fn is_invalid_certificate(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    if let Some(wrapped) = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        return is_invalid_certificate(wrapped);
    }
    matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
        || error.source().is_some_and(is_invalid_certificate)
}

/// Returns whether a request to `url` may carry an API token, because it is encrypted or stays on this machine.
pub fn may_carry_token(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| url.scheme() == "https" || url.host_str().is_some_and(is_loopback))
}

/// Returns whether the host of a URL, without its port, is this machine's loopback interface.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the URL schemes to try for the node API at `addr` (`host:port`), in order of preference. A loopback address
/// uses plain HTTP.
///
/// While a cluster is switching to a shared secret, both HTTPS and HTTP are tried. A node that has the secret may
/// already require TLS, but a node without it only accepts HTTP.
pub fn schemes(identity: Option<&Identity>, addr: &str) -> &'static [&'static str] {
    let is_here = addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback());
    match identity.filter(|_| !is_here) {
        None => &["http"],
        Some(identity) if identity.is_open() => &["https", "http"],
        Some(_) => &["https"],
    }
}

/// HTTP clients for the APIs of the cluster's other nodes.
#[derive(Debug)]
pub struct NeighbourClients {
    node: String,
    identity: Option<Arc<Identity>>,
    /// The cached TLS client and the keys that it was built from. The client is rebuilt when the cluster secret
    /// changes.
    client: Mutex<Option<(Arc<DerivedKeys>, Client)>>,
    plain: Client,
}

impl NeighbourClients {
    /// Creates the clients for the node named `node`.
    ///
    /// # Errors
    /// Fails only if the HTTP client cannot be built, which is not expected.
    pub fn new(node: &str, identity: Option<Arc<Identity>>) -> Result<NeighbourClients, IdentityError> {
        let plain = plain().connect_timeout(CONNECT_TIMEOUT).redirect(Policy::none()).build()?;
        Ok(NeighbourClients { node: node.to_owned(), identity, client: Mutex::default(), plain })
    }

    /// Returns the base URLs to try for the API at `addr` (`host:port`), in order of preference.
    pub fn urls(&self, addr: &str) -> impl Iterator<Item = String> {
        schemes(self.identity.as_deref(), addr).iter().map(move |scheme| format!("{scheme}://{addr}"))
    }

    /// Builds a request to the node whose base URL is `server`. Over HTTPS and on loopback, it is authenticated as
    /// `caller`, or as this node if `caller` is `None`.
    ///
    /// # Errors
    /// Fails only if the token or the TLS client cannot be created, which is not expected.
    pub fn call(
        &self,
        method: Method,
        server: &str,
        path: &str,
        caller: Option<&Access>,
    ) -> Result<RequestBuilder, IdentityError> {
        let url = format!("{server}{path}");
        // A server that needs no token must still learn that the caller may see only some flows.
        let needs_token = may_carry_token(server) || caller.is_some_and(|caller| !caller.labels.is_empty());
        let Some(identity) = self.identity.as_ref().filter(|_| needs_token) else {
            return Ok(self.plain.request(method, url));
        };
        let known = identity.now();
        // This node signs the API token itself. The token stays valid at least until tomorrow, in case the receiving
        // node's clock shows a later date.
        let mut access = caller.cloned().unwrap_or_else(|| Access::internal(AccessRole::Admin, &self.node));
        access.until = access.until.max(access::day(1));
        let tokens = access.tokens(&known.secrets)?;
        let request = self.client(known)?.request(method, url);
        Ok(if path == "/healthz" { request } else { request.bearer_auth(tokens) })
    }

    fn client(&self, known: Arc<DerivedKeys>) -> Result<Client, IdentityError> {
        let mut made = self.client.lock();
        if let Some((_, client)) = made.as_ref().filter(|(of, _)| Arc::ptr_eq(of, &known)) {
            return Ok(client.clone());
        }
        let tls = authority::client_of_members(&known.secrets)?;
        // Do not follow redirects. When a request such as `locate` is forwarded, its redirect must reach the original
        // caller.
        let client = client(tls).connect_timeout(CONNECT_TIMEOUT).redirect(Policy::none()).build()?;
        *made = Some((known, client.clone()));
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::{SecretSource, Secrets};

    #[test]
    fn requests_to_peers_fall_back_to_http_while_the_cluster_is_in_open_mode() {
        let secret = SecretSource::Variable(Secrets::parse("0123456789abcdef0123456789abcdef").unwrap());
        let identity = |open| Identity::new("n", Vec::new(), &secret, None, open).unwrap();
        let (open, closed) = (identity(true), identity(false));
        for (identity, addr, known) in [
            (None, "10.0.0.1:7070", &["http"][..]),
            (Some(&*open), "10.0.0.1:7070", &["https", "http"]),
            (Some(&*closed), "10.0.0.1:7070", &["https"]),
            (Some(&*closed), "127.0.0.1:7070", &["http"]),
        ] {
            assert_eq!(schemes(identity, addr), known, "{addr}");
        }
    }

    #[test]
    fn a_token_is_sent_without_tls_only_to_this_machine() {
        for url in ["https://10.0.0.1:7070", "http://127.0.0.2:7070", "http://[::1]:7070", "http://localhost"] {
            assert!(may_carry_token(url), "{url}");
        }
        for url in ["http://10.0.0.1:7070", "http://127.0.0.1.example.org", "http://localhost@example.org"] {
            assert!(!may_carry_token(url), "{url}");
        }
    }

    #[test]
    fn a_certificate_error_is_recognised_when_it_is_wrapped_in_io_errors() {
        let wrapped = |error: rustls::Error| std::io::Error::other(std::io::Error::other(error));
        assert!(is_invalid_certificate(&wrapped(rustls::CertificateError::UnknownIssuer.into())));
        assert!(!is_invalid_certificate(&wrapped(rustls::Error::DecryptError)));
    }
}
