//! The format of rejected records.

use std::borrow::Cow;

use bytes::Bytes;
use tenure_codec::{
    record::{Rejected, RejectedId, RejectionStage, Rows, StoredDetails, tap::Tap, text::readable},
    stored_error::{NOT_WAITING_PREFIXES, row_error},
};
use tenure_connector::{committer::RejectedRow, sink::archive::StoredRejected};
use tenure_document::{id::FlowId, token::Token};

use super::{OwnRow, SelectTime, saturated};

/// Converts a row that the table rejected into a rejected record, which keeps the row's original. Its `raw` is a JSON
/// object of the cells, or the only cell if that is the entire record. The record is also reported to `tap`.
pub(crate) fn rejected_record(columns: &[Box<str>], rows: &Rows, rejected: &RejectedRow, tap: &Tap) -> Rejected {
    record_of_row(&readable(columns, rows.row(rejected.row).iter()), rows, rejected, tap)
}

/// Like [`rejected_record`], for a row that has been formatted as `raw`.
pub(crate) fn record_of_row(raw: &str, rows: &Rows, rejected: &RejectedRow, tap: &Tap) -> Rejected {
    let record = Rejected::of_row(row_error(&rejected.error), raw.as_bytes(), rows, rejected.row);
    if let Some(listener) = tap.listener() {
        listener.rejected_row(rejected.row, &record);
    }
    record
}

/// Returns the SQL for the columns `stage`, `original` and `context`. `has_details` is false for a table that still has
/// the columns of release 0.3.0.
pub(crate) fn detail_columns(has_details: bool) -> &'static str {
    if has_details { "stage, original, context" } else { "NULL AS stage, NULL AS original, NULL AS context" }
}

/// Returns the SQL for the size of a row's details, in bytes. `length` is the database's function for that.
pub(crate) fn details_size(has_details: bool, length: &str) -> String {
    if has_details {
        format!("coalesce({length}(original), 0) + coalesce({length}(context), 0)")
    } else {
        "0".to_owned()
    }
}

/// Returns the columns that [`read`] expects.
pub(crate) fn column_list(time: SelectTime, has_details: bool) -> String {
    format!("id, lineage, epoch, attempt, {}, error, raw, length, {}", time("at"), detail_columns(has_details))
}

/// The error for a row that [`read`] cannot read.
pub(crate) const UNREADABLE_ROW: &str = "a column has a value of the wrong type; check the table's definition";

/// Reads a row with the columns of [`column_list`]. Returns `None` if a required column has no valid value.
pub(crate) fn read(row: &impl OwnRow) -> Option<StoredRejected> {
    let (stage, context) = (row.text_at(8), row.text_at(10).map(Cow::Owned));
    let details = StoredDetails { stage: stage.as_deref(), original: row.bytes_at(9), context };
    let (raw, length) = (Bytes::copy_from_slice(row.bytes_at(6)?), row.integer_at(7)? as u64);
    Some(StoredRejected {
        id: RejectedId(row.integer_at(0)?.to_string().into()),
        token: row.token_at(1)?,
        at: row.time_at(4).unwrap_or_default(),
        record: Rejected::from_stored(&row.text_at(5)?, raw, length, details),
    })
}

/// Returns the aggregate that counts records, including the repeats that share a row. `integer` is the database's type
/// for a cast to a 64-bit integer.
fn record_count(integer: &str, has_details: bool) -> String {
    if !has_details {
        return "count(*)".to_owned();
    }
    // The number ends at a comma or a brace. The databases share no function that finds it, so spaces push the rest away.
    let rest = format!("replace(replace(substr(context, 12, 21), '}}', ','), ',', '{:21}')", "");
    let repeats = format!("CAST(rtrim(substr({rest}, 1, 21)) AS {integer})");
    let sum = format!(r#"sum(CASE WHEN substr(context, 1, 11) = '{{"repeats":' THEN {repeats} END)"#);
    format!("count(*) + CAST(coalesce({sum}, 0) AS {integer})")
}

/// Returns the query for [`Archive::count_rejected`](tenure_connector::sink::archive::Archive::count_rejected). `flow`
/// is an SQL expression.
pub(crate) fn count_query(flow: &str, through: Option<Token>, integer: &str, has_details: bool) -> String {
    let tokens = through.map(|Token { lineage, epoch, attempt }| {
        format!(" AND (lineage, epoch, attempt) <= ({}, {}, {attempt})", saturated(lineage), saturated(epoch))
    });
    let count = record_count(integer, has_details);
    format!("SELECT {count} FROM tenure_rejected WHERE flow = {flow}{}", tokens.unwrap_or_default())
}

/// Returns the query that counts the records which await a replay, for each flow that meets the condition `flows`.
pub(crate) fn waiting_query(flows: &str, integer: &str, has_details: bool) -> String {
    let count = record_count(integer, has_details);
    format!("SELECT flow, {count} FROM tenure_rejected WHERE {flows} AND {} GROUP BY flow", awaits_replay(has_details))
}

/// Reads a row of [`waiting_query`].
pub(crate) fn read_waiting(row: &impl OwnRow) -> Option<(FlowId, u64)> {
    Some((row.flow_at(0)?, row.integer_at(1)? as u64))
}

fn awaits_replay(has_details: bool) -> String {
    let differs = |prefix: &&str| format!("substr(error, 1, {}) <> '{prefix}'", prefix.len());
    let without_stage = Vec::from_iter(NOT_WAITING_PREFIXES.iter().map(differs)).join(" AND ");
    let stages = RejectionStage::WAITING.map(RejectionStage::as_str).join("', '");
    if has_details { format!("coalesce(stage IN ('{stages}'), {without_stage})") } else { without_stage }
}
