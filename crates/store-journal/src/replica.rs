//! A server's copy of the state and its position in the log. This module does no I/O.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use tenure_store::state::{Command, Reply, StoreState};

use crate::entry::{Entry, decode};

/// Number of recent log entries whose tags (unique IDs) are remembered. When an entry seems to be missing, the tags
/// show whether the database lost it or a database replica is merely lagging.
const MAX_RECENT_TAGS: usize = 1_000;
/// Maximum number of log entries to wait for the remaining parts of a command that was split across entries. After
/// that, the writer is assumed to have given up, and the parts are discarded.
const MAX_PIECE_AGE_ENTRIES: u64 = 10_000;

/// Identifies an entry by its position in the log and its tag. The tag distinguishes it from any other entry that was
/// ever at that position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) at: u64,
    pub(crate) tag: u64,
}

/// The state of the store after applying the log up to some entry.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) cluster: u128,
    /// The last applied entry, or `None` if no entry has been applied.
    pub(crate) last: Option<Mark>,
    /// `Some` while the store is recovering from lost commits, during which it serves no clients. The value is the
    /// lowest `clock` argument, in Unix seconds, that is safe to pass to `StoreState::restore`.
    pub(crate) suspended: Option<u64>,
    /// The tags of the most recent entries, oldest first.
    recent: VecDeque<u64>,
    /// Partly received commands that were split across several log entries, keyed by ID. Each value holds the log
    /// position of the first part, and the bytes received so far.
    pieces: BTreeMap<u64, (u64, Vec<u8>)>,
    pub(crate) state: StoreState,
}

/// How the rows read from the log relate to a replica's last applied entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Continuation {
    /// The rows start with the last applied entry.
    Follows,
    /// The last applied entry is gone but later entries exist. Other servers have advanced and trimmed the log.
    Trimmed,
    /// The last applied entry is missing from the log, and was not removed by trimming. The database has lost it.
    Lost,
}

impl Replica {
    /// Returns the number of the next entry.
    pub(crate) fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.at + 1)
    }

    /// Returns the log position to read from. The read starts at the last applied entry, rather than after it, to
    /// verify that this entry still exists.
    pub(crate) fn resume_from(&self) -> u64 {
        self.last.map_or(0, |last| last.at)
    }

    /// Determines whether the rows read from the log continue from this replica's last applied entry. `first` is the
    /// first row found at or after [`Replica::resume_from`].
    pub(crate) fn continuation(&self, first: Option<Mark>) -> Continuation {
        match (self.last, first) {
            (None, None) => Continuation::Follows,
            (None, Some(first)) if first.at == 0 => Continuation::Follows,
            (None, Some(_)) => Continuation::Trimmed,
            (Some(last), Some(first)) if first == last => Continuation::Follows,
            (Some(last), Some(first)) if first.at > last.at => Continuation::Trimmed,
            (Some(_), _) => Continuation::Lost,
        }
    }

    /// Applies the next entry and returns the replies to its commands.
    pub(crate) fn apply(&mut self, mark: Mark, entry: Entry) -> Vec<Reply> {
        debug_assert_eq!(mark.at, self.next(), "log entries must be applied without gaps");
        self.last = Some(mark);
        self.recent.push_back(mark.tag);
        if self.recent.len() > MAX_RECENT_TAGS {
            self.recent.pop_front();
        }
        self.pieces.retain(|_, (first, _)| mark.at - *first < MAX_PIECE_AGE_ENTRIES);
        match entry {
            Entry::Bootstrapped { cluster } => self.cluster = cluster,
            Entry::Commands(commands) => {
                return commands.into_iter().map(|command| self.state.apply(command)).collect();
            }
            Entry::Piece { of, bytes } => {
                self.pieces.entry(of).or_insert((mark.at, Vec::new())).1.extend(bytes);
            }
            Entry::PiecesComplete { of, length } => {
                let joined = self.pieces.remove(&of).filter(|(_, bytes)| bytes.len() == length);
                // These commands were split across several log entries. If the parts cannot be reassembled, every
                // server skips the commands, so the replicas stay identical.
                if let Some(Ok(Entry::Commands(commands))) = joined.map(|(_, bytes)| decode(&bytes)) {
                    return commands.into_iter().map(|command| self.state.apply(command)).collect();
                }
            }
            Entry::Lost { clock } => self.suspended = self.suspended.max(Some(clock)),
            Entry::Restored { clock } => self.state.restore(clock),
            Entry::Resumed => self.suspended = None,
        }
        Vec::new()
    }

    /// Whether `mark` is one of the recently applied entries.
    pub(crate) fn has(&self, mark: Mark) -> bool {
        let back = self.next().checked_sub(mark.at + 1).and_then(|since| usize::try_from(since).ok());
        back.and_then(|back| self.recent.iter().rev().nth(back)) == Some(&mark.tag)
    }

    /// Whether this replica has issued a higher revision or ID than any that another copy of the store has issued. To
    /// describe the other copy, pass its `StoreState::min_restore_clock` as `clock`.
    pub(crate) fn is_beyond(&self, clock: u64) -> bool {
        self.state.min_restore_clock() > clock
    }
}

/// Returns the approximate encoded size of a command, in bytes.
pub(crate) fn estimated_size(command: &Command) -> usize {
    const OVERHEAD_BYTES: usize = 64;
    match command {
        Command::Txn(txn) => OVERHEAD_BYTES + txn.size(),
        Command::Grant { .. } | Command::Revoke(_) | Command::AllocateId => OVERHEAD_BYTES,
    }
}
