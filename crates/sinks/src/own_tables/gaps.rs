//! The columns of `tenure_gaps` in an SQL database.

use std::borrow::Cow;

use tenure_flow_rules::gap::{Gap, GapKey, GapKind, GapRecords, SinkTime};

use super::{OwnRow, SelectTime, saturated};

/// The type of a column, and the function that takes its value from a gap.
#[derive(Clone, Copy)]
pub(crate) enum GapField {
    Text(fn(&Gap) -> Option<Cow<'_, str>>),
    Integer(fn(&Gap) -> Option<i64>),
    Time(fn(&Gap) -> Option<SinkTime>),
    Flag(fn(&Gap) -> bool),
}

/// All columns, in the order that [`read`] expects. The first [`KEY_COLUMNS`] are the primary key.
pub(crate) const COLUMNS: [(&str, GapField); 18] = [
    ("flow", GapField::Text(|gap| Some(gap.flow.as_str().into()))),
    ("lineage", GapField::Integer(|gap| Some(gap.key.token.lineage as i64))),
    ("epoch", GapField::Integer(|gap| Some(gap.key.token.epoch as i64))),
    ("attempt", GapField::Integer(|gap| Some(gap.key.token.attempt.into()))),
    ("seq", GapField::Integer(|gap| Some(gap.key.seq as i64))),
    ("part", GapField::Integer(|gap| Some(gap.key.part.into()))),
    ("kind", GapField::Text(|gap| Some(gap.kind.as_str().into()))),
    ("reason", GapField::Text(|gap| Some(gap.reason.as_str().into()))),
    ("detail", GapField::Text(|gap| Some(gap.stored_detail()))),
    ("last_error", GapField::Text(|gap| gap.last_error.as_deref().map(Cow::from))),
    ("started_at", GapField::Time(|gap| Some(gap.started_at))),
    ("is_start_exact", GapField::Flag(|gap| gap.is_start_exact)),
    ("ended_at", GapField::Time(|gap| gap.ended_at)),
    ("last_commit_at", GapField::Time(|gap| gap.last_commit_at)),
    ("position_before", GapField::Text(|gap| gap.position_before.as_deref().map(Cow::from))),
    ("position_after", GapField::Text(|gap| gap.position_after.as_deref().map(Cow::from))),
    ("records", GapField::Text(|gap| gap.records.map(|records| records.as_str().into()))),
    ("missing", GapField::Integer(|gap| gap.missing.map(saturated))),
];
pub(crate) const KEY_COLUMNS: usize = 6;

/// The two sort orders of one flow's gaps.
pub(crate) const OLDEST_FIRST: &str = "lineage, epoch, attempt, seq, part";
pub(crate) const NEWEST_FIRST: &str = "lineage DESC, epoch DESC, attempt DESC, seq DESC, part DESC";

/// Returns the list of all columns. With [`str::to_owned`] for `time`, the list also suits an `INSERT`.
pub(crate) fn column_list(time: SelectTime) -> String {
    COLUMNS.map(|(name, field)| if let GapField::Time(_) = field { time(name) } else { name.to_owned() }).join(", ")
}

/// Reads a row that starts with [`column_list`]. Returns `None` for a row that a user has made unreadable, so that it
/// cannot stop the ledger of other flows.
pub(crate) fn read(row: &impl OwnRow) -> Option<Gap> {
    let gap = Gap {
        flow: row.flow_at(0)?,
        key: GapKey { token: row.token_at(1)?, seq: row.integer_at(4)? as u64, part: row.integer_at(5)? as u32 },
        kind: GapKind::parse(&row.text_at(6)?),
        reason: row.text_at(7)?,
        detail: row.text_at(8)?,
        last_error: row.text_at(9),
        started_at: row.time_at(10)?,
        is_start_exact: row.flag_at(11)?,
        ended_at: row.time_at(12),
        last_commit_at: row.time_at(13),
        position_before: row.text_at(14),
        position_after: row.text_at(15),
        records: row.text_at(16).as_deref().map(GapRecords::parse),
        missing: row.integer_at(17).map(|missing| missing.max(0) as u64),
        backfill: None,
    };
    Some(gap.with_stored_progress())
}

/// Sorts gaps as [`StoredGaps`](tenure_connector::sink::archive::StoredGaps) requires.
pub(crate) fn sorted(mut gaps: Vec<Gap>) -> Vec<Gap> {
    gaps.sort_by(|a, b| (&a.flow, a.key).cmp(&(&b.flow, b.key)));
    gaps
}
