//! Reads catalog rows with a PostgreSQL query. A single statement sees a single snapshot, and the server converts every
//! column type to JSON.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use serde_json::value::RawValue;
use tenure_document::{
    catalog::{ListError, PostgresRows},
    flow::spec::Secret,
    list::RowList,
};
use tenure_sinks::postgres::Inspection;
use tokio_postgres::types::Type;

use crate::offload::resolved;

/// Starts the read transaction. The time zone is fixed, because a change to the server's default would change the text
/// of every timestamp, and therefore the flows generated from the rows. The statement timeout is shorter than the
/// timeout for reading a catalog, so that no statement is left running on the server.
const BEGIN: &str = "BEGIN READ ONLY; SET LOCAL TimeZone = 'UTC'; SET LOCAL statement_timeout = '55s'";

pub(crate) async fn read(from: &PostgresRows) -> Result<RowList, ListError> {
    let url = Secret::Value(resolved(&from.url).await?);
    let server = Inspection::open(&url, "tenure catalog").await.map_err(|reason| reason.detail)?;
    let failed = |error: tokio_postgres::Error| server.error_reason(&error).detail;
    server.client.batch_execute(BEGIN).await.map_err(failed)?;
    // The line break terminates any `--` comment at the end of the user's query.
    let query = format!("SELECT to_jsonb(r.*)::text FROM ({}\n) r", from.query.trim_end().trim_end_matches(';'));
    let no_parameters = std::iter::empty::<(i32, Type)>();
    let mut results = pin!(server.client.query_typed_raw(&query, no_parameters).await.map_err(failed)?);
    let mut rows = RowList::default();
    while let Some(row) = results.try_next().await.map_err(failed)? {
        let json = serde_json::from_str::<&RawValue>(row.try_get(0).map_err(failed)?);
        rows.push(json.map_err(|error| error.to_string())?)?;
    }
    server.client.batch_execute("COMMIT").await.map_err(failed)?;
    Ok(rows)
}
