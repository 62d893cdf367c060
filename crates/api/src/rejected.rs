//! The routes that list a flow's rejected records, and replay them.

use std::sync::Arc;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::IntoResponse,
};
use serde::{Deserialize, Serialize};
use tenure_codec::record::{RejectedId, text::escape_invalid_utf8};
use tenure_connector::sink::archive::{Archive, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredRejected};
use tenure_control::store_entry::Flow;
use tenure_document::{
    flow::{Reason, spec::Sink},
    id::FlowId,
    token::Token,
};
use tenure_node::backend::{FlowChange, check_replay};
use utoipa::{IntoParams, ToSchema};

use crate::{
    app::{App, Shared},
    archives::{ArchiveLocation, ArchiveQuery, timestamp},
    caller::{By, NoteQuery},
    condition::precondition,
    flows::not_found,
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path, flow_id},
    views::{PendingReplayView, RejectedPage, RejectedView, ReplayProgressView, ReplayView},
};

/// Number of records in a page when the request sets no `limit`.
const DEFAULT_PAGE_SIZE: usize = 20;
/// Maximum number of records in a page.
const MAX_PAGE_SIZE: usize = 1_000;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct PageQuery {
    /// Maximum number of records to return. The default is 20 and the maximum is 1000. A page of large records may have
    /// fewer.
    limit: Option<usize>,
    /// The `next` value from the previous page.
    before: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ProgressQuery {
    /// The `through` value from the request that started the replay. By default, the pending replay is shown.
    through: Option<String>,
}

/// Options for replaying rejected records.
#[derive(Deserialize, Default, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplayOptions {
    /// Check the request and count the records, without changing anything.
    #[serde(default)]
    dry_run: bool,
}

/// Reads and counts a flow's rejected records.
#[derive(Serialize, Deserialize, Default)]
pub(crate) struct RejectedQuery {
    /// The number of records to read, which may be 0.
    limit: usize,
    before: Option<String>,
    /// If set, the records up to this fencing token are counted too.
    through: Option<Token>,
}

#[derive(Serialize, Deserialize, Default)]
pub(crate) struct RejectedReply {
    total: u64,
    /// The number of records up to [`RejectedQuery::through`].
    remaining: u64,
    /// The highest fencing token among `records`.
    newest: Option<Token>,
    records: Vec<RejectedView>,
    has_more: bool,
}

/// Lists the records that a flow has rejected, newest first, each with its error. The records are customers' data, so a
/// read-only API token cannot use this route.
#[utoipa::path(get, path = "/v1/flows/{id}/rejected", tag = "flows", operation_id = "list_rejected", params(("id" = String, Path), PageQuery),
    responses((status = 200, body = RejectedPage), (status = 400, body = ProblemView), (status = 403, body = ProblemView),
        (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn list(
    State(app): State<Shared>,
    Path(id): Path<String>,
    Params(PageQuery { limit, before }): Params<PageQuery>,
) -> Result<impl IntoResponse, Problem> {
    let (id, limit) = (flow_id(&id)?, limit.unwrap_or(DEFAULT_PAGE_SIZE));
    if !(1..=MAX_PAGE_SIZE).contains(&limit) {
        let detail = format!("limit: {limit} is out of range; it must be between 1 and {MAX_PAGE_SIZE}");
        return Err(Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail));
    }
    let (flow, location) = app.locate_rejected(&id)?;
    let (before, through) = (before.filter(|id| !id.is_empty()), flow.replay.as_deref().copied());
    if let Some(before) = before.as_ref().filter(|id| !is_record_id(&flow.document.sink, id)) {
        let detail = format!("before: {before:?} is not the ID of a rejected record");
        return Err(Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail));
    }
    let query = RejectedQuery { limit, before, through };
    let reply = app.read_rejected(&id, &location, &query).await?;
    let page = RejectedPage {
        flow: id.to_string(),
        total: reply.total,
        replay: through.map(|_| PendingReplayView { remaining: reply.remaining }),
        next: reply.records.last().filter(|_| reply.has_more).map(|record| record.id.clone()),
        records: reply.records,
    };
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(page)))
}

/// Passes a flow's rejected records through its current document again. The flow reconnects once, and then replays the
/// records beside its live feed. Each record is removed in the transaction that stores it or rejects it again.
/// Restarting the flow cancels the replay.
#[utoipa::path(post, path = "/v1/flows/{id}/replay", tag = "flows", operation_id = "replay_rejected", params(("id" = String, Path), NoteQuery),
    request_body = ReplayOptions,
    responses((status = 200, body = ReplayView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn replay(
    State(app): State<Shared>,
    Path(id): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<ReplayView>, Problem> {
    let (id, only_if) = (flow_id(&id)?, precondition(&headers)?);
    let ReplayOptions { dry_run } = request::options(body).await?;
    let (flow, location) = app.locate_rejected(&id)?;
    check_replay(&flow)?;
    let reply = app.read_rejected(&id, &location, &RejectedQuery { limit: 1, ..RejectedQuery::default() }).await?;
    if let Some(through) = reply.newest.filter(|_| !dry_run) {
        app.backend.change(id.clone(), FlowChange::Replay { through }, only_if, caller).await?;
    }
    let records = reply.newest.map_or(0, |_| reply.total);
    Ok(Json(ReplayView { flow: id.to_string(), records, through: reply.newest.map(|token| token.to_string()) }))
}

/// Returns the progress of a replay.
#[utoipa::path(get, path = "/v1/flows/{id}/replay", tag = "flows", operation_id = "replay_progress", params(("id" = String, Path), ProgressQuery),
    responses((status = 200, body = ReplayProgressView), (status = 400, body = ProblemView), (status = 404, body = ProblemView),
        (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn progress(
    State(app): State<Shared>,
    Path(id): Path<String>,
    Params(ProgressQuery { through }): Params<ProgressQuery>,
) -> Result<Json<ReplayProgressView>, Problem> {
    let id = flow_id(&id)?;
    let bad = || Problem::new(StatusCode::BAD_REQUEST, "bad_query", "through: expected a fencing token such as 1.2.0");
    let through = through.map(|text| token(&text).ok_or_else(bad)).transpose()?;
    let (flow, location) = app.locate_rejected(&id)?;
    let query = RejectedQuery { through: through.or(flow.replay.as_deref().copied()), ..RejectedQuery::default() };
    let RejectedReply { total, remaining, .. } = app.read_rejected(&id, &location, &query).await?;
    Ok(Json(ReplayProgressView { flow: id.to_string(), is_pending: flow.replay.is_some(), remaining, total }))
}

/// Returns whether `id` has the form of the sink's IDs: an ObjectId in MongoDB, and otherwise an integer.
fn is_record_id(sink: &Sink, id: &str) -> bool {
    match sink {
        Sink::MongoDb(_) => id.len() == 24 && id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        _ => id.parse::<i64>().is_ok(),
    }
}

fn token(text: &str) -> Option<Token> {
    let (lineage, rest) = text.split_once('.')?;
    let (epoch, attempt) = rest.split_once('.')?;
    // Databases store these numbers as signed integers.
    let number = |text: &str| u64::try_from(text.parse::<i64>().ok()?).ok();
    Some(Token { lineage: number(lineage)?, epoch: number(epoch)?, attempt: attempt.parse().ok()? })
}

impl App {
    fn locate_rejected(&self, id: &FlowId) -> Result<(Arc<Flow>, ArchiveLocation), Problem> {
        let (now, snapshot) = (self.backend.now(), self.backend.read_model().snapshot());
        let flow = snapshot.flow(now, id).ok_or_else(|| not_found(id))?;
        let (sink, location) = (&flow.record.value.document.sink, ArchiveLocation::of(&snapshot, &flow, now));
        if sink.database().is_some() {
            return Ok((Arc::clone(&flow.record.value), location));
        }
        let detail = format!(
            "flow {id} has a sink of the type `{}`, and only a database keeps rejected records that can be listed and \
             replayed",
            sink.kind()
        );
        let latest = location.holder.map(|holder| format!(", most recently {}", holder.node)).unwrap_or_default();
        Err(Problem::new(StatusCode::CONFLICT, "no_database", detail).hint(format!(
            "the records are in the file rejected/{id}.ndjson, in the data directory of each node that has run the \
             flow{latest}"
        )))
    }

    async fn read_rejected(
        &self,
        id: &FlowId,
        location: &ArchiveLocation,
        query: &RejectedQuery,
    ) -> Result<RejectedReply, Problem> {
        self.read_archive(location, query).await.map_err(|why| {
            Problem::retry_later("sink_unreadable", format!("cannot read the rejected records of flow {id}: {why}"))
                .hint(format!("`tenure flow why {id}` shows whether the flow can reach its sink"))
        })
    }
}

impl ArchiveQuery for RejectedQuery {
    const NAME: &str = "rejected";
    type Reply = RejectedReply;

    async fn run(&self, archive: &dyn Archive, flow: &FlowId) -> Result<RejectedReply, String> {
        let (mut reply, detail) = (RejectedReply::default(), |reason: Reason| reason.detail);
        if self.limit > 0 {
            let limit = self.limit.min(MAX_PAGE_SIZE);
            let order = RejectedOrder::NewestFirst { before: self.before.as_deref().map(|id| RejectedId(id.into())) };
            let mut stored = archive.rejected(flow, order, limit + 1).await.map_err(detail)?;
            let bytes: usize = stored.iter().map(|it| it.record.stored_size()).sum();
            reply.has_more = stored.len() > limit || bytes >= MAX_REJECTED_READ_BYTES;
            stored.truncate(limit);
            reply.newest = stored.iter().map(|it| it.token).max();
            reply.records = stored.into_iter().map(view).collect();
        }
        if self.through.is_some() {
            reply.remaining = archive.count_rejected(flow, self.through).await.map_err(detail)?;
        }
        reply.total = archive.count_rejected(flow, None).await.map_err(detail)?;
        Ok(reply)
    }

    fn quotes(reply: &mut RejectedReply) -> Vec<&mut String> {
        let texts =
            reply.records.iter_mut().map(|it| [Some(&mut it.error), Some(&mut it.record), it.original.as_mut()]);
        texts.flatten().flatten().collect()
    }
}

fn view(StoredRejected { id, at, record, .. }: StoredRejected) -> RejectedView {
    let details = record.details(usize::MAX);
    RejectedView {
        id: id.0.into(),
        at: timestamp(at),
        at_ms: at,
        error: record.error.to_string(),
        record: escape_invalid_utf8(&record.raw),
        length: record.length,
        is_complete: record.is_complete(),
        count: Some(record.count()).filter(|count| *count > 1),
        stage: details.stage.map(str::to_owned),
        original: details.original.map(escape_invalid_utf8),
        context: details.context.as_deref().and_then(|json| serde_json::from_str(json).ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fencing_token_is_parsed_only_from_well_formed_text() {
        let expected = Token { lineage: 1_800_000_000, epoch: 2, attempt: 3 };
        assert_eq!(token(&expected.to_string()), Some(expected));
        assert_eq!(["1.2", "1.2.3.4", "-1.2.3", "18446744073709551615.1.1"].map(token), [None; 4]);
    }
}
