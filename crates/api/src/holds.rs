//! Routes for holds, which suspend the flows that get certain labels later.

use axum::{Json, extract::State, http::StatusCode};
use serde::Deserialize;
use tenure_node::backend::{Caller, HoldChange, labels::LabelSelector};
use utoipa::IntoParams;

use crate::{
    app::{App, Shared},
    caller::By,
    problem::{Problem, ProblemView},
    request::Params,
    views::{HoldOutcomeView, HoldPage, HoldView},
};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct HoldQuery {
    /// The labels that a flow must all have, written as `key=value` and separated by commas. Write a comma inside a label
    /// as `\,`.
    label: String,
    /// Why the request is made, in up to 200 characters.
    #[expect(dead_code, reason = "`By` reads the note, and this field makes the query accept it")]
    note: Option<String>,
}

/// Lists the holds.
#[utoipa::path(get, path = "/v1/holds", tag = "flows", operation_id = "list_holds", responses((status = 200, body = HoldPage)))]
pub(crate) async fn list(State(app): State<Shared>) -> Json<HoldPage> {
    let snapshot = app.backend.read_model().snapshot();
    Json(HoldPage {
        holds: snapshot.records().holds.iter().flat_map(|it| &it.value.holds).map(HoldView::from).collect(),
    })
}

/// Places a hold. From then on, a flow that is created with the labels, or that gets them, is suspended at once. Flows
/// that already have the labels are not changed, so list and suspend them after this request.
#[utoipa::path(put, path = "/v1/holds", tag = "flows", operation_id = "place_hold", params(HoldQuery),
    responses((status = 200, body = HoldOutcomeView), (status = 400, body = ProblemView), (status = 409, body = ProblemView)))]
pub(crate) async fn place(
    State(app): State<Shared>,
    Params(query): Params<HoldQuery>,
    By(caller): By,
) -> Result<Json<HoldOutcomeView>, Problem> {
    change(&app, &query.label, HoldChange::Place, caller).await
}

/// Releases the hold that has exactly these labels. Its flows stay suspended until they are resumed.
#[utoipa::path(delete, path = "/v1/holds", tag = "flows", operation_id = "release_hold", params(HoldQuery),
    responses((status = 200, body = HoldOutcomeView), (status = 400, body = ProblemView)))]
pub(crate) async fn release(
    State(app): State<Shared>,
    Params(query): Params<HoldQuery>,
    By(caller): By,
) -> Result<Json<HoldOutcomeView>, Problem> {
    change(&app, &query.label, HoldChange::Release, caller).await
}

async fn change(app: &App, label: &str, change: HoldChange, caller: Caller) -> Result<Json<HoldOutcomeView>, Problem> {
    let bad_query = |detail: String| Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail);
    let labels = label.parse::<LabelSelector>().map_err(|error| bad_query(error.0))?.to_map();
    let labels = labels.ok_or_else(|| bad_query("label: a key has two values, so no flow can match".to_owned()))?;
    let (is_changed, revision) = app.backend.catalogs()?.change_hold(labels.clone(), change, caller).await?;
    let outcome = match change {
        _ if !is_changed => "unchanged",
        HoldChange::Place => "placed",
        HoldChange::Release => "released",
    };
    Ok(Json(HoldOutcomeView { hold: labels, outcome: outcome.to_owned(), revision: revision.0 }))
}
