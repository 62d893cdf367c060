//! The credential chain: checks the same sources as AWS's own tools, in the same order.

mod container;
mod instance;
#[cfg(feature = "profiles")]
mod sdk_profile;
pub(crate) mod sts;
mod web_identity;

use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use reqwest::{Client, RequestBuilder, StatusCode};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{
    clients::Clients,
    credentials::Credentials,
    environment::{Environment, profile::Profile},
    rejection::root_cause,
};

/// Credentials and their expiry time. Static keys from variables or files do not expire.
#[derive(Clone)]
pub(crate) struct FoundCredentials {
    pub(crate) credentials: Credentials,
    pub(crate) expires_at: Option<SystemTime>,
}

/// The reason why a credential source returned no credentials.
enum Missing {
    /// The source is not configured, so the search continues with the next one.
    Unset(String),
    /// The source is configured but failed. The search stops, because the next source could yield a different identity.
    Broken(String),
}

/// No AWS credentials were found. The message lists the sources that were checked and the result of each.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoCredentials(pub(crate) String);

/// Returns the credentials from the first source that has any.
pub(crate) async fn search(environment: &Environment, clients: &Clients) -> Result<FoundCredentials, NoCredentials> {
    let sources: [BoxFuture<'_, Result<FoundCredentials, Missing>>; 5] = [
        Box::pin(async { variables(environment) }),
        Box::pin(profile(environment, &clients.services)),
        Box::pin(web_identity::find(environment, &clients.services)),
        Box::pin(container::find(environment, &clients.metadata)),
        Box::pin(instance::find(environment, &clients.metadata)),
    ];
    let mut checked = Vec::new();
    for source in sources {
        match source.await {
            Ok(found) => return Ok(found),
            Err(Missing::Unset(why)) => checked.push(why),
            Err(Missing::Broken(why)) => return Err(NoCredentials(format!("no AWS credentials: {why}"))),
        }
    }
    Err(NoCredentials(format!("no AWS credentials: {}", checked.join("; "))))
}

fn variables(environment: &Environment) -> Result<FoundCredentials, Missing> {
    let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
    let [id, secret] = names.map(|name| environment.get(name));
    match (id, secret) {
        (Some(id), Some(secret)) => {
            let credentials = Credentials::new(id, secret, environment.get("AWS_SESSION_TOKEN"));
            Ok(FoundCredentials { credentials, expires_at: None })
        }
        (None, None) => Err(Missing::Unset(format!("{} is not set", names[0]))),
        (Some(_), None) => Err(Missing::Broken(format!("{} is set, but {} is not", names[0], names[1]))),
        (None, Some(_)) => Err(Missing::Broken(format!("{} is set, but {} is not", names[1], names[0]))),
    }
}

#[cfg_attr(not(feature = "profiles"), expect(unused_variables, reason = "only aws-config sends requests"))]
async fn profile(environment: &Environment, http: &Client) -> Result<FoundCredentials, Missing> {
    let broken = |error: crate::Misconfigured| Missing::Broken(error.to_string());
    let profile = Profile::read(environment).map_err(broken)?;
    #[cfg(feature = "profiles")]
    if let Some(profile) = profile.as_ref().filter(|profile| profile.indirect_kind().is_some()) {
        return Box::pin(sdk_profile::find(profile, environment, http)).await.map_err(Missing::Broken);
    }
    let credentials = profile.map(|profile| profile.credentials()).transpose().map_err(broken)?.flatten();
    let none = || Missing::Unset("~/.aws/credentials and ~/.aws/config contain no access keys".to_owned());
    credentials.map(|credentials| FoundCredentials { credentials, expires_at: None }).ok_or_else(none)
}

/// The credentials document that the container and instance metadata services return.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Issued {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    expiration: String,
}

impl Issued {
    /// Parses a credentials document. The JSON parser's error is discarded, because it could quote the keys.
    fn read(text: &str) -> Result<FoundCredentials, String> {
        let issued: Issued = serde_json::from_str(text).map_err(|_| "the response contains no credentials")?;
        let expires_at = date(&issued.expiration)?;
        let credentials = Credentials::new(issued.access_key_id, issued.secret_access_key, issued.token);
        Ok(FoundCredentials { credentials, expires_at: Some(expires_at) })
    }
}

/// Parses an expiry time such as `2026-12-18T21:00:00Z`, with or without fractional seconds.
fn date(text: &str) -> Result<SystemTime, String> {
    let date = OffsetDateTime::parse(text, &Rfc3339);
    date.map(SystemTime::from)
        .map_err(|_| format!("the credentials have the expiry time {text:?}, which is not a valid date"))
}

/// Sends a request to a credentials endpoint. Errors never include the URL path, because any process that knows the
/// path can fetch the container's credentials.
async fn send_request(request: RequestBuilder, timeout: Duration) -> Result<(StatusCode, String), String> {
    let response = request.timeout(timeout).send().await.map_err(|error| root_cause(&error))?;
    let status = response.status();
    Ok((status, response.text().await.map_err(|error| root_cause(&error))?))
}

#[cfg(test)]
mod tests;
