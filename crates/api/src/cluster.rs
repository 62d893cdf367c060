//! Routes for the cluster's status, members, keys and placement plan.

use axum::{Json, body::Body, extract::State};
use serde::Deserialize;
use tenure_control::placement::PlacementInput;
use tenure_node::backend::BackendError;
use utoipa::{IntoParams, ToSchema};

use crate::{
    app::Shared,
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path, node_name},
    views::{ClusterView, CompareWith, ComparisonView, MemberGoneView, PlanView, RekeyView},
};

/// Returns the cluster's status: the store engine and its members, the coordinator, the current revision and the
/// overall health.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", operation_id = "read_cluster", responses((status = 200, body = ClusterView)))]
pub(crate) async fn read(State(app): State<Shared>) -> Json<ClusterView> {
    Json(view(&app).await)
}

pub(crate) async fn view(app: &Shared) -> ClusterView {
    let cluster = app.backend.cluster().await;
    ClusterView::of(cluster, &app.backend.read_model().snapshot(), app.backend.me(), app.backend.now())
}

/// Removes a permanently lost server, so that it no longer counts towards the quorum.
#[utoipa::path(delete, path = "/v1/cluster/members/{name}", tag = "cluster", operation_id = "remove_member", params(("name" = String, Path)),
    responses((status = 200, body = MemberGoneView), (status = 404, body = ProblemView), (status = 409, body = ProblemView),
        (status = 503, body = ProblemView)))]
pub(crate) async fn remove(
    State(app): State<Shared>,
    Path(name): Path<String>,
) -> Result<Json<MemberGoneView>, Problem> {
    let name = node_name(&name)?;
    let known = app.backend.cluster().await.raft.is_some_and(|raft| raft.has(&name));
    if known && app.backend.read_model().snapshot().records().nodes.contains_key(&name) {
        // Refuse to remove a server that is still running, because it would immediately ask to join again.
        let why = format!(
            "cannot remove {name}, because it has a live session; stop it first (`tenure up` shuts down on \
             SIGTERM), or, if it is already dead, wait for its session to expire"
        );
        return Err(BackendError::WrongState(why).into());
    }
    app.backend.remove_member(name.clone()).await?;
    Ok(Json(MemberGoneView { name: name.to_string() }))
}

/// Options for rotating the key that seals (encrypts) secrets.
#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RekeyOptions {
    /// Discard encryption keys that this server cannot decrypt with any of its cluster secrets. You must then apply
    /// again every document whose secrets were encrypted with a discarded key.
    force: bool,
}

/// Seals (encrypts) all stored secrets with a new key that only the current `TENURE_SECRET` can decrypt. No flow is
/// restarted.
#[utoipa::path(post, path = "/v1/cluster/rekey", tag = "cluster", operation_id = "rekey", request_body = Option<RekeyOptions>,
    responses((status = 200, body = RekeyView), (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn rekey(State(app): State<Shared>, body: Body) -> Result<Json<RekeyView>, Problem> {
    let RekeyOptions { force } = request::options(body).await?;
    let partly = |error| {
        Problem::from(error)
            .changed("some records may already be sealed with the new key; it is safe to repeat the request")
    };
    Ok(Json(RekeyView { records: app.backend.catalogs()?.rekey(force).await.map_err(partly)? }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PlanQuery {
    /// Also report how this other placement strategy would distribute the same flows over the same nodes.
    #[param(inline)]
    compare: Option<CompareWith>,
}

/// Returns the moves that the planner would make now, with reasons. Nothing is changed.
#[utoipa::path(get, path = "/v1/plan", tag = "cluster", operation_id = "read_plan", params(PlanQuery),
    responses((status = 200, body = PlanView), (status = 503, body = ProblemView)))]
pub(crate) async fn plan(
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
