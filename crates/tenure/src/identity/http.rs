//! HTTP calls, with the TLS that goes with a cluster.

use std::{
    error::Error,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use reqwest::{Client, ClientBuilder, Method, RequestBuilder, redirect::Policy};
use rustls::ClientConfig;
use tenure_aws::{Environment, Provider};

use super::{
    DerivedKeys, Identity,
    access::{self, Access, AccessRole},
    authority::{self, Broken},
};

/// A server that does not even accept a connection within this is passed over.
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);

/// A client that trusts whom `tls` trusts.
pub fn client(tls: ClientConfig) -> ClientBuilder {
    Client::builder().no_proxy().tls_backend_preconfigured(tls)
}

/// A client for HTTP without TLS.
pub fn plain() -> ClientBuilder {
    client(authority::client_of_nobody())
}

/// A client for services that whole machines trust.
pub fn public() -> ClientBuilder {
    client(authority::client_of_the_system())
}

/// This process's credentials of AWS, and the clients for its requests. Nothing is looked for before the first request,
/// so an invalid proxy or CA bundle is reported then.
pub fn aws(connect_within: Duration) -> Provider {
    Provider::configured(Environment::of_this_process(), connect_within)
}

/// Why a call failed, without the layers through which the error came.
pub fn innermost(error: &reqwest::Error) -> String {
    let mut why: &dyn Error = error;
    while let Some(deeper) = why.source() {
        why = deeper;
    }
    why.to_string()
}

/// How the API of a node at `addr` (`host:port`) may be called, the better way first. On one machine there is nothing to
/// protect; and while a cluster gets its first secret, a neighbour may have none yet, or take nobody without it any more.
pub fn schemes(identity: Option<&Identity>, addr: &str) -> &'static [&'static str] {
    let is_here = addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback());
    match identity.filter(|_| !is_here) {
        None => &["http"],
        Some(identity) if identity.is_open() => &["https", "http"],
        Some(_) => &["https"],
    }
}

/// Calls the APIs of the cluster's other nodes.
#[derive(Debug)]
pub struct NeighbourClients {
    node: String,
    identity: Option<Arc<Identity>>,
    /// What the client was made of, for a secret may change.
    client: Mutex<Option<(Arc<DerivedKeys>, Client)>>,
    plain: Client,
}

impl NeighbourClients {
    /// Of a node with that name.
    ///
    /// # Errors
    /// None that could be expected.
    pub fn new(node: &str, identity: Option<Arc<Identity>>) -> Result<NeighbourClients, Broken> {
        let plain = plain().connect_timeout(CONNECT_PATIENCE).redirect(Policy::none()).build()?;
        Ok(NeighbourClients { node: node.to_owned(), identity, client: Mutex::default(), plain })
    }

    /// The URLs under which the API at `addr` (`host:port`) may answer, the better one first.
    pub fn urls(&self, addr: &str) -> impl Iterator<Item = String> {
        schemes(self.identity.as_deref(), addr).iter().map(move |scheme| format!("{scheme}://{addr}"))
    }

    /// A call of the node whose API is at `server`, one of its URLs, in the name of this one's caller.
    ///
    /// # Errors
    /// None that could be expected.
    pub fn call(
        &self,
        method: Method,
        server: &str,
        path: &str,
        caller: Option<&Access>,
    ) -> Result<RequestBuilder, Broken> {
        let url = format!("{server}{path}");
        let Some(identity) = self.identity.as_ref().filter(|_| server.starts_with("https:")) else {
            return Ok(self.plain.request(method, url));
        };
        let known = identity.now();
        // This node's own word; the clocks of two nodes need not agree on the day.
        let own = || Access { role: AccessRole::Admin, name: self.node.replace('.', "-"), until: String::new() };
        let access = Access { until: access::day(1), ..caller.cloned().unwrap_or_else(own) };
        let tokens = access.tokens(&known.secrets)?;
        Ok(self.client(known)?.request(method, url).bearer_auth(tokens))
    }

    fn client(&self, known: Arc<DerivedKeys>) -> Result<Client, Broken> {
        let mut made = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, client)) = made.as_ref().filter(|(of, _)| Arc::ptr_eq(of, &known)) {
            return Ok(client.clone());
        }
        let tls = authority::client_of_members(&known.secrets)?;
        // A redirect (`locate`) is the caller's to follow.
        let client = client(tls).connect_timeout(CONNECT_PATIENCE).redirect(Policy::none()).build()?;
        *made = Some((known, client.clone()));
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::secret::{SecretSource, Secrets};

    #[test]
    fn while_a_cluster_gets_its_secret_a_neighbour_is_called_with_tls_first_and_then_without() {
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
}
