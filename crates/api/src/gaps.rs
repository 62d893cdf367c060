//! The routes that show a flow's gaps, and the availability of a set of flows.

#[cfg(test)]
mod tests;
mod timeline;

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, extract::State, http::StatusCode};
use futures_util::{StreamExt as _, future::join_all, stream};
use serde::{Deserialize, Serialize};
use tenure_connector::sink::archive::Archive;
use tenure_document::{
    flow::{Document, spec::Span},
    id::{FlowId, NodeName},
    parse_error::ParseError,
};
use tenure_flow_rules::gap::{Gap, SinkTime, availability::Uptime};
use tenure_node::{backend::labels::LabelSelector, calendar::Calendar};
use tokio::time::{Instant, timeout_at};
use utoipa::IntoParams;

use self::timeline::{GapSubject, Period};
use crate::{
    app::{App, Shared},
    archives::{ArchiveLocation, ArchiveQuery, ledger_cause, timestamp},
    flows::not_found,
    problem::{Problem, ProblemView},
    request::{Params, Path, flow_id},
    views::{AvailabilityView, FlowAvailabilityView, GapsView},
};

/// The period that is shown if the request names none.
const DEFAULT_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// A longer period is shortened to this one, so that its start is a valid time in every database.
const MAX_PERIOD: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Maximum number of flows in one query.
const MAX_FLOWS_PER_QUERY: usize = 1_000;
/// Maximum number of gaps that one query returns. If the flows have more, they are read in smaller groups.
const MAX_GAPS_PER_QUERY: usize = 20_000;
/// Maximum number of concurrent queries that one request sends to one node. The limit is per node, because a database
/// that does not respond occupies one query on each node, and must leave room for the other databases.
const MAX_CONCURRENT_QUERIES: usize = 6;
/// Maximum time for all queries of one request. Flows that have not been read by then are reported as such.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(50);
/// Maximum number of flows that are examined at a time. Status reports and the store's changes wait in the meantime.
const MAX_FLOWS_PER_LOCK: usize = 500;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PeriodQuery {
    /// The length of the period that ends now, such as `30m` or `12h`. The default is `24h`.
    since: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct AvailabilityQuery {
    /// Include only flows that have all of these labels, written as `key=value` and separated by commas. Write a comma
    /// inside a label as `\,`. By default, all flows are included.
    label: Option<String>,
    /// The length of the period that ends now, such as `30m` or `12h`. The default is `24h`.
    since: Option<String>,
}

/// Reads the gaps of flows that share a database.
#[derive(Serialize, Deserialize)]
pub(crate) struct GapQuery {
    flows: Vec<GapSubject>,
    window_ms: u64,
    /// Whether the reply lists each flow's gaps, or only sums them up.
    lists_gaps: bool,
}

#[derive(Serialize, Deserialize, Default)]
pub(crate) struct GapReply {
    listed: Vec<GapsView>,
    summed: Vec<FlowAvailabilityView>,
}

/// The flows of a request for availability.
#[derive(Default)]
struct SelectedFlows {
    /// The labels of each flow, by its ID.
    labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The flows that have no database.
    unrecorded: Vec<FlowAvailabilityView>,
    /// The other flows, by their node.
    groups: BTreeMap<Option<NodeName>, Vec<QueryGroup>>,
}

/// Flows that share a node and a database, and are read in one query.
type QueryGroup = (ArchiveLocation, Vec<GapSubject>);

/// Returns the interruptions of a flow in a recent period, and the flow's availability. The gaps are read from the table
/// `tenure_gaps` in the flow's database. If that is not possible, `not_recorded` explains why, and only an ongoing gap
/// is listed.
#[utoipa::path(get, path = "/v1/flows/{id}/gaps", tag = "flows", operation_id = "flow_gaps", params(("id" = String, Path), PeriodQuery),
    responses((status = 200, body = GapsView), (status = 400, body = ProblemView), (status = 404, body = ProblemView)))]
pub(crate) async fn gaps(
    State(app): State<Shared>,
    Path(id): Path<String>,
    Params(query): Params<PeriodQuery>,
) -> Result<Json<GapsView>, Problem> {
    let (id, window_ms) = (flow_id(&id)?, window_ms(query.since.as_deref())?);
    let (subject, location) = {
        let (now, snapshot) = (app.backend.now(), app.backend.read_model().snapshot());
        let flow = snapshot.flow(now, &id).ok_or_else(|| not_found(&id))?;
        let document = &flow.record.value.document;
        let location = document.sink.database().map(|_| ArchiveLocation::of(&snapshot, &flow, now));
        (GapSubject::of(&flow, true), location.ok_or_else(|| no_database(document, id.as_str())))
    };
    let query = GapQuery { flows: vec![subject], window_ms, lists_gaps: true };
    let mut reply = match location {
        Ok(location) => app.read_gaps(&location, &query).await,
        Err(why) => query.unrecorded(app.unix_ms(), &why),
    };
    reply.listed.pop().map(Json).ok_or_else(|| Problem::unavailable("the flow's node returned no gaps"))
}

/// Returns the availability and the missing records of all flows, or of those that have the given labels, in total and
/// for each flow.
#[utoipa::path(get, path = "/v1/availability", tag = "flows", operation_id = "availability", params(AvailabilityQuery),
    responses((status = 200, body = AvailabilityView), (status = 400, body = ProblemView)))]
pub(crate) async fn availability(
    State(app): State<Shared>,
    Params(query): Params<AvailabilityQuery>,
) -> Result<Json<AvailabilityView>, Problem> {
    let window_ms = window_ms(query.since.as_deref())?;
    let labels = query.label.as_deref().map(str::parse).transpose();
    let labels = labels.map_err(|ParseError(why)| bad_query(why))?.unwrap_or_default();
    let (deadline, period) = (Instant::now() + AVAILABILITY_TIMEOUT, Period::ending(app.unix_ms(), window_ms));
    let SelectedFlows { labels: mut labels_by_flow, unrecorded: mut flows, groups } =
        select(&app, &labels, period).await;
    let mut nodes = Vec::new();
    for groups_of_node in groups.into_values() {
        let mut reads = Vec::new();
        for (location, subjects) in groups_of_node {
            let (app, query) = (Shared::clone(&app), GapQuery { flows: subjects, window_ms, lists_gaps: false });
            reads.push(async move {
                let late = format!("the flow's gaps were not read within {AVAILABILITY_TIMEOUT:?}; select fewer flows");
                let read = match Instant::now() < deadline {
                    true => timeout_at(deadline, app.read_gaps(&location, &query)).await.ok(),
                    false => None,
                };
                read.unwrap_or_else(|| query.unrecorded(period.to, &late)).summed
            });
        }
        nodes.push(stream::iter(reads).buffer_unordered(MAX_CONCURRENT_QUERIES).concat());
    }
    let summed = join_all(nodes).await;
    flows.extend(summed.into_iter().flatten());
    flows.iter_mut().for_each(|flow| flow.labels = labels_by_flow.remove(&flow.flow).unwrap_or_default());
    Ok(Json(total(flows, period)))
}

async fn select(app: &App, labels: &LabelSelector, period: Period) -> SelectedFlows {
    let (mut selected, mut after) = (SelectedFlows::default(), None);
    let mut groups = BTreeMap::<_, Vec<QueryGroup>>::new();
    loop {
        after = {
            let (now, snapshot, mut last) = (app.backend.now(), app.backend.read_model().snapshot(), None);
            for flow in snapshot.flows(now, after.as_ref()).take(MAX_FLOWS_PER_LOCK) {
                last = Some(flow.id);
                let document = &flow.record.value.document;
                if !labels.matches(&document.labels) {
                    continue;
                }
                selected.labels.insert(flow.id.to_string(), document.labels.clone());
                let subject = GapSubject::of(&flow, false);
                let Some(database) = document.sink.database() else {
                    // Flows with the same type of sink get the same text, so that clients can group them.
                    let view = subject.unrecorded(period, &no_database(document, "ID"));
                    selected.unrecorded.push(timeline::summary(&view));
                    continue;
                };
                let group = groups.entry((flow.assignment.map(|it| it.node.clone()), database)).or_default();
                match group.last_mut().filter(|(_, subjects)| subjects.len() < MAX_FLOWS_PER_QUERY) {
                    Some((_, subjects)) => subjects.push(subject),
                    None => group.push((ArchiveLocation::of(&snapshot, &flow, now), vec![subject])),
                }
            }
            last.cloned()
        };
        if after.is_none() {
            for ((node, _), of_database) in groups {
                selected.groups.entry(node).or_default().extend(of_database);
            }
            return selected;
        }
        tokio::task::yield_now().await;
    }
}

fn total(mut flows: Vec<FlowAvailabilityView>, period: Period) -> AvailabilityView {
    let rank =
        |it: &FlowAvailabilityView| if it.not_recorded.is_some() { -1.0 } else { it.availability.unwrap_or(2.0) };
    flows.sort_by(|a, b| rank(a).total_cmp(&rank(b)).then_with(|| a.flow.cmp(&b.flow)));
    let uptimes = flows.iter().map(|it| Uptime {
        expected_ms: it.expected_ms,
        failed_ms: it.failed_ms,
        planned_ms: it.planned_ms,
    });
    let uptime = uptimes.fold(Uptime::default(), Uptime::plus);
    AvailabilityView {
        from: timestamp(period.from),
        from_ms: period.from,
        to: timestamp(period.to),
        to_ms: period.to,
        availability: uptime.availability(),
        expected_ms: uptime.expected_ms,
        failed_ms: uptime.failed_ms,
        delayed_ms: flows.iter().map(|flow| flow.delayed_ms).sum(),
        planned_ms: uptime.planned_ms,
        flows_not_recorded: flows.iter().filter(|flow| flow.not_recorded.is_some()).count(),
        missing: flows.iter().map(|flow| flow.missing).fold(0, u64::saturating_add),
        unknown_gaps: flows.iter().map(|flow| flow.unknown_gaps).sum(),
        flows,
    }
}

fn bad_query(detail: String) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail)
}

fn window_ms(since: Option<&str>) -> Result<u64, Problem> {
    let since = since.map(Span::period).transpose().map_err(|why| bad_query(format!("since: {why}")))?;
    Ok(since.map_or(DEFAULT_PERIOD, |since| since.0).min(MAX_PERIOD).as_millis() as u64)
}

/// Explains why a flow has no ledger. `id` is the ID to use in the suggested command.
fn no_database(document: &Document, id: &str) -> String {
    format!(
        "gaps are recorded in the flow's database, and a sink of the type `{}` has none; `tenure events --flow {id} \
         --since 12h` shows the flow's recent events",
        document.sink.kind()
    )
}

impl App {
    pub(crate) fn unix_ms(&self) -> SinkTime {
        let now = self.backend.now();
        Calendar::new(now).unix_ms(now) as SinkTime
    }

    /// Returns a reply that covers every flow of the query, even if the database cannot be read.
    async fn read_gaps(&self, location: &ArchiveLocation, query: &GapQuery) -> GapReply {
        match self.read_archive(location, query).await {
            Ok(reply) if reply.listed.len() + reply.summed.len() == query.flows.len() => reply,
            Ok(_) => query.unrecorded(self.unix_ms(), timeline::NOTHING_RECORDED),
            Err(why) => query.unrecorded(self.unix_ms(), &format!("cannot read the flow's gaps: {why}")),
        }
    }
}

impl GapQuery {
    fn add(&self, reply: &mut GapReply, view: GapsView) {
        if self.lists_gaps { reply.listed.push(view) } else { reply.summed.push(timeline::summary(&view)) }
    }

    fn unrecorded(&self, now: SinkTime, why: &str) -> GapReply {
        let (mut reply, period) = (GapReply::default(), Period::ending(now, self.window_ms));
        self.flows.iter().for_each(|subject| self.add(&mut reply, subject.unrecorded(period, why)));
        reply
    }
}

impl ArchiveQuery for GapQuery {
    const NAME: &str = "gaps";
    type Reply = GapReply;

    async fn run(&self, archive: &dyn Archive, _: &FlowId) -> Result<GapReply, String> {
        let (mut reply, mut groups) = (GapReply::default(), vec![&self.flows[..]]);
        while let Some(subjects) = groups.pop() {
            let ids = subjects.iter().map(|subject| subject.flow.clone()).collect();
            let stored = archive.gaps(ids, self.window_ms, MAX_GAPS_PER_QUERY).await.map_err(ledger_cause)?;
            let is_cut = stored.gaps.len() >= MAX_GAPS_PER_QUERY;
            if is_cut && subjects.len() > 1 {
                groups.extend(subjects.chunks(subjects.len().div_ceil(4)));
                continue;
            }
            let mut by_flow = BTreeMap::<FlowId, Vec<Gap>>::new();
            stored.gaps.into_iter().for_each(|gap| by_flow.entry(gap.flow.clone()).or_default().push(gap));
            let period = Period::ending(stored.now, self.window_ms);
            for subject in subjects {
                let gaps = by_flow.remove(&subject.flow).unwrap_or_default();
                let oldest_read = gaps.first().filter(|_| is_cut).map(|gap| gap.started_at);
                let view = match oldest_read.or(stored.recorded_since.get(&subject.flow).copied()) {
                    Some(recorded_since) => subject.recorded(period, recorded_since, gaps),
                    None => subject.unrecorded(period, timeline::NOTHING_RECORDED),
                };
                self.add(&mut reply, view);
            }
        }
        Ok(reply)
    }

    fn quotes(reply: &mut GapReply) -> Vec<&mut String> {
        let gaps = reply.listed.iter_mut().flat_map(|view| &mut view.gaps);
        let texts = gaps.map(|gap| {
            [Some(&mut gap.detail), gap.last_error.as_mut(), gap.position_before.as_mut(), gap.position_after.as_mut()]
        });
        texts.flatten().flatten().collect()
    }
}
