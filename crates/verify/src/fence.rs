//! A row of `tenure_flow_fence` exactly as it was read, and the checks that it is well formed.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use tenure_document::id::FlowId;

use crate::finding::Finding;

/// The name of the fence table.
pub const TABLE: &str = "tenure_flow_fence";

/// A seek or a restart from the start sets the `origin` to at least the cluster's lineage, which is a Unix time. A
/// change of the flow's table or position field only adds one.
const MIN_REQUESTED_ORIGIN: i64 = 1_000_000_000;

/// A fencing token as it is stored in the sink. Its three parts (lineage, epoch and attempt) are compared in that
/// order. [`tenure_document::token::Token`] is not used here, because a damaged row may hold values that are invalid
/// for a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank(
    /// The token's first and most significant part, the lineage. It increases when the store is restored, for example.
    pub i64,
    /// The token's second part, the epoch.
    pub i64,
    /// The token's third part, the attempt number.
    pub i64,
);

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

impl Serialize for Rank {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A fence row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fence {
    /// The ID of the flow that the row belongs to.
    pub flow: String,
    /// The highest fencing token that has been claimed.
    pub token: Rank,
    /// The ID of the process that holds the token, as 32 hex digits.
    pub holder: String,
    /// The number of the last durable batch.
    pub seq: i64,
    /// Identifies the transaction that wrote the last batch.
    pub nonce: i64,
    /// The position at which the feed resumes.
    pub position: Option<String>,
    /// Counts how often the flow has started again from scratch. That happens on request, or when the flow's table or
    /// position field changes. It is 0 if the flow has never started again.
    pub origin: i64,
}

/// Fence rows by flow.
pub type Fences = BTreeMap<String, Fence>;

/// Returns the finding for a sink that has no fence table.
pub fn no_table() -> Finding {
    Finding::unchecked("no_fence_table", TABLE, "the table does not exist", "no flow has ever claimed this sink")
}

impl Fence {
    /// The position as a number, if it is one.
    pub fn number(&self) -> Option<i64> {
        self.position.as_deref()?.parse().ok()
    }

    /// Returns whether a user has ever requested a seek, or a restart from the start of the feed.
    pub(crate) fn has_requested_origin(&self) -> bool {
        self.origin >= MIN_REQUESTED_ORIGIN
    }

    /// Reports any values in the row that no claim or batch could have written.
    pub fn check(&self) -> Vec<Finding> {
        let Fence { flow, token: Rank(lineage, epoch, attempt), holder, seq, position, origin, .. } = self;
        let hex = holder.len() == 32 && holder.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let wrong = [
            (FlowId::new(flow).is_err(), format!("{flow:?} is not a valid flow ID")),
            (*lineage < 0 || *epoch < 1, format!("{} is not a valid fencing token", self.token)),
            (!(0..=i64::from(u32::MAX)).contains(attempt), format!("{attempt} is not a valid attempt number")),
            (!hex, format!("{holder:?} is not a valid holder ID (32 hex digits)")),
            (*seq < 0, format!("{seq} is not a valid batch number")),
            (*seq == 0 && position.is_some(), "the row has a position although no batch was written".to_owned()),
            (*origin < 0, format!("{origin} is not a valid origin (the counter of restarts from scratch)")),
        ];
        let remedy = "Tenure never writes such a row; find out who changed it, and set a known position with \
             `tenure flow seek`";
        wrong
            .into_iter()
            .filter(|(is, _)| *is)
            .map(|(_, what)| Finding::violation("malformed_fence", TABLE, what, remedy).of(flow))
            .collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds a well-formed fence row for the given epoch, after `seq` batches.
    pub(crate) fn fence(flow: &str, epoch: i64, seq: i64) -> Fence {
        Fence {
            flow: flow.to_owned(),
            token: Rank(7, epoch, 0),
            holder: format!("{epoch:032x}"),
            seq,
            nonce: seq * 11,
            position: (seq > 0).then(|| (seq * 10).to_string()),
            origin: 0,
        }
    }

    #[test]
    fn a_fence_row_that_tenure_wrote_is_well_formed() {
        assert_eq!(fence("f", 1, 0).check(), []);
        assert_eq!(fence("f", 3, 9).check(), []);
        assert_eq!(Fence { position: None, ..fence("f", 3, 9) }.check(), [], "a feed without positions");
    }

    #[test]
    fn every_invalid_field_of_a_fence_row_is_reported() {
        let bad = Fence {
            flow: "F!".into(),
            token: Rank(-1, 0, -1),
            holder: "me".into(),
            seq: -1,
            origin: -1,
            ..fence("f", 1, 1)
        };
        let messages: Vec<String> = bad.check().into_iter().map(|f| f.what).collect();
        assert_eq!(messages.len(), 6, "{messages:?}");
        let early = Fence { seq: 0, ..fence("f", 1, 1) };
        assert_eq!(early.check()[0].what, "the row has a position although no batch was written");
        assert!(early.check()[0].is_violation());
    }
}
