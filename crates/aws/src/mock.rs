//! A mock AWS server on loopback, and test environments that can reach nothing else.

use std::sync::Arc;

use axum::{
    Router,
    body::{Bytes, to_bytes},
    extract::Request,
    http::{HeaderMap, StatusCode},
};
use parking_lot::Mutex;
use reqwest::Client;
use rustls::{ClientConfig, RootCertStore, crypto::ring};

use crate::environment::Environment;

/// A request that the mock received.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// Method and path.
    pub(crate) line: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Call {
    /// Whether the form in the body has `parameter`, which is written as `name=value`.
    pub(crate) fn has(&self, parameter: &str) -> bool {
        self.body.split(|byte| *byte == b'&').any(|it| it == parameter.as_bytes())
    }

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
            // The instance metadata service must confirm the lifetime of its tokens.
            (StatusCode::from_u16(status).unwrap(), [("x-aws-ec2-metadata-token-ttl-seconds", "21600")], text)
        });
        tokio::spawn(async move { axum::serve(listener, app).await });
        Mock { url, calls }
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }
}

/// Returns an environment that contains `variables` and inherits nothing from this process. The instance metadata
/// service is disabled, and every AWS service has the address `mock`. If `mock` is empty, that address is on loopback,
/// and refuses connections.
pub(crate) fn environment(mock: &str, variables: &[(&str, &str)]) -> Environment {
    let mock = if mock.is_empty() { "http://127.0.0.1:0" } else { mock };
    // Without a home directory, the library would look for `~/.aws` below the working directory.
    let defaults = [("AWS_ENDPOINT_URL", mock), ("AWS_EC2_METADATA_DISABLED", "true"), ("HOME", "/nonexistent")];
    Environment::new(defaults.iter().chain(variables).copied())
}

/// Returns the response of STS to `action`, with the key `id` that expires at the start of `year`.
pub(crate) fn assumed(action: &str, id: &str, year: usize) -> String {
    format!(
        "<{action}Response><{action}Result><Credentials><AccessKeyId>{id}</AccessKeyId>\
         <SecretAccessKey>SECRET</SecretAccessKey><SessionToken>TOKEN</SessionToken>\
         <Expiration>{year}-01-01T00:00:00Z</Expiration></Credentials></{action}Result></{action}Response>"
    )
}

/// Returns an error response of STS.
pub(crate) fn refused(code: &str, message: &str) -> String {
    format!("<ErrorResponse><Error><Code>{code}</Code><Message>{message}</Message></Error></ErrorResponse>")
}

/// Returns a client with no trusted certificate authorities, so it can only connect to plain-HTTP mocks.
pub(crate) fn client() -> Client {
    #[expect(deprecated, reason = "rustls recommends aws-lc, which takes minutes to build")]
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    Client::builder().no_proxy().tls_backend_preconfigured(tls).build().unwrap()
}
