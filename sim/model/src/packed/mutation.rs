//! Changes to the protocol that each violate a property, and so show that a rule is necessary.

use super::{
    PackedProtocol,
    event::{
        CLAIM_IS_EXACT, COMMITTED_IS_STORED, EACH_RECORD_ONCE, FENCED_IS_FINAL, NEW_WRITER_IS_USABLE, NO_DUPLICATE_KEY,
        NO_FALSE_FENCE_ERROR, NO_SUPERSEDED_WRITE, VIEW_IS_EXACT,
    },
    scope::{FOLD, JOIN, LOST_RESPONSE, RESTART, RESTORE, RETIRE, SEEK, Scope, TAKEOVER},
};

/// A rule that is removed from the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// The trigger does not take the writer's advisory lock.
    ClaimDoesNotWait,
    /// The trigger does not move the latest entry into the fence.
    ClaimIgnoresEntries,
    /// The trigger does not revoke the slot.
    ClaimKeepsSlot,
    /// The trigger looks for the slot in a snapshot from before the claim locked the fence.
    TriggerUsesOldSnapshot,
    /// The trigger restores the position that a seek has discarded.
    SeekKeepsPosition,
    /// A write commits although it has an entry for a revoked slot.
    RevokedEntryIsAccepted,
    /// The node ignores the revoked slots in a response.
    RevokedSlotIsKept,
    /// A write commits although the writer's previous commit is missing.
    PreviousCommitIsNotChecked,
    /// The node keeps its writer after `TN002`.
    WriterSurvivesError,
    /// The node keeps its writer after a lost response.
    WriterSurvivesLoss,
    /// A flow joins a writer without revoking its previous slot.
    JoinKeepsSlot,
    /// The node retries an unanswered packed write as an ordinary commit.
    RetryIsOrdinary,
    /// The committer reads the fence table instead of the view.
    CommitterReadsFence,
    /// The committer accepts a sequence number instead of a nonce as proof of a commit.
    SeqConfirmsBatch,
    /// The entry of a batch without a position does not repeat the previous position.
    EntryOmitsPosition,
    /// A fold overwrites a fence that has a later batch.
    FoldIgnoresSeq,
    /// A fold also deletes the entries that were committed after it started.
    FoldDeletesNewer,
    /// A writer is retired although it has committed since its entries were folded.
    RetireIgnoresNumber,
}

impl Mutation {
    /// Each mutation, the scope in which it is checked, and the property that it violates.
    const ALL: [(Mutation, &Scope, &str); 18] = [
        (Mutation::ClaimDoesNotWait, &TAKEOVER, NO_SUPERSEDED_WRITE),
        (Mutation::ClaimIgnoresEntries, &TAKEOVER, CLAIM_IS_EXACT),
        (Mutation::ClaimKeepsSlot, &TAKEOVER, NO_SUPERSEDED_WRITE),
        (Mutation::TriggerUsesOldSnapshot, &JOIN, NO_SUPERSEDED_WRITE),
        (Mutation::SeekKeepsPosition, &SEEK, CLAIM_IS_EXACT),
        (Mutation::RevokedEntryIsAccepted, &TAKEOVER, NO_SUPERSEDED_WRITE),
        (Mutation::RevokedSlotIsKept, &TAKEOVER, NO_SUPERSEDED_WRITE),
        (Mutation::PreviousCommitIsNotChecked, &RESTORE, EACH_RECORD_ONCE),
        (Mutation::WriterSurvivesError, &TAKEOVER, NEW_WRITER_IS_USABLE),
        (Mutation::WriterSurvivesLoss, &LOST_RESPONSE, NO_DUPLICATE_KEY),
        (Mutation::JoinKeepsSlot, &RESTART, NO_FALSE_FENCE_ERROR),
        (Mutation::RetryIsOrdinary, &LOST_RESPONSE, EACH_RECORD_ONCE),
        (Mutation::CommitterReadsFence, &RESTART, FENCED_IS_FINAL),
        (Mutation::SeqConfirmsBatch, &TAKEOVER, COMMITTED_IS_STORED),
        (Mutation::EntryOmitsPosition, &SEEK, VIEW_IS_EXACT),
        (Mutation::FoldIgnoresSeq, &SEEK, VIEW_IS_EXACT),
        (Mutation::FoldDeletesNewer, &FOLD, VIEW_IS_EXACT),
        (Mutation::RetireIgnoresNumber, &RETIRE, VIEW_IS_EXACT),
    ];

    /// Returns each mutation, a small model that contains it, and the name of the property that the model violates.
    pub fn all() -> impl Iterator<Item = (Mutation, PackedProtocol, &'static str)> {
        Mutation::ALL.into_iter().map(|(mutation, scope, property)| {
            (mutation, PackedProtocol { mutation: Some(mutation), ..scope.small() }, property)
        })
    }
}
