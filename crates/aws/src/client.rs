//! The HTTP client for AWS, configured with the proxy and certificate authorities from the environment.

use std::{sync::Arc, time::Duration};

use aws_smithy_runtime_api::{
    box_error::BoxError,
    client::{
        http::{HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn},
        orchestrator::{HttpRequest, HttpResponse},
        result::ConnectorError,
    },
};
use reqwest::{Client, Method, NoProxy, Proxy, Url, redirect::Policy};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, pem::PemObject as _},
};

use crate::{
    environment::{Environment, Misconfigured},
    rejection::root_cause,
};

/// Timeout for a request of `aws-config` that has none of its own, such as one to STS.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The variables that can give a metadata service an `https` URL.
const METADATA_VARIABLES: [&str; 2] = ["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_EC2_METADATA_SERVICE_ENDPOINT"];

/// Creates the client. It follows no redirects, because requests carry credentials.
pub(crate) fn new(environment: &Environment, connect_timeout: Duration) -> Result<Client, Misconfigured> {
    let failed = |error: &dyn std::error::Error| Misconfigured(format!("cannot set up a client for AWS: {error}"));
    #[expect(deprecated, reason = "rustls recommends aws-lc, which takes minutes to build")]
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().map_err(|error| failed(&error))?;
    let tls = tls.with_root_certificates(authorities(environment)?).with_no_client_auth();
    let mut client = Client::builder().no_proxy().tls_backend_preconfigured(tls);
    if let Some(proxy) = proxy(environment)? {
        client = client.proxy(proxy);
    }
    client.connect_timeout(connect_timeout).redirect(Policy::none()).build().map_err(|error| failed(&error))
}

/// Loads the trusted certificate authorities. As in AWS's own tools, `AWS_CA_BUNDLE` replaces those of the system.
fn authorities(environment: &Environment) -> Result<RootCertStore, Misconfigured> {
    let mut roots = RootCertStore::empty();
    let Some(path) = environment.get("AWS_CA_BUNDLE") else {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return Ok(roots);
    };
    let certificates = CertificateDer::pem_file_iter(&path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates =
        certificates.map_err(|error| Misconfigured(format!("cannot read {path} (from AWS_CA_BUNDLE): {error}")))?;
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(Misconfigured(format!("{path} (from AWS_CA_BUNDLE) contains no certificate in PEM format")));
    }
    Ok(roots)
}

/// Reads the proxy from `HTTPS_PROXY` and `NO_PROXY`. As in curl and botocore, the lower-case variables take
/// precedence.
///
/// The proxy applies only to `https` URLs, and never to a metadata service. It would either return the credentials of
/// its own host, or be able to read this node's credentials.
fn proxy(environment: &Environment) -> Result<Option<Proxy>, Misconfigured> {
    let get = |name: &str| environment.get(&name.to_ascii_lowercase()).or_else(|| environment.get(name));
    let Some(text) = get("HTTPS_PROXY") else { return Ok(None) };
    let url = Url::parse(&if text.contains("://") { text } else { format!("http://{text}") }).ok();
    let proxy = url.filter(|url| matches!(url.scheme(), "http" | "https")).and_then(|url| Proxy::https(url).ok());
    // The value is not shown, because it may contain a password.
    let invalid = || Misconfigured("HTTPS_PROXY is not the URL of an HTTP proxy, such as http://proxy:3128".to_owned());
    let host = |name: &&str| Some(Url::parse(&environment.get(name)?).ok()?.host_str()?.replace(['[', ']'], ""));
    let direct = Vec::from_iter(METADATA_VARIABLES.iter().filter_map(host).chain(get("NO_PROXY")));
    Ok(Some(proxy.ok_or_else(invalid)?.no_proxy(NoProxy::from_string(&direct.join(",")))))
}

/// Lets `aws-config` send its requests through `http`. Its own client would need aws-lc.
pub(crate) fn for_library(http: Client) -> SharedHttpClient {
    http_client_fn(move |settings, _| {
        let timeout = settings.read_timeout().unwrap_or(REQUEST_TIMEOUT);
        SharedHttpConnector::new(Connector { http: http.clone(), timeout })
    })
}

#[derive(Clone, Debug)]
struct Connector {
    http: Client,
    timeout: Duration,
}

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        // The library retries no error of this kind.
        let exchange = self.clone().exchange(request);
        HttpConnectorFuture::new(async { exchange.await.map_err(|error| ConnectorError::other(error, None)) })
    }
}

impl Connector {
    /// Errors never include the URL's path, because any process that knows it can fetch the container's credentials.
    async fn exchange(self, request: HttpRequest) -> Result<HttpResponse, BoxError> {
        let url = Url::parse(request.uri())?;
        let failed = |error| format!("{}: {}", url.origin().ascii_serialization(), root_cause(&error));
        let start = self.http.request(Method::from_bytes(request.method().as_bytes())?, url.clone());
        let sent = request.headers().iter().fold(start, |sent, (name, value)| sent.header(name, value));
        let sent = sent.body(request.body().bytes().unwrap_or_default().to_vec()).timeout(self.timeout);
        let response = sent.send().await.map_err(failed)?;
        let (status, headers) = (response.status().into(), response.headers().clone().try_into()?);
        let mut received = HttpResponse::new(status, response.bytes().await.map_err(failed)?.into());
        *received.headers_mut() = headers;
        Ok(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock::environment;

    fn error(variable: (&str, &str)) -> Option<String> {
        new(&environment("", &[variable]), Duration::from_secs(1)).err().map(|error| error.to_string())
    }

    #[test]
    fn an_unusable_ca_bundle_is_reported() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        for (path, why) in [("/no/ca.pem", "cannot read"), (empty.path().to_str().unwrap(), "contains no certificate")]
        {
            let error = error(("AWS_CA_BUNDLE", path)).unwrap();
            assert!(error.contains(path) && error.contains(why), "{error}");
        }
    }

    #[test]
    fn an_invalid_proxy_url_is_reported_without_its_password() {
        assert_eq!(error(("https_proxy", "127.0.0.1:3128")), None);
        let error = error(("HTTPS_PROXY", "socks5://me:hunter2@127.0.0.1")).unwrap();
        assert!(error.starts_with("HTTPS_PROXY is not") && !error.contains("hunter2"), "{error}");
    }
}
