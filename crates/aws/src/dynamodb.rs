//! A minimal DynamoDB client.

use std::time::Duration;

use aws_credential_types::Credentials;
use reqwest::Client;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::{
    endpoint::Endpoint,
    environment::Misconfigured,
    provider::Provider,
    rejection::{AwsRejection, AwsRejectionKind, redact, root_cause, secrets},
};

const JSON: &str = "application/x-amz-json-1.0";

/// A DynamoDB client for one region.
#[derive(Clone, Debug)]
pub struct DynamoDb {
    provider: Provider,
    endpoint: Endpoint,
    http: Client,
}

/// The ways in which a DynamoDB request can fail.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The request was never sent.
    #[error("{0}")]
    NotSent(String),
    /// The outcome is unknown: the request may have taken effect, or may still do so.
    #[error("{0}")]
    NoResponse(String),
    /// The request did not complete in time.
    #[error("{why}")]
    TimedOut {
        /// A description for the user.
        why: String,
        /// Whether the request may have been sent, so that its outcome is unknown.
        maybe_sent: bool,
    },
    /// DynamoDB rejected the request, so it had no effect.
    #[error("DynamoDB rejected the request: {0}")]
    Rejected(AwsRejection),
}

impl DynamoDb {
    /// Creates a client. `region` defaults to the region in the environment, and `url` to the standard AWS endpoint.
    ///
    /// # Errors
    /// Fails if no region is configured or a setting is invalid.
    pub fn new(provider: Provider, region: Option<&str>, url: Option<&str>) -> Result<DynamoDb, Misconfigured> {
        let endpoint = Endpoint::new(&provider.environment, "dynamodb", region, url)?;
        let http = provider.http.clone()?;
        Ok(DynamoDb { provider: provider.or_region(&endpoint.region), endpoint, http })
    }

    /// Makes the client assume the IAM role `role_arn`, if one is given.
    ///
    /// # Errors
    /// Fails if `role_arn` is not the ARN of a role.
    pub fn with_role(mut self, role_arn: Option<&str>) -> Result<DynamoDb, Misconfigured> {
        if let Some(arn) = role_arn {
            self.provider = self.provider.assuming(arn, None)?;
        }
        Ok(self)
    }

    /// Returns the region that requests are sent to.
    pub fn region(&self) -> &str {
        &self.endpoint.region
    }

    /// Returns the endpoint's host, including the port unless it is the default one.
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Sends one request, such as `Query`. The request is never retried.
    ///
    /// # Errors
    /// Fails if the request is rejected or does not complete within `timeout`. The error says whether it may have taken
    /// effect.
    pub async fn call(&self, operation: &str, parameters: &Value, timeout: Duration) -> Result<Value, Error> {
        let deadline = Instant::now() + timeout;
        let credentials = match timeout_at(deadline, self.provider.credentials()).await {
            Ok(Ok(credentials)) => credentials,
            Ok(Err(why)) => return Err(Error::NotSent(why.to_string())),
            Err(_) => {
                let why = "timed out while waiting for AWS credentials; the request was not sent".to_owned();
                return Err(Error::TimedOut { why, maybe_sent: false });
            }
        };
        let result = self.send(operation, parameters.to_string(), &credentials, deadline).await;
        if matches!(&result, Err(Error::Rejected(AwsRejection { kind: AwsRejectionKind::Credentials, .. }))) {
            self.provider.mark_rejected(&credentials);
        }
        result
    }

    async fn send(
        &self,
        operation: &str,
        body: String,
        credentials: &Credentials,
        deadline: Instant,
    ) -> Result<Value, Error> {
        let target = format!("DynamoDB_20120810.{operation}");
        let headers = [("content-type", JSON), ("x-amz-target", &target)];
        let request = self.endpoint.post(&self.http, &headers, body, credentials);
        let request = request.map_err(|error| Error::NotSent(error.to_string()))?;
        let request = request.timeout(deadline.saturating_duration_since(Instant::now()));
        let failed = |error: &reqwest::Error, maybe_sent: bool| {
            let why = format!("{}: {}", self.host(), root_cause(error));
            match (error.is_timeout(), maybe_sent) {
                (true, _) => Error::TimedOut { why, maybe_sent },
                (false, true) => Error::NoResponse(why),
                (false, false) => Error::NotSent(why),
            }
        };
        let response =
            request.send().await.map_err(|error| failed(&error, !error.is_connect() && !error.is_builder()))?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(|error| failed(&error, true))?;
        let unexpected = || {
            Error::NoResponse(format!(
                "{} responded with {status}, but the body is not a DynamoDB response",
                self.host()
            ))
        };
        let value: Value = serde_json::from_slice(&bytes).map_err(|_| unexpected())?;
        if status.is_success() {
            return Ok(value);
        }
        let mut rejection = AwsRejection::read(&value).ok_or_else(unexpected)?;
        rejection.message = redact(&rejection.message, secrets(credentials));
        // A server error (5xx) may have occurred after the request took effect, so only a 4xx is a definite rejection.
        let is_known = status.is_client_error();
        Err(if is_known {
            Error::Rejected(rejection)
        } else {
            Error::NoResponse(format!("{}: {rejection}", self.host()))
        })
    }
}

#[cfg(test)]
mod tests;
