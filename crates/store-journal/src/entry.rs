//! The entries of the log and their encoding.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tenure_store::state::Command;

/// The format version that this release writes. This release can also read all earlier versions.
///
/// Each release must write a format that the previous release can read. A change to how
/// [`StoreState::apply`](tenure_store::state::StoreState::apply) executes a logged command also requires a new version.
pub(crate) const FORMAT_VERSION: u8 = 1;

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// The cluster was bootstrapped with this ID. This is always the first entry.
    Bootstrapped { cluster: u128 },
    /// Commands to apply, in order.
    Commands(Vec<Command>),
    /// One part of a batch of commands that is too large for a single row. Entries from other servers may come between
    /// the parts.
    Piece { of: u64, bytes: Vec<u8> },
    /// Ends a batch of commands that was split into `Piece` entries. `length` is the batch's total size in bytes. The
    /// commands take effect at this entry.
    PiecesComplete { of: u64, length: usize },
    /// Records that the database has lost acknowledged commits. A server that had applied those commits writes this
    /// entry. Clients are not served again until [`Entry::Resumed`].
    ///
    /// The store must then be restored with a clock value of at least `clock`. This prevents the reuse of revisions and
    /// IDs from the lost commits.
    Lost { clock: u64 },
    /// Restores the store from the state that survived a data loss. This ends all leases. It also advances the revision
    /// and ID counters to values derived from `clock`, so that no revision or ID is reused.
    Restored { clock: u64 },
    /// Recovery is complete, and clients are served again.
    Resumed,
}

/// The reason why a row of the journal cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unreadable {
    /// The row was written by a newer release.
    #[error(
        "the journal was written in format {format} by a newer release of Tenure, but this release only reads \
         formats up to {FORMAT_VERSION}; upgrade this server"
    )]
    Newer {
        /// The format version of the row.
        format: u8,
    },
    /// The row is corrupt.
    #[error("the journal is damaged ({why}); restore its table from a backup of the database")]
    Damaged {
        /// A description of the damage.
        why: String,
    },
}

/// Encodes the body of a row, prefixed with the format version.
pub(crate) fn encode(content: &impl Serialize) -> Vec<u8> {
    let mut entry = vec![FORMAT_VERSION];
    postcard::to_extend(content, &mut entry).expect("encoding plain data into memory cannot fail");
    entry
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Unreadable> {
    match body.split_first() {
        Some((1..=FORMAT_VERSION, content)) => {
            postcard::from_bytes(content).map_err(|error| Unreadable::Damaged { why: error.to_string() })
        }
        Some((0, _)) | None => Err(Unreadable::Damaged { why: "a row has no format version".to_owned() }),
        Some((format, _)) => Err(Unreadable::Newer { format: *format }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_from_a_newer_release_is_distinguished_from_a_damaged_entry() {
        let entry = Entry::Lost { clock: 7 };
        let mut body = encode(&entry);
        assert_eq!(decode(&body), Ok(entry));
        body[0] = FORMAT_VERSION + 1;
        assert_eq!(decode::<Entry>(&body), Err(Unreadable::Newer { format: FORMAT_VERSION + 1 }));
        assert!(matches!(decode::<Entry>(&[]), Err(Unreadable::Damaged { .. })));
        assert!(matches!(decode::<Entry>(&[FORMAT_VERSION, 99]), Err(Unreadable::Damaged { .. })));
    }
}
