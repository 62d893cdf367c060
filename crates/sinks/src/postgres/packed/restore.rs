//! Detects fences that were restored without the rows of the `tenure_packed_*` tables.
//!
//! Empty tables prove nothing, because they are also empty once all writers have retired. A *marker* therefore links the
//! tables. It consists of one row each in the fence table, the slots and the entries, which share a random number and
//! are never deleted. A copy that has only some of these rows is incomplete. The number keeps a database's own marker
//! from completing the marker of a copy that is loaded into it.
//!
//! A marker needs no change to the schema, and the other users of these tables leave it alone:
//!
//! - Its fence has the prefix of a note, so `tenure verify` ignores it.
//! - Its slot is revoked, and its writer has no transaction, so nothing folds or retires it.
//! - Its fence has a sequence number, because `schema.sql` deletes the slots of other fences when it repairs a trigger.

use tenure_connector::sink::nonce_rng;
use tenure_document::token::Token;
use tenure_flow_rules::scope::{NOTE_HOLDER, NOTE_PREFIX, NOTE_TOKEN};
use tokio_postgres::Error;

use crate::postgres::session::Session;

/// Follows [`NOTE_PREFIX`] in the key of a marker's fence. No other note has a space.
const LABEL: &str = "packed ";

/// Query for whether the fence table's comment refers to the other tables, whether they exist, and whether the role may
/// read them. There is no result unless the role may read the fence table.
const SELECT_TABLES: &str =
    "SELECT coalesce(strpos(obj_description(fence.oid, 'pg_class'), 'tenure_packed_*') > 0, false),
           existing = 2, readable = 2
    FROM pg_class fence, LATERAL (
        SELECT count(*) AS existing, count(*) FILTER (WHERE has_table_privilege(oid, 'SELECT')) AS readable
          FROM pg_class WHERE relnamespace = fence.relnamespace
           AND relname IN ('tenure_packed_slots', 'tenure_packed_entries')) AS tables
    WHERE fence.oid = to_regclass('tenure_flow_fence') AND has_table_privilege(fence.oid, 'SELECT')";
const SELECT_ANY_BATCH: &str = "SELECT FROM tenure_flow_fence WHERE seq > 0 LIMIT 1";

/// Returns the query for the markers' fences. There are several if nodes have raced, or if databases were merged.
fn select_markers() -> String {
    format!("SELECT flow, nonce FROM tenure_flow_fence WHERE flow LIKE '{NOTE_PREFIX}{LABEL}%'")
}

/// Returns the statement that adds the missing slot and entry to each fence that `markers` returns.
fn complete(markers: &str) -> String {
    format!(
        "WITH marker AS ({markers}),
     slot AS (INSERT INTO tenure_packed_slots (writer, slot, flow, revoked_after)
              SELECT nonce, 0, flow, 0 FROM marker ON CONFLICT DO NOTHING)
INSERT INTO tenure_packed_entries (writer, bucket, number, nonce) SELECT nonce, 0, 0, 0 FROM marker ON CONFLICT DO NOTHING;"
    )
}

/// Returns the statement with which an operator accepts an incomplete copy. Nodes never run it.
pub(super) fn accept() -> String {
    format!(
        "-- If the fences were restored without the rows of these tables, let the flows resume from the fences.\n{}\n",
        complete(&select_markers())
    )
}

/// Adds a marker, unless the fence table has one.
pub(super) async fn mark(session: &Session) -> Result<(), Error> {
    if !session.query(&select_markers(), &[]).await?.is_empty() {
        return Ok(());
    }
    let (Token { lineage, epoch, attempt }, number) = (NOTE_TOKEN, nonce_rng().next_u64());
    let fence = format!(
        "INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, origin)
         VALUES ('{NOTE_PREFIX}{LABEL}{number:016x}', {lineage}, {epoch}, {attempt}, '{NOTE_HOLDER}', 1, '{}', 0)
         RETURNING flow, nonce",
        number.cast_signed()
    );
    session.execute(&complete(&fence)).await
}

/// Returns whether the fences were restored without the tables, or the rows, that had their latest positions.
pub(in crate::postgres) async fn lacks_positions(session: &Session) -> Result<bool, Error> {
    let Some(row) = session.query(SELECT_TABLES, &[]).await?.pop() else { return Ok(false) };
    let [has_comment, has_tables, may_read]: [bool; 3] = std::array::from_fn(|at| row.get(at));
    let finds = async |query: &str| Ok::<_, Error>(!session.query(query, &[]).await?.is_empty());
    if !has_tables {
        return Ok(finds(&select_markers()).await? || has_comment && finds(SELECT_ANY_BATCH).await?);
    }
    let incomplete = format!(
        "{} AND NOT (EXISTS (SELECT FROM tenure_packed_slots WHERE writer = tenure_flow_fence.nonce)
                 AND EXISTS (SELECT FROM tenure_packed_entries WHERE writer = tenure_flow_fence.nonce))",
        select_markers()
    );
    Ok(may_read && finds(&incomplete).await?)
}
