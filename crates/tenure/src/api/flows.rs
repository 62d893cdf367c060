//! Reading flows, and applying one.

use std::collections::BTreeMap;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::IntoResponse,
};
use serde::Deserialize;
use tenure_core::{
    flow::{Spec, State as FlowState},
    id::{FlowId, NodeName},
    release::unread,
};
use utoipa::IntoParams;

use super::{
    Shared,
    backend::{ApplyEffect, ApplyOutcome, Refusal},
    condition::{IfMatch, entity_tag},
    problem::{Problem, ProblemView},
    request::{self, Params, Path, flow_id},
    views::{FlowLine, FlowPage, FlowView, HistoryView, OutcomeView, past},
};
use crate::{
    documents,
    read_model::{ClusterSnapshot, ObservedFlow},
};

/// How many flows a page has unless asked otherwise.
const PAGE: usize = 1000;
/// How many flows a page has at most.
const PAGE_MAX: usize = 10_000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ListQuery {
    /// How many flows at most; default 1000, at most 10000.
    limit: Option<usize>,
    /// The `next` of the page before.
    cursor: Option<String>,
    /// The `mark` of an earlier answer: only what has changed since then. A mark that is too old, or another server's,
    /// gets everything.
    since: Option<String>,
    /// Only flows in one of these states, separated by commas.
    state: Option<String>,
    /// Only flows that this node has.
    node: Option<String>,
    /// Only flows with these labels: `k=v`, separated by commas. A comma within one is written `\,`.
    label: Option<String>,
}

/// What a list is narrowed to.
struct Filter {
    states: Vec<FlowState>,
    node: Option<NodeName>,
    labels: BTreeMap<String, String>,
}

impl Filter {
    fn of(query: &ListQuery) -> Result<Filter, Problem> {
        let bad = |detail: String| Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail);
        let states = words(query.state.as_deref()).iter().map(|s| s.parse().map_err(bad)).collect::<Result<_, _>>()?;
        let label = |word: String| match word.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(bad(format!("label: {word:?} is not k=v"))),
        };
        let labels = words(query.label.as_deref()).into_iter().map(label).collect::<Result<_, _>>()?;
        let node = query.node.as_deref().map(request::node_name).transpose()?;
        Ok(Filter { states, node, labels })
    }

    fn takes(&self, flow: &ObservedFlow<'_>) -> bool {
        let labels = &flow.record.value.document.labels;
        (self.states.is_empty() || self.states.contains(&flow.state))
            && self.node.as_ref().is_none_or(|node| flow.held().is_some_and(|held| held.node == *node))
            && self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// What commas separate, but for those behind a backslash.
fn words(text: Option<&str>) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for part in text.into_iter().flat_map(|text| text.split(',')) {
        match words.last_mut().filter(|word| word.ends_with('\\')) {
            Some(word) => word.replace_range(word.len() - 1.., &format!(",{part}")),
            None => words.push(part.to_owned()),
        }
    }
    words
}

/// Flows, in the order of their ids, as of one revision.
#[utoipa::path(get, path = "/v1/flows", tag = "flows", operation_id = "list_flows", params(ListQuery),
    responses((status = 200, body = FlowPage), (status = 400, body = ProblemView)))]
pub(super) async fn list(
    State(app): State<Shared>,
    Params(query): Params<ListQuery>,
) -> Result<Json<FlowPage>, Problem> {
    let filter = Filter::of(&query)?;
    let after = query.cursor.as_deref().map(flow_id).transpose()?;
    let limit = query.limit.unwrap_or(PAGE);
    if !(1..=PAGE_MAX).contains(&limit) {
        let detail = format!("limit: {limit} is out of range, 1 to {PAGE_MAX}");
        return Err(Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail));
    }
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    let revision = snapshot.revision().0;
    let mark = Some(format!("{}{}", app.marks, snapshot.changes().latest()));
    let since = query.since.as_deref().and_then(|mark| mark.strip_prefix(&app.marks)?.parse().ok());
    let changed = since.filter(|_| after.is_none()).and_then(|number| snapshot.changes().since(number));
    if let Some(mut changed) = changed.filter(|changed| changed.flows.len() <= limit) {
        changed.flows.sort_unstable();
        let (mut flows, mut gone) = (Vec::new(), changed.gone);
        for id in changed.flows {
            match snapshot.flow(now, id).filter(|flow| filter.takes(flow)) {
                Some(flow) => flows.push(FlowLine::of(&flow, now)),
                None => gone.push(id),
            }
        }
        let gone = Some(gone.into_iter().map(FlowId::to_string).collect());
        return Ok(Json(FlowPage { revision, flows, next: None, mark, gone }));
    }
    let mut flows = Vec::new();
    let mut next = None;
    for flow in snapshot.flows(now, after.as_ref()) {
        if !filter.takes(&flow) {
            continue;
        }
        if flows.len() == limit {
            next = flows.last().map(|line: &FlowLine| line.id.clone());
            break;
        }
        flows.push(FlowLine::of(&flow, now));
    }
    Ok(Json(FlowPage { revision, flows, next, mark, gone: None }))
}

/// One flow: what is wanted, what is observed, who has it and why.
#[utoipa::path(get, path = "/v1/flows/{id}", tag = "flows", operation_id = "read_flow", params(("id" = String, Path)),
    responses((status = 200, body = FlowView), (status = 404, body = ProblemView)))]
pub(super) async fn read(State(app): State<Shared>, Path(id): Path<String>) -> Result<impl IntoResponse, Problem> {
    let id = flow_id(&id)?;
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    let flow = snapshot.flow(now, &id).ok_or_else(|| not_found(&id))?;
    // The tag is that of the record. What is observed changes without it, so nobody may keep the answer.
    let headers = [(header::ETAG, entity_tag(flow.record.modified)), (header::CACHE_CONTROL, "no-store".to_owned())];
    Ok((headers, Json(FlowView::of(&flow, now, app.backend.read_model().events()))))
}

/// Creates or replaces one flow. A flow that is there keeps its desired state.
#[utoipa::path(put, path = "/v1/flows/{id}", tag = "flows", operation_id = "put_flow",
    params(("id" = String, Path), ("If-Match" = Option<String>, Header, description = "only if the flow is at this revision, or, with `*`, if there is one"),
        ("If-None-Match" = Option<String>, Header, description = "with `*`: only if there is no such flow yet")),
    request_body(content = ref("#/components/schemas/Flow")),
    responses((status = 200, body = OutcomeView), (status = 201, body = OutcomeView), (status = 409, body = ProblemView), (status = 412, body = ProblemView), (status = 422, body = ProblemView)))]
pub(super) async fn put(
    State(app): State<Shared>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<OutcomeView>), Problem> {
    let id = flow_id(&id)?;
    let only_if = IfMatch::of(&headers)?;
    let bytes = request::body(body).await?;
    let spec = documents::from_json("body", 1, request::text(&bytes)?).map_err(|m| Problem::bad_document(&m))?;
    if spec.id != id {
        let detail = format!("the path names flow {id}, the document names {}", spec.id);
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "id_mismatch", detail));
    }
    let outcome = app.backend.apply(vec![spec], only_if).await.pop();
    let outcome = outcome.ok_or_else(|| Problem::unavailable("the server gave no outcome"))?;
    let (effect, revision) = outcome.result?;
    let view = OutcomeView::done(id.as_str(), effect, revision);
    let status = if view.outcome == "created" { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(view)))
}

/// The latest changes of holder of one flow, oldest first, each with its why.
#[utoipa::path(get, path = "/v1/flows/{id}/history", tag = "flows", operation_id = "flow_history", params(("id" = String, Path)),
    responses((status = 200, body = HistoryView), (status = 404, body = ProblemView)))]
pub(super) async fn history(State(app): State<Shared>, Path(id): Path<String>) -> Result<Json<HistoryView>, Problem> {
    let id = flow_id(&id)?;
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    // An assignment outlives its flow, so the history of a forgotten one can still be asked for.
    let assignment = snapshot.records().assignments.get(&id);
    if assignment.is_none() && !snapshot.records().flows.contains_key(&id) {
        return Err(not_found(&id));
    }
    Ok(Json(HistoryView {
        id: id.to_string(),
        revision: snapshot.revision().0,
        moves: assignment
            .map(|held| past(&id, &held.value, now, app.backend.read_model().events()))
            .unwrap_or_default(),
    }))
}

/// There is no such flow.
pub(super) fn not_found(id: &FlowId) -> Problem {
    Refusal::NotFound { what: "flow", name: id.to_string() }.into()
}

/// What an apply of this document would do.
pub(super) fn forecast(snapshot: &ClusterSnapshot, spec: &Spec) -> OutcomeView {
    let (effect, at) = match snapshot.records().flows.get(&spec.id) {
        Some(flow) if flow.value.document == *spec.document() => (ApplyEffect::Unchanged, flow.modified),
        Some(flow) => (ApplyEffect::Updated, flow.modified),
        None => (ApplyEffect::Created, snapshot.revision()),
    };
    let owner = snapshot.records().flows.get(&spec.id).and_then(|flow| snapshot.owner_of(&flow.value));
    let result = match (owner, unread(spec.document(), snapshot.records().versions())) {
        _ if snapshot.records().flows.get(&spec.id).is_some_and(|flow| flow.value.transfer.is_some()) => {
            Err(Refusal::Transfer)
        }
        (Some(catalog), _) => Err(Refusal::Owned(catalog.clone())),
        (None, Some(unread)) if effect != ApplyEffect::Unchanged => Err(Refusal::OlderNode(unread)),
        _ => Ok((effect, at)),
    };
    ApplyOutcome { flow: spec.id.clone(), result }.into()
}
