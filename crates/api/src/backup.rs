//! Routes to export and import a cluster's flows and catalogs, to acknowledge that the store lost data, and to
//! discard an unreadable record.

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Deserialize;
use tenure_node::backend::BackendError;
use utoipa::IntoParams;

use crate::{
    app::Shared,
    problem::{Problem, ProblemView},
    request,
    request::Params,
    store_view::MAX_REVOCATIONS_AGE,
    views::{AcknowledgedView, DiscardedView, ExportHeader, ExportView, ImportRequest, ImportView},
};

/// Exports all flows and catalogs at one revision, with their secrets sealed (encrypted). The request changes nothing,
/// but is a POST so that read-only API tokens cannot use it.
#[utoipa::path(post, path = "/v1/cluster/export", tag = "cluster", operation_id = "export_cluster",
    responses((status = 200, body = ExportView), (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn export(State(app): State<Shared>) -> Result<Response, Problem> {
    let export = app.backend.backups()?.export().await?;
    let response =
        tokio::task::spawn_blocking(move || ([(header::CACHE_CONTROL, "no-store")], Json(export)).into_response());
    response.await.map_err(|error| Problem::unavailable(format!("cannot encode the export: {error}")))
}

/// Imports flows and catalogs from an export. Existing flows and catalogs are never replaced. Send an export that
/// exceeds the body size limit in parts: first `catalogs`, then `flows`, and finally `syncs`.
#[utoipa::path(post, path = "/v1/cluster/import", tag = "cluster", operation_id = "import_cluster", request_body = ImportRequest,
    responses((status = 200, body = ImportView), (status = 409, body = ProblemView), (status = 422, body = ProblemView),
        (status = 503, body = ProblemView)))]
pub(crate) async fn import(State(app): State<Shared>, body: Body) -> Result<Json<ImportView>, Problem> {
    #[derive(Deserialize)]
    struct Versioned {
        export: ExportHeader,
    }
    let bytes = request::body(body).await?;
    let invalid = |why: String| {
        Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_export", format!("cannot read the export: {why}"))
    };
    let Versioned { export } = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
    export.check().map_err(|error| invalid(error.to_string()))?;
    let request: ImportRequest = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
    let may_write = !request.check_only;
    let problem = |error: BackendError| match error {
        BackendError::Unavailable(_) | BackendError::Unknown(_) | BackendError::Raced if may_write => {
            Problem::from(error).changed("some records may have been imported; it is safe to repeat the import")
        }
        _ => error.into(),
    };
    let revokes = may_write && !request.export.revocations.is_empty();
    let imported = app.backend.backups()?.import(request).await.map_err(problem)?;
    if revokes {
        tokio::time::sleep(MAX_REVOCATIONS_AGE).await;
    }
    Ok(Json(imported))
}

/// Acknowledges that the store lost flows or catalogs, which clears that problem from the cluster status.
#[utoipa::path(delete, path = "/v1/cluster/loss", tag = "cluster", operation_id = "acknowledge_loss",
    responses((status = 200, body = AcknowledgedView), (status = 503, body = ProblemView)))]
pub(crate) async fn acknowledge(State(app): State<Shared>) -> Result<Json<AcknowledgedView>, Problem> {
    Ok(Json(AcknowledgedView { acknowledged: app.backend.backups()?.acknowledge_loss().await? }))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DiscardQuery {
    /// The record's key in the store, such as `flow/acme`.
    key: String,
}

/// Deletes a record that this server cannot read. A readable record is never deleted.
#[utoipa::path(delete, path = "/v1/cluster/unreadable", tag = "cluster", operation_id = "discard_record", params(DiscardQuery),
    responses((status = 200, body = DiscardedView), (status = 404, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn discard(
    State(app): State<Shared>,
    Params(DiscardQuery { key }): Params<DiscardQuery>,
) -> Result<Json<DiscardedView>, Problem> {
    app.backend.backups()?.discard(key.clone()).await?;
    Ok(Json(DiscardedView { key }))
}
