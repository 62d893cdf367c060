//! The route that tests a row of a catalog before the row is saved.

use std::time::Duration;

use axum::{Json, body::Body, extract::State, http::StatusCode};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{json, value::RawValue};
use tenure_document::flow::{
    Spec,
    spec::{Readers, Span},
};
use utoipa::ToSchema;

use crate::{
    app::Shared,
    catalogs::catalog_name,
    problem::{Problem, ProblemView},
    request::{self, Path},
    trial_runner::{MAX_CONCURRENT_TRIALS, TrialError, TrialLimits},
    views::RowTrialView,
};

const DEFAULT_RECORDS: usize = 3;
const MAX_RECORDS: usize = 100;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// It is shorter than the time for which a worker waits for a server.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The row to test, and when to stop.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RowTrialOptions {
    /// The row, as the catalog's list would return it.
    #[schema(value_type = Object, required = true)]
    row: Option<Box<RawValue>>,
    /// Stop after this many records of each flow, from 1 to 100. The default is 3.
    records: Option<usize>,
    /// Stop after this time, which is at most `60s`. The default is `15s`.
    #[schema(value_type = Option<String>)]
    timeout: Option<Span>,
    /// Connect even if the source has `readers: one`. The upstream may then disconnect a running flow.
    #[serde(default)]
    force: bool,
}

/// Fills the catalog's template with a row, connects to the upstream of each resulting flow, and reports what the flow
/// would store. Nothing is written. The server applies its own rules for secrets, commands and addresses, as for a flow.
#[utoipa::path(post, path = "/v1/catalogs/{name}/try", tag = "catalogs", operation_id = "try_row", params(("name" = String, Path)),
    request_body = RowTrialOptions,
    responses((status = 200, body = RowTrialView), (status = 404, body = ProblemView), (status = 422, body = ProblemView), (status = 503, body = ProblemView)))]
pub(crate) async fn try_row(
    State(app): State<Shared>,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<RowTrialView>, Problem> {
    let RowTrialOptions { row, records, timeout, force } = request::options(body).await?;
    let bad = |detail: &str| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_options", format!("body: {detail}"));
    let row = row.ok_or_else(|| bad(r#"the row is missing; send { "row": { ... } }"#))?;
    let limits = TrialLimits {
        records: records.unwrap_or(DEFAULT_RECORDS),
        timeout: timeout.map_or(DEFAULT_TIMEOUT, |it| it.0),
    };
    if !(1..=MAX_RECORDS).contains(&limits.records) || limits.timeout.is_zero() || limits.timeout > MAX_TIMEOUT {
        return Err(bad(&format!(
            "`records` must be from 1 to {MAX_RECORDS}, and `timeout` from 1ms to {}",
            Span(MAX_TIMEOUT)
        )));
    }
    let flows = app.backend.catalogs()?.flows_of_row(catalog_name(&name)?, row).await?;
    let (try_flow, running) =
        app.settings.trials.0.get().ok_or_else(|| Problem::unavailable("this server cannot try flows"))?;
    let busy = |_| {
        Problem::retry_later("too_many_trials", format!("this server is already trying {MAX_CONCURRENT_TRIALS} rows"))
    };
    let _permit = running.try_acquire().map_err(busy)?;
    let one = async |flow: Spec| {
        let id = flow.id.to_string();
        let report = if flow.source.capabilities().is_pushed {
            Ok(json!({ "flow": id, "error": null, "warnings": ["an ingest source has no upstream to connect to"] }))
        } else if flow.source.readers == Some(Readers::One) && !force {
            Err(TrialError(
                "it has `readers: one`, so a trial could disconnect a running flow; try it with `force`".to_owned(),
            ))
        } else {
            try_flow(flow, limits).await
        };
        report.unwrap_or_else(|why| json!({ "flow": id, "error": format!("cannot try {id}: {why}") }))
    };
    let flows = join_all(flows.into_iter().map(one)).await;
    Ok(Json(RowTrialView { error: flows.iter().find_map(|report| Some(report["error"].as_str()?.to_owned())), flows }))
}
