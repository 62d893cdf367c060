//! Where credentials are looked for: the places of AWS's own tools, in their order.

mod container;
mod instance;
pub(crate) mod role;
mod sts;
mod web_identity;

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use futures_util::future::BoxFuture;
use reqwest::{RequestBuilder, StatusCode};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{
    clients::Clients, credentials::Credentials, environment::Environment, profile::Profile, refusal::innermost,
};

/// Credentials, and when they end; those that people write down do not.
#[derive(Clone)]
pub(crate) struct Found {
    pub(crate) credentials: Credentials,
    pub(crate) until: Option<SystemTime>,
}

/// Why a place has no credentials.
enum Missing {
    /// Nobody has set it up: the next place may have some.
    Unset(String),
    /// It is set up, and does not work. To go on would be to act as somebody else.
    Broken(String),
}

/// There are no credentials of AWS; where they were looked for, and what was there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NoCredentials(pub(crate) String);

/// The first that there are.
pub(crate) async fn search(environment: &Environment, clients: &Clients) -> Result<Found, NoCredentials> {
    let places: [BoxFuture<'_, Result<Found, Missing>>; 5] = [
        Box::pin(async { variables(environment) }),
        Box::pin(async { profile(environment) }),
        Box::pin(web_identity::find(environment, &clients.services)),
        Box::pin(container::find(environment, &clients.metadata)),
        Box::pin(instance::find(environment, &clients.metadata)),
    ];
    let mut tried = Vec::new();
    for place in places {
        match place.await {
            Ok(found) => return Ok(found),
            Err(Missing::Unset(why)) => tried.push(why),
            Err(Missing::Broken(why)) => return Err(NoCredentials(format!("no credentials of AWS: {why}"))),
        }
    }
    Err(NoCredentials(format!("no credentials of AWS: {}", tried.join("; "))))
}

fn variables(environment: &Environment) -> Result<Found, Missing> {
    let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
    let [id, secret] = names.map(|name| environment.get(name));
    match (id, secret) {
        (Some(id), Some(secret)) => {
            let credentials = Credentials::new(id, secret, environment.get("AWS_SESSION_TOKEN"));
            Ok(Found { credentials, until: None })
        }
        (None, None) => Err(Missing::Unset(format!("{} is not set", names[0]))),
        (Some(_), None) => Err(Missing::Broken(format!("{} is set, and {} is not", names[0], names[1]))),
        (None, Some(_)) => Err(Missing::Broken(format!("{} is set, and {} is not", names[1], names[0]))),
    }
}

fn profile(environment: &Environment) -> Result<Found, Missing> {
    let broken = |error: crate::Misconfigured| Missing::Broken(error.to_string());
    let profile = Profile::read(environment).map_err(broken)?;
    let credentials = profile.map(|profile| profile.credentials()).transpose().map_err(broken)?.flatten();
    let none = || Missing::Unset("the files ~/.aws/credentials and ~/.aws/config have no keys".to_owned());
    credentials.map(|credentials| Found { credentials, until: None }).ok_or_else(none)
}

/// What containers and instances are told.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Issued {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    expiration: String,
}

impl Issued {
    /// A reader of the error must not read the keys in it, as the parser's own words might have it.
    fn read(text: &str) -> Result<Found, String> {
        let issued: Issued = serde_json::from_str(text).map_err(|_| "its answer has no credentials in it")?;
        let until = date(&issued.expiration)?;
        let credentials = Credentials::new(issued.access_key_id, issued.secret_access_key, issued.token);
        Ok(Found { credentials, until: Some(until) })
    }
}

/// `2026-12-18T21:00:00Z`, with or without parts of seconds.
fn date(text: &str) -> Result<SystemTime, String> {
    let date = OffsetDateTime::parse(text, &Rfc3339);
    date.map(SystemTime::from).map_err(|_| format!("its credentials end at {text:?}, which is no date"))
}

/// A question to an address that gives credentials out. No error has its path: a process that knows a container's has its role.
async fn ask(request: RequestBuilder, patience: Duration) -> Result<(StatusCode, String), String> {
    let answer = request.timeout(patience).send().await.map_err(|error| innermost(&error))?;
    let status = answer.status();
    Ok((status, answer.text().await.map_err(|error| innermost(&error))?))
}

impl fmt::Display for NoCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoCredentials {}

#[cfg(test)]
mod tests;
