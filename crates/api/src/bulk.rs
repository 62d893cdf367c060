//! Applies many flows in one request. NDJSON is read line by line and applied in chunks while the body is still
//! arriving. A JSON array must be received completely before any of its flows is applied.

use std::collections::HashSet;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode, header},
};
use serde::Deserialize;
use tenure_document::{
    flow::{Spec, spec::MAX_DOCUMENT_BYTES},
    id::FlowId,
    load::{self, MAX_DOCUMENTS},
};
use tenure_node::backend::{IfMatch, MAX_BODY_BYTES};
use utoipa::IntoParams;

use crate::{
    app::Shared,
    condition::precondition,
    flows::forecast,
    problem::{Problem, ProblemView},
    request,
    request::{BodyReader, MAX_BULK_BYTES, Params},
    views::{ApplyView, OutcomeView},
};

/// Maximum number of flows passed to the backend at a time.
const MAX_CHUNK_FLOWS: usize = 512;
/// Maximum length of an NDJSON line in bytes: the largest allowed document, plus room for white space.
const MAX_LINE_BYTES: usize = 2 * MAX_DOCUMENT_BYTES;
/// Maximum total size of the documents in a chunk of flows. A chunk that reaches this size is passed to the backend,
/// even if it has fewer than `MAX_CHUNK_FLOWS` flows.
const MAX_CHUNK_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of invalid documents that are reported individually, each with up to `MAX_DETAIL_BYTES` of error
/// text. Further invalid documents are only counted.
const MAX_REPORTED_ERRORS: usize = 1_000;
const MAX_DETAIL_BYTES: usize = 4 * 1024;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ApplyQuery {
    /// Report what would be done, without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// Carry the position of each updated flow over to its new table or position field. A flow whose position cannot be
    /// carried over is not updated.
    #[serde(default)]
    keep_positions: bool,
}

/// Creates or replaces many flows. The body is a JSON array or NDJSON (`application/x-ndjson`) of up to 64 MiB. If one
/// flow is rejected, the others are still applied. Existing flows keep their desired state.
#[utoipa::path(post, path = "/v1/flows", tag = "flows", operation_id = "apply_flows", params(ApplyQuery),
    request_body(content((ref("#/components/schemas/Flows") = "application/json"), (ref("#/components/schemas/Flow") = "application/x-ndjson"))),
    responses((status = 200, body = ApplyView), (status = 413, body = ProblemView), (status = 422, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn apply(
    State(app): State<Shared>,
    Params(query): Params<ApplyQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<ApplyView>, Problem> {
    let only_if = precondition(&headers)?;
    let mut work = BulkApply::new(&app, query, only_if);
    let done = if is_ndjson(&headers) {
        read_lines(BodyReader::of(body), &mut work).await
    } else {
        read_array(body, &mut work).await
    };
    if let Err(problem) = done {
        return Err(work.with_progress(problem));
    }
    work.flush().await;
    work.finish().map(Json)
}

fn is_ndjson(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    ["ndjson", "jsonl", "json-lines"].iter().any(|word| kind.contains(word))
}

async fn read_lines(mut reader: BodyReader, work: &mut BulkApply<'_>) -> Result<(), Problem> {
    let mut rest: Vec<u8> = Vec::new();
    let (mut number, mut reserved) = (0, None);
    while let Some(part) = reader.next().await? {
        request::reserve(&mut reserved, reader.bytes_read.min(MAX_CHUNK_BYTES))?;
        let mut ends = part.split_inclusive(|b| *b == b'\n');
        for piece in &mut ends {
            rest.extend_from_slice(piece);
            if rest.len() > MAX_LINE_BYTES {
                let detail = format!("line {} is longer than {MAX_LINE_BYTES} bytes", number + 1);
                return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "line_too_long", detail));
            }
            if rest.last() == Some(&b'\n') {
                number += 1;
                work.take(number, request::text(&rest)?).await?;
                rest.clear();
            }
        }
    }
    if !rest.is_empty() {
        work.take(number + 1, request::text(&rest)?).await?;
    }
    Ok(())
}

async fn read_array(body: Body, work: &mut BulkApply<'_>) -> Result<(), Problem> {
    let all = request::body_up_to(body, MAX_BULK_BYTES).await?;
    for (line, text) in load::split_json("body", request::text(&all)?).map_err(|m| Problem::bad_document(&[m]))? {
        work.take(line, text).await?;
    }
    Ok(())
}

/// The state of a bulk apply: the flows waiting to be passed to the backend, and the outcomes so far.
struct BulkApply<'a> {
    app: &'a Shared,
    query: ApplyQuery,
    only_if: IfMatch,
    seen: HashSet<FlowId>,
    chunk: Vec<Spec>,
    chunk_bytes: usize,
    documents: usize,
    errors: usize,
    done: ApplyView,
    unavailable: Option<String>,
}

impl<'a> BulkApply<'a> {
    fn new(app: &'a Shared, query: ApplyQuery, only_if: IfMatch) -> BulkApply<'a> {
        let done = ApplyView::default();
        BulkApply {
            app,
            query,
            only_if,
            seen: HashSet::new(),
            chunk: Vec::new(),
            chunk_bytes: 0,
            documents: 0,
            errors: 0,
            done,
            unavailable: None,
        }
    }

    /// Parses and queues one document. Outcomes must keep the order of the documents, so queued flows are flushed
    /// before an invalid document is recorded.
    async fn take(&mut self, line: usize, text: &str) -> Result<(), Problem> {
        if text.trim().is_empty() {
            return Ok(());
        }
        self.documents += 1;
        if self.documents > MAX_DOCUMENTS {
            let detail = format!("the body has more than {MAX_DOCUMENTS} documents");
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", detail));
        }
        // Yield regularly, because flows run on this thread too.
        tokio::task::consume_budget().await;
        let read = match text.len() {
            ..=MAX_BODY_BYTES if self.errors < MAX_REPORTED_ERRORS => load::from_json("body", line, text)
                .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")),
            ..=MAX_BODY_BYTES => load::valid_json(text).ok_or_else(String::new),
            length => {
                Err(format!("line {line}: the document is too long: {length} bytes; the limit is {MAX_DOCUMENT_BYTES}"))
            }
        };
        match read {
            Ok(spec) if self.seen.insert(spec.id.clone()) => {
                self.chunk.push(spec);
                self.chunk_bytes += text.len();
                if self.chunk.len() == MAX_CHUNK_FLOWS || self.chunk_bytes >= MAX_CHUNK_BYTES {
                    self.flush().await;
                }
            }
            _ if self.errors >= MAX_REPORTED_ERRORS => self.done.failed += 1,
            Ok(spec) => {
                self.reject(
                    spec.id.as_str(),
                    "given_twice",
                    &format!("line {line}: the flow ID appears twice in this request"),
                )
                .await;
            }
            Err(detail) => self.reject(&id_of(text, line), "bad_document", &detail).await,
        }
        Ok(())
    }

    async fn reject(&mut self, id: &str, code: &str, detail: &str) {
        self.flush().await;
        self.errors += 1;
        let [id, detail] = [id, detail].map(|text| &text[..text.floor_char_boundary(MAX_DETAIL_BYTES)]);
        self.done.add(OutcomeView::failed(id, code, detail));
    }

    async fn flush(&mut self) {
        let mut chunk = std::mem::take(&mut self.chunk);
        self.chunk_bytes = 0;
        if chunk.is_empty() {
            return;
        }
        let keep = self.query.keep_positions;
        if self.query.dry_run {
            if let Ok(backend) = self.app.backend.catalogs() {
                backend.seal_for_comparing(&mut chunk).await;
            }
            let mut changed = Vec::new();
            for spec in &chunk {
                let applied = self.done.applied;
                self.done.add(forecast(&self.app.backend.read_model().snapshot(), spec, keep));
                changed.extend((self.done.applied > applied).then(|| spec.document()));
            }
            let diff = self.app.diff(changed.into_iter()).await;
            self.done.diff.get_or_insert_default().add(diff);
            return;
        }
        let (backend, only_if) = (&self.app.backend, self.only_if.clone());
        let applied =
            if keep { backend.apply_keeping_positions(chunk, only_if) } else { backend.apply(chunk, only_if) };
        for outcome in applied.await {
            let view = OutcomeView::from(outcome);
            if let Some(error) = view.error.as_ref().filter(|e| e.code == "cluster_unavailable") {
                self.unavailable.get_or_insert_with(|| error.detail.clone());
            }
            self.done.add(view);
        }
    }

    /// Returns the outcomes, or an error if the cluster was unavailable and no flow could be applied.
    fn finish(self) -> Result<ApplyView, Problem> {
        match self.unavailable {
            Some(detail) if self.done.applied == 0 => Err(Problem::unavailable(detail)),
            _ => Ok(self.done),
        }
    }

    /// Adds a note to `problem` that states how many flows were applied before the request failed.
    fn with_progress(&self, problem: Problem) -> Problem {
        match self.done.applied {
            0 => problem,
            n => problem.changed(format!("{n} flows were applied before the error; it is safe to apply them again")),
        }
    }
}

/// Returns the ID of a document that is not a valid flow, or its line number if it has no ID.
fn id_of(text: &str, line: usize) -> String {
    #[derive(Deserialize)]
    struct Id {
        id: String,
    }
    serde_json::from_str::<Id>(text).map_or_else(|_| format!("line {line}"), |with| with.id)
}
