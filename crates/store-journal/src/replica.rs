//! A server's copy of the state, and which entry of the log it has come to. It waits for nothing.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use tenure_store::state::{Command, Reply, StoreState};

use crate::entry::{Entry, decode};

/// So many entries are known by their tags. A replica of the database may lag by fewer.
const RECENT: usize = 1_000;
/// After so many entries, a server that wrote pieces and not the rest does not come back.
const LEFT_OVER: u64 = 10_000;

/// An entry's place in the log, and what tells it from any other that was ever there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) at: u64,
    pub(crate) tag: u64,
}

/// The state after an entry.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) cluster: u128,
    /// The last entry that is applied; none before the first.
    pub(crate) last: Option<Mark>,
    /// While what was lost is being made good: the least clock to go on with. Nobody is served.
    pub(crate) suspended: Option<u64>,
    /// The tags of the last entries, the newest at the end.
    recent: VecDeque<u64>,
    /// Of commands that are too large for a row: where they began, and what has come so far.
    pieces: BTreeMap<u64, (u64, Vec<u8>)>,
    pub(crate) state: StoreState,
}

/// How rows of the log go on from what a replica has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Continuation {
    /// They begin with the last entry that is applied here.
    Follows,
    /// That entry is gone, and later ones are there: others have gone on without this server, and trimmed the log.
    Trimmed,
    /// That entry is not there, though nothing after it can have been trimmed.
    Lost,
}

impl Replica {
    /// The number of the next entry.
    pub(crate) fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.at + 1)
    }

    /// From where to read on: from the last entry, to see that it is still there.
    pub(crate) fn resume_from(&self) -> u64 {
        self.last.map_or(0, |last| last.at)
    }

    /// Judges rows that were read [from there](Replica::resume_from) by the first of them.
    pub(crate) fn sequel(&self, first: Option<Mark>) -> Continuation {
        match (self.last, first) {
            (None, None) => Continuation::Follows,
            (None, Some(first)) if first.at == 0 => Continuation::Follows,
            (None, Some(_)) => Continuation::Trimmed,
            (Some(last), Some(first)) if first == last => Continuation::Follows,
            (Some(last), Some(first)) if first.at > last.at => Continuation::Trimmed,
            (Some(_), _) => Continuation::Lost,
        }
    }

    /// Applies the next entry. The replies are those to its commands.
    pub(crate) fn apply(&mut self, mark: Mark, entry: Entry) -> Vec<Reply> {
        debug_assert_eq!(mark.at, self.next(), "the log has no gap");
        self.last = Some(mark);
        self.recent.push_back(mark.tag);
        if self.recent.len() > RECENT {
            self.recent.pop_front();
        }
        self.pieces.retain(|_, (first, _)| mark.at - *first < LEFT_OVER);
        match entry {
            Entry::Founded { cluster } => self.cluster = cluster,
            Entry::Commands(commands) => {
                return commands.into_iter().map(|command| self.state.apply(command)).collect();
            }
            Entry::Piece { of, bytes } => {
                self.pieces.entry(of).or_insert((mark.at, Vec::new())).1.extend(bytes);
            }
            Entry::Whole { of, length } => {
                let whole = self.pieces.remove(&of).filter(|(_, bytes)| bytes.len() == length);
                // What cannot be put together happens nowhere.
                if let Some(Ok(Entry::Commands(commands))) = whole.map(|(_, bytes)| decode(&bytes)) {
                    return commands.into_iter().map(|command| self.state.apply(command)).collect();
                }
            }
            Entry::Lost { clock } => self.suspended = self.suspended.max(Some(clock)),
            Entry::Restored { clock } => self.state.restore(clock),
            Entry::Resumed => self.suspended = None,
        }
        Vec::new()
    }

    /// Whether this entry is among the last ones that were applied.
    pub(crate) fn has(&self, mark: Mark) -> bool {
        let back = self.next().checked_sub(mark.at + 1).and_then(|since| usize::try_from(since).ok());
        back.and_then(|back| self.recent.iter().rev().nth(back)) == Some(&mark.tag)
    }

    /// Whether all that was given out by the server that asks for this least clock is behind this history.
    pub(crate) fn is_beyond(&self, clock: u64) -> bool {
        self.state.least_clock() > clock
    }
}

/// The size of a command in an entry, about.
pub(crate) fn weight(command: &Command) -> usize {
    const NUMBERS: usize = 64;
    match command {
        Command::Txn(txn) => NUMBERS + txn.size(),
        Command::Grant { .. } | Command::Revoke(_) | Command::AllocateId => NUMBERS,
    }
}
