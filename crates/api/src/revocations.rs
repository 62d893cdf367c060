//! Routes to revoke API tokens.

use axum::{
    Json,
    extract::State,
    http::{Extensions, StatusCode},
};
use serde::Deserialize;
use tenure_identity::access::{Access, is_name};
use tenure_node::backend::BackendError;
use utoipa::IntoParams;

use crate::{
    app::Shared,
    caller::By,
    problem::{Problem, ProblemView},
    request::{Params, Path},
    store_view::MAX_REVOCATIONS_AGE,
    views::{RevocationPage, RevocationView},
};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RevokeQuery {
    /// Also revoke the tokens that were created until this time, in Unix milliseconds. Send the clock of the machine
    /// that has created the token, in case it is ahead of the server's.
    through_ms: Option<i64>,
}

/// Lists the revoked API tokens.
#[utoipa::path(get, path = "/v1/revocations", tag = "cluster", operation_id = "list_revocations",
    responses((status = 200, body = RevocationPage)))]
pub(crate) async fn list(State(app): State<Shared>) -> Json<RevocationPage> {
    let snapshot = app.backend.read_model().snapshot();
    let all = snapshot.records().revocations.iter().flat_map(|it| &it.value.revocations);
    Json(RevocationPage { revocations: all.map(RevocationView::from).collect() })
}

/// Revokes all existing API tokens that have this name. Once the request has succeeded, no node accepts them. A token
/// that is created afterwards is valid.
#[utoipa::path(put, path = "/v1/revocations/{name}", tag = "cluster", operation_id = "revoke_tokens",
    params(("name" = String, Path), RevokeQuery),
    responses((status = 200, body = RevocationView), (status = 400, body = ProblemView), (status = 409, body = ProblemView),
        (status = 503, body = ProblemView)))]
pub(crate) async fn revoke(
    State(app): State<Shared>,
    Path(name): Path<String>,
    Params(RevokeQuery { through_ms }): Params<RevokeQuery>,
    By(caller): By,
) -> Result<Json<RevocationView>, Problem> {
    if !is_name(&name) {
        let detail = format!("{name:?} is not a valid token name; the name is the third part of a token");
        return Err(Problem::new(StatusCode::BAD_REQUEST, "bad_name", detail));
    }
    if app.settings.identity.is_none() {
        let why = "this cluster has no secret, so it needs no API tokens; set TENURE_SECRET on every node";
        return Err(BackendError::WrongState(why.to_owned()).into());
    }
    let revocation = app.backend.revocations()?.revoke(name, through_ms, caller).await?;
    // Wait until no node uses a list that it has read before the commit.
    tokio::time::sleep(MAX_REVOCATIONS_AGE).await;
    Ok(Json(RevocationView::from(&revocation)))
}

/// Removes a revocation. Its tokens are valid again, unless they have expired or the cluster secret has changed.
#[utoipa::path(delete, path = "/v1/revocations/{name}", tag = "cluster", operation_id = "reinstate_tokens",
    params(("name" = String, Path)),
    responses((status = 200, body = RevocationView), (status = 404, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn reinstate(
    State(app): State<Shared>,
    Path(name): Path<String>,
    extensions: Extensions,
) -> Result<Json<RevocationView>, Problem> {
    let by = extensions.get::<Access>().and_then(|it| Some((it.name.clone(), it.origin.revocable_since()?)));
    let revocation = app.backend.revocations()?.reinstate(name, by).await?;
    tokio::time::sleep(MAX_REVOCATIONS_AGE).await;
    Ok(Json(RevocationView::from(&revocation)))
}
