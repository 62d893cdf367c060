//! Stores rejected records and deletes replayed ones, in the transaction of their batch.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use tenure_codec::record::{MAX_REJECTED_PER_FLOW, Rejected};
use tenure_pipeline::committer::{Member, RejectedRow};

use super::{
    load::Load,
    pool::Pool,
    session::MAX_REQUEST_BYTES,
    sql,
    sql::{Inserts, literal},
};
use crate::rejected::rejected_record;

pub(super) const TABLE: &str = "tenure_rejected";
pub(super) const COLUMNS: &str = "id bigint NOT NULL AUTO_INCREMENT PRIMARY KEY, flow varbinary(128) NOT NULL,
    lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL, seq bigint NOT NULL,
    error text NOT NULL, raw longblob NOT NULL, length bigint NOT NULL,
    at datetime(3) NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
    KEY tenure_rejected_flow (flow, id), KEY tenure_rejected_token (flow, lineage, epoch, attempt, id)";

/// Maximum size of a stored error.
const MAX_ERROR_BYTES: usize = 16 * 1024;

/// Returns the statements for all `members`. `invalid` has each member's rows that could not be encoded.
pub(super) fn statements(
    pool: &Pool,
    members: &[Member<Load>],
    invalid: &[Vec<RejectedRow>],
    max_packet: usize,
) -> Vec<String> {
    let head = "INSERT INTO tenure_rejected (flow, lineage, epoch, attempt, seq, error, raw, length)";
    let (mut inserts, mut statements) = (Inserts::new(head, "", MAX_REQUEST_BYTES), Vec::new());
    let max_raw = (max_packet - 3 * MAX_ERROR_BYTES) / 4 * 3;
    for (Member { submission, rejected_rows, .. }, invalid) in members.iter().zip(invalid) {
        let (Load { batch, shape, .. }, flow) = (&*submission.load, || literal(submission.flow.as_str()));
        let ids = Vec::from_iter(batch.replayed.iter().filter_map(|id| Some(id.0.parse::<i64>().ok()?.to_string())));
        if !ids.is_empty() {
            statements.push(format!("DELETE FROM {TABLE} WHERE flow = {} AND id IN ({})", flow(), ids.join(",")));
        }
        let rows =
            rejected_rows.iter().chain(invalid).map(|it| rejected_record(&shape.columns, &batch.rows, it, &batch.tap));
        let mut needs_cleanup = false;
        for Rejected { error, raw, length } in batch.rejected.iter().cloned().chain(rows) {
            let error = literal(&error[..error.floor_char_boundary(MAX_ERROR_BYTES)]);
            let (token, raw) = (sql::token(submission.token), BASE64_STANDARD.encode(&raw[..raw.len().min(max_raw)]));
            inserts.push(&format!("{},{token},{},{error},FROM_BASE64('{raw}'),{length}", flow(), submission.seq));
            needs_cleanup |= pool.rejected_counts.count_and_check(submission.flow.as_str());
        }
        if needs_cleanup {
            // A subquery in the DELETE would lock rows of other flows, whereas this query locks nothing.
            statements.extend([
                "SET @oldest = 0".to_owned(),
                format!(
                    "SELECT id INTO @oldest FROM {TABLE} WHERE flow = {} \
                 ORDER BY id DESC LIMIT {MAX_REJECTED_PER_FLOW}, 1",
                    flow()
                ),
                format!(
                    "DELETE r FROM {TABLE} r FORCE INDEX (tenure_rejected_flow) \
                 WHERE flow = {} AND id BETWEEN 1 AND @oldest",
                    flow()
                ),
            ]);
        }
    }
    statements.extend(inserts.finish());
    statements
}
