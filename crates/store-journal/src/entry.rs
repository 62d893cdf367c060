//! What an entry of the log says, and in which bytes.

use std::fmt;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tenure_store::state::Command;

/// The format of everything that this release writes. It reads all up to it. A release writes what the one before it
/// can read: a change in what [`StoreState::apply`](tenure_store::state::StoreState::apply) makes of a recorded command is a new
/// format, too.
pub(crate) const FORMAT: u8 = 1;

/// What happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// The cluster began: the first entry of all.
    Founded { cluster: u128 },
    /// These commands, in this order.
    Commands(Vec<Command>),
    /// A piece of commands that are too large for a row. Others may write in between.
    Piece { of: u64, bytes: Vec<u8> },
    /// All pieces are there, so many bytes: the commands happen here.
    Whole { of: u64, length: usize },
    /// The database has forgotten what was acknowledged. Nobody is served until [`Entry::Resumed`]. A server that knew what is
    /// lost says with which clock, at least, nothing is given out twice.
    Lost { clock: u64 },
    /// What is left is made fit to go on from, with this clock.
    Restored { clock: u64 },
    /// All are served again.
    Resumed,
}

/// Why a row cannot be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unreadable {
    /// A newer release wrote it.
    Newer {
        /// Its format.
        format: u8,
    },
    /// It is not what was written.
    Damaged {
        /// What is wrong with it.
        why: String,
    },
}

/// The bytes of a row, with the format first.
pub(crate) fn encode(content: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(content, vec![FORMAT]).expect("plain data in memory can be written down")
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Unreadable> {
    match body.split_first() {
        Some((1..=FORMAT, content)) => {
            postcard::from_bytes(content).map_err(|error| Unreadable::Damaged { why: error.to_string() })
        }
        Some((0, _)) | None => Err(Unreadable::Damaged { why: "it names no format".to_owned() }),
        Some((format, _)) => Err(Unreadable::Newer { format: *format }),
    }
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unreadable::Newer { format } => write!(
                f,
                "the journal is written in format {format} by a newer release of Tenure, and this one reads up to {FORMAT}; \
                 start the newer release here, too"
            ),
            Unreadable::Damaged { why } => {
                write!(f, "the journal is damaged ({why}); restore its table from a backup of the database")
            }
        }
    }
}

impl std::error::Error for Unreadable {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_newer_release_wrote_is_told_from_damage() {
        let entry = Entry::Lost { clock: 7 };
        let mut body = encode(&entry);
        assert_eq!(decode(&body), Ok(entry));
        body[0] = FORMAT + 1;
        assert_eq!(decode::<Entry>(&body), Err(Unreadable::Newer { format: FORMAT + 1 }));
        assert!(matches!(decode::<Entry>(&[]), Err(Unreadable::Damaged { .. })));
        assert!(matches!(decode::<Entry>(&[FORMAT, 99]), Err(Unreadable::Damaged { .. })));
    }
}
