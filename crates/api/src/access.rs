//! Authentication and authorisation. If the cluster has a secret, callers must present an API token. Otherwise they
//! must be on this machine, and not behind a proxy.

mod bearer;
mod compat;

use axum::{
    extract::{ConnectInfo, Request, State},
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use tenure_identity::access::{Access, AccessRole, has_labels};
use tracing::{info, warn};

use self::bearer::{Bearer, unauthorized};
use crate::{
    ApiSettings,
    director::{ADS_PATH, SYNC_PATH},
    guard::{is_mutating, sign_of_proxy},
    internal_paths::{ARCHIVES_PATH, COMMITS_PATH, INLETS_PATH, PARCELS_PATH, TAILS_PATH, USAGE_PATH},
    labelled_tokens,
    listener::ConnectionInfo,
    problem::Problem,
    request::{flow_action, is_tail},
};

/// Paths that need no API token, because load balancers and service managers call them.
const PUBLIC_PATHS: [&str; 2] = ["/healthz", "/readyz"];
/// The `WWW-Authenticate` value that makes a browser prompt for a password.
const CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"tenure: any name, and a token as password\"");
/// The `WWW-Authenticate` value for the requests of a page's scripts. A prompt would hold back their responses, so the
/// dashboard could not show why its token is rejected.
const SILENT_CHALLENGE: HeaderValue = HeaderValue::from_static("Bearer");
/// Marks the responses to a read-only token, so that the dashboard offers no actions.
const READ_ONLY_HEADER: HeaderName = HeaderName::from_static("tenure-read-only");

/// Middleware that rejects requests which the caller is not permitted to make.
pub async fn require_token(State(settings): State<ApiSettings>, mut request: Request, next: Next) -> Response {
    let path = request.uri().path().to_owned();
    if PUBLIC_PATHS.contains(&path.as_str()) {
        return next.run(request).await;
    }
    let is_of_script = request.headers().get("sec-fetch-dest").is_some_and(|destination| destination == "empty");
    let bearer = match authorize(&settings, &request) {
        Ok(Some(bearer)) => bearer,
        Ok(None) => return next.run(request).await,
        Err(problem) => return rejection(problem, is_of_script),
    };
    // An outage of the store is when operators most need the status of their flows.
    let needs_store = is_mutating(request.method()) || shows_records(&path);
    if let Err(problem) = bearer.check(needs_store).await {
        return rejection(problem, is_of_script);
    }
    log(&settings, &bearer.access, &request);
    request.extensions_mut().insert(bearer.access.clone());
    let mut response = next.run(request.map(|body| bearer.guard(body))).await;
    if bearer.access.role == AccessRole::Read {
        response.headers_mut().insert(READ_ONLY_HEADER, HeaderValue::from_static("true"));
    }
    let is_stream =
        response.status().is_success() && (is_tail(&path) || path.starts_with(TAILS_PATH) || path == "/v1/events");
    if is_stream { response.map(|stream| bearer.limit(stream, needs_store)) } else { response }
}

/// Returns whether the caller may see facts about the whole cluster, such as the reason why this node is not ready.
pub(crate) fn is_operator(settings: &ApiSettings, request: &Request) -> impl Future<Output = bool> + use<> {
    let authorized = authorize(settings, request);
    async move {
        match authorized {
            Ok(Some(bearer)) => bearer.access.labels.is_empty() && bearer.check(false).await.is_ok(),
            Ok(None) => true,
            Err(_) => false,
        }
    }
}

/// Checks everything except revocation. Returns the request's token, or `None` if the request needs none.
fn authorize(settings: &ApiSettings, request: &Request) -> Result<Option<Bearer>, Problem> {
    let protected =
        request.extensions().get::<ConnectInfo<ConnectionInfo>>().is_some_and(|ConnectInfo(way)| way.protected);
    let token = token(request.headers());
    let is_open = settings.identity.is_none() || settings.insecure && !protected;
    // A token with labels is always checked, because it must narrow the response.
    if is_open && !token.as_deref().is_some_and(has_labels) {
        return sign_of_proxy(request).filter(|_| !settings.insecure).map_or(Ok(None), |sign| Err(forwarded(&sign)));
    }
    if !(protected || is_open || settings.loopback_only) {
        let detail = "this API requires HTTPS when it listens beyond loopback, except for /healthz and /readyz";
        return Err(Problem::new(StatusCode::BAD_REQUEST, "https_required", detail).hint("use an https:// URL"));
    }
    let bearer = match (token, &settings.identity) {
        (Some(token), Some(identity)) => Bearer::verify(token, identity, settings.store_view.clone())?,
        (Some(_), None) => return Err(unauthorized("this node has no cluster secret with which to check the token")),
        (None, _) if compat::is_from_older_node(settings, request)? => return Ok(None),
        (None, _) => return Err(unauthorized("the request has no API token")),
    };
    check_scope(&bearer.access, request)?;
    Ok(Some(bearer))
}

fn forwarded(sign: &str) -> Problem {
    let detail = format!(
        "this request seems to come through a proxy ({sign}), but there is no cluster secret, so everyone who can \
         reach the proxy could control the cluster"
    );
    Problem::new(StatusCode::FORBIDDEN, "proxy_not_allowed", detail).hint(
        "set TENURE_SECRET on every node and use API tokens, or pass --insecure if the proxy authenticates its clients",
    )
}

fn check_scope(access: &Access, request: &Request) -> Result<(), Problem> {
    let path = request.uri().path();
    if !access.labels.is_empty() {
        labelled_tokens::admit(access, request)?;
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
    if is_in_scope { Ok(()) } else { Err(Problem::wrong_token(&access.name, path)) }
}

fn rejection(problem: Problem, is_of_script: bool) -> Response {
    let mut response = problem.into_response();
    if response.status() == StatusCode::UNAUTHORIZED {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, if is_of_script { SILENT_CHALLENGE } else { CHALLENGE });
    }
    response
}

fn log(settings: &ApiSettings, access: &Access, request: &Request) {
    if settings.identity.as_ref().is_some_and(|identity| identity.reminder.is_due(access)) {
        warn!(caller = %access.name, until = %access.until, "an API token expires soon; create a new one with `tenure token`");
    }
    // Log requests that make changes, except for advertisements, director syncs and ingested records. Those arrive
    // constantly and change no setting.
    let (method, path) = (request.method(), request.uri().path());
    let routine = [SYNC_PATH, ADS_PATH, INLETS_PATH, TAILS_PATH, ARCHIVES_PATH, PARCELS_PATH, COMMITS_PATH, USAGE_PATH];
    let is_routine = routine.iter().any(|start| path.starts_with(start));
    if is_tail(path) {
        info!(caller = %access.name, path, "received an API request for live records");
    } else if shows_records(path) {
        info!(caller = %access.name, path, "received an API request for rejected records");
    } else if is_mutating(method) && !is_routine {
        info!(caller = %access.name, %method, path, "received an API request to make a change");
    }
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
