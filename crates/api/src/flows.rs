//! Routes to list and read flows, and to apply a single flow.

use std::collections::BTreeMap;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::IntoResponse,
};
use serde::Deserialize;
use tenure_control::{catalog::HarmedFlows, flow_status::State as FlowState};
use tenure_document::{
    features::Features,
    flow::{Reason, Spec, reason::Code},
    id::{FlowId, NodeName},
    load,
    moment::Moment,
    parse_error::ParseError,
    release::unread,
};
use tenure_node::{
    backend::{
        ApplyEffect, ApplyOutcome, BackendError,
        labels::{LabelSelector, list_items},
        position_change,
    },
    read_model::{ClusterSnapshot, ObservedFlow},
};
use utoipa::IntoParams;

use crate::{
    app::Shared,
    condition::{entity_tag, precondition},
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path, flow_id},
    views::{FlowLine, FlowPage, FlowView, HistoryView, MissingRowView, OutcomeView, past},
};

/// Number of flows in a page when the request sets no `limit`.
const DEFAULT_PAGE_SIZE: usize = 1000;
/// Maximum number of flows in a page.
const MAX_PAGE_SIZE: usize = 10_000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// Maximum number of flows to return. The default is 1000 and the maximum is 10000.
    limit: Option<usize>,
    /// The `next` value from the previous page.
    cursor: Option<String>,
    /// The `mark` value from an earlier response. Only flows that have changed since that response are returned. If the
    /// mark is too old or came from another server, all flows are returned.
    since: Option<String>,
    /// Return only flows in one of these states, separated by commas.
    state: Option<String>,
    /// Return only flows that have a reason or a problem with one of these codes or kinds, separated by commas, such as
    /// `source_unreachable`.
    reason: Option<String>,
    /// Return only flows that are assigned to this node.
    node: Option<String>,
    /// Return only flows that have all of these labels, written as `key=value` and separated by commas. Write a comma
    /// inside a label as `\,`.
    label: Option<String>,
}

/// The filters of a list request.
struct Filter {
    states: Vec<FlowState>,
    node: Option<NodeName>,
    labels: LabelSelector,
    reasons: Vec<Code>,
}

impl Filter {
    fn of(query: &ListQuery) -> Result<Filter, Problem> {
        let bad = |detail: String| Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail);
        let items = |text: &Option<String>| text.as_deref().map(list_items).unwrap_or_default();
        let states = items(&query.state)
            .iter()
            .map(|s| s.parse().map_err(|ParseError(why)| bad(why)))
            .collect::<Result<_, _>>()?;
        let reason = |name: &String| {
            let unknown = || bad(format!("reason: {name:?} is not a reason code"));
            Code::named(name).ok_or_else(|| unknown().hint("`tenure explain --reasons` lists the codes"))
        };
        let reasons = items(&query.reason).iter().map(reason).collect::<Result<_, _>>()?;
        let labels = query.label.as_deref().map(str::parse).transpose();
        let labels = labels.map_err(|ParseError(why)| bad(why))?.unwrap_or_default();
        let node = query.node.as_deref().map(request::node_name).transpose()?;
        Ok(Filter { states, node, labels, reasons })
    }

    fn matches(&self, flow: &ObservedFlow<'_>, now: Moment) -> bool {
        let is_wanted = |reason: &Reason| [reason.code, reason.shown().code].iter().any(|it| self.reasons.contains(it));
        let has_reason =
            || flow.reason.iter().any(is_wanted) || flow.problems(now).iter().any(|it| is_wanted(&it.reason));
        self.admits(flow.state, flow.held().map(|held| &held.node))
            && self.labels.matches(&flow.record.value.document.labels)
            && (self.reasons.is_empty() || has_reason())
    }

    /// Returns the summary of a flow whose record cannot be decoded, if the flow matches.
    fn unreadable_line(&self, snapshot: &ClusterSnapshot, id: &FlowId) -> Option<FlowLine> {
        let (record, held) = (snapshot.records().unreadable.flow(id)?, snapshot.held(id));
        let matches = self.admits(FlowState::Unknown, held.map(|held| &held.node))
            && self.labels.matches(&BTreeMap::new())
            && (self.reasons.is_empty() || self.reasons.contains(&Code::UnreadableRecord));
        matches.then(|| FlowLine::of_unreadable(id, record, held))
    }

    /// Returns whether a flow with this state and holder matches, provided that its labels and reason do.
    fn admits(&self, state: FlowState, holder: Option<&NodeName>) -> bool {
        (self.states.is_empty() || self.states.contains(&state))
            && (self.node.is_none() || self.node.as_ref() == holder)
    }
}

/// Lists flows in order of ID. Each page reflects a single revision of the store.
#[utoipa::path(get, path = "/v1/flows", tag = "flows", operation_id = "list_flows", params(ListQuery),
    responses((status = 200, body = FlowPage), (status = 400, body = ProblemView)))]
pub(crate) async fn list(
    State(app): State<Shared>,
    Params(query): Params<ListQuery>,
) -> Result<Json<FlowPage>, Problem> {
    let filter = Filter::of(&query)?;
    let after = query.cursor.as_deref().map(flow_id).transpose()?;
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    if !(1..=MAX_PAGE_SIZE).contains(&limit) {
        let detail = format!("limit: {limit} is out of range; it must be between 1 and {MAX_PAGE_SIZE}");
        return Err(Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail));
    }
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    let revision = snapshot.revision().0;
    let mark = Some(format!("{}{}", app.mark_prefix, snapshot.changes().latest()));
    let since = query.since.as_deref().and_then(|mark| mark.strip_prefix(&app.mark_prefix)?.parse().ok());
    let changed = since.filter(|_| after.is_none()).and_then(|number| snapshot.changes().since(number));
    if let Some(mut changed) = changed.filter(|changed| changed.flows.len() <= limit) {
        changed.flows.sort_unstable();
        let (mut flows, mut gone) = (Vec::new(), changed.gone);
        for id in changed.flows {
            let line =
                snapshot.flow(now, id).filter(|flow| filter.matches(flow, now)).map(|flow| FlowLine::of(&flow, now));
            match line.or_else(|| filter.unreadable_line(&snapshot, id)) {
                Some(line) => flows.push(line),
                None => gone.push(id),
            }
        }
        let gone = Some(gone.into_iter().map(FlowId::to_string).collect());
        return Ok(Json(FlowPage { revision, flows, next: None, mark, gone }));
    }
    // Stop searching after the last flow that can match, so that a poll for a state that no flow is in is cheap.
    let candidates: u64 = snapshot.counts(now).filter(|it| filter.admits(it.state, it.node)).map(|it| it.flows).sum();
    let readable =
        snapshot.flows(now, after.as_ref()).filter(|flow| filter.matches(flow, now)).take(candidates as usize);
    let unreadable = snapshot.records().unreadable.flows().filter(|(id, _)| Some(*id) > after.as_ref());
    let unreadable = unreadable.filter_map(|(id, _)| filter.unreadable_line(&snapshot, id));
    // One flow more than the limit shows that there is another page.
    let mut flows: Vec<FlowLine> = readable.take(limit + 1).map(|flow| FlowLine::of(&flow, now)).collect();
    flows.extend(unreadable.take(limit + 1));
    flows.sort_by(|a, b| a.id.cmp(&b.id));
    let next = (flows.len() > limit).then(|| flows[limit - 1].id.clone());
    flows.truncate(limit);
    Ok(Json(FlowPage { revision, flows, next, mark, gone: None }))
}

/// Returns one flow: its desired and observed state, the node that holds it, and why it was placed there.
#[utoipa::path(get, path = "/v1/flows/{id}", tag = "flows", operation_id = "read_flow", params(("id" = String, Path)),
    responses((status = 200, body = FlowView), (status = 404, body = ProblemView), (status = 409, body = ProblemView)))]
pub(crate) async fn read(State(app): State<Shared>, Path(id): Path<String>) -> Result<impl IntoResponse, Problem> {
    let id = flow_id(&id)?;
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    if let Some(record) = snapshot.records().unreadable.flow(&id) {
        return Err(BackendError::WrongState(record.reason().detail).into());
    }
    let flow = snapshot.flow(now, &id).ok_or_else(|| not_created(&snapshot, &id))?;
    // The ETag reflects only the flow's store entry. The response also contains the observed state, which changes
    // independently, so the response must not be cached.
    let headers = [(header::ETAG, entity_tag(flow.record.modified)), (header::CACHE_CONTROL, "no-store".to_owned())];
    let missing_row = flow.catalog.and_then(|name| MissingRowView::list(&snapshot, name, now, |it| *it == id).pop());
    let status = flow.catalog.and_then(|name| snapshot.catalog_status(name)).map(|(status, _)| status);
    let mut failed = status.into_iter().flat_map(|it| it.failed_wave.iter().chain(&it.earlier_failed_waves));
    let wave_failure = failed
        .find(|wave| wave.flows.contains(&id) && !wave.harms.is_empty())
        .map(|wave| HarmedFlows::summary(&wave.harms));
    Ok((
        headers,
        Json(FlowView { missing_row, wave_failure, ..FlowView::of(&flow, now, app.backend.read_model().events()) }),
    ))
}

/// Creates or replaces one flow. An existing flow keeps its desired state.
#[utoipa::path(put, path = "/v1/flows/{id}", tag = "flows", operation_id = "put_flow",
    params(("id" = String, Path), ("If-Match" = Option<String>, Header, description = "Apply only if the flow is at this revision. With `*`, apply only if the flow exists."),
        ("If-None-Match" = Option<String>, Header, description = "With `*`, apply only if the flow does not exist yet.")),
    request_body(content = ref("#/components/schemas/Flow")),
    responses((status = 200, body = OutcomeView), (status = 201, body = OutcomeView), (status = 409, body = ProblemView), (status = 412, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn put(
    State(app): State<Shared>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<OutcomeView>), Problem> {
    let id = flow_id(&id)?;
    let only_if = precondition(&headers)?;
    let bytes = request::body(body).await?;
    let spec = load::from_json("body", 1, request::text(&bytes)?).map_err(|m| Problem::bad_document(&m))?;
    if spec.id != id {
        let detail = format!("the flow ID is {id} in the path but {} in the document", spec.id);
        return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "id_mismatch", detail));
    }
    let outcome = app.backend.apply(vec![spec], only_if).await.pop();
    let outcome = outcome.ok_or_else(|| Problem::unavailable("the server returned no outcome for the flow"))?;
    if let Err(error) = outcome.result {
        return Err(error.into());
    }
    let view = OutcomeView::from(outcome);
    let status = if view.outcome == "created" { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(view)))
}

/// Returns a flow's most recent moves between nodes, oldest first, each with its cause.
#[utoipa::path(get, path = "/v1/flows/{id}/history", tag = "flows", operation_id = "flow_history", params(("id" = String, Path)),
    responses((status = 200, body = HistoryView), (status = 404, body = ProblemView)))]
pub(crate) async fn history(State(app): State<Shared>, Path(id): Path<String>) -> Result<Json<HistoryView>, Problem> {
    let id = flow_id(&id)?;
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    // The assignment record is kept after a flow is deleted, so the history of a deleted flow is still available.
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

/// Returns the error for a flow that does not exist.
pub(crate) fn not_found(id: &FlowId) -> Problem {
    BackendError::NotFound { kind: "flow", name: id.to_string() }.into()
}

/// Like [`not_found`], but names the bad row from which a catalog could not create the flow, if there is one.
fn not_created(snapshot: &ClusterSnapshot, id: &FlowId) -> Problem {
    let hint = snapshot.records().catalogs.keys().find_map(|name| {
        let row = snapshot.catalog_status(name)?.0.bad.iter().find(|row| row.flow.as_ref() == Some(id))?;
        Some(format!("its row in the catalog {name} is bad: {}", row.why))
    });
    hint.into_iter().fold(not_found(id), Problem::hint)
}

/// Predicts the outcome of applying this document, for a dry run.
pub(crate) fn forecast(snapshot: &ClusterSnapshot, spec: &Spec, keep: bool) -> OutcomeView {
    let (effect, at) = match snapshot.records().flows.get(&spec.id) {
        Some(flow) if !flow.value.is_changed_by(spec.document(), keep) => (ApplyEffect::Unchanged, flow.modified),
        Some(flow) => (ApplyEffect::Updated, flow.modified),
        None => (ApplyEffect::Created, snapshot.revision()),
    };
    let owner = snapshot.records().flows.get(&spec.id).and_then(|flow| snapshot.owner_of(&flow.value));
    let needs = Features::of_flow(spec.document());
    let result = match (owner, unread(spec.document(), snapshot.records().versions())) {
        _ if snapshot.records().flows.get(&spec.id).is_some_and(|flow| flow.value.transfer.is_some()) => {
            Err(BackendError::Transfer)
        }
        (Some(catalog), _) => Err(BackendError::Owned(catalog.clone())),
        (None, Some(unread)) if effect != ApplyEffect::Unchanged => Err(BackendError::OlderNode(unread)),
        _ if effect != ApplyEffect::Unchanged && snapshot.records().lacks(needs) => {
            Err(BackendError::MissingFeature(needs))
        }
        _ => Ok((effect, at)),
    };
    let existing = snapshot.records().flows.get(&spec.id).filter(|_| result.is_ok());
    let change = existing.map(|flow| position_change(&flow.value, spec.document(), keep));
    match change.transpose() {
        Ok(position) => ApplyOutcome { position: position.flatten(), ..ApplyOutcome::of(spec, result) }.into(),
        Err(error) => ApplyOutcome::of(spec, Err(error)).into(),
    }
}
