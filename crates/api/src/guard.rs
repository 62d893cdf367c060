//! Middleware that checks the host, origin and body size of requests.

use axum::{
    body::HttpBody as _,
    extract::{Request, State},
    http::{HeaderMap, Method, StatusCode, Version, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use tenure_node::backend::MAX_BODY_BYTES;

use crate::{problem::Problem, request, request::MAX_BULK_BYTES};

/// Reads a small HTTP/2 request body completely, even if the request will be rejected or redirected. Responding before
/// the body has arrived would reset the stream. Some versions of curl then show the reset instead of the response.
pub async fn buffer_small_body(request: Request, next: Next) -> Response {
    const MAX_BUFFERED_BYTES: u64 = 64 * 1024;
    if request.version() != Version::HTTP_2
        || !matches!(request.body().size_hint().exact(), Some(1..=MAX_BUFFERED_BYTES))
    {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    match request::body(body).await {
        Ok(body) => next.run(Request::from_parts(head, body.into())).await,
        Err(problem) => problem.into_response(),
    }
}

/// Blocks requests from other websites. Any web page can make a browser call a loopback address, either through DNS
/// rebinding (detected by the `Host` header) or with a cross-origin request (detected by the `Origin` header).
pub async fn check_origin(State(loopback_only): State<bool>, request: Request, next: Next) -> Response {
    let requested_host = host(&request);
    if loopback_only && has_foreign_host(&request) {
        let detail = format!(
            "this API listens on a loopback address and does not accept the host name {:?}",
            requested_host.unwrap_or_default()
        );
        return Problem::new(StatusCode::FORBIDDEN, "host_not_allowed", detail)
            .hint("use 127.0.0.1 or localhost in the URL; a reverse proxy needs a server that requires credentials")
            .into_response();
    }
    if is_mutating(request.method()) && is_cross_origin(request.headers(), requested_host.as_deref()) {
        return Problem::new(
            StatusCode::FORBIDDEN,
            "origin_not_allowed",
            "cross-origin requests are not allowed to make changes",
        )
        .hint("a reverse proxy must pass the `Host` header on unchanged")
        .into_response();
    }
    next.run(request).await
}

/// Rejects a request whose `Content-Length` exceeds the limit, before reading any of the body.
pub(crate) async fn body_length(request: Request, next: Next) -> Response {
    let limit = if is_bulk(&request) { MAX_BULK_BYTES } else { MAX_BODY_BYTES };
    let declared_length =
        request.headers().get(header::CONTENT_LENGTH).and_then(|v| v.to_str().ok()?.parse::<usize>().ok());
    if declared_length.is_some_and(|length| length > limit) {
        return Problem::too_large(limit).into_response();
    }
    next.run(request).await
}

/// Returns whether this is a bulk apply, the only request that may have a large body.
pub(crate) fn is_bulk(request: &Request) -> bool {
    request.method() == Method::POST && request.uri().path() == "/v1/flows"
}

/// Returns whether `method` can modify state.
pub(crate) fn is_mutating(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

fn host(request: &Request) -> Option<String> {
    let header = request.headers().get(header::HOST).and_then(|v| v.to_str().ok());
    header.or_else(|| request.uri().authority().map(|a| a.as_str())).map(str::to_owned)
}

/// Returns whether the request names a host other than this machine's loopback interface.
pub(crate) fn has_foreign_host(request: &Request) -> bool {
    host(request).is_some_and(|host| !is_loopback(&host))
}

/// Describes the evidence that a proxy has forwarded the request, if there is any.
pub(crate) fn sign_of_proxy(request: &Request) -> Option<String> {
    const PREFIXES: [&str; 4] = ["forwarded", "x-forwarded", "x-original-", "x-envoy-"];
    const NAMES: [&str; 7] =
        ["via", "x-real-ip", "x-client-ip", "true-client-ip", "cf-connecting-ip", "fastly-client-ip", "cdn-loop"];
    let is_of_proxy = |name: &&str| NAMES.contains(name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    match request.headers().keys().map(|name| name.as_str()).find(is_of_proxy) {
        Some(name) => Some(format!("it has the header {name}")),
        // A plain `proxy_pass` adds no header.
        None => (request.version() == Version::HTTP_10).then(|| "it uses HTTP/1.0, as nginx does".to_owned()),
    }
}

fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    tenure_identity::http::is_loopback(name)
}

fn is_cross_origin(headers: &HeaderMap, host: Option<&str>) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let authority = origin.to_str().ok().and_then(|o| o.split_once("://")).map(|(_, authority)| authority);
    authority.is_none() || authority != host
}
