//! Assuming an IAM role with the process's own credentials, for example to use a table in another account.

use reqwest::Client;

use super::AssumedRole;
use crate::{
    environment::Misconfigured,
    search::{FoundCredentials, NoCredentials, sts},
};

pub(crate) fn check_arn(arn: &str) -> Result<(), Misconfigured> {
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, "iam", "", _, resource] if resource.starts_with("role/") => Ok(()),
        _ => Err(Misconfigured(format!(
            "role_arn {arn:?} is not the ARN of a role, such as arn:aws:iam::123456789012:role/tenure"
        ))),
    }
}

/// Fetches credentials for a role from STS. They are valid for one hour.
pub(super) async fn assume(role: &AssumedRole, http: &Client) -> Result<FoundCredentials, NoCredentials> {
    let AssumedRole { arn, external_id, source } = role;
    let credentials = source.credentials().await?;
    let failed = |why: String| NoCredentials(format!("cannot assume the role {arn}: {}", credentials.redact(&why)));
    let endpoint = sts::endpoint(&source.environment).map_err(failed)?;
    let external_id = external_id.as_deref().map(|id| ("ExternalId", id));
    let form = sts::form(&source.environment, "AssumeRole", arn, external_id.as_slice());
    let found = sts::send(endpoint.post(http, &[sts::CONTENT_TYPE], form, &credentials), &endpoint).await;
    if found.is_err() {
        // The process's own keys may have been rotated, so refresh them before the next attempt.
        source.mark_rejected(&credentials);
    }
    found.map_err(failed)
}
