//! The fencing token, which decides which of a flow's past and present holders may write to its sink.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A fencing token: `(lineage, epoch, attempt)`, compared in that order. A sink only accepts writes under the highest
/// token that it has seen for a flow.
///
/// - `lineage` is set to the current Unix time in seconds when the store is restored, or when an operator forces a new
///   quorum. It also increases when an operator overrides a higher token in a sink. Such a token comes from another
///   cluster's store, or from before a rollback of this store.
/// - `epoch` increases whenever the flow gets a new owner. An owner is the node session to which the flow is assigned.
/// - `attempt` increases each time that the same owner restarts the flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Token {
    /// Identifies the history of the store that issued the token. It increases when that history is interrupted, for
    /// example by a restore.
    pub lineage: u64,
    /// Starts at 1, and increases each time that the flow is assigned to a different node or to a new session of the
    /// same node.
    pub epoch: u64,
    /// Counts how often the flow has been restarted in the current epoch, starting at 0.
    pub attempt: u32,
}

impl Token {
    /// Returns the first token of an epoch, which has attempt number 0.
    pub fn first(lineage: u64, epoch: u64) -> Token {
        Token { lineage, epoch, attempt: 0 }
    }

    /// Returns the token for the next local restart. The attempt number saturates after four billion restarts.
    pub fn next_attempt(self) -> Token {
        Token { attempt: self.attempt.saturating_add(1), ..self }
    }

    /// Returns true if this token belongs to the next holder after that of `earlier`.
    pub fn directly_follows(self, earlier: Token) -> bool {
        self.lineage == earlier.lineage && self.epoch.checked_sub(1) == Some(earlier.epoch)
    }

    /// Returns true if both tokens belong to the same holder, which means that they differ at most in their attempt
    /// number.
    pub fn same_owner(self, other: Token) -> bool {
        (self.lineage, self.epoch) == (other.lineage, other.epoch)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.lineage, self.epoch, self.attempt)
    }
}

/// Identifies a process to the sinks. It consists of 128 random bits that the runtime generates at startup. Each
/// process has a different value, so a sink can tell two processes apart even if both were given the same fencing
/// token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "u128", into = "u128")]
// The alignment of 16 bytes would add padding to every value that a flow keeps.
#[repr(C, packed(8))]
pub struct Holder(pub u128);

impl From<u128> for Holder {
    fn from(number: u128) -> Holder {
        Holder(number)
    }
}

impl From<Holder> for u128 {
    fn from(holder: Holder) -> u128 {
        holder.0
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", { self.0 })
    }
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", { self.0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_ordered_by_lineage_then_epoch_then_attempt() {
        let token = |lineage, epoch, attempt| Token { lineage, epoch, attempt };
        let rising = [token(1, 1, 0), token(1, 1, 9), token(1, 2, 0), token(2, 1, 0)];
        assert!(rising.is_sorted_by(|a, b| a < b));
        assert!(token(1, 1, 0).next_attempt() > token(1, 1, 0));
        assert!(token(1, 1, 0).same_owner(token(1, 1, 7)));
    }
}
