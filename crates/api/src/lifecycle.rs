//! Routes to suspend, resume, terminate, restart, move and delete a flow. Suspend, terminate and delete respond only
//! after the flow has stopped, even if it runs on another node. If stopping takes too long, they return an error, but
//! the stop request stays in effect.

mod backlog;

use std::time::Duration;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use serde::Deserialize;
use tenure_control::{leftovers::discards_backlog, store_entry::Outcome};
use tenure_document::id::{FlowId, Revision};
use tenure_node::{
    backend::{Caller, FlowChange},
    read_model::ClusterSnapshot,
    stopping::{Stopped, forgotten, stopped},
};
use tokio::time::{Instant, timeout_at};
use utoipa::{IntoParams, ToSchema};

use crate::{
    app::{App, Shared},
    caller::{By, NoteQuery},
    condition::precondition,
    flows::not_found,
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path, flow_id},
    views::ReachedView,
};

/// Options for stopping a flow.
#[derive(Deserialize, Default, ToSchema, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StopOptions {
    /// Complete the stop even if the sink does not respond and its fence cannot be raised. Records buffered on a node
    /// that is cut off from the cluster may then still reach the sink after the response. Terminate and delete also
    /// discard the flow's backlog. Without this option, they fail with the code `has_backlog` if the flow has one.
    #[serde(default)]
    force: bool,
}

/// Options for restarting a flow.
#[derive(Deserialize, Default, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestartOptions {
    /// Discard the flow's position and read the feed from its start. Records that are already in the sink may be stored
    /// again.
    #[serde(default)]
    from_start: bool,
}

/// Options for moving a flow.
#[derive(Deserialize, Default, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct MoveOptions {
    /// The name of the target node.
    to: String,
}

/// Suspends a flow. Once the request succeeds, the flow writes no more records to its sink.
#[utoipa::path(post, path = "/v1/flows/{id}/suspend", tag = "flows", operation_id = "suspend_flow", params(("id" = String, Path), NoteQuery),
    request_body = StopOptions,
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 504, body = ProblemView)))]
pub(crate) async fn suspend(
    State(app): State<Shared>,
    Path(id): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<ReachedView>, Problem> {
    let StopOptions { force } = request::options(body).await?;
    stop(&app, &id, &headers, FlowChange::Suspend { force }, Outcome::Suspended, force, caller).await
}

/// Terminates a flow. Once the request succeeds, the flow writes no more records to its sink. The flow stays listed
/// until it is deleted.
#[utoipa::path(post, path = "/v1/flows/{id}/terminate", tag = "flows", operation_id = "terminate_flow", params(("id" = String, Path), NoteQuery),
    request_body = StopOptions,
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 504, body = ProblemView)))]
pub(crate) async fn terminate(
    State(app): State<Shared>,
    Path(id): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<ReachedView>, Problem> {
    let StopOptions { force } = request::options(body).await?;
    let discarded_backlog = app.check_backlog(&flow_id(&id)?, force).await?;
    let Json(reached) =
        stop(&app, &id, &headers, FlowChange::Terminate { force }, Outcome::Terminated, force, caller).await?;
    Ok(Json(ReachedView { discarded_backlog, ..reached }))
}

/// Terminates a flow and deletes it. Responds once the flow has been deleted.
#[utoipa::path(delete, path = "/v1/flows/{id}", tag = "flows", operation_id = "delete_flow",
    params(("id" = String, Path), StopOptions),
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 504, body = ProblemView)))]
pub(crate) async fn delete(
    State(app): State<Shared>,
    Path(id): Path<String>,
    Params(StopOptions { force }): Params<StopOptions>,
    headers: HeaderMap,
) -> Result<Json<ReachedView>, Problem> {
    let id = flow_id(&id)?;
    let mut discarded_backlog = app.check_backlog(&id, force).await?;
    app.check_stranded_backlog(&id, force)?;
    let revision = app
        .backend
        .change(id.clone(), FlowChange::Forget { force }, precondition(&headers)?, Caller::default())
        .await?;
    let mut is_kept = false;
    let removal = app.wait_until(|snapshot| {
        // A new backlog may be reported only after the removal has begun.
        discarded_backlog = backlog::reported(snapshot, &id).or(discarded_backlog.take());
        is_kept = snapshot.records().flows.get(&id).is_some_and(|flow| flow.created <= revision);
        forgotten(snapshot, &id, revision)
    });
    match removal.await {
        Some(Stopped::Superseded) => {
            let detail = format!("the cluster's store was restored before flow {id} was deleted");
            Err(Problem::new(StatusCode::CONFLICT, "overtaken", detail)
                .changed("the request was accepted, but the restore may have undone it")
                .hint("repeat the request"))
        }
        Some(_) if is_kept => Err(backlog::not_removed(&id)),
        Some(Stopped::ByForce) if !force => Err(by_force(&id, "forgotten")
            .hint("to have the sink confirm the stop, apply the flow again and then remove it without force")),
        Some(_) => Ok(Json(ReachedView { discarded_backlog, ..reached(&id, "forgotten", revision).0 })),
        None => Err(app.pending(&id, "it will be deleted as soon as it has stopped")),
    }
}

/// Resumes a suspended or terminated flow.
#[utoipa::path(post, path = "/v1/flows/{id}/resume", tag = "flows", operation_id = "resume_flow", params(("id" = String, Path), NoteQuery),
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView)))]
pub(crate) async fn resume(
    State(app): State<Shared>,
    Path(id): Path<String>,
    By(caller): By,
    headers: HeaderMap,
) -> Result<Json<ReachedView>, Problem> {
    change(&app, &id, &headers, FlowChange::Resume, caller).await
}

/// Restarts a flow on the same node. This cancels a replay of rejected records that has not finished.
#[utoipa::path(post, path = "/v1/flows/{id}/restart", tag = "flows", operation_id = "restart_flow", params(("id" = String, Path), NoteQuery),
    request_body = RestartOptions,
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView), (status = 409, body = ProblemView)))]
pub(crate) async fn restart(
    State(app): State<Shared>,
    Path(id): Path<String>,
    By(caller): By,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<ReachedView>, Problem> {
    let RestartOptions { from_start } = request::options(body).await?;
    change(&app, &id, &headers, FlowChange::Restart { from_start }, caller).await
}

/// Requests that a flow move to another node, with a planned handover.
#[utoipa::path(post, path = "/v1/flows/{id}/move", tag = "flows", operation_id = "move_flow", params(("id" = String, Path)),
    request_body = MoveOptions,
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn move_to(
    State(app): State<Shared>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<ReachedView>, Problem> {
    let MoveOptions { to } = request::options(body).await?;
    if to.is_empty() {
        return Err(Problem::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_options",
            "body: the target node is missing; send { \"to\": NODE }",
        ));
    }
    let to = request::node_name(&to)?;
    // Decide this first, because the move may be cancelled as soon as it is requested.
    let overlaps = app.backend.read_model().snapshot().flow(app.backend.now(), &flow_id(&id)?).is_some_and(|flow| {
        let connections = flow.held().filter(|held| held.node != to).and_then(|held| held.connections.as_ref());
        connections.is_some_and(|connections| connections.upstream.allows_overlap(true))
    });
    let Json(reached) = change(&app, &id, &headers, FlowChange::Move { to }, Caller::default()).await?;
    Ok(Json(ReachedView { overlaps, ..reached }))
}

async fn change(
    app: &App,
    id: &str,
    headers: &HeaderMap,
    change: FlowChange,
    caller: Caller,
) -> Result<Json<ReachedView>, Problem> {
    let id = flow_id(id)?;
    let revision = app.backend.change(id.clone(), change, precondition(headers)?, caller).await?;
    let now = app.backend.now();
    let state = app.backend.read_model().snapshot().flow(now, &id).ok_or_else(|| not_found(&id))?.state;
    Ok(reached(&id, state.as_str(), revision))
}

async fn stop(
    app: &App,
    id: &str,
    headers: &HeaderMap,
    change: FlowChange,
    outcome: Outcome,
    force: bool,
    caller: Caller,
) -> Result<Json<ReachedView>, Problem> {
    let id = flow_id(id)?;
    let revision = app.backend.change(id.clone(), change, precondition(headers)?, caller).await?;
    let state = match outcome {
        Outcome::Suspended => "suspended",
        Outcome::Terminated => "terminated",
    };
    match app.wait_until(|snapshot| stopped(snapshot, &id, outcome, revision)).await {
        Some(Stopped::Yes) => Ok(reached(&id, state, revision)),
        Some(Stopped::ByForce) if force => Ok(reached(&id, state, revision)),
        Some(Stopped::ByForce) => {
            Err(by_force(&id, state).hint("repeat the request to wait for the sink's confirmation"))
        }
        Some(Stopped::Superseded) => {
            let detail = format!("another request changed the desired state of flow {id} before it had stopped");
            let problem = Problem::new(StatusCode::CONFLICT, "overtaken", detail);
            Err(problem.changed("the stop was accepted, and then superseded by another request"))
        }
        None => Err(app.pending(
            &id,
            "it will stop as soon as its holder responds, or another node raises the fence in the sink to \
             block further writes",
        )),
    }
}

/// Returns the error for a stop request without `force`, if another request has meanwhile stopped the flow with
/// `force`.
fn by_force(id: &FlowId, state: &str) -> Problem {
    let detail =
        format!("flow {id} was stopped by another request that used force, and a sink did not confirm the stop");
    Problem::new(StatusCode::CONFLICT, "stopped_by_force", detail)
        .changed(format!("the flow is {state}, but some of its records may still reach that sink"))
}

fn reached(id: &FlowId, state: &str, revision: Revision) -> Json<ReachedView> {
    let (id, state) = (id.to_string(), state.to_owned());
    Json(ReachedView {
        id,
        state,
        revision: revision.0,
        discarded_backlog: None,
        overlaps: false,
        acknowledged_gaps: None,
    })
}

impl App {
    /// Waits until `check` returns a value for the current cluster state, for at most the stop timeout.
    async fn wait_until<T>(&self, mut check: impl FnMut(&ClusterSnapshot) -> Option<T>) -> Option<T> {
        // Subscribe before the first check, so that no change is missed in between.
        let mut revisions = self.backend.read_model().revisions();
        let deadline = Instant::now() + self.settings.stop_timeout;
        loop {
            if let Some(seen) = check(&self.backend.read_model().snapshot()) {
                return Some(seen);
            }
            match timeout_at(deadline, revisions.changed()).await {
                Ok(Ok(())) => (),
                Ok(Err(_)) | Err(_) => return check(&self.backend.read_model().snapshot()),
            }
        }
    }

    fn pending(&self, id: &FlowId, then: &str) -> Problem {
        let waited: Duration = self.settings.stop_timeout;
        let mut detail = format!("flow {id} has not stopped within {} s; {then}", waited.as_secs_f32());
        let snapshot = self.backend.read_model().snapshot();
        if let Some((waiting, flow)) = backlog::reported(&snapshot, id).zip(snapshot.records().flows.get(id)) {
            let fate = if discards_backlog(&flow.value) { "will be discarded" } else { "is kept until it is resumed" };
            detail = format!("{detail}. Its backlog of {} {fate}", backlog::size(&waiting));
        }
        Problem::new(StatusCode::GATEWAY_TIMEOUT, "stop_pending", detail)
            .changed("the desired state was changed, and the stop is still in progress")
            .hint(format!(
                "`tenure flow why {id}` shows the progress; repeat the request to keep waiting. If the sink \
                 is permanently gone, use `--force` (`force: true`) to stop the flow without raising the \
                 sink's fence"
            ))
    }
}
