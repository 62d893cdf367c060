//! Rows of a query of PostgreSQL. One statement is one snapshot, and the server makes the JSON of every type.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use serde_json::value::RawValue;
use tenure_core::{catalog::PostgresRows, flow::spec::Secret};
use tokio_postgres::types::Type;

use super::{RowList, resolved};
use crate::sink::postgres::Inspection;

/// Under another default time zone every time would be another text, and its flow would change. The server gives up
/// before the reader does, so that no statement is left behind.
const BEGIN: &str = "BEGIN READ ONLY; SET LOCAL TimeZone = 'UTC'; SET LOCAL statement_timeout = '55s'";

pub(super) async fn read(from: &PostgresRows) -> Result<RowList, String> {
    let url = Secret::Value(resolved(&from.url).await?);
    let server = Inspection::open(&url, "tenure catalog").await.map_err(|reason| reason.detail)?;
    let failed = |error: tokio_postgres::Error| server.blame(&error).detail;
    server.client.batch_execute(BEGIN).await.map_err(failed)?;
    // The line break ends a comment at the query's end.
    let query = format!("SELECT to_jsonb(r.*)::text FROM ({}\n) r", from.query.trim_end().trim_end_matches(';'));
    let no_parameters = std::iter::empty::<(i32, Type)>();
    let mut answer = pin!(server.client.query_typed_raw(&query, no_parameters).await.map_err(failed)?);
    let mut rows = RowList::default();
    while let Some(row) = answer.try_next().await.map_err(failed)? {
        let json = serde_json::from_str::<&RawValue>(row.try_get(0).map_err(failed)?);
        rows.push(json.map_err(|error| error.to_string())?)?;
    }
    server.client.batch_execute("COMMIT").await.map_err(failed)?;
    Ok(rows)
}
