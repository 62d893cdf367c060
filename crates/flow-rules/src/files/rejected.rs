//! Decides which objects with rejected records belong to a committed batch.
//!
//! A batch's rejected records are uploaded before its commit. If the batch is never committed, the objects stay behind, and
//! a later batch uses the same record numbers. Replaying both copies would store a record twice.

use std::{cmp::Reverse, ops::Range};

use tenure_document::token::Token;

use super::FileCommit;

/// An object with some of the records that one batch rejected.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RejectedPart {
    /// The numbers of the records.
    pub records: Range<u64>,
    /// The [revision](FileCommit::revision) that the batch was meant to get.
    pub revision: u64,
    /// The batch's fencing token.
    pub token: Token,
}

impl FileCommit {
    /// Returns those of the `parts` that were committed up to this state and are not completely replayed, oldest first.
    ///
    /// A failed batch is followed by a claim, so the next batch has a higher revision. If the state has gone back,
    /// revisions repeat, but the claim has a higher token. Of the parts that overlap, the one with the highest token
    /// and revision is therefore the committed one.
    pub fn committed_parts(&self, mut parts: Vec<RejectedPart>) -> Vec<RejectedPart> {
        parts.sort_by_key(|part| Reverse((part.token, part.revision, part.records.start)));
        let mut end = self.rejected;
        parts.retain(|part| {
            let is_committed = part.records.end <= end;
            if is_committed {
                end = part.records.start;
            }
            is_committed && part.records.end > self.replayed
        });
        parts.reverse();
        parts
    }
}
