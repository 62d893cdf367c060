//! Credentials for a Kubernetes pod, obtained from STS in exchange for the pod's service account token.

use std::fs;

use reqwest::Client;

use super::{FoundCredentials, Missing, sts};
use crate::environment::Environment;

const TOKEN_FILE_VARIABLE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";

pub(super) async fn find(environment: &Environment, http: &Client) -> Result<FoundCredentials, Missing> {
    let Some(path) = environment.get(TOKEN_FILE_VARIABLE) else {
        return Err(Missing::Unset(format!("{TOKEN_FILE_VARIABLE} is not set")));
    };
    fetch(environment, http, &path).await.map_err(Missing::Broken)
}

async fn fetch(environment: &Environment, http: &Client, path: &str) -> Result<FoundCredentials, String> {
    let role = environment
        .get("AWS_ROLE_ARN")
        .ok_or_else(|| format!("{TOKEN_FILE_VARIABLE} is set, but AWS_ROLE_ARN is not"))?;
    let token = fs::read_to_string(path)
        .map_err(|error| format!("cannot read {path} (from {TOKEN_FILE_VARIABLE}): {error}"))?;
    if token.trim().is_empty() {
        return Err(format!("{path} (from {TOKEN_FILE_VARIABLE}) is empty"));
    }
    let (token, endpoint) = (token.trim(), sts::endpoint(environment)?);
    let form = sts::form(environment, "AssumeRoleWithWebIdentity", &role, &[("WebIdentityToken", token)]);
    let request = http.post(endpoint.url.clone()).header(sts::CONTENT_TYPE.0, sts::CONTENT_TYPE.1).body(form);
    let found = sts::send(request, &endpoint).await;
    found.map_err(|why| format!("cannot assume the role {role}: {}", why.replace(token, "(hidden)")))
}
