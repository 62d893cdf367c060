//! The route that changes the position from which a flow reads its feed.

mod position_type;

use std::{cmp::Ordering, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use serde::Deserialize;
use tenure_codec::decoder::compare_positions;
use tenure_control::{
    flow_status::State as FlowState,
    store_entry::{Desired, Flow},
};
use tenure_document::{
    flow::{Document, guarantees::sends_position},
    id::{FlowId, Revision},
};
use tenure_node::backend::{BackendError, FlowChange, check_seek};
use tokio::time::{Instant, sleep};
use utoipa::ToSchema;

use self::position_type::type_mismatch;
use crate::{
    app::{App, Shared},
    caller::{By, NoteQuery},
    condition::precondition,
    flows::not_found,
    problem::{Problem, ProblemView},
    request,
    request::{Params, Path, flow_id},
    views::{FlowView, SeekView},
};

/// Maximum time to wait for the holder to stop the flow's current run, and to report the position at which it ended.
const REPLACED_POSITION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the status reports are checked for that position.
const REPLACED_POSITION_INTERVAL: Duration = Duration::from_millis(20);

const DUPLICATES: &str = "a rewind deletes no rows, so records that the upstream sends again can be stored twice, as \
    duplicates";
const SKIPPED: &str = "a forward seek skips the records in between, and they are never stored";
const NOT_SENT: &str = "the flow does not send its position to the upstream, so the upstream decides where the feed \
    resumes; the position only decides which records `order: increasing` drops as repeats";

/// Options for changing a flow's position.
#[derive(Deserialize, Default, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SeekOptions {
    /// The position of the last record that counts as read. A flow with `position.session` needs a JSON array of the
    /// session and the position, written as a string.
    #[schema(required = true, nullable = false)]
    position: Option<String>,
    /// Check the request and return its warnings, without changing anything.
    #[serde(default)]
    dry_run: bool,
    /// Accept a position of another type than the stored one, such as a date in place of a number. Without this option,
    /// such a request fails with the code `wrong_position_type`.
    #[serde(default)]
    force: bool,
}

/// Replaces a flow's position, and restarts the flow from there. No rows are deleted, so a rewind can store records
/// twice. For a suspended flow, the position takes effect when the flow is resumed. For any other flow, the response
/// waits up to ten seconds for the position that the seek has replaced.
#[utoipa::path(post, path = "/v1/flows/{id}/seek", tag = "flows", operation_id = "seek_flow", params(("id" = String, Path), NoteQuery),
    request_body = SeekOptions,
    responses((status = 200, body = SeekView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 422, body = ProblemView)))]
pub(crate) async fn seek(
    State(app): State<Shared>,
    Path(id): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<SeekView>, Problem> {
    let (id, only_if) = (flow_id(&id)?, precondition(&headers)?);
    let SeekOptions { position, dry_run, force } = request::options(body).await?;
    let missing = r#"body: the position is missing; send { "position": "100" }"#;
    let position = position.ok_or_else(|| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_options", missing))?;
    let (before, reported) = {
        let (now, read_model) = (app.backend.now(), app.backend.read_model());
        let snapshot = read_model.snapshot();
        let flow = snapshot.flow(now, &id).ok_or_else(|| not_found(&id))?;
        check_seek(&flow.record.value, &position)?;
        let reported = FlowView::of(&flow, now, read_model.events()).position;
        let source = &flow.record.value.document.source;
        source
            .check_position(&position, reported.as_deref())
            .map_err(|error| BackendError::Invalid(error.to_string()))?;
        let stored = reported.as_deref().filter(|_| !force);
        if let Some(detail) = stored.and_then(|it| type_mismatch(&flow.record.value.document, &position, it)) {
            return Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "wrong_position_type", detail).hint(
                "if the feed's positions have a new type, run `tenure flow seek` with `--force` (`force: true`)",
            ));
        }
        (Arc::clone(&flow.record.value), reported)
    };
    let position = before.document.source.requested_position(&position);
    let change = FlowChange::Seek { position: position.clone() };
    if dry_run {
        return Ok(Json(preview(&before, &position, reported)));
    }
    let revision = app.backend.change(id.clone(), change, only_if, caller).await?;
    let replaced = replaced_position(&app, &id, revision).await;
    let is_previous_exact = replaced.is_some();
    let view = preview(&before, &position, replaced.or(reported));
    Ok(Json(SeekView { is_previous_exact, revision: Some(revision.0), ..view }))
}

/// Waits for the position that the seek at `revision` has replaced. Returns `None` if the holder cannot report it.
async fn replaced_position(app: &App, id: &FlowId, revision: Revision) -> Option<String> {
    let deadline = Instant::now() + REPLACED_POSITION_TIMEOUT.min(app.settings.stop_timeout);
    while Instant::now() < deadline {
        {
            let (now, snapshot) = (app.backend.now(), app.backend.read_model().snapshot());
            let flow = snapshot.flow(now, id)?;
            if let Some(replaced) = snapshot.replaced_position(id).filter(|_| flow.record.modified >= revision) {
                return replaced.position.as_deref().filter(|it| !it.is_empty()).map(str::to_owned);
            }
            let is_held = flow.record.value.desired == Desired::Run && flow.held().is_some();
            if !is_held || flow.holder.is_none() || flow.state == FlowState::Unknown {
                return None;
            }
        }
        sleep(REPLACED_POSITION_INTERVAL).await;
    }
    None
}

fn preview(flow: &Flow, position: &str, reported: Option<String>) -> SeekView {
    let previous = reported.or_else(|| flow.seek.as_deref().map(str::to_owned)).filter(|it| !it.is_empty());
    // While an earlier seek is pending, the reported position may be that seek's, which says nothing about the table.
    let order = previous
        .as_deref()
        .filter(|_| flow.seek.is_none())
        .and_then(|previous| compare(&flow.document, position, previous));
    let (direction, warnings) = match order {
        Some(Ordering::Less) => ("rewind", &[DUPLICATES][..]),
        Some(Ordering::Greater) => ("forward", &[SKIPPED][..]),
        // The flow may have advanced since it last reported its position.
        Some(Ordering::Equal) => ("same", &[DUPLICATES][..]),
        None => ("unknown", &[DUPLICATES, SKIPPED][..]),
    };
    let not_sent = (!sends_position(&flow.document)).then_some(NOT_SENT);
    SeekView {
        flow: flow.document.id.to_string(),
        position: position.to_owned(),
        previous,
        is_previous_exact: false,
        direction: direction.to_owned(),
        warnings: warnings.iter().copied().chain(not_sent).map(str::to_owned).collect(),
        waits_for_resume: flow.desired != Desired::Run,
        revision: None,
    }
}

/// Compares two positions of a flow.
fn compare(document: &Document, position: &str, previous: &str) -> Option<Ordering> {
    if document.source.capabilities().keeps_position {
        return document.source.check_position(position, Some(previous)).ok()?;
    }
    compare_positions(document, position, previous)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_codec::decoder::MAX_POSITION_BYTES;

    use super::*;

    fn flow(position: &Value, hello: &str, sink: &Value) -> Flow {
        let source = json!({ "tcp": { "address": "h:1", "hello": hello } });
        let document =
            json!({ "id": "f", "source": source, "codec": { "ndjson": { "position": position } }, "sink": sink });
        Flow::new(serde_json::from_value(document).unwrap())
    }

    fn sqlite() -> Value {
        json!({ "sqlite": { "path": "x.db", "table": "t" } })
    }

    #[test]
    fn an_invalid_seek_is_rejected_with_an_explanation() {
        let (plain, session) = (json!("/seq"), json!({ "at": "/seq", "order": "increasing", "session": "/day" }));
        let long = "9".repeat(MAX_POSITION_BYTES + 1);
        for (field, sink, position, cause) in [
            (&Value::Null, sqlite(), "1", "has no position"),
            (&plain, json!({ "stdout": {} }), "1", "keeps no position"),
            (&plain, sqlite(), " ", "--from-start"),
            (&plain, sqlite(), long.as_str(), "longer than"),
            (&plain, sqlite(), "1\nQUIT", "control character"),
            (&session, sqlite(), "7", "JSON array"),
        ] {
            let error = check_seek(&flow(field, "", &sink), position).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert_eq!(check_seek(&flow(&plain, "", &sqlite()), "-5"), Ok(()));
        assert_eq!(check_seek(&flow(&session, "", &sqlite()), r#"["a",7]"#), Ok(()));
    }

    #[test]
    fn a_seek_preview_warns_about_duplicated_or_skipped_records() {
        let warnings = |field: Value, hello, position, previous: &str| {
            preview(&flow(&field, hello, &sqlite()), position, Some(previous.to_owned())).warnings
        };
        assert_eq!(warnings(json!("/seq"), "{position}", "9", "10"), [DUPLICATES]);
        assert_eq!(warnings(json!("/seq"), "GO", "11", "10"), [SKIPPED, NOT_SENT]);
        assert_eq!(warnings(json!("/seq"), "{position}", "b", "a"), [DUPLICATES, SKIPPED]);
        assert_eq!(warnings(json!({ "at": "/seq", "order": "increasing" }), "{position}", "b", "a"), [SKIPPED]);
    }
}
