//! A mock AWS server on loopback, and test environments that can reach nothing else.

use std::sync::Arc;

use axum::{
    Router,
    body::{Bytes, to_bytes},
    extract::Request,
    http::{HeaderMap, StatusCode},
};
use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder};
use rustls::{ClientConfig, RootCertStore, crypto::ring};

use crate::environment::{Environment, Hosts};

/// A request that the mock received.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// Method and path.
    pub(crate) line: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Call {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

/// A mock HTTP server. It stops when the test's runtime shuts down.
pub(crate) struct Mock {
    pub(crate) url: String,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Mock {
    pub(crate) async fn start(respond: impl Fn(&Call) -> (u16, String) + Clone + Send + Sync + 'static) -> Mock {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let calls: Arc<Mutex<Vec<Call>>> = Arc::default();
        let seen = Arc::clone(&calls);
        let app = Router::new().fallback(async move |request: Request| {
            let (parts, body) = request.into_parts();
            let line = format!("{} {}", parts.method, parts.uri);
            let call = Call { line, headers: parts.headers, body: to_bytes(body, 1 << 20).await.unwrap() };
            seen.lock().push(call.clone());
            let (status, text) = respond(&call);
            (StatusCode::from_u16(status).unwrap(), text)
        });
        tokio::spawn(async move { axum::serve(listener, app).await });
        Mock { url, calls }
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }
}

/// Returns an environment that contains `variables` and inherits nothing from this process. Every AWS endpoint is set
/// to the address `mock`. If `mock` is empty, the endpoints are set to an unreachable address.
pub(crate) fn environment(mock: &str, variables: &[(&str, &str)]) -> Environment {
    let mock = if mock.is_empty() { "nowhere://" } else { mock };
    let mut all = vec![("AWS_ENDPOINT_URL".to_owned(), mock.to_owned())];
    all.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    let lookup = move |name: &str| all.iter().rfind(|(known, _)| known == name).map(|(_, value)| value.clone());
    Environment::new(lookup, Hosts { container: mock.to_owned(), instance: mock.to_owned() })
}

/// Returns a client with no trusted certificate authorities, so it can only connect to plain-HTTP mocks.
pub(crate) fn client() -> Client {
    client_builder().build().unwrap()
}

pub(crate) fn client_builder() -> ClientBuilder {
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    Client::builder().no_proxy().tls_backend_preconfigured(tls)
}
