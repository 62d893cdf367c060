//! The routes that stream a flow's live records. Any server accepts a viewer, and relays the lines of whichever node
//! holds the flow.

mod follower;

use std::{convert::Infallible, time::Duration};

use axum::{
    body::{Body, Bytes},
    extract::State,
    http::{HeaderValue, StatusCode},
    response::{IntoResponse as _, Response},
};
use futures_util::{Stream, StreamExt as _, stream};
use serde::Deserialize;
use tenure_codec::record::tap::RecordOutcome;
use tenure_document::{id::FlowId, moment::Moment};
use tenure_node::{
    calendar::Calendar,
    tails::{MAX_VIEWERS, TailItem, TailMode, TailViewer, Tails},
};
use tokio::time::{sleep, timeout};
use utoipa::IntoParams;

use self::follower::Follower;
use crate::{
    app::Shared,
    problem::{Problem, ProblemView},
    request::{Params, Path, flow_id},
    views::{TAIL_RAW_HEADER, TailLine},
};

/// Interval at which a viewer's queue is emptied. The pipeline therefore never has to wake a task, and copies at most
/// one full queue per interval, however fast the feed is.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time between lines, so that an idle connection stays open and a dead one is detected.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct TailQuery {
    /// With `true`, send all records as the upstream sent them, including those that are filtered out or repeated. The
    /// response then has the header `Tenure-Tail-Raw`.
    raw: Option<bool>,
}

impl TailQuery {
    fn mode(&self) -> TailMode {
        if self.raw == Some(true) { TailMode::Raw } else { TailMode::Rows }
    }
}

/// Streams a flow's records as its holder passes them to the sink, with one JSON object per line. Empty lines keep the
/// connection open. The stream follows the flow to other nodes, and ends when the flow is suspended, terminated or
/// removed. The request changes nothing, but is a POST so that read-only API tokens cannot use it. It ignores
/// `Idempotency-Key`.
#[utoipa::path(post, path = "/v1/flows/{id}/tail", tag = "flows", operation_id = "tail_flow", params(("id" = String, Path), TailQuery),
    responses((status = 200, body = TailLine, content_type = "application/x-ndjson"), (status = 400, body = ProblemView),
        (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 429, body = ProblemView),
        (status = 503, body = ProblemView)))]
pub(crate) async fn tail(
    State(app): State<Shared>,
    Path(id): Path<String>,
    Params(query): Params<TailQuery>,
) -> Result<Response, Problem> {
    let follower = Follower::start(app, flow_id(&id)?, query.mode()).await?;
    let lines = stream::unfold(follower, |mut follower| async move { Some((follower.next().await?, follower)) });
    let mut response = respond(lines);
    if query.mode() == TailMode::Raw {
        response.headers_mut().insert(TAIL_RAW_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

/// Streams the records that a flow has on this node to a server, until the server disconnects.
pub(crate) async fn tail_forwarded(
    State(tails): State<Tails>,
    Path(id): Path<FlowId>,
    Params(query): Params<TailQuery>,
) -> Result<Response, Problem> {
    let viewer = tails.watch(&id, query.mode()).ok_or_else(too_many_viewers)?;
    Ok(respond(stream::unfold(viewer, |viewer| async move { Some((next_lines(&viewer).await, viewer)) })))
}

fn too_many_viewers() -> Problem {
    let detail = format!("the flow's holder already has {MAX_VIEWERS} viewers of live records, which is the limit");
    Problem::new(StatusCode::TOO_MANY_REQUESTS, "too_many_viewers", detail)
        .hint("stop another `tenure flow tail`, or close the live records in a dashboard")
}

fn respond(lines: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    let kept_alive = stream::unfold(Box::pin(lines), |mut lines| async move {
        let chunk = timeout(KEEP_ALIVE_INTERVAL, lines.next()).await.unwrap_or(Some(Bytes::from_static(b"\n")))?;
        Some((Ok::<_, Infallible>(chunk), lines))
    });
    let headers = [
        ("content-type", "application/x-ndjson"),
        ("cache-control", "no-store"),
        ("x-content-type-options", "nosniff"),
        // This header keeps nginx from holding back records in its buffer.
        ("x-accel-buffering", "no"),
    ];
    (headers, Body::from_stream(kept_alive)).into_response()
}

/// Waits until the viewer's queue has items, and returns them as lines. Cancelling the wait loses nothing.
async fn next_lines(viewer: &TailViewer) -> Bytes {
    loop {
        sleep(DRAIN_INTERVAL).await;
        let items = viewer.take();
        if !items.is_empty() {
            return encode(items.into_iter().map(line));
        }
    }
}

fn line(item: TailItem) -> TailLine {
    match item {
        TailItem::Record { text, is_truncated, outcome, error } => TailLine {
            kind: kind_of(outcome).to_owned(),
            record: Some(text),
            truncated: is_truncated,
            error,
            ..TailLine::default()
        },
        TailItem::Connecting => notice("connecting", "the flow is opening a new connection to its source".to_owned()),
        TailItem::Skipped(count) => {
            let records = if count == 1 { "record" } else { "records" };
            let detail = format!("skipped {count} {records} to keep up with the feed; the flow is not affected");
            TailLine { count: Some(count), ..notice("skipped", detail) }
        }
    }
}

fn kind_of(outcome: RecordOutcome) -> &'static str {
    match outcome {
        RecordOutcome::Accepted => "record",
        RecordOutcome::Repeated => "repeated",
        RecordOutcome::Filtered => "filtered",
        RecordOutcome::Rejected => "rejected",
        RecordOutcome::Header => "header",
        RecordOutcome::Message => "message",
    }
}

fn notice(kind: &str, detail: String) -> TailLine {
    TailLine { kind: kind.to_owned(), detail: Some(detail), ..TailLine::default() }
}

/// Encodes lines as NDJSON, with the current time.
fn encode(lines: impl IntoIterator<Item = TailLine>) -> Bytes {
    let at = Calendar::new(Moment(0)).unix_ms(Moment(0));
    let encoded = |line| serde_json::to_string(&TailLine { at, ..line }).unwrap_or_default() + "\n";
    lines.into_iter().map(encoded).collect::<String>().into()
}
