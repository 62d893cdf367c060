//! Fetches credentials with `aws-config`: from AWS's standard chain of sources, or by assuming a role.

use std::{error::Error, fs, iter::successors, time::Duration};

use aws_config::{BehaviorVersion, ConfigLoader, Region, retry::RetryConfig, sts::AssumeRoleProvider};
use aws_credential_types::{
    Credentials,
    provider::{ProvideCredentials as _, error::CredentialsError},
};
use aws_smithy_runtime_api::client::http::SharedHttpClient;
use tracing::{Dispatch, instrument::WithSubscriber as _};

use crate::{
    endpoint::Endpoint,
    environment::{Environment, Misconfigured},
    rejection::{redact, secrets},
};

/// Timeout for an entire search, which may include a program and several requests.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
const CONTAINER_TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
const NO_SOURCE_REMEDY: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, add a profile to ~/.aws, or give the \
    pod, task or instance an IAM role (a container on an EC2 instance needs a metadata hop limit of 2)";
const FAILED_SOURCE_REMEDY: &str = "check the profile in ~/.aws, or the IAM role of the pod, task or instance";

/// No AWS credentials were found. The message has the cause and the remedy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoCredentials(pub(crate) String);

/// Returns the credentials from the first source that is configured.
pub(crate) async fn search(environment: &Environment, http: SharedHttpClient) -> Result<Credentials, NoCredentials> {
    let failed = |why: &str| NoCredentials(format!("no AWS credentials: {why}"));
    environment.check_sources().map_err(|error| failed(&error.0))?;
    let loader = loader(environment, http).map_err(|error| failed(&error.0))?;
    let found = fetch(async {
        let chain = loader.load().await.credentials_provider().expect("the library's default is the standard chain");
        chain.provide_credentials().await
    });
    found.await.map_err(|error| {
        if matches!(error, CredentialsError::CredentialsNotLoaded(_)) {
            return failed(&format!("{NO_SOURCE_REMEDY}; {}", causes(&error)));
        }
        // STS may quote the token that it rejects.
        let token = environment.get("AWS_WEB_IDENTITY_TOKEN_FILE").and_then(|path| fs::read_to_string(path).ok());
        failed(&format!("{}; {FAILED_SOURCE_REMEDY}", redact(&causes(&error), [token.as_deref().map(str::trim)])))
    })
}

/// Exchanges the credentials `own` for those of the role `arn`, which are valid for one hour.
pub(crate) async fn assume(
    environment: &Environment,
    http: SharedHttpClient,
    own: &Credentials,
    arn: &str,
    external_id: Option<&str>,
) -> Result<Credentials, NoCredentials> {
    let failed = |why: &str| NoCredentials(format!("cannot assume the role {arn}: {why}"));
    let loader = loader(environment, http).map_err(|error| failed(&error.0))?.credentials_provider(own.clone());
    let mut role = AssumeRoleProvider::builder(arn).session_name(environment.session_name());
    if let Some(id) = external_id {
        role = role.external_id(id);
    }
    let found = fetch(async { role.configure(&loader.load().await).build().await.provide_credentials().await });
    found.await.map_err(|error| {
        let why = redact(&causes(&error), secrets(own));
        failed(&format!("{why}; check the role's trust policy, and the permission sts:AssumeRole"))
    })
}

/// Configures the library. Each search does this again, because the library reads the profile only once.
fn loader(environment: &Environment, http: SharedHttpClient) -> Result<ConfigLoader, Misconfigured> {
    // An invalid default region or profile must not affect a table or a database that has its own region.
    let region = environment.region(None).or_else(|_| environment.region(environment.fallback_region.as_deref()))?;
    let sts = Endpoint::new(environment, "sts", Some(&region), None)?;
    let mut overrides =
        vec![("AWS_ENDPOINT_URL_STS", sts.url.to_string()), ("AWS_ROLE_SESSION_NAME", environment.session_name())];
    // The library rejects a token whose file ends with a line break.
    if let Some(token) = environment.get(CONTAINER_TOKEN_FILE).and_then(|path| fs::read_to_string(path).ok()) {
        let token = token.trim().to_owned();
        overrides.extend([("AWS_CONTAINER_AUTHORIZATION_TOKEN", token), (CONTAINER_TOKEN_FILE, String::new())]);
    }
    Ok(aws_config::defaults(BehaviorVersion::latest())
        .env(environment.for_library(overrides))
        .http_client(http)
        .region(Region::new(region))
        // The URL of STS already reflects these two settings, and the library rejects them together with a URL.
        .use_fips(false)
        .use_dual_stack(false)
        // The provider that has started this search repeats it.
        .retry_config(RetryConfig::disabled()))
}

/// Runs a search with a timeout. The library's log lines are dropped, because they repeat its errors with their secrets.
async fn fetch(
    search: impl Future<Output = Result<Credentials, CredentialsError>>,
) -> Result<Credentials, CredentialsError> {
    let found = tokio::time::timeout(SEARCH_TIMEOUT, Box::pin(search).with_subscriber(Dispatch::none())).await;
    found.unwrap_or_else(|_| Err(CredentialsError::provider_error("timed out")))
}

/// Returns the causes of an error on one line. The error's own message only says that loading has failed.
fn causes(error: &CredentialsError) -> String {
    let causes = successors(error.source(), |error| (*error).source()).filter(|it| !it.is::<CredentialsError>());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ").replace(":\n  ", ": ").replace("\n  ", "; ")
}

#[cfg(test)]
mod tests;
