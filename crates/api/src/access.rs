//! Authentication and authorisation: callers from other machines must present an API token.

use axum::{
    extract::{ConnectInfo, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use tenure_identity::{
    Identity,
    access::{Access, AccessRole, InvalidToken, day, has_labels},
};
use tracing::{info, warn};

use crate::{
    ApiSettings,
    director::{ADS_PATH, SYNC_PATH},
    guard::is_mutating,
    internal_paths::{ARCHIVES_PATH, COMMITS_PATH, INLETS_PATH, PARCELS_PATH, TAILS_PATH},
    labelled_tokens,
    listener::ConnectionInfo,
    problem::Problem,
    request::{flow_action, is_tail},
};

/// Paths that need no API token, because load balancers and service managers call them.
const PUBLIC_PATHS: [&str; 2] = ["/healthz", "/readyz"];
/// The `WWW-Authenticate` value that makes a browser prompt for a password.
const CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"tenure: any name, and a token as password\"");

/// Middleware that rejects requests which the caller is not permitted to make. No API token is needed if the API
/// listens only on loopback. Plain HTTP requests also need none if the node is configured to accept unprotected
/// connections. A token with labels is always checked, because a proxy may pass it on to such an API.
pub async fn require_token(State(settings): State<ApiSettings>, mut request: Request, next: Next) -> Response {
    let protected =
        request.extensions().get::<ConnectInfo<ConnectionInfo>>().is_some_and(|ConnectInfo(way)| way.protected);
    let identity = settings.identity.as_deref();
    let is_open = settings.loopback_only || identity.is_none_or(|identity| identity.is_open() && !protected);
    let is_labelled = token(request.headers()).is_some_and(|token| has_labels(&token));
    if PUBLIC_PATHS.contains(&request.uri().path()) || is_open && !is_labelled {
        return next.run(request).await;
    }
    match authorize(identity, protected || is_open, &request) {
        Ok(access) => {
            // Log requests that make changes, except for advertisements, director syncs and ingested records. Those
            // arrive constantly and change no setting.
            let (method, path) = (request.method(), request.uri().path());
            let routine = [SYNC_PATH, ADS_PATH, INLETS_PATH, TAILS_PATH, ARCHIVES_PATH, PARCELS_PATH, COMMITS_PATH];
            let is_routine = routine.iter().any(|start| path.starts_with(start));
            if is_tail(path) {
                info!(caller = %access.name, path, "received an API request for live records");
            } else if shows_records(path) {
                info!(caller = %access.name, path, "received an API request for rejected records");
            } else if is_mutating(method) && !is_routine {
                info!(caller = %access.name, %method, path, "received an API request to make a change");
            }
            request.extensions_mut().insert(access);
            next.run(request).await
        }
        Err(problem) => {
            let unauthorized = problem.status == StatusCode::UNAUTHORIZED.as_u16();
            let mut response = problem.into_response();
            if unauthorized {
                response.headers_mut().insert(header::WWW_AUTHENTICATE, CHALLENGE);
            }
            response
        }
    }
}

fn authorize(identity: Option<&Identity>, protected: bool, request: &Request) -> Result<Access, Problem> {
    if !protected {
        let detail = "this API requires HTTPS when it listens beyond loopback, except for /healthz and /readyz";
        return Err(Problem::new(StatusCode::BAD_REQUEST, "https_required", detail).hint("use an https:// URL"));
    }
    let unauthorized = |detail: &str| {
        Problem::new(StatusCode::UNAUTHORIZED, "token_required", detail).hint(
            "create an API token with `tenure token NAME` on a node, then send it as `Authorization: Bearer \
             TOKEN` or set TENURE_TOKEN",
        )
    };
    let token = token(request.headers()).ok_or_else(|| unauthorized("the request has no API token"))?;
    let identity =
        identity.ok_or_else(|| unauthorized("this node has no cluster secret with which to check the token"))?;
    let access = Access::check(&token, &identity.now().secrets, &day(0)).map_err(|invalid| match invalid {
        InvalidToken::Malformed => unauthorized("the API token is malformed"),
        InvalidToken::Foreign => unauthorized("the API token was not signed with this cluster's secret"),
        InvalidToken::Expired(day) => unauthorized(&format!("the API token has expired; it was valid until {day}")),
    })?;
    let path = request.uri().path();
    if !access.labels.is_empty() {
        labelled_tokens::admit(&access, request)?;
    }
    if access.role == AccessRole::Read && (is_mutating(request.method()) || shows_records(path)) {
        let action = if shows_records(path) { "see a flow's records" } else { "make changes" };
        let detail = format!("the API token {} is read-only and cannot {action}", access.name);
        return Err(Problem::new(StatusCode::FORBIDDEN, "read_only_token", detail)
            .hint("create an API token with `tenure token NAME`, without --read-only"));
    }
    let is_in_scope = match access.advertises() {
        Some((service, _)) => path.strip_prefix(ADS_PATH) == Some(&service),
        None => (access.role == AccessRole::Director) == (path == SYNC_PATH),
    };
    if !is_in_scope {
        return Err(Problem::wrong_token(&access.name, path));
    }
    if identity.reminder.is_due(&access) {
        warn!(caller = %access.name, until = %access.until, "an API token expires soon; create a new one with `tenure token`");
    }
    Ok(access)
}

/// Returns whether the response for `path` contains a flow's records, which are customers' data.
fn shows_records(path: &str) -> bool {
    matches!(flow_action(path), Some("tail" | "rejected"))
}

/// Extracts the API token from a `Bearer` header, or from the password of the `Basic` header that a browser sends.
fn token(headers: &HeaderMap) -> Option<String> {
    let (scheme, credentials) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(credentials.trim().to_owned());
    }
    let credentials =
        scheme.eq_ignore_ascii_case("basic").then(|| BASE64_STANDARD.decode(credentials.trim()).ok()).flatten()?;
    Some(String::from_utf8(credentials).ok()?.split_once(':')?.1.to_owned())
}

#[cfg(test)]
mod tests;
