//! The route that ends the warning about a flow's missing records.

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
};
use serde::{Deserialize, Serialize};
use tenure_connector::sink::{archive::Archive, ledger::LedgerError};
use tenure_control::flow_status::sink_watch::KNOWN_LOSS_WINDOW;
use tenure_document::id::FlowId;
use tenure_flow_rules::gap::{AcknowledgedLoss, Gap, MAX_GAPS_PER_FLOW};
use tenure_node::backend::FlowChange;

use crate::{
    app::Shared,
    archives::{ArchiveLocation, ArchiveQuery},
    caller::{By, NoteQuery},
    condition::precondition,
    flows::not_found,
    problem::{Problem, ProblemView},
    request::{Params, Path, flow_id},
    views::ReachedView,
};

/// Reads the losses that cause a flow's warning.
#[derive(Serialize, Deserialize)]
pub(crate) struct LossQuery {
    acknowledged: Option<AcknowledgedLoss>,
}

#[derive(Serialize, Deserialize, Default)]
pub(crate) struct LossReply {
    /// The value that covers all of the flow's losses.
    all: Option<AcknowledgedLoss>,
    /// The number of gaps with a loss that is not acknowledged yet.
    gaps: usize,
}

/// Acknowledges the records that a flow has lost so far, which ends the warning `records_missing` within seconds. The
/// gaps keep their verdicts, and a later loss raises the warning again.
#[utoipa::path(post, path = "/v1/flows/{id}/acknowledge", tag = "flows", operation_id = "acknowledge_flow", params(("id" = String, Path), NoteQuery),
    responses((status = 200, body = ReachedView), (status = 404, body = ProblemView), (status = 409, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn acknowledge(
    State(app): State<Shared>,
    Path(id): Path<String>,
    _: Params<NoteQuery>,
    By(caller): By,
    headers: HeaderMap,
) -> Result<Json<ReachedView>, Problem> {
    let (id, only_if) = (flow_id(&id)?, precondition(&headers)?);
    let (query, location, state, mut revision) = {
        let (now, snapshot) = (app.backend.now(), app.backend.read_model().snapshot());
        let flow = snapshot.flow(now, &id).ok_or_else(|| not_found(&id))?;
        let query = LossQuery { acknowledged: flow.record.value.acknowledged_loss() };
        (query, ArchiveLocation::of(&snapshot, &flow, now), flow.state.as_str().to_owned(), flow.record.modified)
    };
    if location.document.sink.database().is_none() {
        let detail =
            format!("flow {id} has a sink of the type `{}`, which has no gap ledger", location.document.sink.kind());
        let hint =
            "only the flow's node knows of its losses, so the warning ends when the flow moves, or after 24 hours";
        return Err(Problem::new(StatusCode::CONFLICT, "no_database", detail).hint(hint));
    }
    let LossReply { all, gaps } = app.read_archive(&location, &query).await.map_err(|why| {
        Problem::retry_later("sink_unreadable", format!("cannot read the gaps of flow {id}: {why}"))
            .hint(format!("`tenure flow why {id}` shows whether the flow can reach its sink"))
    })?;
    if let Some(loss) = all.filter(|_| gaps > 0) {
        revision = app.backend.change(id.clone(), FlowChange::Acknowledge { loss }, only_if, caller).await?;
    }
    let (id, revision, acknowledged_gaps) = (id.to_string(), revision.0, Some(gaps));
    Ok(Json(ReachedView { id, state, revision, discarded_backlog: None, overlaps: false, acknowledged_gaps }))
}

impl ArchiveQuery for LossQuery {
    const NAME: &str = "losses";
    type Reply = LossReply;

    async fn run(&self, archive: &dyn Archive, flow: &FlowId) -> Result<LossReply, String> {
        let stored = archive.gaps(vec![flow.clone()], KNOWN_LOSS_WINDOW.as_millis() as u64, MAX_GAPS_PER_FLOW).await;
        let stored = stored.map_err(|error| match error {
            LedgerError::Unavailable(why) => why,
            LedgerError::Failed(reason) => reason.detail,
        })?;
        let all = AcknowledgedLoss::of(&stored.gaps);
        let remaining = stored.gaps.into_iter().filter_map(|gap| AcknowledgedLoss::remainder(self.acknowledged, gap));
        Ok(LossReply { all, gaps: remaining.filter(Gap::is_loss).count() })
    }
}
