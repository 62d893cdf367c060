//! The route that sums up the records and bytes which flows have stored. The flows' databases keep the counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::{Json, extract::State, http::StatusCode};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tenure_codec::timestamp;
use tenure_connector::sink::archive::{Archive, DailyUsage, StoredAmount, USAGE_UNSUPPORTED};
use tenure_document::{
    flow::spec::{Database, Span},
    id::FlowId,
    parse_error::ParseError,
};
use tenure_node::{backend::labels::LabelSelector, calendar::utc};
use tokio::time::Instant;
use utoipa::IntoParams;

use crate::{
    app::{App, Shared},
    archives::{ArchiveLocation, ArchiveQuery},
    problem::{Problem, ProblemView},
    request::Params,
    views::{AmountView, DayUsageView, FlowUsageView, UnreadSinkView, UsageView},
};

/// Maximum number of flow IDs in one query. For more flows, the query returns all flows of its database.
const MAX_NAMED_FLOWS: usize = 5_000;
/// Maximum number of concurrent queries for one request.
const MAX_CONCURRENT_QUERIES: usize = 6;
/// Maximum time for all queries of one request. Sinks that have not been read by then are reported as such.
const USAGE_TIMEOUT: Duration = Duration::from_secs(50);
/// Maximum number of flows that are examined at a time. Status reports and the store's changes wait in the meantime.
const MAX_FLOWS_PER_LOCK: usize = 500;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct UsageParams {
    /// Include only flows that have all of these labels, written as `key=value` and separated by commas. Write a comma
    /// inside a label as `\,`. By default, all flows are included, and so are removed ones.
    label: Option<String>,
    /// Start with the day that was this long ago, such as `7d`.
    since: Option<String>,
    /// The first day in UTC, such as `2027-01-01`. The default is the first day of the month of `to`.
    from: Option<String>,
    /// The last day, which is included. The default is today.
    to: Option<String>,
}

/// Reads the usage in one database.
#[derive(Serialize, Deserialize)]
pub(crate) struct UsageQuery {
    from: String,
    to: String,
    /// The flows to return, or `None` for all.
    flows: Option<BTreeSet<String>>,
}

/// The flows that a request selects.
#[derive(Default)]
struct Selection {
    labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The flows that share a database.
    groups: Vec<(ArchiveLocation, Vec<FlowId>)>,
    uncounted: Vec<UnreadSinkView>,
}

/// Returns the records and bytes that flows have stored, in total, for each day and for each flow. They are counted in
/// the transactions that store the records.
#[utoipa::path(get, path = "/v1/usage", tag = "flows", operation_id = "usage", params(UsageParams),
    responses((status = 200, body = UsageView), (status = 400, body = ProblemView)))]
pub(crate) async fn usage(
    State(app): State<Shared>,
    Params(params): Params<UsageParams>,
) -> Result<Json<UsageView>, Problem> {
    let bad = |detail: String| Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail);
    let (from, to) = params.days(app.unix_ms()).map_err(bad)?;
    let selector = params.label.as_deref().map(str::parse).transpose();
    let selector: LabelSelector = selector.map_err(|ParseError(why)| bad(why))?.unwrap_or_default();
    let (has_all, deadline) = (selector == LabelSelector::default(), Instant::now() + USAGE_TIMEOUT);
    let Selection { labels, groups, uncounted: mut unread } = select(&app, &selector).await;
    let mut reads = Vec::new();
    for (location, flows) in &groups {
        let named = (!has_all && flows.len() <= MAX_NAMED_FLOWS).then(|| flows.iter().map(FlowId::to_string).collect());
        let (app, query) = (&app, UsageQuery { from: from.clone(), to: to.clone(), flows: named });
        reads.push(async move { app.read_archive_until(deadline, location, &query, flows).await });
    }
    let (mut reads, mut all) = (stream::iter(reads).buffered(MAX_CONCURRENT_QUERIES), DailyUsage::new());
    while let Some(read) = reads.next().await {
        for (day, flows) in read.map_err(|sink| unread.push(sink)).unwrap_or_default() {
            let known = all.entry(day).or_default();
            // Several URLs can lead to one database, so amounts for the same flow and day must not be added up.
            for (flow, amount) in flows.into_iter().filter(|(flow, _)| has_all || labels.contains_key(flow)) {
                known.entry(flow).and_modify(|known| *known = amount.max(*known)).or_insert(amount);
            }
        }
    }
    Ok(Json(UsageView { from, to, unread, ..totals(all, labels) }))
}

impl UsageParams {
    /// Returns the first and the last day.
    fn days(&self, now_ms: i64) -> Result<(String, String), String> {
        let day_at = |unix_ms: i64| utc(unix_ms.max(0) as u64)[.."YYYY-MM-DD".len()].to_owned();
        let day = |name: &str, text: &str| {
            let parsed = timestamp::unix_millis(text.trim()).map(day_at);
            parsed.ok_or_else(|| format!("{name}: {text:?} is not a date; write one such as 2027-01-31"))
        };
        let to = self.to.as_deref().map_or_else(|| Ok(day_at(now_ms)), |text| day("to", text))?;
        let from = match (&self.from, &self.since) {
            (Some(_), Some(_)) => return Err("give either since or from, but not both".to_owned()),
            (Some(text), None) => day("from", text)?,
            (None, Some(text)) => {
                let Span(period) = Span::period(text).map_err(|why| format!("since: {why}"))?;
                day_at(now_ms.saturating_sub(period.as_millis().try_into().unwrap_or(i64::MAX)))
            }
            (None, None) => format!("{}01", &to[.."YYYY-MM-".len()]),
        };
        if from <= to { Ok((from, to)) } else { Err(format!("the first day, {from}, is after the last day, {to}")) }
    }
}

async fn select(app: &App, selector: &LabelSelector) -> Selection {
    let (mut selection, mut groups, mut after) = (Selection::default(), BTreeMap::new(), None);
    let mut uncounted = BTreeMap::<&str, Vec<String>>::new();
    loop {
        after = {
            let (now, snapshot, mut last) = (app.backend.now(), app.backend.read_model().snapshot(), None);
            for flow in snapshot.flows(now, after.as_ref()).take(MAX_FLOWS_PER_LOCK) {
                last = Some(flow.id);
                let document = &flow.record.value.document;
                if !selector.matches(&document.labels) {
                    continue;
                }
                selection.labels.insert(flow.id.to_string(), document.labels.clone());
                let Some(database) = document.sink.database() else {
                    uncounted.entry(document.sink.kind()).or_default().push(flow.id.to_string());
                    continue;
                };
                let host =
                    flow.assignment.filter(|_| matches!(database, Database::Sqlite(_))).map(|it| it.node.clone());
                let new = || (ArchiveLocation::of(&snapshot, &flow, now), Vec::new());
                groups.entry((host, database)).or_insert_with(new).1.push(flow.id.clone());
            }
            last.cloned()
        };
        if after.is_none() {
            let unread = |(sink, flows): (&str, _)| UnreadSinkView {
                sink: sink.to_owned(),
                flows,
                error: USAGE_UNSUPPORTED.to_owned(),
            };
            return Selection {
                groups: groups.into_values().collect(),
                uncounted: uncounted.into_iter().map(unread).collect(),
                ..selection
            };
        }
        tokio::task::yield_now().await;
    }
}

fn totals(usage: DailyUsage, mut labels: BTreeMap<String, BTreeMap<String, String>>) -> UsageView {
    let view = |StoredAmount(records, bytes)| AmountView { records, bytes };
    let (mut total, mut days, mut by_flow) = (StoredAmount::default(), Vec::new(), BTreeMap::<_, StoredAmount>::new());
    for (day, flows) in usage.into_iter().filter(|(_, flows)| !flows.is_empty()) {
        let mut of_day = StoredAmount::default();
        for (flow, amount) in flows {
            of_day += amount;
            *by_flow.entry(flow).or_default() += amount;
        }
        total += of_day;
        days.push(DayUsageView { day, amount: view(of_day) });
    }
    let flow = |(flow, amount)| FlowUsageView { labels: labels.remove(&flow), flow, amount: view(amount) };
    UsageView { total: view(total), days, flows: by_flow.into_iter().map(flow).collect(), ..UsageView::default() }
}

impl ArchiveQuery for UsageQuery {
    const NAME: &str = "usage";
    type Reply = DailyUsage;

    async fn run(&self, archive: &dyn Archive, _: &FlowId) -> Result<DailyUsage, String> {
        let mut usage = archive.usage(self.from.clone(), self.to.clone()).await.map_err(|reason| reason.detail)?;
        if let Some(wanted) = &self.flows {
            usage.values_mut().for_each(|flows| flows.retain(|flow, _| wanted.contains(flow)));
        }
        Ok(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_period_is_the_month_so_far() {
        let now_ms = timestamp::unix_millis("2027-03-02T01:00:00Z").unwrap();
        let days = |[since, from, to]: [&str; 3]| {
            let [since, from, to] = [since, from, to].map(|text| Some(text.to_owned()).filter(|it| !it.is_empty()));
            UsageParams { label: None, since, from, to }.days(now_ms).map(|(from, to)| format!("{from} {to}")).ok()
        };
        assert_eq!(days(["", "", ""]).unwrap(), "2027-03-01 2027-03-02");
        assert_eq!(days(["", "", "2027-02-28"]).unwrap(), "2027-02-01 2027-02-28");
        assert_eq!(days(["2d", "", ""]).unwrap(), "2027-02-28 2027-03-02");
        assert_eq!(days(["", "2027-01-31T12:00:00Z", ""]).unwrap(), "2027-01-31 2027-03-02");
        for bad in [["1d", "2027-01-01", ""], ["", "2027-04-01", ""], ["", "", "2027-02-30"], ["soon", "", ""]] {
            assert_eq!(days(bad), None, "{bad:?}");
        }
    }
}
