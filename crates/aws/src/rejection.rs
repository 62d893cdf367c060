//! Error responses from AWS.

use std::{error::Error, fmt};

use aws_credential_types::Credentials;
use serde_json::Value;

/// An error response from AWS: the request was received and had no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AwsRejection {
    /// The category of the error, for callers to match on.
    pub kind: AwsRejectionKind,
    /// The AWS error code, such as `AccessDeniedException`.
    pub code: String,
    /// The complete error message from AWS.
    pub message: String,
}

/// The categories of AWS errors that callers handle differently.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AwsRejectionKind {
    /// The write's condition expression was false.
    Condition,
    /// Another transaction is using the item. An immediate retry may succeed.
    Conflict,
    /// The request rate of the table or the account was exceeded. A later retry may succeed.
    Throttled,
    /// A transaction was cancelled. Holds one element per action, in order: the error of that action, if it had one.
    Cancelled(Vec<Option<AwsRejectionKind>>),
    /// The table does not exist.
    NotFound,
    /// The table already exists, or is being created or deleted.
    InUse,
    /// The credentials are expired or unknown.
    Credentials,
    /// Any other error. See the error code for details.
    Other,
}

impl AwsRejection {
    /// Parses the body of an error response.
    pub(crate) fn read(body: &Value) -> Option<AwsRejection> {
        let kind = body["__type"].as_str()?;
        let code = kind.rsplit('#').next().unwrap_or(kind).to_owned();
        let message = body["message"].as_str().or_else(|| body["Message"].as_str()).unwrap_or_default().to_owned();
        let kind = match body["CancellationReasons"].as_array() {
            Some(reasons) => AwsRejectionKind::Cancelled(
                reasons.iter().map(|reason| reason["Code"].as_str().and_then(classify)).collect(),
            ),
            None => classify(&code).unwrap_or(AwsRejectionKind::Other),
        };
        Some(AwsRejection { kind, code, message })
    }
}

/// Classifies an AWS error code. The cancellation reasons of a transaction use the same codes without the `Exception`
/// suffix.
fn classify(code: &str) -> Option<AwsRejectionKind> {
    Some(match code.trim_end_matches("Exception") {
        "None" => return None,
        "ConditionalCheckFailed" => AwsRejectionKind::Condition,
        "TransactionConflict" | "TransactionInProgress" | "ReplicatedWriteConflict" => AwsRejectionKind::Conflict,
        "ProvisionedThroughputExceeded" | "Throttling" | "ThrottlingError" | "RequestLimitExceeded" => {
            AwsRejectionKind::Throttled
        }
        "ResourceNotFound" => AwsRejectionKind::NotFound,
        "ResourceInUse" => AwsRejectionKind::InUse,
        "ExpiredToken" | "UnrecognizedClient" | "InvalidClientTokenId" => AwsRejectionKind::Credentials,
        _ => AwsRejectionKind::Other,
    })
}

/// Returns the root cause of a failed request, without the wrapping errors and without the URL.
pub(crate) fn root_cause(error: &reqwest::Error) -> String {
    if error.is_timeout() { "request timed out".to_owned() } else { deepest_cause(error) }
}

pub(crate) fn deepest_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), deepest_cause)
}

/// Returns `text` with `secrets` hidden. When AWS rejects a signature, its error message quotes the canonical request,
/// which includes the session token.
pub(crate) fn redact<'s>(text: &str, secrets: impl IntoIterator<Item = Option<&'s str>>) -> String {
    let secrets = secrets.into_iter().flatten().filter(|secret| !secret.is_empty());
    secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "(hidden)"))
}

/// Returns the parts of `credentials` that no message may show.
pub(crate) fn secrets(credentials: &Credentials) -> [Option<&str>; 2] {
    [Some(credentials.secret_access_key()), credentials.session_token()]
}

impl fmt::Display for AwsRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}
