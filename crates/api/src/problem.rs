//! Error responses as `application/problem+json` (RFC 9457). Each has a stable code, states whether anything was
//! changed, and may suggest what to do.

use std::ops::Deref;

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize};
use tenure_document::load::DocumentError;
use tenure_node::backend::BackendError;
use utoipa::ToSchema;

/// An API error. It is boxed to keep the `Result` of every handler small.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Problem(Box<ProblemView>);

/// An error response (RFC 9457).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemView {
    /// The problem type: `urn:tenure:problem:` followed by the code.
    #[serde(rename = "type")]
    pub kind: String,
    /// The code, with spaces instead of underscores.
    pub title: String,
    /// The HTTP status code.
    pub status: u16,
    /// A stable, machine-readable error code, such as `flow_not_found`.
    pub code: String,
    /// A human-readable description of the error.
    pub detail: String,
    /// States whether the request changed anything, for example `nothing was changed`.
    pub changed: String,
    /// A suggestion for fixing the error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The current revision of the resource, if the request failed an `If-Match` or `If-None-Match` precondition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// All errors found in the submitted document, each with its location.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mistakes: Vec<String>,
    /// The number of seconds to wait before retrying, sent as the `Retry-After` header.
    #[serde(skip)]
    pub retry_after: Option<u32>,
    /// The methods that the route accepts, sent as the `Allow` header.
    #[serde(skip)]
    pub allow: Option<String>,
}

/// The `changed` text for a request that failed before it changed anything.
pub const NOTHING_CHANGED: &str = "nothing was changed";
/// The `changed` text for a request whose outcome is unknown because a response was lost.
pub const MAYBE_CHANGED: &str = "the request may or may not have taken effect; check the current state before retrying";

impl Problem {
    /// Creates an error for a request that changed nothing. The title is derived from the code.
    pub fn new(status: StatusCode, code: &str, detail: impl Into<String>) -> Problem {
        Problem(Box::new(ProblemView {
            kind: format!("urn:tenure:problem:{code}"),
            title: code.replace('_', " "),
            status: status.as_u16(),
            code: code.to_owned(),
            detail: detail.into(),
            changed: NOTHING_CHANGED.to_owned(),
            hint: None,
            revision: None,
            mistakes: Vec::new(),
            retry_after: None,
            allow: None,
        }))
    }

    /// Adds a suggestion for fixing the error.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Problem {
        self.0.hint = Some(hint.into());
        self
    }

    /// Describes the changes that the request made before it failed.
    #[must_use]
    pub fn changed(mut self, changed: impl Into<String>) -> Problem {
        self.0.changed = changed.into();
        self
    }

    /// Sets the `Retry-After` delay.
    #[must_use]
    pub fn retry_after(mut self, seconds: u32) -> Problem {
        self.0.retry_after = Some(seconds);
        self
    }

    /// Creates the error for a method that is not among the `allowed` ones, which are separated by commas.
    pub fn wrong_method(allowed: impl Into<String>, detail: impl Into<String>) -> Problem {
        let mut problem = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail);
        problem.0.allow = Some(allowed.into());
        problem
    }

    /// Creates the error for an invalid document.
    pub fn bad_document(errors: &[DocumentError]) -> Problem {
        let detail = match errors {
            [one] => one.to_string(),
            [first, rest @ ..] => format!("{first} (and {} more)", rest.len()),
            [] => "the document is empty".to_owned(),
        };
        let mut problem = Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_document", detail);
        problem.0.mistakes = errors.iter().map(DocumentError::to_string).collect();
        problem.hint("`tenure schema flow` prints the schema; `tenure check FILE` checks a file")
    }

    /// Creates the error for an invalid name or ID.
    pub fn bad_name(error: &tenure_document::id::BadName) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "bad_name", error.to_string())
    }

    /// Creates the error for a valid API token that does not grant access to `wanted`.
    pub fn wrong_token(token: &str, wanted: &str) -> Problem {
        Problem::new(
            StatusCode::FORBIDDEN,
            "wrong_token",
            format!("the API token {token} does not grant access to {wanted}"),
        )
        .hint("`tenure token --help` describes the kinds of API token")
    }

    /// Creates a 503 error that asks the client to retry in one second.
    pub fn retry_later(code: &str, detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, code, detail).retry_after(1)
    }

    /// Creates the error for when no server is reachable or accepts writes.
    pub fn unavailable(detail: impl Into<String>) -> Problem {
        Problem::retry_later("cluster_unavailable", detail)
            .hint("running flows continue; retry, and check `tenure cluster status`")
    }

    /// Creates the error for a body that exceeds `limit` bytes.
    pub fn too_large(limit: usize) -> Problem {
        let mib = limit / (1024 * 1024);
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", format!("the body is larger than {mib} MiB"))
    }
}

impl Deref for Problem {
    type Target = ProblemView;
    fn deref(&self) -> &ProblemView {
        &self.0
    }
}

impl From<BackendError> for Problem {
    fn from(error: BackendError) -> Problem {
        let detail = error.to_string();
        match error {
            BackendError::NotFound { kind: what, .. } => {
                let list = match what {
                    "node" => "tenure node ls",
                    "member" => "tenure cluster members",
                    "unreadable record" => "tenure cluster status",
                    "catalog" => "tenure catalog ls",
                    "revocation" => "tenure token --revoked",
                    _ => "tenure flow ls",
                };
                Problem::new(StatusCode::NOT_FOUND, &format!("{}_not_found", what.replace(' ', "_")), detail)
                    .hint(format!("`{list}` lists the existing ones"))
            }
            BackendError::Stale { now } => {
                let mut problem = Problem::new(StatusCode::PRECONDITION_FAILED, "stale_revision", detail);
                problem.0.revision = Some(now.0);
                problem.hint("read the record again, and retry with its current revision if the change still applies")
            }
            BackendError::Raced => Problem::new(StatusCode::CONFLICT, "raced", detail).hint("try again").retry_after(1),
            BackendError::OlderNode(unread) => Problem::new(StatusCode::CONFLICT, "older_node", detail).hint(format!(
                "upgrade every node to release {} or later, or do not use this feature until then",
                unread.since
            )),
            BackendError::MissingFeature(_) => Problem::new(StatusCode::CONFLICT, "missing_feature", detail)
                .hint("`tenure node show NAME` lists the features of a node"),
            BackendError::Owned(_) => Problem::new(StatusCode::CONFLICT, "owned", detail)
                .hint("`tenure flow suspend` stops the flow regardless of its catalog row"),
            BackendError::Transfer => Problem::new(StatusCode::CONFLICT, "owned", detail).hint(
                "to terminate the transfer without its control plane, send POST /dataflows/ID/terminate to \
                 the dps.listen address",
            ),
            BackendError::Unreadable(_) => Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "list_unreadable", detail),
            BackendError::WrongState(_) => Problem::new(StatusCode::CONFLICT, "not_now", detail),
            BackendError::Invalid(_) => Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", detail),
            BackendError::Unavailable(_) => Problem::unavailable(detail),
            BackendError::Unknown(_) => Problem::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", detail)
                .changed(MAYBE_CHANGED)
                .hint("it is safe to retry: a change that has already been made is not made twice"),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let body = serde_json::to_vec(&self).unwrap_or_default();
        let mut response = (status, body).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if let Some(seconds) = self.retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        headers.extend(self.allow.as_ref().and_then(|allow| Some((header::ALLOW, allow.parse().ok()?))));
        response
    }
}

pub(crate) async fn unknown_path(uri: axum::http::Uri) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "path_not_found", format!("there is no route {}", uri.path()))
        .hint("/openapi.json lists all routes")
}

pub(crate) async fn unknown_method(method: axum::http::Method, uri: axum::http::Uri) -> Problem {
    let detail = format!("{} does not support the method {method}", uri.path());
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail).hint("/openapi.json lists all routes")
}
