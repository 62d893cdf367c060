//! Routes to list, cordon and drain nodes.

use std::collections::BTreeMap;

use axum::{Json, extract::State};
use tenure_control::{flow_status::State as FlowState, store_entry::Cordon};
use tenure_document::id::NodeName;
use tenure_node::backend::BackendError;

use crate::{
    app::Shared,
    problem::{Problem, ProblemView},
    request::{Path, node_name},
    views::{BacklogView, CordonView, DeadNodeView, NodePage, NodeView, cordon_name},
};

/// Lists all nodes, at a single revision of the store.
#[utoipa::path(get, path = "/v1/nodes", tag = "nodes", operation_id = "list_nodes", responses((status = 200, body = NodePage)))]
pub(crate) async fn list(State(app): State<Shared>) -> Json<NodePage> {
    Json(page(&app).await)
}

/// Returns one node.
#[utoipa::path(get, path = "/v1/nodes/{name}", tag = "nodes", operation_id = "read_node", params(("name" = String, Path)),
    responses((status = 200, body = NodeView), (status = 404, body = ProblemView)))]
pub(crate) async fn read(State(app): State<Shared>, Path(name): Path<String>) -> Result<Json<NodeView>, Problem> {
    let name = node_name(&name)?;
    let found = page(&app).await.nodes.into_iter().find(|node| node.name == name.as_str());
    found.map(Json).ok_or_else(|| BackendError::NotFound { kind: "node", name: name.to_string() }.into())
}

/// Drains a node: it gets no new flows, and hands over its current flows to other nodes.
#[utoipa::path(post, path = "/v1/nodes/{name}/drain", tag = "nodes", operation_id = "drain_node", params(("name" = String, Path)),
    responses((status = 200, body = CordonView), (status = 404, body = ProblemView)))]
pub(crate) async fn drain(state: State<Shared>, name: Path<String>) -> Result<Json<CordonView>, Problem> {
    set_cordon(state, name, Some(Cordon::Draining)).await
}

/// Cordons a node: it gets no new flows, but keeps its current flows.
#[utoipa::path(post, path = "/v1/nodes/{name}/cordon", tag = "nodes", operation_id = "cordon_node", params(("name" = String, Path)),
    responses((status = 200, body = CordonView), (status = 404, body = ProblemView)))]
pub(crate) async fn cordon(state: State<Shared>, name: Path<String>) -> Result<Json<CordonView>, Problem> {
    set_cordon(state, name, Some(Cordon::Cordoned)).await
}

/// Ends a cordon or drain, so that the node can get flows again.
#[utoipa::path(post, path = "/v1/nodes/{name}/uncordon", tag = "nodes", operation_id = "uncordon_node", params(("name" = String, Path)),
    responses((status = 200, body = CordonView), (status = 404, body = ProblemView)))]
pub(crate) async fn uncordon(state: State<Shared>, name: Path<String>) -> Result<Json<CordonView>, Problem> {
    set_cordon(state, name, None).await
}

async fn set_cordon(
    State(app): State<Shared>,
    Path(name): Path<String>,
    cordon: Option<Cordon>,
) -> Result<Json<CordonView>, Problem> {
    let name = node_name(&name)?;
    let revision = app.backend.cordon(name.clone(), cordon).await?;
    let cordon = cordon.map(|c| cordon_name(c).to_owned());
    Ok(Json(CordonView { name: name.to_string(), cordon, revision: revision.0 }))
}

async fn page(app: &Shared) -> NodePage {
    let cluster = app.backend.cluster().await;
    let raft = cluster.raft.clone().unwrap_or_default();
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    let records = snapshot.records();
    let mut nodes: BTreeMap<&NodeName, NodeView> =
        records.nodes.iter().map(|(name, node)| (name, NodeView::live(name, node))).collect();
    for (name, cordon) in &records.cordons {
        let node = nodes.entry(name).or_insert_with(|| NodeView::gone(name));
        node.cordon = Some(cordon_name(cordon.value).to_owned());
    }
    for count in snapshot.counts(now) {
        let Some(name) = count.node else { continue };
        // A node whose session has ended is listed for as long as flows are still assigned to it.
        let node = nodes.entry(name).or_insert_with(|| NodeView::gone(name));
        node.flows += count.flows;
        node.weight += count.weight;
        node.running += if count.state == FlowState::Running { count.flows } else { 0 };
    }
    for (name, node) in &mut nodes {
        let continuity = snapshot.continuity().on_node(name);
        (node.standbys, node.overlapping_moves) = (continuity.standbys, continuity.overlapping_moves);
        node.weight += continuity.standby_weight;
        node.coordinator = records.is_coordinator(name);
        node.raft_leader = raft.leader.as_deref() == Some(name.as_str());
        node.backlog =
            BacklogView::sum(snapshot.backlogs().nodes().get(*name).and_then(|it| Some((*name, it.total()?))));
        // Ignore suspected nodes. Sessions cannot expire without a quorum, so a dead node may still have a session.
        let live_node = records.nodes.get(*name).filter(|node| !node.value.suspected);
        let processors = live_node.and_then(|live_node| snapshot.statuses().processors(name, live_node.session(), now));
        node.busy_percent = processors.map(|processors| processors.busy() / 10);
        if live_node.is_some_and(|live_node| snapshot.statuses().is_silent(name, live_node.session(), now)) {
            node.state = "silent".to_owned();
        }
    }
    let mut dead = DeadNodeView::all(&cluster, &snapshot, app.backend.me(), now);
    // List a dead Raft voter under `nodes` rather than `dead` for as long as it has a session. This happens when the
    // store has no quorum, because sessions cannot expire then.
    for node in nodes.values_mut().filter(|node| node.session.is_some()) {
        if let Some(at) = dead.iter().position(|dead| dead.name == node.name) {
            dead.remove(at);
            node.state = if node.state == "live" { "silent".to_owned() } else { node.state.clone() };
        }
    }
    NodePage { revision: snapshot.revision().0, nodes: nodes.into_values().collect(), dead }
}
