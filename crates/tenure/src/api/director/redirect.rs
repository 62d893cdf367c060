//! Turns a director's choice of service into an HTTP response.

use axum::{
    Json,
    extract::State,
    http::{StatusCode, Uri, header},
    response::{AppendHeaders, IntoResponse, Response},
};
use tenure_core::{
    director::{Choice, Withheld},
    id::ServiceName,
};

use super::Live;
use crate::{
    api::{
        problem::Problem,
        request::{Path, flow_id},
        views::LocateView,
    },
    director::now,
};

/// Maximum number of alternative services listed in `Link` headers. Clients reject very long response headers.
const MAX_ALTERNATIVES: usize = 5;

/// Redirects a request with any method to the service that advertises its path. The body is not read, and the path and
/// query are passed on unchanged.
pub(super) async fn to_service(State(live): Live, uri: Uri) -> Response {
    let (path, target) = (uri.path(), uri.path_and_query().map_or("/", |it| it.as_str()));
    let response = match live.table().choose(now(), path) {
        Choice::Found(all) => {
            let others = all[1..]
                .iter()
                .take(MAX_ALTERNATIVES)
                .map(|(_, ad)| (header::LINK, format!("<{}{target}>; rel=duplicate", ad.url)));
            (
                StatusCode::TEMPORARY_REDIRECT,
                [(header::LOCATION, format!("{}{target}", all[0].1.url))],
                AppendHeaders(others),
            )
                .into_response()
        }
        Choice::Withheld(name, withheld) => not_offered(name, withheld).into_response(),
        Choice::Unknown => Problem::retry_later(
            "not_settled",
            format!("this director has just started and has not received an advertisement for {path} yet"),
        )
        .into_response(),
        Choice::Nowhere => {
            Problem::new(StatusCode::NOT_FOUND, "service_not_found", format!("no service advertises {path}"))
                .hint("`tenure director ads` lists the advertised services")
                .into_response()
        }
    };
    live.counters.count_response(response.status().as_u16());
    response
}

pub(super) async fn to_flow(State(live): Live, Path(id): Path<String>) -> Result<Response, Problem> {
    let id = flow_id(&id)?;
    let response = match live.table().holder(now(), &id) {
        Choice::Found(all) => {
            let (node, ad) = all[0];
            let api = ad.url.as_str().split_once("://").unwrap_or_default().1.to_owned();
            let view = LocateView { id: id.to_string(), node: node.to_string(), api, token: ad.flows[&id].to_string() };
            (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, format!("{}/v1/flows/{id}", ad.url))], Json(view))
                .into_response()
        }
        Choice::Withheld(node, withheld) => Problem::retry_later(
            "no_home",
            format!("flow {id} was last advertised by node {node}, which is unavailable: {}", why(withheld).1),
        )
        .into_response(),
        Choice::Unknown | Choice::Nowhere => {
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
        Withheld::Downtime(left, reason) => {
            let colon = if reason.is_empty() { "" } else { ": " };
            ("downtime", format!("down for another {} min{colon}{reason}", left.as_millis().div_ceil(60_000)))
        }
    }
}

fn not_offered(name: &ServiceName, withheld: Withheld<'_>) -> Problem {
    let (code, explanation) = why(withheld);
    let retry_after = if let Withheld::Downtime(left, _) = withheld { left.as_secs().clamp(1, 60) } else { 5 };
    Problem::retry_later(code, format!("{name} serves this path but is unavailable: {explanation}"))
        .retry_after(retry_after as u32)
}
