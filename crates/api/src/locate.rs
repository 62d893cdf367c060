//! The route that redirects to the node on which a flow runs.

use axum::{
    Extension, Json,
    extract::{ConnectInfo, State},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use tenure_identity::http::schemes;

use crate::{
    app::Shared,
    flows::not_found,
    listener::ConnectionInfo,
    problem::{Problem, ProblemView},
    request::{Path, flow_id},
    views::{FlowView, LocateView},
};

/// Redirects (307) to the flow on the node that holds it. Returns 404 if the flow does not exist, and 503 while no live
/// node holds it.
#[utoipa::path(get, path = "/v1/locate/{id}", tag = "flows", operation_id = "locate_flow", params(("id" = String, Path)),
    responses((status = 307, body = LocateView), (status = 404, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn locate(
    State(app): State<Shared>,
    connection: Option<Extension<ConnectInfo<ConnectionInfo>>>,
    Path(id): Path<String>,
) -> Result<Response, Problem> {
    let id = flow_id(&id)?;
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    let flow = snapshot.flow(now, &id).ok_or_else(|| not_found(&id))?;
    let view = FlowView::of(&flow, now, app.backend.read_model().events());
    // Check whether the holder has stopped sending status reports. If the store has lost its quorum, sessions cannot
    // expire, so the store may still name a dead node as the holder.
    let is_silent = flow.held().is_some_and(|held| snapshot.statuses().is_silent(&held.node, held.session, now));
    let holder = flow.holder.filter(|node| !node.suspected && !is_silent);
    let location_of_holder = view.line.node.clone().zip(holder.map(|node| node.api.clone()));
    let Some((node, api)) = location_of_holder else {
        let why = view.line.reason.map(|r| format!(": {}", r.detail)).unwrap_or_default();
        let detail = format!("no live node holds flow {id} at the moment; it is {}{why}", view.line.state);
        return Err(Problem::retry_later("no_home", detail));
    };
    // Redirect with the same scheme as the request, if possible. A client that used plain HTTP may have no API token,
    // and a request over HTTPS would require one.
    let request_scheme = if connection.is_some_and(|Extension(ConnectInfo(connection))| connection.protected) {
        "https"
    } else {
        "http"
    };
    let schemes = schemes(app.settings.identity.as_deref(), &api);
    let scheme = schemes.iter().find(|scheme| **scheme == request_scheme).unwrap_or(&schemes[0]);
    let location = HeaderValue::from_str(&format!("{scheme}://{api}/v1/flows/{id}"))
        .map_err(|_| Problem::unavailable(format!("node {node} has an invalid API address: {api:?}")))?;
    let body = LocateView { id: id.to_string(), node, api, token: view.line.token.unwrap_or_default() };
    Ok((StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, location)], Json(body)).into_response())
}
