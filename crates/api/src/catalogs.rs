//! Routes for catalogs: lists of feeds that the cluster reads periodically and turns into flows.

use axum::{Json, body::Body, extract::State, http::StatusCode};
use serde::Deserialize;
use tenure_control::catalog::MAX_APPROVED_HOSTS;
use tenure_document::{catalog::RolloutGuard, id::CatalogName, load, parse_error::ParseError};
use tenure_node::backend::{ApplyEffect, BackendError, Caller, CatalogChange, CatalogOptions, PruneSelection};
use utoipa::{IntoParams, ToSchema};

use crate::{
    app::Shared,
    caller::{By, NoteQuery},
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path},
    views::{
        CatalogLine, CatalogOutcomeView, CatalogPage, CatalogView, EffectView, PositionChangeView, PreviewView,
        PruneView,
    },
};

pub(crate) type Outcome = Result<Json<CatalogOutcomeView>, Problem>;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// Report what would be done, without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// Carry the position of each updated flow over to its new table or position field. The request fails if a position
    /// cannot be carried over.
    #[serde(default)]
    keep_positions: bool,
    /// Has no effect, because harm stops every rollout. The only valid value is `strict`.
    #[param(value_type = Option<String>)]
    #[expect(dead_code, reason = "this field makes the query accept the parameter")]
    guard: Option<RolloutGuard>,
    /// The harms that are approved in advance, separated by commas, such as `other_table,empty_column:price`. If the
    /// document is unchanged, they apply to the rollout that is in progress.
    accept: Option<String>,
    /// Apply the document even if it is a version that was rolled back. Otherwise the response is 409. The option
    /// also releases a list that is held since an upgrade.
    #[serde(default)]
    force: bool,
    /// Why the catalog is changed, in up to 200 characters. The history keeps it with the name of the API token.
    #[expect(dead_code, reason = "`By` reads the note, and this field makes the query accept it")]
    note: Option<String>,
}

/// A query type that accepts no parameters, so that an option in the query string is not silently ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoQuery {}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveQuery {
    /// Also remove the catalog's flows.
    #[serde(default)]
    with_flows: bool,
}

/// Identifies what to approve: the catalog's pending flow removals, the continuation of a rollout after a failed wave,
/// or hosts. Exactly one of `digest` and `hosts` is required.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Approval {
    /// The `digest` of the catalog's `removals`, of its `failed_wave`, or of one of its `earlier_failed_waves`.
    digest: Option<String>,
    /// Hosts that the catalog's rows may use, even if they are private or get the template's credentials. Each is
    /// `HOST:PORT`, `HOST` for all ports, or `*.DOMAIN` for a domain's public hosts.
    #[serde(default)]
    hosts: Vec<String>,
}

/// Selects the flows to prune. Exactly one of `flows`, `label` and `all` is required.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PruneOptions {
    /// Select the flows with these IDs.
    flows: Option<Vec<String>>,
    /// Select the flows that have all of these labels, written as `key=value` and separated by commas.
    label: Option<String>,
    /// Select all flows whose rows are missing.
    #[serde(default)]
    all: bool,
    /// Report which flows would be removed, without removing them.
    #[serde(default)]
    dry_run: bool,
}

/// Lists all catalogs with their status.
#[utoipa::path(get, path = "/v1/catalogs", tag = "catalogs", operation_id = "list_catalogs", responses((status = 200, body = CatalogPage)))]
pub(crate) async fn list(State(app): State<Shared>) -> Json<CatalogPage> {
    let snapshot = app.backend.read_model().snapshot();
    Json(CatalogPage { revision: snapshot.revision().0, catalogs: CatalogLine::all(&snapshot, app.backend.now()) })
}

/// Returns one catalog, including its invalid rows and any changes that are held for approval.
#[utoipa::path(get, path = "/v1/catalogs/{name}", tag = "catalogs", operation_id = "show_catalog", params(("name" = String, Path)),
    responses((status = 200, body = CatalogView), (status = 404, body = ProblemView)))]
pub(crate) async fn show(State(app): State<Shared>, Path(name): Path<String>) -> Result<Json<CatalogView>, Problem> {
    let view = CatalogView::of(&app.backend.read_model().snapshot(), &catalog_name(&name)?, app.backend.now());
    Ok(Json(view.ok_or(BackendError::NotFound { kind: "catalog", name })?))
}

/// Creates or replaces a catalog. Its list is read immediately afterwards. A dry run reads the list on the server that
/// handles the request.
#[utoipa::path(put, path = "/v1/catalogs/{name}", tag = "catalogs", operation_id = "put_catalog", params(("name" = String, Path), PutQuery),
    request_body(content = ref("#/components/schemas/Catalog")),
    responses((status = 200, body = CatalogOutcomeView), (status = 201, body = CatalogOutcomeView), (status = 409, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn put(
    State(app): State<Shared>,
    Path(name): Path<String>,
    Params(query): Params<PutQuery>,
    By(caller): By,
    body: Body,
) -> Result<(StatusCode, Json<CatalogOutcomeView>), Problem> {
    let bytes = request::body(body).await?;
    let document = load::catalog_from_json("body", request::text(&bytes)?);
    let document =
        document.map_err(|errors| Problem::bad_document(&errors).hint("`tenure schema catalog` prints the schema"))?;
    if document.catalog != catalog_name(&name)? {
        let detail = format!("the catalog name is {name} in the path but {} in the document", document.catalog);
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "id_mismatch", detail));
    }
    let accepted = query.accept.iter().flat_map(|list| list.split(',')).map(str::parse).collect::<Result<_, _>>();
    let accepted = accepted.map_err(|ParseError(why)| Problem::new(StatusCode::BAD_REQUEST, "bad_query", why))?;
    let options = CatalogOptions {
        keep_positions: query.keep_positions,
        accepted,
        force: query.force,
        ..CatalogOptions::default()
    };
    let catalogs = app.backend.catalogs()?;
    let effects;
    let (effect, revision, positions, positions_error, preview) = if query.dry_run {
        let mut refused = app.refused_flows(&document.catalog);
        let mut preview = catalogs.check_catalog(document, options.keep_positions).await?;
        effects = std::mem::take(&mut preview.effects);
        refused.retain(|it| !preview.survey.changed.contains_key(&it.id) && !preview.survey.missing.contains(&it.id));
        let documents = Vec::from_iter(preview.survey.documents().chain(refused.iter().map(|it| &**it)));
        let diff = app.diff(documents.into_iter()).await;
        (preview.effect, None, std::mem::take(&mut preview.positions), None, Some(PreviewView::of(preview, diff)))
    } else {
        let applied = catalogs.apply_catalog_checked(document, options.clone(), caller).await?;
        effects = applied.effects;
        (applied.effect, Some(applied.revision.0), applied.positions, applied.positions_error, None)
    };
    let positions = positions.iter().map(|(flow, change)| PositionChangeView::of(flow, change)).collect();
    let status = if effect == ApplyEffect::Created && !query.dry_run { StatusCode::CREATED } else { StatusCode::OK };
    Ok((
        status,
        Json(CatalogOutcomeView {
            name,
            outcome: effect.as_str().to_owned(),
            revision,
            preview,
            positions,
            positions_error,
            effects: effects.iter().map(|it| EffectView::of(it, options.accepts(&it.harm))).collect(),
        }),
    ))
}

/// Removes a catalog. Its flows keep running, unmanaged, unless `with_flows` is set.
#[utoipa::path(delete, path = "/v1/catalogs/{name}", tag = "catalogs", operation_id = "delete_catalog", params(("name" = String, Path), RemoveQuery),
    responses((status = 200, body = CatalogOutcomeView), (status = 404, body = ProblemView)))]
pub(crate) async fn delete(
    State(app): State<Shared>,
    Path(name): Path<String>,
    Params(RemoveQuery { with_flows }): Params<RemoveQuery>,
) -> Outcome {
    change(
        &app,
        name,
        CatalogChange::Remove { with_flows },
        Caller::default(),
        if with_flows { "removing" } else { "removed" },
    )
    .await
}

/// Requests an immediate read of the catalog's list. The response does not wait for the read; the catalog's
/// `awaits_read` field is true until it has happened.
#[utoipa::path(post, path = "/v1/catalogs/{name}/read", tag = "catalogs", operation_id = "read_catalog", params(("name" = String, Path)),
    responses((status = 200, body = CatalogOutcomeView), (status = 404, body = ProblemView)))]
pub(crate) async fn read(State(app): State<Shared>, Path(name): Path<String>) -> Outcome {
    change(&app, name, CatalogChange::Read, Caller::default(), "asked").await
}

/// Approves a catalog's flow removals that are waiting for approval, or lets the rollout of changes continue after a
/// wave. The later waves of the same version then tolerate what has failed this wave, except for flows that are down.
/// Also approves hosts for the catalog's rows.
#[utoipa::path(post, path = "/v1/catalogs/{name}/approve", tag = "catalogs", operation_id = "approve_catalog", params(("name" = String, Path), NoteQuery),
    request_body = Approval,
    responses((status = 200, body = CatalogOutcomeView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn approve(
    State(app): State<Shared>,
    Path(name): Path<String>,
    By(caller): By,
    body: Body,
) -> Outcome {
    let Approval { digest, hosts } = request::options(body).await?;
    let invalid = |ParseError(why)| BackendError::Invalid(why);
    let approval = match (digest, hosts.len()) {
        (Some(digest), 0) => CatalogChange::Approve(digest.parse().map_err(invalid)?),
        (None, 1..=MAX_APPROVED_HOSTS) => CatalogChange::ApproveHosts(
            hosts.iter().map(|host| host.parse()).collect::<Result<_, _>>().map_err(invalid)?,
        ),
        _ => {
            return Err(
                BackendError::Invalid(format!("give either a digest, or 1 to {MAX_APPROVED_HOSTS} hosts")).into()
            );
        }
    };
    change(&app, name, approval, caller, "approved").await
}

/// Removes flows whose rows are missing, without waiting for `removals.after` or for an approval. The list is read again
/// first, and a flow whose row is present is never removed. The response is 409 if the list cannot be read, is empty,
/// or has a row without an ID. The response does not wait for the flows to stop.
#[utoipa::path(post, path = "/v1/catalogs/{name}/prune", tag = "catalogs", operation_id = "prune_catalog", params(("name" = String, Path)),
    request_body = PruneOptions,
    responses((status = 200, body = PruneView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn prune(
    State(app): State<Shared>,
    Path(name): Path<String>,
    Params(NoQuery {}): Params<NoQuery>,
    body: Body,
) -> Result<Json<PruneView>, Problem> {
    let PruneOptions { flows, label, all, dry_run } = request::options(body).await?;
    let selection = match (flows, label, all) {
        (Some(ids), None, false) => {
            PruneSelection::Flows(ids.iter().map(|id| request::flow_id(id)).collect::<Result<_, _>>()?)
        }
        (None, Some(label), false) => {
            PruneSelection::Labelled(label.parse().map_err(|ParseError(why)| BackendError::Invalid(why))?)
        }
        (None, None, true) => PruneSelection::All,
        _ => {
            let detail = "body: set exactly one of `flows`, `label` and `all`";
            return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_options", detail));
        }
    };
    Ok(Json(app.backend.catalogs()?.prune_catalog(catalog_name(&name)?, selection, dry_run).await?))
}

pub(crate) async fn change(
    app: &Shared,
    name: String,
    change: CatalogChange,
    caller: Caller,
    outcome: &str,
) -> Outcome {
    let revision = app.backend.catalogs()?.change_catalog(catalog_name(&name)?, change, caller).await?;
    Ok(Json(CatalogOutcomeView {
        name,
        outcome: outcome.to_owned(),
        revision: Some(revision.0),
        preview: None,
        positions: Vec::new(),
        positions_error: None,
        effects: Vec::new(),
    }))
}

pub(crate) fn catalog_name(given: &str) -> Result<CatalogName, Problem> {
    CatalogName::new(given).map_err(|error| Problem::bad_name(&error))
}
