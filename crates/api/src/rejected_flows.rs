//! The route that lists the flows whose rejected records await a replay.

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, extract::State, http::StatusCode};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tenure_connector::sink::archive::Archive;
use tenure_document::{id::FlowId, parse_error::ParseError};
use tenure_node::backend::labels::LabelSelector;
use tokio::time::Instant;
use utoipa::IntoParams;

use crate::{
    app::{App, Shared},
    archives::{ArchiveLocation, ArchiveQuery},
    problem::{Problem, ProblemView},
    request::Params,
    views::{RejectedFlowView, RejectedFlowsView, UnreadSinkView},
};

/// Maximum number of flows in one query.
const MAX_FLOWS_PER_QUERY: usize = 1_000;
/// Maximum number of concurrent queries for one request.
const MAX_CONCURRENT_QUERIES: usize = 6;
/// Maximum time for all queries of one request. Sinks that have not been read by then are reported as such.
const LIST_TIMEOUT: Duration = Duration::from_secs(50);
/// Maximum number of flows that are examined at a time. Status reports and the store's changes wait in the meantime.
const MAX_FLOWS_PER_LOCK: usize = 500;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RejectedFlowsQuery {
    /// Include only flows that have all of these labels, written as `key=value` and separated by commas. Write a comma
    /// inside a label as `\,`. By default, all flows are included.
    label: Option<String>,
}

/// Counts the records that await a replay, for flows that share a database.
#[derive(Serialize, Deserialize)]
pub(crate) struct RejectedCountQuery {
    flows: Vec<FlowId>,
}

/// Flows that share a node and a database, with their labels.
struct FlowGroup {
    location: ArchiveLocation,
    flows: BTreeMap<FlowId, BTreeMap<String, String>>,
}

/// Lists the flows that have rejected records awaiting a replay, with the number of those records. Notices of loss and
/// records that a disconnect has cut off are not counted, because the flow's gaps account for them.
#[utoipa::path(get, path = "/v1/rejected", tag = "flows", operation_id = "list_flows_with_rejected", params(RejectedFlowsQuery),
    responses((status = 200, body = RejectedFlowsView), (status = 400, body = ProblemView)))]
pub(crate) async fn list(
    State(app): State<Shared>,
    Params(RejectedFlowsQuery { label }): Params<RejectedFlowsQuery>,
) -> Result<Json<RejectedFlowsView>, Problem> {
    let bad_query = |detail: String| Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail);
    let labels = label.as_deref().map(str::parse).transpose();
    let labels: LabelSelector = labels.map_err(|ParseError(why)| bad_query(why))?.unwrap_or_default();
    let (deadline, mut view) = (Instant::now() + LIST_TIMEOUT, RejectedFlowsView::default());
    let mut reads = Vec::new();
    for group in select(&app, &labels, &mut view).await {
        reads.push(count(Shared::clone(&app), group, deadline));
    }
    let mut reads = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_QUERIES);
    while let Some(read) = reads.next().await {
        match read {
            Ok(flows) => view.flows.extend(flows),
            Err(unread) => view.unread.push(unread),
        }
    }
    view.flows.sort_by(|a, b| b.records.cmp(&a.records).then_with(|| a.flow.cmp(&b.flow)));
    view.unread.sort_by(|a, b| a.flows.cmp(&b.flows));
    view.records = view.flows.iter().map(|flow| flow.records).sum();
    Ok(Json(view))
}

/// Returns the selected flows that have a database, in groups for one query each. Counts the selected flows in `view`.
async fn select(app: &App, labels: &LabelSelector, view: &mut RejectedFlowsView) -> Vec<FlowGroup> {
    let (mut groups, mut after) = (BTreeMap::<_, Vec<FlowGroup>>::new(), None);
    loop {
        after = {
            let (now, snapshot, mut last) = (app.backend.now(), app.backend.read_model().snapshot(), None);
            for flow in snapshot.flows(now, after.as_ref()).take(MAX_FLOWS_PER_LOCK) {
                last = Some(flow.id);
                let document = &flow.record.value.document;
                if !labels.matches(&document.labels) {
                    continue;
                }
                view.flows_selected += 1;
                let Some(database) = document.sink.database() else {
                    view.flows_without_database += 1;
                    continue;
                };
                let groups = groups.entry((flow.assignment.map(|it| it.node.clone()), database)).or_default();
                if groups.last().is_none_or(|group| group.flows.len() >= MAX_FLOWS_PER_QUERY) {
                    groups.push(FlowGroup {
                        location: ArchiveLocation::of(&snapshot, &flow, now),
                        flows: BTreeMap::new(),
                    });
                }
                if let Some(group) = groups.last_mut() {
                    group.flows.insert(flow.id.clone(), document.labels.clone());
                }
            }
            last.cloned()
        };
        if after.is_none() {
            return groups.into_values().flatten().collect();
        }
        tokio::task::yield_now().await;
    }
}

async fn count(app: Shared, group: FlowGroup, deadline: Instant) -> Result<Vec<RejectedFlowView>, UnreadSinkView> {
    let FlowGroup { location, mut flows } = group;
    let query = RejectedCountQuery { flows: flows.keys().cloned().collect() };
    let counts = app.read_archive_until(deadline, &location, &query, &query.flows).await?;
    let view = |(flow, records): (FlowId, u64)| {
        Some(RejectedFlowView { labels: flows.remove(&flow)?, flow: flow.to_string(), records })
    };
    Ok(counts.into_iter().filter_map(view).collect())
}

impl ArchiveQuery for RejectedCountQuery {
    const NAME: &str = "rejected-counts";
    type Reply = BTreeMap<FlowId, u64>;

    async fn run(&self, archive: &dyn Archive, _: &FlowId) -> Result<BTreeMap<FlowId, u64>, String> {
        archive.rejected_counts(self.flows.clone()).await.map_err(|reason| reason.detail)
    }
}
