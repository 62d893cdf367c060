//! Turns a director's choice of service into an HTTP response.

use std::convert::Infallible;

use axum::{
    Json,
    extract::{ConnectInfo, FromRequestParts, State},
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header, request::Parts},
    response::{AppendHeaders, IntoResponse, Response},
};
use serde_json::json;
use tenure_api::{
    listener::ConnectionInfo,
    problem::Problem,
    request::{Path, flow_id},
    views::LocateView,
};
use tenure_director_rules::{Choice, RedirectHeaders, RequestedUrl, Withheld, node_name};
use tenure_document::{base_url::BaseUrl, id::ServiceName};

use super::Live;
use crate::clocks::now;

const PELICAN_NAMESPACE: HeaderName = HeaderName::from_static("x-pelican-namespace");
/// The start of the `User-Agent` header of Pelican's command-line client.
const PELICAN_CLIENT: &[u8] = b"pelican-client/";
/// The `Server` header for that client. Unless it starts with `pelican/`, the client takes an error for a proxy's. The
/// client then retries a 404, and does not retry a 429.
const PELICAN_SERVER: HeaderValue = HeaderValue::from_static("pelican/compatible (Tenure)");

/// The URL that a request was sent to, as the client sees it.
pub(super) struct RequestTarget {
    origin: Option<BaseUrl>,
    uri: Uri,
}

impl RequestTarget {
    pub(super) fn url(&self) -> RequestedUrl<'_> {
        RequestedUrl { origin: self.origin.as_ref(), path: self.uri.path(), query: self.uri.query() }
    }
}

impl<S: Sync> FromRequestParts<S> for RequestTarget {
    type Rejection = Infallible;

    /// A client can forge the headers that are read here, so they must affect only the response to that client.
    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<RequestTarget, Infallible> {
        let first = |name: &str| request.headers.get(name)?.to_str().ok()?.split(',').next();
        let is_https = request.extensions.get::<ConnectInfo<ConnectionInfo>>().is_some_and(|it| it.0.protected);
        let scheme = first("x-forwarded-proto").unwrap_or(if is_https { "https" } else { "http" });
        let host = first("x-forwarded-host").or(first("host")).or(request.uri.authority().map(|it| it.as_str()));
        let origin = host.and_then(|host| BaseUrl::new(&format!("{scheme}://{host}")).ok());
        Ok(RequestTarget { origin, uri: request.uri.clone() })
    }
}

/// Redirects a request with any method to the service that advertises its path. The body is not read.
pub(super) async fn to_service(
    State(live): Live,
    method: Method,
    headers: HeaderMap,
    target: RequestTarget,
) -> Response {
    let is_pelican = headers.get(header::USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(PELICAN_CLIENT));
    let (url, table) = (target.url(), live.table());
    let path = url.service_path();
    let (choice, prefix) = table.choose_with_prefix(now(), path, url.eligible_roles(method.as_str()));
    let mut response = match choice {
        Choice::Unknown | Choice::OnlyCaches(_) | Choice::Nowhere if url.is_discovery() && url.origin.is_some() => {
            Json(json!({ "director_endpoint": target.origin })).into_response()
        }
        Choice::Found(all) => match RedirectHeaders::new(url, &prefix, &all) {
            Some(RedirectHeaders { location, link, namespace }) => {
                let headers =
                    [(header::LOCATION, Some(location)), (header::LINK, link), (PELICAN_NAMESPACE, namespace)];
                let headers = headers.into_iter().filter_map(|(name, value)| Some((name, value?.into_bytes())));
                (StatusCode::TEMPORARY_REDIRECT, AppendHeaders(headers), ()).into_response()
            }
            None => redirect_loop(all[0].0, &all[0].1.url).into_response(),
        },
        Choice::Withheld(name, withheld) => not_offered(name, withheld).into_response(),
        Choice::Unknown => not_settled(path, is_pelican).into_response(),
        Choice::OnlyCaches(cache) => no_origin(path, cache).into_response(),
        Choice::Nowhere => {
            Problem::new(StatusCode::NOT_FOUND, "service_not_found", format!("no service advertises {path}"))
                .hint("`tenure director ads` lists the advertised services")
                .into_response()
        }
    };
    if is_pelican {
        response.headers_mut().insert(header::SERVER, PELICAN_SERVER);
    }
    live.counters.count_response(response.status().as_u16());
    response
}

pub(super) async fn to_flow(State(live): Live, Path(id): Path<String>) -> Result<Response, Problem> {
    let id = flow_id(&id)?;
    let response = match live.table().holder(now(), &id) {
        Choice::Found(all) => {
            let (node, ad) = all[0];
            let api = ad.url.as_str().split_once("://").unwrap_or_default().1.to_owned();
            let view = LocateView {
                id: id.to_string(),
                node: node_name(node).to_owned(),
                api,
                token: ad.flows[&id].to_string(),
            };
            (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, format!("{}/v1/flows/{id}", ad.url))], Json(view))
                .into_response()
        }
        Choice::Withheld(node, withheld) => Problem::retry_later(
            "no_home",
            format!(
                "flow {id} was last advertised by node {}, which is unavailable: {}",
                node_name(node),
                why(withheld).1
            ),
        )
        .into_response(),
        Choice::Unknown | Choice::OnlyCaches(_) | Choice::Nowhere => {
            Problem::retry_later("no_home", format!("no node advertises a flow named {id}")).into_response()
        }
    };
    live.counters.count_response(response.status().as_u16());
    Ok(response)
}

/// Returns the error code and a human-readable explanation of why clients are not redirected to a service.
pub(super) fn why(withheld: Withheld<'_>) -> (&'static str, String) {
    match withheld {
        Withheld::Silent(age) => ("silent", format!("last advertised {} s ago", age.as_secs())),
        Withheld::Unhealthy => ("unhealthy", "its health check fails".to_owned()),
        Withheld::Downtime(left, reason) => {
            let colon = if reason.is_empty() { "" } else { ": " };
            ("downtime", format!("down for another {} min{colon}{reason}", left.as_millis().div_ceil(60_000)))
        }
    }
}

/// Pelican's command-line client never retries a 503, but waits for a director that responds with 429.
fn not_settled(path: &str, is_pelican: bool) -> Problem {
    let status = if is_pelican { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::SERVICE_UNAVAILABLE };
    let detail = format!("this director has just started and has not received an advertisement for {path} yet");
    Problem::new(status, "not_settled", detail).retry_after(1)
}

/// The status is the same as without the caches, so that adding a cache changes nothing for a client that writes.
fn no_origin(path: &str, cache: &ServiceName) -> Problem {
    let detail = format!("this request needs an origin, but only caches such as {cache} advertise {path}");
    Problem::new(StatusCode::NOT_FOUND, "no_origin", detail)
        .hint("advertise an origin for this path; `tenure director ads` lists the services and their roles")
}

fn redirect_loop(name: &ServiceName, url: &BaseUrl) -> Problem {
    let detail = format!("{name} serves this path, but its URL {url} leads to a director");
    Problem::new(StatusCode::LOOP_DETECTED, "redirect_loop", detail)
        .hint("advertise the service's own URL, not a name that the directors share")
}

fn not_offered(name: &ServiceName, withheld: Withheld<'_>) -> Problem {
    let (code, explanation) = why(withheld);
    let retry_after = if let Withheld::Downtime(left, _) = withheld { left.as_secs().clamp(1, 60) } else { 5 };
    Problem::retry_later(code, format!("{name} serves this path but is unavailable: {explanation}"))
        .retry_after(retry_after as u32)
}
