//! Calls of DynamoDB.

use std::{fmt, time::Duration};

use reqwest::Client;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::{
    credentials::Credentials,
    endpoint::Endpoint,
    environment::Misconfigured,
    provider::Provider,
    refusal::{AwsRefusal, RefusalKind, innermost},
};

const JSON: &str = "application/x-amz-json-1.0";

/// DynamoDB in one region.
#[derive(Clone, Debug)]
pub struct DynamoDb {
    provider: Provider,
    endpoint: Endpoint,
    http: Client,
}

/// Why a call has no result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Error {
    /// It never left this machine.
    NotSent(String),
    /// It may have happened, or may still happen.
    NoAnswer(String),
    /// It did not happen.
    Refused(AwsRefusal),
}

impl DynamoDb {
    /// In that region, else in that of the environment; at that URL, else at AWS's own.
    ///
    /// # Errors
    /// No region is known, or a setting is none; which.
    pub fn new(provider: Provider, region: Option<&str>, url: Option<&str>) -> Result<DynamoDb, Misconfigured> {
        let endpoint = Endpoint::new(&provider.environment, "dynamodb", region, url)?;
        let http = provider.clients.clone()?.services;
        Ok(DynamoDb { provider: provider.or_region(&endpoint.region), endpoint, http })
    }

    /// The same, acting as the IAM role with that ARN, if one is given.
    ///
    /// # Errors
    /// It is not the ARN of a role.
    pub fn with_role(mut self, role_arn: Option<&str>) -> Result<DynamoDb, Misconfigured> {
        if let Some(arn) = role_arn {
            self.provider = self.provider.assuming(arn)?;
        }
        Ok(self)
    }

    /// Its region.
    pub fn region(&self) -> &str {
        &self.endpoint.region
    }

    /// Its host, with the port if it is an unusual one.
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// One call, such as `Query`, with its parameters. It ends within that time and is never repeated.
    ///
    /// # Errors
    /// There is no result; what is known of it.
    pub async fn call(&self, operation: &str, parameters: &Value, within: Duration) -> Result<Value, Error> {
        let end = Instant::now() + within;
        let credentials = match timeout_at(end, self.provider.credentials()).await {
            Ok(Ok(credentials)) => credentials,
            Ok(Err(why)) => return Err(Error::NotSent(why.to_string())),
            Err(_) => return Err(Error::NotSent("credentials of AWS are still being looked for".to_owned())),
        };
        let result = self.send(operation, parameters.to_string(), &credentials, end).await;
        if matches!(&result, Err(Error::Refused(AwsRefusal { why: RefusalKind::Credentials, .. }))) {
            self.provider.refused(&credentials);
        }
        result
    }

    async fn send(
        &self,
        operation: &str,
        body: String,
        credentials: &Credentials,
        end: Instant,
    ) -> Result<Value, Error> {
        let target = format!("DynamoDB_20120810.{operation}");
        let headers = [("content-type", JSON), ("x-amz-target", &target)];
        let request = self.endpoint.post(&self.http, &headers, body, credentials);
        let request = request.timeout(end.saturating_duration_since(Instant::now()));
        let silent = |error: &reqwest::Error| format!("{}: {}", self.host(), innermost(error));
        let answer = request.send().await.map_err(|error| {
            let never_left = error.is_connect() || error.is_builder();
            if never_left { Error::NotSent(silent(&error)) } else { Error::NoAnswer(silent(&error)) }
        })?;
        let status = answer.status();
        let bytes = answer.bytes().await.map_err(|error| Error::NoAnswer(silent(&error)))?;
        let strange = || Error::NoAnswer(format!("{} answered {status}, and not as DynamoDB does", self.host()));
        let value: Value = serde_json::from_slice(&bytes).map_err(|_| strange())?;
        if status.is_success() {
            return Ok(value);
        }
        let mut refusal = AwsRefusal::read(&value).ok_or_else(strange)?;
        refusal.message = credentials.taken_out_of(&refusal.message);
        // What broke on their side may have broken after it was done.
        let is_known = status.is_client_error();
        Err(if is_known { Error::Refused(refusal) } else { Error::NoAnswer(format!("{}: {refusal}", self.host())) })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NotSent(why) | Error::NoAnswer(why) => f.write_str(why),
            Error::Refused(refusal) => write!(f, "DynamoDB refuses: {refusal}"),
        }
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests;
