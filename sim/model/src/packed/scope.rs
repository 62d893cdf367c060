//! The scopes, each of which limits the model to a few claims, batches, jobs and faults.

use tenure_document::token::{Holder, Token};

use super::{
    FLOWS, PackedProtocol,
    database::{Batch, Fence},
    event::Event,
};

/// A fencing token, and the node that uses it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Owner {
    epoch: u8,
    attempt: u8,
    pub(super) node: u8,
}

impl Owner {
    pub(super) fn token(self) -> Token {
        Token { lineage: 1, epoch: self.epoch.into(), attempt: self.attempt.into() }
    }

    pub(super) fn holder(self) -> Holder {
        Holder(self.node.into())
    }
}

/// A claim that a node may make at any time. It ends the node's pipelines for the same flows.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedClaim {
    pub(super) owner: Owner,
    /// A higher origin than that of the fence makes the claim a seek to the first record.
    pub(super) origin: u8,
    /// False for a node of an earlier release, and for flows without `commits: packed`.
    packs: bool,
    /// For each flow that is claimed, from the first on, the number of batches that it then writes.
    batches: &'static [u8],
}

impl PlannedClaim {
    pub(super) fn node(&self) -> usize {
        self.owner.node.into()
    }

    pub(super) fn flows(&self) -> std::ops::Range<usize> {
        0..self.batches.len()
    }

    pub(super) fn batches_of(&self, flow: usize) -> u8 {
        self.batches[flow]
    }

    const fn ordinary(self) -> PlannedClaim {
        PlannedClaim { packs: false, ..self }
    }

    const fn seeking(self) -> PlannedClaim {
        PlannedClaim { origin: 1, ..self }
    }
}

const fn claim(epoch: u8, attempt: u8, node: u8, batches: &'static [u8]) -> PlannedClaim {
    PlannedClaim { owner: Owner { epoch, attempt, node }, origin: 0, packs: true, batches }
}

/// A claim of the first node with its first token.
const fn first(batches: &'static [u8]) -> PlannedClaim {
    claim(1, 0, 0, batches)
}

/// A claim of the first node with its next attempt.
const fn restart(batches: &'static [u8]) -> PlannedClaim {
    claim(1, 1, 0, batches)
}

/// A claim of the second node.
const fn takeover(batches: &'static [u8]) -> PlannedClaim {
    claim(2, 0, 1, batches)
}

/// A transaction that any node may start at any time, for any writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Job {
    Fold,
    Retire,
}

/// What can happen in one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// The first claim has committed when a run starts.
    pub(super) claims: &'static [PlannedClaim],
    /// The flows in each of the first node's writes that have committed when a run starts.
    pub(super) first_writes: &'static [[bool; FLOWS]],
    /// The jobs start in this order, and may overlap.
    pub(super) jobs: &'static [Job],
    /// With one bucket, all flows share their rows of entries.
    pub(super) buckets: u8,
    /// The sequence number of the batches that have no record and no position.
    pub(super) empty_batch: Option<u8>,
    pub(super) lost_responses: u8,
    pub(super) restores: u8,
    pub(super) trigger_changes: u8,
}

impl Bounds {
    pub(super) fn claim(&self, index: u8) -> &PlannedClaim {
        &self.claims[usize::from(index)]
    }

    pub(super) fn packs(&self, batch: Batch) -> bool {
        self.claim(batch.claim).packs
    }

    /// Returns whether a fence has the token, the holder and the sequence number that must precede a batch.
    pub(super) fn follows(&self, batch: Batch, fence: Fence) -> bool {
        fence.owner == self.claim(batch.claim).owner && fence.progress.seq + 1 == batch.seq
    }
}

/// A part of the protocol, in two sizes.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The scope's name on the command line.
    pub name: &'static str,
    small: Bounds,
    large: Bounds,
    witnesses: &'static [Event],
}

impl Scope {
    /// Returns the model that the tests check.
    pub fn small(&self) -> PackedProtocol {
        PackedProtocol { bounds: self.small, witnesses: self.witnesses, mutation: None }
    }

    /// Returns a larger model, which only the command line checks.
    pub fn large(&self) -> PackedProtocol {
        PackedProtocol { bounds: self.large, ..self.small() }
    }
}

const ONE: [bool; FLOWS] = [true, false];
const BOTH: [bool; FLOWS] = [true, true];
const QUIET: Bounds = Bounds {
    claims: &[],
    first_writes: &[ONE],
    jobs: &[],
    buckets: 1,
    empty_batch: None,
    lost_responses: 0,
    restores: 0,
    trigger_changes: 0,
};

/// The second node takes one of two flows from the first node.
pub(super) const TAKEOVER: Scope = Scope {
    name: "takeover",
    small: Bounds { claims: &[first(&[3, 2]), takeover(&[2])], first_writes: &[BOTH], ..QUIET },
    large: Bounds {
        claims: &[first(&[3, 2]), takeover(&[1]), claim(3, 0, 0, &[1])],
        first_writes: &[BOTH],
        lost_responses: 1,
        ..QUIET
    },
    witnesses: &[Event::EntryMoved, Event::RevokedEntryRejected, Event::RevokedSlotReturned],
};

/// A node without packed commits claims both flows while they join a writer.
pub(super) const JOIN: Scope = Scope {
    name: "join",
    small: Bounds { claims: &[first(&[2, 2]), takeover(&[1, 1]).ordinary()], first_writes: &[], buckets: 2, ..QUIET },
    large: Bounds {
        claims: &[first(&[2, 2]), takeover(&[1, 1]).ordinary()],
        first_writes: &[],
        jobs: &[Job::Fold],
        buckets: 2,
        lost_responses: 1,
        ..QUIET
    },
    witnesses: &[Event::EntryMoved, Event::Deadlock],
};

/// Unanswered writes compete with their retries.
pub(super) const LOST_RESPONSE: Scope = Scope {
    name: "lost-response",
    small: Bounds { claims: &[first(&[3, 1])], lost_responses: 1, ..QUIET },
    large: Bounds { claims: &[first(&[3, 3])], lost_responses: 2, ..QUIET },
    witnesses: &[Event::ConfirmedByNonce, Event::UnansweredWriteRejected, Event::Deadlock],
};

/// A flow withdraws its write, and claims again with the same token and with the next attempt.
pub(super) const RESTART: Scope = Scope {
    name: "restart",
    small: Bounds { claims: &[first(&[3]), first(&[1]), restart(&[1])], lost_responses: 1, ..QUIET },
    large: Bounds {
        claims: &[first(&[3, 2]), first(&[2]), restart(&[1]).ordinary()],
        first_writes: &[BOTH],
        lost_responses: 1,
        ..QUIET
    },
    witnesses: &[Event::FencedWhileUnanswered, Event::RevokedEntryRejected],
};

/// Two folds of the same bucket overlap with each other and with writes.
pub(super) const FOLD: Scope = Scope {
    name: "fold",
    small: Bounds { claims: &[first(&[3, 3])], first_writes: &[BOTH, BOTH], jobs: &[Job::Fold, Job::Fold], ..QUIET },
    large: Bounds {
        claims: &[first(&[4, 3]), takeover(&[2])],
        first_writes: &[BOTH, BOTH],
        jobs: &[Job::Fold, Job::Fold],
        ..QUIET
    },
    witnesses: &[Event::FoldOvertaken],
};

/// A claim discards the position during a fold, and one batch has no position.
pub(super) const SEEK: Scope = Scope {
    name: "seek",
    small: Bounds {
        claims: &[first(&[3]), takeover(&[2]).seeking()],
        jobs: &[Job::Fold],
        empty_batch: Some(3),
        ..QUIET
    },
    large: Bounds {
        claims: &[first(&[4]), takeover(&[3]).seeking()],
        jobs: &[Job::Fold],
        empty_batch: Some(3),
        lost_responses: 1,
        ..QUIET
    },
    witnesses: &[Event::EntryMoved, Event::FoldOvertaken],
};

/// A writer is retired while it writes and its flow is claimed.
pub(super) const RETIRE: Scope = Scope {
    name: "retire",
    small: Bounds { claims: &[first(&[3]), takeover(&[1])], first_writes: &[ONE, ONE], jobs: &[Job::Retire], ..QUIET },
    large: Bounds {
        claims: &[first(&[3, 3]), takeover(&[1, 0])],
        first_writes: &[BOTH, BOTH],
        jobs: &[Job::Retire, Job::Retire],
        buckets: 2,
        ..QUIET
    },
    witnesses: &[Event::Retired, Event::RetireOvertaken, Event::PreviousCommitMissing],
};

/// The database loses its latest commits.
pub(super) const RESTORE: Scope = Scope {
    name: "restore",
    small: Bounds { claims: &[first(&[3]), restart(&[2])], restores: 1, ..QUIET },
    large: Bounds { claims: &[first(&[3]), first(&[2]), takeover(&[1])], jobs: &[Job::Retire], restores: 1, ..QUIET },
    witnesses: &[Event::PreviousCommitMissing, Event::FencedAfterLostCommit],
};

/// Another trigger on the fence table, such as that of the audit trail, suspends packed commits.
const OTHER_TRIGGER: Scope = Scope {
    name: "other-trigger",
    small: Bounds { claims: &[first(&[4, 1])], trigger_changes: 2, ..QUIET },
    large: Bounds { claims: &[first(&[4, 2]), restart(&[2])], trigger_changes: 2, ..QUIET },
    witnesses: &[Event::NoSlotGiven, Event::EntryMoved],
};

/// One flow gives up the option, and then shares transactions with a flow that packs its commits.
const MIXED: Scope = Scope {
    name: "mixed",
    small: Bounds {
        claims: &[first(&[2, 3]), restart(&[1]).ordinary()],
        first_writes: &[BOTH],
        lost_responses: 1,
        ..QUIET
    },
    large: Bounds {
        claims: &[first(&[2, 3]), restart(&[2]).ordinary()],
        first_writes: &[BOTH],
        jobs: &[Job::Fold],
        lost_responses: 1,
        ..QUIET
    },
    witnesses: &[Event::RevokedSlotReturned, Event::ConfirmedByNonce],
};

/// A lost response, a takeover and a retirement all affect one flow.
const COMBINED: Scope = Scope {
    name: "combined",
    small: Bounds { claims: &[first(&[3]), takeover(&[1])], jobs: &[Job::Retire], lost_responses: 1, ..QUIET },
    large: Bounds {
        claims: &[first(&[3]), takeover(&[1])],
        jobs: &[Job::Retire],
        lost_responses: 1,
        restores: 1,
        ..QUIET
    },
    witnesses: &[Event::Retired, Event::UnansweredWriteRejected, Event::FencedWhileUnanswered],
};

/// All scopes.
pub const SCOPES: [Scope; 11] =
    [TAKEOVER, JOIN, LOST_RESPONSE, RESTART, FOLD, SEEK, RETIRE, RESTORE, OTHER_TRIGGER, MIXED, COMBINED];
