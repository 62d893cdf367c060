//! The cluster as a whole, and what the planner would do.

use axum::{Json, body::Body, extract::State};
use serde::Deserialize;
use tenure_core::placement::PlacementInput;
use utoipa::{IntoParams, ToSchema};

use super::{
    Shared,
    backend::Refusal,
    problem::{Problem, ProblemView},
    request::{self, Params, Path, node_name},
    views::{ClusterView, CompareWith, ComparisonView, MemberGoneView, PlanView, RekeyView},
};

/// The engine, its members, who has the office, the revision, the health.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", operation_id = "read_cluster", responses((status = 200, body = ClusterView)))]
pub(super) async fn read(State(app): State<Shared>) -> Json<ClusterView> {
    Json(view(&app).await)
}

pub(super) async fn view(app: &Shared) -> ClusterView {
    let cluster = app.backend.cluster().await;
    ClusterView::of(cluster, &app.backend.read_model().snapshot(), app.backend.me(), app.backend.now())
}

/// Removes a server that is gone for good, so that it no longer counts for the quorum.
#[utoipa::path(delete, path = "/v1/cluster/members/{name}", tag = "cluster", operation_id = "remove_member", params(("name" = String, Path)),
    responses((status = 200, body = MemberGoneView), (status = 404, body = ProblemView), (status = 409, body = ProblemView),
        (status = 503, body = ProblemView)))]
pub(super) async fn remove(
    State(app): State<Shared>,
    Path(name): Path<String>,
) -> Result<Json<MemberGoneView>, Problem> {
    let name = node_name(&name)?;
    let known = app.backend.cluster().await.raft.is_some_and(|raft| raft.has(&name));
    if known && app.backend.read_model().snapshot().records().nodes.contains_key(&name) {
        // A server that lives would only go on asking for its place.
        let why = format!(
            "{name} has a live session; stop it first (`tenure up` ends on SIGTERM), or wait for the session of one that is dead to end"
        );
        return Err(Refusal::NotNow(why).into());
    }
    app.backend.remove_member(name.clone()).await?;
    Ok(Json(MemberGoneView { name: name.to_string() }))
}

/// How keys are renewed.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RekeyOptions {
    /// Give up keys that no secret of this server opens. What they have sealed has to be applied again.
    force: bool,
}

/// Seals all secrets under a new key, which only the present `TENURE_SECRET` opens. No flow restarts.
#[utoipa::path(post, path = "/v1/cluster/rekey", tag = "cluster", operation_id = "rekey", request_body = Option<RekeyOptions>,
    responses((status = 200, body = RekeyView), (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(super) async fn rekey(State(app): State<Shared>, body: Body) -> Result<Json<RekeyView>, Problem> {
    let RekeyOptions { force } = request::options(body).await?;
    let partly =
        |refusal| Problem::from(refusal).changed("some records may be sealed anew; calling again does no harm");
    Ok(Json(RekeyView { records: app.backend.catalogs()?.rekey(force).await.map_err(partly)? }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PlanQuery {
    /// Also say what that would make of the same flows and nodes.
    #[param(inline)]
    compare: Option<CompareWith>,
}

/// What the planner would do now, with reasons, changing nothing.
#[utoipa::path(get, path = "/v1/plan", tag = "cluster", operation_id = "read_plan", params(PlanQuery),
    responses((status = 200, body = PlanView), (status = 503, body = ProblemView)))]
pub(super) async fn plan(
    State(app): State<Shared>,
    Params(query): Params<PlanQuery>,
) -> Result<Json<PlanView>, Problem> {
    let mut plan = PlanView::from(app.backend.plan().await?);
    if let Some(CompareWith::Hashing) = query.compare {
        let compared = tokio::task::spawn_blocking(move || comparison(&app)).await;
        plan.comparison = Some(compared.map_err(|error| Problem::unavailable(error.to_string()))?);
    }
    Ok(Json(plan))
}

fn comparison(app: &Shared) -> ComparisonView {
    let snapshot = app.backend.read_model().snapshot();
    let input = PlacementInput::build(snapshot.records());
    let statuses = input.flows.iter().map(|flow| snapshot.statuses().flow(&flow.id));
    let rates = Vec::from_iter(statuses.map(|status| status.map_or(0, |it| it.report.rates.bytes_per_second as u64)));
    drop(snapshot);
    ComparisonView::of(&input, &rates)
}
