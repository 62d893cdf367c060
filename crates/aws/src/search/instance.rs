//! Credentials for the role of an EC2 instance, fetched from version 2 of the instance metadata service.

use std::time::Duration;

use reqwest::{Client, StatusCode};

use super::{FoundCredentials, Issued, Missing, send_request};
use crate::environment::Environment;

/// Request timeout. It is short because the metadata service either responds immediately or does not exist.
const TIMEOUT: Duration = Duration::from_secs(1);
const ROLES_PATH: &str = "/latest/meta-data/iam/security-credentials/";

pub(super) async fn find(environment: &Environment, http: &Client) -> Result<FoundCredentials, Missing> {
    if environment.get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err(Missing::Unset("AWS_EC2_METADATA_DISABLED is set".to_owned()));
    }
    let named = environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT");
    let host = named.as_deref().unwrap_or(&environment.hosts.instance).trim_end_matches('/');
    fetch(host, http).await.map_err(|why| Missing::Unset(format!("instance metadata service at {host}: {why}")))
}

async fn fetch(host: &str, http: &Client) -> Result<FoundCredentials, String> {
    let request = http.put(format!("{host}/latest/api/token")).header("x-aws-ec2-metadata-token-ttl-seconds", "60");
    let (status, token) = send_request(request, TIMEOUT)
        .await
        .map_err(|why| format!("{why} (a container on an EC2 instance needs a metadata hop limit of 2)"))?;
    if !status.is_success() {
        return Err(format!("responded with {status}"));
    }
    let read = async |path: &str| {
        let request = http.get(format!("{host}{path}")).header("x-aws-ec2-metadata-token", token.trim());
        match send_request(request, TIMEOUT).await? {
            (StatusCode::NOT_FOUND, _) => Err("the instance has no role".to_owned()),
            (status, text) if status.is_success() => Ok(text),
            (status, _) => Err(format!("responded with {status}")),
        }
    };
    let roles = read(ROLES_PATH).await?;
    let role = roles.lines().next().ok_or("the instance has no role")?.trim();
    Issued::read(&read(&format!("{ROLES_PATH}{role}")).await?)
}
