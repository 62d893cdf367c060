//! Routes that pause and resume a catalog's changes, roll them back, and list them.

use std::sync::Arc;

use axum::{Json, body::Body, extract::State};
use serde::Deserialize;
use tenure_control::catalog::restored_fields;
use tenure_document::id::FlowId;
use tenure_node::backend::{BackendError, CatalogChange, CatalogOptions, Rollback, rollback_target};
use utoipa::{IntoParams, ToSchema};

use crate::{
    app::Shared,
    caller::{By, NoteQuery},
    catalogs::{Outcome, catalog_name, change},
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path},
    views::{CatalogHistoryView, CatalogOutcomeView, FieldChangeView, PositionChangeView, RollbackView},
};

/// The default number of entries in a history, besides the versions.
const DEFAULT_HISTORY_LIMIT: usize = 100;

/// Options for rolling a catalog back.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RollbackOptions {
    /// The number of the version to restore. By default, this is the last version that has reached all flows, and a
    /// catalog that was just rolled back is left unchanged.
    to: Option<u64>,
    /// Carry the position of each flow over to the restored table, for example after renaming a table back.
    #[serde(default)]
    keep_positions: bool,
    /// Rewind each changed flow to the position that it had before the replaced versions, so that it fetches the records
    /// again that they have missed.
    #[serde(default)]
    rewind: bool,
    /// Report what the rollback would do, without changing anything.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct HistoryQuery {
    /// The maximum number of entries besides the versions. The default is 100.
    limit: Option<usize>,
}

/// Stops all changes to the catalog's existing flows. Flows are still created and removed as rows come and go.
#[utoipa::path(post, path = "/v1/catalogs/{name}/pause", tag = "catalogs", operation_id = "pause_catalog", params(("name" = String, Path), NoteQuery),
    responses((status = 200, body = CatalogOutcomeView), (status = 404, body = ProblemView), (status = 409, body = ProblemView)))]
pub(crate) async fn pause(
    State(app): State<Shared>,
    Path(name): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
) -> Outcome {
    change(&app, name, CatalogChange::Pause, caller, "paused").await
}

/// Ends a pause. A failed wave still holds the changes back until it passes or is approved.
#[utoipa::path(post, path = "/v1/catalogs/{name}/resume", tag = "catalogs", operation_id = "resume_catalog", params(("name" = String, Path), NoteQuery),
    responses((status = 200, body = CatalogOutcomeView), (status = 404, body = ProblemView), (status = 409, body = ProblemView)))]
pub(crate) async fn resume(
    State(app): State<Shared>,
    Path(name): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
) -> Outcome {
    change(&app, name, CatalogChange::Resume, caller, "resumed").await
}

/// Restores an earlier document of the catalog as a new version, and ends a pause. The flows are changed without waves.
/// The response does not wait for them; the catalog has a `rollout` until they have been changed.
#[utoipa::path(post, path = "/v1/catalogs/{name}/rollback", tag = "catalogs", operation_id = "roll_back_catalog", params(("name" = String, Path), NoteQuery),
    request_body = RollbackOptions,
    responses((status = 200, body = RollbackView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn roll_back(
    State(app): State<Shared>,
    Path(name): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
    body: Body,
) -> Result<Json<RollbackView>, Problem> {
    let RollbackOptions { mut to, keep_positions, rewind, dry_run } = request::options(body).await?;
    let (catalog, catalogs) = (catalog_name(&name)?, app.backend.catalogs()?);
    let mut view = RollbackView { name, ..RollbackView::default() };
    let (target, current) = {
        let snapshot = app.backend.read_model().snapshot();
        let target = (dry_run || rewind).then(|| rollback_target(snapshot.records(), &catalog, to)).transpose()?;
        (target.flatten().cloned(), snapshot.records().catalogs.get(&catalog).map(|it| Arc::clone(&it.value)))
    };
    if let Some((target, current)) = target.zip(current) {
        let restored = restored_fields(&current, &target);
        let (number, preview) = (target.version.number, catalogs.check_catalog(target.document, keep_positions).await?);
        if rewind {
            let unknown =
                || BackendError::WrongState(format!("cannot rewind: the end of version {number} is not recorded"));
            let (changed, since_ms) =
                (preview.survey.changed_in(&restored), current.replaced_at(number).ok_or_else(unknown)?);
            let has_several_edits = current.version.number > number + 1;
            (to, view.rewinds) =
                (Some(number), app.plan_rewinds(changed.collect(), since_ms, has_several_edits).await?);
        }
        if dry_run {
            view.diff = Some(app.diff(preview.survey.documents()).await);
            view.positions = preview.positions.iter().map(|(flow, it)| PositionChangeView::of(flow, it)).collect();
            (view.restores, view.changes) = (Some(number), FieldChangeView::all(preview.changes));
        }
    }
    if !dry_run {
        let rewinds =
            view.rewinds.iter().filter_map(|it| FlowId::new(&it.flow).ok().zip(it.position.clone())).collect();
        let options = CatalogOptions { rewinds, ..CatalogOptions::keeping(keep_positions) };
        let Rollback { restores, changes, revision } = catalogs.roll_back_catalog(catalog, to, options, caller).await?;
        (view.restores, view.changes, view.revision) = (restores, FieldChangeView::all(changes), Some(revision.0));
    }
    let outcome = if view.restores.is_some() { "rolled_back" } else { "unchanged" };
    Ok(Json(RollbackView { outcome: outcome.to_owned(), ..view }))
}

/// Lists the catalog's versions with their differences, its pauses, approvals and rollouts, and the suspends, seeks and
/// replays of its flows.
#[utoipa::path(get, path = "/v1/catalogs/{name}/history", tag = "catalogs", operation_id = "catalog_history", params(("name" = String, Path), HistoryQuery),
    responses((status = 200, body = CatalogHistoryView), (status = 404, body = ProblemView)))]
pub(crate) async fn history(
    State(app): State<Shared>,
    Path(name): Path<String>,
    Params(HistoryQuery { limit }): Params<HistoryQuery>,
) -> Result<Json<CatalogHistoryView>, Problem> {
    let key = catalog_name(&name)?;
    let (catalog, sync, flows) = {
        let snapshot = app.backend.read_model().snapshot();
        let state = snapshot.records();
        let catalog = state.catalogs.get(&key).ok_or(BackendError::NotFound { kind: "catalog", name })?;
        let (owner, flows) = (Some(catalog.owner()), state.flows.values().map(|flow| &flow.value));
        let flows = Vec::from_iter(flows.filter(|flow| flow.actions.is_some() && flow.owner == owner).cloned());
        (Arc::clone(&catalog.value), state.syncs.get(&key).map(|sync| sync.value.clone()).unwrap_or_default(), flows)
    };
    let limit = limit.unwrap_or(DEFAULT_HISTORY_LIMIT);
    Ok(Json(CatalogHistoryView::of(&catalog, &sync, flows.iter().map(|flow| &**flow), limit)))
}
