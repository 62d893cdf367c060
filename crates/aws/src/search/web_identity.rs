//! Credentials for a Kubernetes pod, obtained from STS in exchange for the pod's service account token.

use std::fs;

use reqwest::Client;

use super::{Found, Missing, sts};
use crate::environment::Environment;

const FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";

pub(super) async fn find(environment: &Environment, http: &Client) -> Result<Found, Missing> {
    let Some(path) = environment.get(FILE) else { return Err(Missing::Unset(format!("{FILE} is not set"))) };
    asked(environment, http, &path).await.map_err(Missing::Broken)
}

async fn asked(environment: &Environment, http: &Client, path: &str) -> Result<Found, String> {
    let role = environment.get("AWS_ROLE_ARN").ok_or_else(|| format!("{FILE} is set, but AWS_ROLE_ARN is not"))?;
    let token = fs::read_to_string(path).map_err(|error| format!("cannot read {path} (from {FILE}): {error}"))?;
    if token.trim().is_empty() {
        return Err(format!("{path} (from {FILE}) is empty"));
    }
    let (token, endpoint) = (token.trim(), sts::endpoint(environment)?);
    let form = sts::form(environment, "AssumeRoleWithWebIdentity", &role, &[("WebIdentityToken", token)]);
    let request = http.post(endpoint.url.clone()).header(sts::CONTENT_TYPE.0, sts::CONTENT_TYPE.1).body(form);
    let found = sts::send(request, &endpoint).await;
    found.map_err(|why| format!("cannot assume the role {role}: {}", why.replace(token, "(hidden)")))
}
