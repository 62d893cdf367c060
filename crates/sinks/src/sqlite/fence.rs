//! Fence rows in SQLite. Every change is made inside a transaction that holds the file's write lock, so a row cannot
//! change between being read and being updated.

use rusqlite::{Connection, OptionalExtension, Row, params};
use tenure_codec::record::{Position, PositionTag};
use tenure_connector::{
    committer::{Nonce, StoredFence, Submission},
    sink::{ClaimError, Claimed},
};
use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::{
    gap::FenceBefore,
    grant::Grant,
    scope::{NOTE_HOLDER, NOTE_TOKEN, TableFacts, TableSwitch, TableSwitched},
};

use super::time::{NOW, to_millis};

/// The result of a claim. If it succeeded, the result includes the fence row as the claim found it.
pub(super) type ClaimOutcome = Result<(Claimed, Option<FenceBefore>), ClaimError>;

/// Reads the fence row of a flow.
pub(super) fn read(db: &Connection, flow: &FlowId) -> rusqlite::Result<Option<StoredFence>> {
    let sql = "SELECT lineage, epoch, attempt, holder, seq, nonce FROM tenure_flow_fence WHERE flow = ?";
    db.prepare_cached(sql)?.query_row([flow.as_str()], stored).optional()
}

/// Parses a fence row. SQLite has no unsigned integers, so the bits are stored as an `i64`.
fn stored(row: &Row<'_>) -> rusqlite::Result<StoredFence> {
    let number = |at: usize| row.get::<_, i64>(at).map(|n| n as u64);
    let holder: String = row.get(3)?;
    Ok(StoredFence {
        token: Token { lineage: number(0)?, epoch: number(1)?, attempt: number(2)? as u32 },
        holder: Holder(u128::from_str_radix(&holder, 16).unwrap_or(0)),
        seq: number(4)?,
        nonce: Nonce(number(5)?),
    })
}

/// Raises the fence to the fencing token in `grant`.
///
/// The fence row's `origin` counts how often the flow's position was reset. The stored position is discarded if `grant`
/// has a higher `origin`, which means that the flow was restarted from the beginning. If the row has another scope than
/// `about`, [`TableSwitch`] decides where the flow resumes.
pub(super) fn claim(db: &Connection, grant: &Grant, about: Option<&str>) -> rusqlite::Result<ClaimOutcome> {
    let Token { lineage, epoch, attempt } = grant.token;
    let (flow, holder, origin) = (grant.flow.as_str(), grant.holder.to_string(), grant.origin as i64);
    let values = params![flow, lineage as i64, epoch as i64, attempt, holder, origin, about];
    let mut before = None;
    if let Some(stored) = read(db, &grant.flow)? {
        let mine = stored.token == grant.token && stored.holder == grant.holder;
        if stored.token >= grant.token && !mine {
            return Ok(Err(ClaimError::Higher(stored.token)));
        }
        before = Some(read_before(db, &grant.flow, stored)?);
        let sql = format!(
            "UPDATE tenure_flow_fence SET lineage = ?2, epoch = ?3, attempt = ?4, holder = ?5, at = {NOW},
             position = CASE WHEN ?6 > origin THEN NULL ELSE position END,
             origin = max(?6, origin), about = coalesce(about, ?7)
             WHERE flow = ?1"
        );
        db.prepare_cached(&sql)?.execute(values)?;
    } else {
        let sql = format!(
            "INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, origin, about, at)
             VALUES (?1, ?2, ?3, ?4, ?5, 0, 0, ?6, ?7, {NOW})"
        );
        db.prepare_cached(&sql)?.execute(values)?;
    }
    let sql = "SELECT seq, position, about, origin, nonce FROM tenure_flow_fence WHERE flow = ?";
    let (seq, mut position, scope, origin, nonce): (i64, Option<String>, Option<String>, i64, i64) = db
        .prepare_cached(sql)?
        .query_row([flow], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?, row.get(4)?)))?;
    if let Some((to, from)) = about.zip(scope.as_deref()).filter(|(to, from)| to != from) {
        let switched = switch_scope(db, grant.table_switch(to, from, position.as_deref(), origin as u64))?;
        switched.correct(before.as_mut());
        position = switched.position;
    }
    let (position, tag) = (position.map(|text| Position(text.into())), PositionTag::of_nonce(nonce as u64));
    Ok(Ok((Claimed { seq: seq as u64, position, tag }, before)))
}

/// Gives a claimed fence the scope of its flow, whose table must exist.
fn switch_scope(db: &Connection, switch: TableSwitch<'_>) -> rusqlite::Result<TableSwitched> {
    let names = switch.tables().into_iter().map(|name| (name.to_owned(), name.to_ascii_lowercase())).collect();
    // A valid table name contains no quote.
    let is_empty =
        |table| db.query_row(&format!(r#"SELECT NOT EXISTS (SELECT 1 FROM "{table}")"#), [], |row| row.get(0));
    let is_empty = switch.table().map_or(Ok(false), is_empty)?;
    let mut facts = TableFacts { names, is_empty, ..TableFacts::default() };
    for key in switch.note_keys(&facts) {
        let sql = "SELECT about FROM tenure_flow_fence WHERE flow = ? AND about IS NOT NULL";
        let text: Option<String> = db.query_row(sql, [key.as_str()], |row| row.get(0)).optional()?;
        facts.notes.extend(text.map(|text| (key, text)));
    }
    let switched = switch.decide(&facts);
    db.execute(
        "UPDATE tenure_flow_fence SET about = ?2, position = ?3, origin = ?4 WHERE flow = ?1",
        params![switch.flow.as_str(), switch.to, switched.position, switched.origin as i64],
    )?;
    let Token { lineage, epoch, attempt } = NOTE_TOKEN;
    let sql = format!(
        "INSERT INTO tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, origin, about, at)
         VALUES (?1, {lineage}, {epoch}, {attempt}, '{NOTE_HOLDER}', 0, 0, 0, ?2, {NOW})
         ON CONFLICT (flow) DO UPDATE SET about = excluded.about, at = excluded.at"
    );
    for (key, text) in &switched.notes {
        db.execute(&sql, [key.as_str(), text.as_str()])?;
    }
    Ok(switched)
}

/// Reads what the gap ledger needs from an existing fence row. An unreadable value does not fail the claim.
fn read_before(db: &Connection, flow: &FlowId, stored: StoredFence) -> rusqlite::Result<FenceBefore> {
    let (at, now) = (to_millis("at"), to_millis("'now'"));
    let sql = format!("SELECT coalesce({at}, {now}), position FROM tenure_flow_fence WHERE flow = ?");
    db.prepare_cached(&sql)?.query_row([flow.as_str()], |row| {
        Ok(FenceBefore { token: stored.token, seq: stored.seq, at: row.get(0)?, position: row.get(1).ok() })
    })
}

/// Advances a flow's fence row by one batch. Returns false, and changes nothing, if the row does not have exactly the
/// values that the writer expects.
pub(super) fn advance<P>(
    db: &Connection,
    submission: &Submission<P>,
    nonce: Nonce,
    position: Option<&Position>,
) -> rusqlite::Result<bool> {
    let sql = format!(
        "UPDATE tenure_flow_fence SET seq = ?6, nonce = ?7, position = coalesce(?8, position), at = {NOW}
         WHERE flow = ?1 AND lineage = ?2 AND epoch = ?3 AND attempt = ?4 AND holder = ?5 AND seq = ?6 - 1"
    );
    let Token { lineage, epoch, attempt } = submission.token;
    let changed = db.prepare_cached(&sql)?.execute(params![
        submission.flow.as_str(),
        lineage as i64,
        epoch as i64,
        attempt,
        submission.holder.to_string(),
        submission.seq as i64,
        nonce.0 as i64,
        position.map(|p| p.0.as_str()),
    ])?;
    Ok(changed == 1)
}
