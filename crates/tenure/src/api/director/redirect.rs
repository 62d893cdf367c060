//! A director's choice as an answer of HTTP.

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

/// So many other services of a path are named; clients refuse long heads.
const DUPLICATES_MAX: usize = 5;

/// Any method, and no body is read. Path and query go on as they came.
pub(super) async fn to_service(State(live): Live, uri: Uri) -> Response {
    let (path, asked) = (uri.path(), uri.path_and_query().map_or("/", |it| it.as_str()));
    let answer = match live.table().choose(now(), path) {
        Choice::Found(all) => {
            let others = all[1..]
                .iter()
                .take(DUPLICATES_MAX)
                .map(|(_, ad)| (header::LINK, format!("<{}{asked}>; rel=duplicate", ad.url)));
            (
                StatusCode::TEMPORARY_REDIRECT,
                [(header::LOCATION, format!("{}{asked}", all[0].1.url))],
                AppendHeaders(others),
            )
                .into_response()
        }
        Choice::Withheld(name, withheld) => not_offered(name, withheld).into_response(),
        Choice::Unknown => {
            Problem::not_now("not_settled", format!("this director has just started, and has not heard of {path} yet"))
                .into_response()
        }
        Choice::Nowhere => {
            Problem::new(StatusCode::NOT_FOUND, "service_not_found", format!("no service advertises {path}"))
                .hint("`tenure director ads` lists what is there")
                .into_response()
        }
    };
    live.counters.answered(answer.status().as_u16());
    answer
}

pub(super) async fn to_flow(State(live): Live, Path(id): Path<String>) -> Result<Response, Problem> {
    let id = flow_id(&id)?;
    let answer = match live.table().holder(now(), &id) {
        Choice::Found(all) => {
            let (node, ad) = all[0];
            let api = ad.url.as_str().split_once("://").unwrap_or_default().1.to_owned();
            let view = LocateView { id: id.to_string(), node: node.to_string(), api, token: ad.flows[&id].to_string() };
            (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, format!("{}/v1/flows/{id}", ad.url))], Json(view))
                .into_response()
        }
        Choice::Withheld(node, withheld) => {
            Problem::not_now("no_home", format!("flow {id} was on {node}: {}", why(withheld).1)).into_response()
        }
        Choice::Unknown | Choice::Nowhere => {
            Problem::not_now("no_home", format!("no node says that it holds a flow {id}")).into_response()
        }
    };
    live.counters.answered(answer.status().as_u16());
    Ok(answer)
}

/// A code, and words for people.
pub(super) fn why(withheld: Withheld<'_>) -> (&'static str, String) {
    match withheld {
        Withheld::Silent(age) => ("silent", format!("last heard {} s ago", age.as_secs())),
        Withheld::Downtime(left, reason) => {
            let colon = if reason.is_empty() { "" } else { ": " };
            ("downtime", format!("down for another {} min{colon}{reason}", left.as_millis().div_ceil(60_000)))
        }
    }
}

fn not_offered(name: &ServiceName, withheld: Withheld<'_>) -> Problem {
    let (code, words) = why(withheld);
    let again = if let Withheld::Downtime(left, _) = withheld { left.as_secs().clamp(1, 60) } else { 5 };
    Problem::not_now(code, format!("{name} serves it; {words}")).retry_after(again as u32)
}
