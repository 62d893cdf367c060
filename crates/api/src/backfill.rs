//! The route that fills a chosen range from a feed's history.

use axum::{Json, body::Body, extract::State, http::HeaderMap};
use serde::Deserialize;
use tenure_node::backend::{FlowChange, backfill_request};
use utoipa::ToSchema;

use crate::{
    app::Shared,
    caller::By,
    condition::precondition,
    flows::not_found,
    problem::{Problem, ProblemView},
    request::{self, Path, flow_id},
    views::BackfillRequestView,
};

/// The range of a backfill. Both ends are included.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackfillRange {
    /// The first position. If the flow's history is requested by time: a time in ISO 8601, or a number since 1970.
    from: String,
    /// The last position or time. A time may also be `now`.
    to: String,
}

/// Fills a range from the history that the flow's `backfill` names, beside the live feed. The request gets a row among
/// the flow's gaps, which shows its progress. A restart or another request cancels it.
#[utoipa::path(post, path = "/v1/flows/{id}/backfill", tag = "flows", operation_id = "backfill_flow", params(("id" = String, Path)),
    request_body = BackfillRange,
    responses((status = 200, body = BackfillRequestView), (status = 404, body = ProblemView), (status = 409, body = ProblemView),
        (status = 422, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn backfill(
    State(app): State<Shared>,
    Path(id): Path<String>,
    By(caller): By,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<BackfillRequestView>, Problem> {
    let (id, only_if) = (flow_id(&id)?, precondition(&headers)?);
    let BackfillRange { from, to } = request::options(body).await?;
    let range = {
        let snapshot = app.backend.read_model().snapshot();
        let flow = snapshot.flow(app.backend.now(), &id).ok_or_else(|| not_found(&id))?;
        backfill_request(&flow.record.value.document, [&from, &to], app.unix_ms())?
    };
    let view = BackfillRequestView { flow: id.to_string(), request: range.id };
    app.backend.change(id, FlowChange::Backfill(range), only_if, caller).await?;
    Ok(Json(view))
}
