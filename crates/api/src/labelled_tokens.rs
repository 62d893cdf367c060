//! Limits a token with labels to the flows that have those labels, so that it can be given to a customer.
//!
//! No handler knows of such tokens. A route is closed to them unless [`OpenRoute`] lists it. For an open route, this
//! module narrows the request before the handler runs, and [`views`] rebuilds the response afterwards.

mod events;
mod views;

use std::collections::BTreeMap;

use axum::{
    Json,
    body::to_bytes,
    extract::{Request, State},
    http::{Method, StatusCode, Uri},
    middleware::Next,
    response::{IntoResponse, Response},
};
use reqwest::Url;
use serde::{Serialize, de::DeserializeOwned};
use tenure_document::id::FlowId;
use tenure_identity::access::Access;

use crate::{
    app::{App, Shared},
    flows::not_found,
    problem::Problem,
};

/// The routes that a token with labels may read.
enum OpenRoute {
    /// The dashboard's files and the OpenAPI document, which say nothing about the cluster.
    File,
    Flows,
    Flow(FlowId),
    Gaps(FlowId),
    Availability,
    Usage,
    Events,
}

impl OpenRoute {
    fn of(request: &Request) -> Option<OpenRoute> {
        let parts = Vec::from_iter(request.uri().path().split('/').skip(1));
        Some(match parts[..] {
            _ if request.method() != Method::GET => return None,
            [""] | ["openapi.json"] | ["dashboard", _] => OpenRoute::File,
            ["v1", "flows"] => OpenRoute::Flows,
            ["v1", "flows", id] => OpenRoute::Flow(FlowId::new(id).ok()?),
            ["v1", "flows", id, "gaps"] => OpenRoute::Gaps(FlowId::new(id).ok()?),
            ["v1", "availability"] => OpenRoute::Availability,
            ["v1", "usage"] => OpenRoute::Usage,
            ["v1", "events"] => OpenRoute::Events,
            _ => return None,
        })
    }
}

/// Refuses a request for a route that is closed to tokens with labels. Every node and director calls this.
pub(crate) fn admit(access: &Access, request: &Request) -> Result<(), Problem> {
    OpenRoute::of(request).map(drop).ok_or_else(|| closed(access))
}

fn closed(access: &Access) -> Problem {
    let detail =
        format!("the API token {} can only read the state, gaps, events and usage of its own flows", access.name);
    Problem::new(StatusCode::FORBIDDEN, "labelled_token", detail)
}

/// Middleware that narrows the requests of a token with labels, and their responses.
pub(crate) async fn restrict(State(app): State<Shared>, mut request: Request, next: Next) -> Result<Response, Problem> {
    let Some(access) = request.extensions().get::<Access>().filter(|access| !access.labels.is_empty()).cloned() else {
        return Ok(next.run(request).await);
    };
    let route = OpenRoute::of(&request).ok_or_else(|| closed(&access))?;
    match &route {
        OpenRoute::File => (),
        OpenRoute::Flow(id) | OpenRoute::Gaps(id) => check_owner(&app, id, &access.labels)?,
        OpenRoute::Flows | OpenRoute::Availability | OpenRoute::Usage | OpenRoute::Events => {
            let is_flow_list = matches!(route, OpenRoute::Flows);
            *request.uri_mut() =
                narrowed(request.uri(), &access.labels, is_flow_list).ok_or_else(|| closed(&access))?;
        }
    }
    if matches!(route, OpenRoute::Events) {
        events::open_id(&app, &mut request).ok_or_else(|| closed(&access))?;
    }
    let response = next.run(request).await;
    match route {
        OpenRoute::File => Ok(response),
        _ if response.status().is_client_error() => Ok(response),
        _ if !response.status().is_success() => Err(unavailable()),
        OpenRoute::Flows => rebuilt(response, views::flow_page).await,
        OpenRoute::Flow(_) => rebuilt(response, views::flow).await,
        OpenRoute::Gaps(_) => rebuilt(response, views::gaps).await,
        OpenRoute::Availability => rebuilt(response, views::availability).await,
        OpenRoute::Usage => rebuilt(response, views::usage).await,
        OpenRoute::Events => Ok(events::rebuilt(app, response)),
    }
}

/// Gives another customer's flow the same error as a flow that does not exist.
fn check_owner(app: &App, id: &FlowId, labels: &BTreeMap<String, String>) -> Result<(), Problem> {
    let snapshot = app.backend.read_model().snapshot();
    let own = snapshot.records().flows.get(id).map(|flow| &flow.value.document.labels);
    let is_owner = own.is_some_and(|own| labels.iter().all(|(key, value)| own.get(key) == Some(value)));
    if is_owner { Ok(()) } else { Err(not_found(id)) }
}

/// Adds the token's labels to the parameter `label`. Removes the parameters that refer to the rest of the cluster.
fn narrowed(uri: &Uri, labels: &BTreeMap<String, String>, is_flow_list: bool) -> Option<Uri> {
    let mut url = Url::parse("http://localhost").ok()?;
    url.set_query(uri.query());
    let mut selector = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}").replace(',', "\\,")));
    let mut pairs = Vec::from_iter(url.query_pairs().into_owned());
    selector
        .extend(pairs.extract_if(.., |(name, _)| name == "label").map(|(_, own)| own).filter(|own| !own.is_empty()));
    // A list of changes names the flows that do not match.
    pairs.retain(|(name, _)| name != "node" && !(is_flow_list && name == "since"));
    url.query_pairs_mut().clear().extend_pairs(pairs).append_pair("label", &selector.join(","));
    format!("{}?{}", uri.path(), url.query()?).parse().ok()
}

/// Returns a response with a new body, and none of the headers of `response`.
async fn rebuilt<V: Serialize + DeserializeOwned>(response: Response, narrow: fn(V) -> V) -> Result<Response, Problem> {
    let body = to_bytes(response.into_body(), usize::MAX).await.map_err(|_| unavailable())?;
    let view = serde_json::from_slice(&body).map_err(|_| unavailable())?;
    Ok(([("cache-control", "no-store")], Json(narrow(view))).into_response())
}

fn unavailable() -> Problem {
    Problem::unavailable("the request cannot be served at the moment")
}
