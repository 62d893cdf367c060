//! Decides from the first positions after a gap whether records are missing.

use super::GapRecords;

/// Number of positions after a gap that are examined. If they are consecutive integers, the feed is assumed to number
/// its records consecutively.
pub const SAMPLED_POSITIONS: usize = 3;

/// What a flow observed after it reconnected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ResumeEvidence {
    /// Whether the flow sends its position to the upstream.
    pub sends_position: bool,
    /// Whether the flow's document declares that the feed numbers its records consecutively.
    pub is_declared_consecutive: bool,
    /// The position that the flow resumed from. After a seek, it differs from the position before the gap.
    pub resumed_from: Option<String>,
    /// Whether the upstream sent the record at `resumed_from` again.
    pub has_overlap: bool,
    /// Whether a live feed was read into its backlog throughout the gap.
    pub has_stayed_connected: bool,
    /// Whether `resumed_from` is the last position of an earlier connection whose records waited in a backlog. The
    /// evidence then covers only part of the gap, so it can prove a loss but not its absence.
    pub follows_backlog: bool,
    /// The positions of the first new records, at most [`SAMPLED_POSITIONS`].
    pub positions: Vec<String>,
}

impl ResumeEvidence {
    /// Returns what happened to the records after the position `before`, and the number of missing records.
    pub(super) fn judge(&self, before: Option<&str>) -> (GapRecords, Option<u64>) {
        let Some(before) = before.filter(|before| !before.is_empty()) else { return (GapRecords::Unknown, None) };
        let resumed_from = self.resumed_from.as_deref();
        let is_rewound = resumed_from.is_none_or(|from| distance(before, from).is_some_and(|by| by < 0));
        let is_unmoved = resumed_from == Some(before);
        let by_request = if self.sends_position && is_unmoved { GapRecords::Replayed } else { GapRecords::Unknown };
        if self.has_overlap && is_unmoved {
            return (GapRecords::Replayed, None);
        }
        let Some(jump) = self.positions.first().and_then(|first| distance(before, first)) else {
            return (by_request, None);
        };
        let is_consecutive = self.positions.windows(2).all(|pair| distance(&pair[0], &pair[1]) == Some(1));
        match jump {
            1 => (GapRecords::Replayed, None),
            ..=0 if is_rewound => (GapRecords::Replayed, None),
            // The feed may have restarted its numbering.
            ..=0 => (GapRecords::Unknown, None),
            _ if self.is_declared_consecutive => (GapRecords::Missing, u64::try_from(jump - 1).ok()),
            _ if !is_consecutive => (by_request, None),
            _ if self.positions.len() < SAMPLED_POSITIONS => (GapRecords::Unknown, None),
            _ => (GapRecords::Missing, u64::try_from(jump - 1).ok()),
        }
    }
}

/// Returns `to - from` if both positions are integers, or integers within the same session of the feed.
fn distance(from: &str, to: &str) -> Option<i128> {
    let ((from_session, from), (to_session, to)) = (numbered(from)?, numbered(to)?);
    to.checked_sub(from).filter(|_| from_session == to_session)
}

/// Splits a position of the form `7` or `["session",7]` into its session and its number.
fn numbered(position: &str) -> Option<(&str, i128)> {
    let pair = position.strip_prefix('[').and_then(|pair| pair.strip_suffix(']')?.rsplit_once(','));
    let (session, number) = pair.unwrap_or(("", position));
    Some((session, number.trim_matches('"').parse().ok()?))
}
