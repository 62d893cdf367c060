//! What a flow's holders know about its last commit, and what they do if the sink has no record of any commit.
//!
//! A holder that hands a flow over, releases it or stops it writes a [`LastCommit`] into the flow's assignment. The next
//! holder can therefore notice that the sink has lost commits or the entire fence.

use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::{
        Document, Reason,
        guarantees::sends_position,
        reason::Code,
        spec::{Database, DatabaseAddress},
    },
    moment::Rng,
    token::Token,
};

use crate::{
    gap::{Gap, reasons},
    scope::scope_of,
};

/// The last batch of a flow that its sink is known to have confirmed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastCommit {
    /// See [`place_of`].
    pub place: u32,
    /// The highest fencing token under which the batch, or an earlier one, can have been written.
    pub token: Token,
    /// The batch's sequence number, or 0 if no commit is known.
    pub seq: u64,
    /// The position that was stored with the batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<CompactString>,
    /// True if a holder may have committed further batches without reporting them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
}

/// How a flow continues if its fence is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AfterLostFence {
    /// The table has none of the flow's rows either, so the sink has lost all of the flow's commits.
    StartAgain,
    /// The flow stores this position, and continues from there.
    Continue(Option<Box<str>>),
    /// An operator must choose a position.
    Wait(Reason),
}

/// Identifies the database, the scope and the `origin` in which a position is valid, without revealing a secret.
pub fn place_of(flow: &Document, origin: u64) -> u32 {
    let database = flow.sink.database();
    let address = database.as_ref().map_or("", |database| match database.address() {
        DatabaseAddress::Plain(address) => address,
        DatabaseAddress::Secret(secret) => secret.identity(),
    });
    Rng::from_seed(origin).fork(&format!("{} {address} {}", flow.sink.kind(), scope_of(flow))).next_u64() as u32
}

/// True if the flow's database is a file. Another machine has another file, and a user may move a file away, so a file
/// without the flow's commits does not show that they are lost.
pub fn has_own_file(flow: &Document) -> bool {
    matches!(flow.sink.database(), Some(Database::Sqlite(_)))
}

/// True if a flow's gaps, which are ordered by key, show that a holder was waiting for a seek after a lost fence.
pub fn awaits_seek(gaps: &[Gap]) -> bool {
    gaps.iter().rev().take_while(|gap| gap.reason != reasons::SEEK).any(|gap| gap.reason == reasons::FENCE_LOST)
}

/// True if a flow's gaps show that another holder than that of `token` has claimed its fence.
pub fn has_earlier_claim(gaps: &[Gap], token: Token) -> bool {
    gaps.iter().any(|gap| !gap.key.token.same_owner(token))
}

/// True if the flow would read its stored records again if it started without a position.
fn reads_again(flow: &Document) -> bool {
    let is_read_from_start = flow.source.finite || flow.source.capabilities().poll_interval.is_some();
    sends_position(flow) || is_read_from_start && flow.codec.position().is_some_and(|it| it.increases())
}

impl LastCommit {
    /// Describes a holder that was lost, and may have committed batches. Returns `None` if that makes no difference.
    pub fn unknown(flow: &Document, origin: u64, token: Token) -> Option<LastCommit> {
        let unknown = || LastCommit { place: place_of(flow, origin), token, seq: 0, position: None, is_outdated: true };
        reads_again(flow).then(unknown)
    }

    /// Returns what is still known after a holder has run the flow without reporting its commits.
    #[must_use]
    pub fn outdated(&self) -> LastCommit {
        LastCommit { position: None, is_outdated: true, ..*self }
    }

    /// True if the sink has no record of the flow's commits. `found` is the number of the last batch in the fence, or
    /// `None` if there was no fence. A stop or an earlier claim may have created the fence again.
    pub fn lacks_fence(&self, found: Option<u64>) -> bool {
        if self.seq > 0 { found.unwrap_or(0) == 0 } else { self.is_outdated && found.is_none() }
    }

    /// True if the lost holder may never have claimed the fence, and the rows in the flow's table may be those of other
    /// flows. A missing fence then proves no loss.
    pub fn may_precede_first_claim(&self, flow: &Document) -> bool {
        let has_marked_rows = flow.sink.columns().any(|it| it.column.param().is_some());
        self.seq == 0 && self.token.epoch <= 2 && !has_marked_rows
    }

    /// Decides how the flow continues after [`LastCommit::lacks_fence`]. `has_rows` is whether the flow's tables have any
    /// of its rows, or the reason why that cannot be checked.
    pub fn after_lost_fence(&self, flow: &Document, has_rows: Result<bool, Reason>) -> AfterLostFence {
        let finding = match has_rows {
            Ok(false) => return AfterLostFence::StartAgain,
            // Otherwise a flow whose role may only insert would wait whenever its first holder dies before its claim.
            Err(error) if self.seq == 0 && error.code == Code::SinkRefuses => return AfterLostFence::StartAgain,
            _ if !reads_again(flow) => return AfterLostFence::Continue(self.position.as_deref().map(Box::from)),
            Ok(true) if self.position.is_some() => {
                return AfterLostFence::Continue(self.position.as_deref().map(Box::from));
            }
            Ok(true) => "its table has rows".to_owned(),
            Err(error) => format!("its table cannot be checked for rows ({})", error.detail),
        };
        let id = &flow.id;
        let known = self.position.as_ref().map(|it| format!(" (the last commit had the position {it})"));
        let detail = format!(
            "the flow's position is missing from tenure_flow_fence, and {finding}; the flow waits so that it stores no \
             record twice; run `tenure flow seek {id} POSITION` with the position of its last row{}, or `tenure flow \
             restart {id} --from-start`",
            known.unwrap_or_default()
        );
        AfterLostFence::Wait(Reason::new(Code::SinkRefuses, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::{AfterLostFence::*, *};

    fn flow(hello: &str, url: &str, table: &str) -> Document {
        let flow = serde_json::json!({
            "id": "f",
            "source": { "tcp": { "address": "h:1", "hello": hello } },
            "codec": { "ndjson": { "position": "/n" } },
            "sink": { "postgres": { "url": { "env": url }, "table": table } },
        });
        serde_json::from_value(flow).unwrap()
    }

    fn known() -> LastCommit {
        LastCommit { place: 0, token: Token::first(1, 1), seq: 5, position: Some("40".into()), is_outdated: false }
    }

    #[test]
    fn a_flow_without_a_fence_neither_repeats_nor_skips_records_on_a_guess() {
        let (resuming, live) = (flow("FROM {position}", "DB", "t"), flow("hi", "DB", "t"));
        let unknown = LastCommit::unknown(&resuming, 0, Token::first(1, 2)).unwrap();
        let error = |code| Err(Reason::new(code, "x"));
        for (last, flow, has_rows, expected) in [
            (known(), &resuming, Ok(true), Some(Continue(Some("40".into())))),
            (known(), &resuming, Ok(false), Some(StartAgain)),
            (known(), &resuming, error(Code::SinkRefuses), None),
            (known(), &live, error(Code::SinkRefuses), Some(Continue(Some("40".into())))),
            (known().outdated(), &resuming, Ok(true), None),
            (known().outdated(), &live, Ok(true), Some(Continue(None))),
            (unknown.clone(), &resuming, Ok(true), None),
            (unknown.clone(), &resuming, error(Code::SinkUnreachable), None),
            (unknown, &resuming, error(Code::SinkRefuses), Some(StartAgain)),
        ] {
            let decided = Some(last.after_lost_fence(flow, has_rows)).filter(|it| !matches!(it, Wait(_)));
            assert_eq!(decided, expected, "{last:?}");
        }
    }

    #[test]
    fn a_fence_without_batches_is_lost_only_if_the_flow_is_known_to_have_committed() {
        let lacks = |last: &LastCommit| [None, Some(0), Some(1)].map(|found| last.lacks_fence(found));
        assert_eq!(lacks(&known()), [true, true, false]);
        assert_eq!(lacks(&LastCommit { seq: 0, ..known().outdated() }), [true, false, false]);
        assert_eq!(lacks(&LastCommit { seq: 0, ..known() }), [false; 3]);
    }

    #[test]
    fn the_place_of_a_position_changes_with_the_database_the_table_and_a_seek_but_not_with_the_source() {
        let place = |hello, url, table, origin| place_of(&flow(hello, url, table), origin);
        let others =
            [place("b", "DB", "t", 0), place("a", "X", "t", 0), place("a", "DB", "u", 0), place("a", "DB", "t", 1)];
        assert_eq!(others.map(|other| other == place("a", "DB", "t", 0)), [true, false, false, false]);
    }
}
