//! Resolves a profile that assumes a role, signs in with SSO or runs a program, with AWS's own library.

use std::time::Duration;

use aws_config::{
    Region, profile::ProfileFileCredentialsProvider, provider_config::ProviderConfig, retry::RetryConfig,
};
use aws_credential_types::provider::ProvideCredentials as _;
use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn},
    orchestrator::{HttpRequest, HttpResponse},
    result::ConnectorError,
};
use reqwest::{Client, Method};

use super::FoundCredentials;
use crate::{
    credentials::Credentials,
    environment::{Environment, profile::Profile},
    rejection::root_cause,
};

/// Timeout for the entire search, which may include a program and several requests.
const TIMEOUT: Duration = Duration::from_secs(30);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(super) async fn find(
    profile: &Profile,
    environment: &Environment,
    http: &Client,
) -> Result<FoundCredentials, String> {
    let connector = SharedHttpConnector::new(Connector(http.clone()));
    let flag = |name| environment.flag(name).map(Some).map_err(|error| error.to_string());
    let config = ProviderConfig::without_region()
        .with_region(environment.region(None).ok().map(Region::new))
        .with_use_fips(flag("AWS_USE_FIPS_ENDPOINT")?)
        .with_use_dual_stack(flag("AWS_USE_DUALSTACK_ENDPOINT")?)
        // The provider that has started this search repeats it.
        .with_retry_config(RetryConfig::disabled())
        .with_http_client(http_client_fn(move |_, _| connector.clone()));
    let [config_file, credentials_file] = &profile.files;
    let files = EnvConfigFiles::builder()
        .with_contents(EnvConfigFileKind::Config, config_file)
        .with_contents(EnvConfigFileKind::Credentials, credentials_file)
        .build();
    let provider =
        ProfileFileCredentialsProvider::builder().configure(&config).profile_files(files).profile_name(&profile.name);

    let failed = |why: &str| format!("cannot use the AWS profile {}: {why}", profile.name);
    let found = tokio::time::timeout(TIMEOUT, provider.build().provide_credentials()).await;
    let found = found.map_err(|_| failed("timed out"))?.map_err(|error| {
        let causes = std::iter::successors(std::error::Error::source(&error), |error| (*error).source());
        failed(&Vec::from_iter(causes.map(ToString::to_string)).join(": "))
    })?;
    let token = found.session_token().map(str::to_owned);
    let credentials = Credentials::new(found.access_key_id(), found.secret_access_key(), token);
    Ok(FoundCredentials { credentials, expires_at: found.expiry() })
}

/// Sends the library's requests with this crate's proxy and certificate authorities.
#[derive(Debug)]
struct Connector(Client);

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let http = self.0.clone();
        HttpConnectorFuture::new(async move { exchange(&http, request).await.map_err(ConnectorError::io) })
    }
}

async fn exchange(http: &Client, request: HttpRequest) -> Result<HttpResponse, BoxError> {
    let start = http.request(Method::from_bytes(request.method().as_bytes())?, request.uri());
    let sent = request.headers().iter().fold(start, |sent, (name, value)| sent.header(name, value));
    let sent = sent.body(request.body().bytes().unwrap_or_default().to_vec());
    let response = sent.send().await.map_err(|error| root_cause(&error))?;
    let (status, headers) = (response.status().as_u16().try_into()?, response.headers().clone());
    let mut received = HttpResponse::new(status, response.bytes().await.map_err(|error| root_cause(&error))?.into());
    for (name, value) in headers.iter().filter_map(|(name, value)| Some((name, value.to_str().ok()?))) {
        received.headers_mut().try_append(name.to_string(), value.to_owned())?;
    }
    Ok(received)
}

#[cfg(test)]
mod tests {
    use reqwest::Proxy;

    use super::*;
    use crate::{
        clients::Clients,
        mock::{Mock, client_builder, environment},
        search::search,
    };

    /// Searches with a default profile that has these `settings`. Every request goes to `mock`, which acts as a proxy.
    async fn found(mock: &Mock, settings: &str) -> Result<FoundCredentials, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let base = "[profile base]\naws_access_key_id = BASE\naws_secret_access_key = S";
        let config = format!("{base}\n[default]\nregion = eu-west-1\nendpoint_url = {}\n{settings}\n", mock.url);
        std::fs::write(&file, config).unwrap();
        let environment = environment("", &[("AWS_CONFIG_FILE", file.path().to_str().unwrap())]);
        let http = client_builder().proxy(Proxy::all(&mock.url).unwrap()).build().unwrap();
        search(&environment, &Clients::only(http)).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_profile_can_get_its_credentials_from_a_program() {
        let mock = Mock::start(|_| (500, String::new())).await;
        let program = r#"credential_process = echo '{"Version":1,"AccessKeyId":"P","SecretAccessKey":"S"}'"#;
        assert!(found(&mock, program).await.unwrap().credentials == Credentials::new("P", "S", None));
        let error = found(&mock, "credential_process = echo locked >&2; false").await.err().unwrap();
        assert!(error.contains("cannot use the AWS profile default") && error.contains("locked"), "{error}");
    }

    #[tokio::test]
    async fn a_profile_can_assume_a_role_with_the_keys_of_another_profile() {
        let issued = "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>R</AccessKeyId>\
            <SecretAccessKey>S</SecretAccessKey><SessionToken>T</SessionToken>\
            <Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>";
        let mock = Mock::start(move |_| (200, issued.into())).await;
        let settings = "role_arn = arn:aws:iam::1:role/writer\nsource_profile = base\nexternal_id = acme";
        let found = found(&mock, settings).await.unwrap();
        assert!(found.credentials == Credentials::new("R", "S", Some("T".into())) && found.expires_at.is_some());
        let call = &mock.calls()[0];
        assert!(call.header("authorization").contains("Credential=BASE/"), "{call:?}");
        assert!(String::from_utf8_lossy(&call.body).contains("ExternalId=acme"), "{call:?}");
    }
}
