//! The properties of the model, and the events that violate or witness them.

use stateright::Property;

use super::{FLOWS, PackedProtocol, PackedWorld, table::TransactionId};

pub(super) const EACH_RECORD_ONCE: &str = "each record is stored once, in order and without a hole";
pub(super) const CLAIM_IS_EXACT: &str = "a claim returns the position of the stored records";
pub(super) const NO_SUPERSEDED_WRITE: &str = "nothing commits under a token that a claim has superseded";
pub(super) const VIEW_IS_EXACT: &str = "the view matches the stored records";
pub(super) const COMMITTED_IS_STORED: &str = "a batch that is reported as committed is stored";
pub(super) const FENCED_IS_FINAL: &str = "a batch that is reported as fenced is not stored afterwards";
pub(super) const NO_FALSE_FENCE_ERROR: &str = "a batch that follows the stored progress causes no fence error";
pub(super) const NO_DUPLICATE_KEY: &str = "no statement violates a unique index";
pub(super) const NEW_WRITER_IS_USABLE: &str = "a node does not get TN002 twice in a row";

/// Something that happens in one step. [`properties`] describes each event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    // Violations.
    RecordOutOfOrder,
    WrongClaimResult,
    SupersededWrite,
    MissingBatchConfirmed,
    FencedBatchStored,
    FalseFenceError,
    DuplicateKey,
    WriterUnusableTwice,
    // Witnesses, which show that a scope reaches the situations that it is meant to check.
    EntryMoved,
    RevokedEntryRejected,
    RevokedSlotReturned,
    PreviousCommitMissing,
    NoSlotGiven,
    ConfirmedByNonce,
    UnansweredWriteRejected,
    FencedWhileUnanswered,
    FencedAfterLostCommit,
    FoldOvertaken,
    RetireOvertaken,
    Retired,
    Deadlock,
}

/// A set of events.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Events(u32);

impl Events {
    pub(super) fn record(&mut self, event: Event) {
        self.record_if(true, event);
    }

    pub(super) fn record_if(&mut self, has_happened: bool, event: Event) {
        self.0 |= u32::from(has_happened) << event as u32;
    }

    fn contains(self, event: Event) -> bool {
        self.0 & 1 << event as u32 != 0
    }
}

fn view_is_exact(protocol: &PackedProtocol, PackedWorld { database, .. }: &PackedWorld) -> bool {
    let view = |flow| database.view(TransactionId::Query, flow, protocol.bounds.buckets);
    (0..FLOWS).all(|flow| view(flow).progress == database.stored[flow].progress)
}

/// Returns all invariants, and a property for each of the `witnesses`.
pub(super) fn properties(witnesses: &[Event]) -> Vec<Property<PackedProtocol>> {
    // A property's condition is a function pointer, so it cannot capture its event.
    macro_rules! never {
        ($event:ident, $name:expr) => {
            Property::always($name, |_, world: &PackedWorld| !world.events.contains(Event::$event))
        };
    }
    macro_rules! witness {
        ($event:ident, $name:expr) => {
            (Event::$event, Property::sometimes($name, |_, world: &PackedWorld| world.events.contains(Event::$event)))
        };
    }
    let mut properties = vec![
        never!(RecordOutOfOrder, EACH_RECORD_ONCE),
        never!(WrongClaimResult, CLAIM_IS_EXACT),
        never!(SupersededWrite, NO_SUPERSEDED_WRITE),
        Property::always(VIEW_IS_EXACT, view_is_exact),
        never!(MissingBatchConfirmed, COMMITTED_IS_STORED),
        never!(FencedBatchStored, FENCED_IS_FINAL),
        never!(FalseFenceError, NO_FALSE_FENCE_ERROR),
        never!(DuplicateKey, NO_DUPLICATE_KEY),
        never!(WriterUnusableTwice, NEW_WRITER_IS_USABLE),
    ];
    let all = [
        witness!(EntryMoved, "the trigger moves an entry into its fence"),
        witness!(RevokedEntryRejected, "a write fails because its slot is revoked"),
        witness!(RevokedSlotReturned, "a write returns the revoked slot of another flow"),
        witness!(PreviousCommitMissing, "a write fails because the previous commit is missing"),
        witness!(NoSlotGiven, "a write completes without giving slots"),
        witness!(ConfirmedByNonce, "a batch is confirmed by its nonce"),
        witness!(UnansweredWriteRejected, "an unanswered write fails with TN002"),
        witness!(FencedWhileUnanswered, "a batch is reported as fenced while its write is open"),
        witness!(FencedAfterLostCommit, "a flow is fenced because the database has lost its commit"),
        witness!(FoldOvertaken, "a fold finds that a fence already has its entry"),
        witness!(RetireOvertaken, "a writer commits or is retired while another transaction retires it"),
        witness!(Retired, "a writer is retired"),
        witness!(Deadlock, "the database ends a deadlock"),
    ];
    properties.extend(all.into_iter().filter(|(event, _)| witnesses.contains(event)).map(|(_, property)| property));
    properties
}
