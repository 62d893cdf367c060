//! What is too large for one row, in pieces: commands go into several entries, snapshots into rows of their own.

use serde::{Deserialize, Serialize};
use tenure_store::state::Command;
use tokio::time::Instant;

use crate::{
    database::Database,
    driver::{BODY_MAX, Failed, JournalRow, Space},
    entry::{Entry, encode},
    shared::draw,
};

/// The bytes of a piece: of what DynamoDB takes at once, with room for the names.
const PIECE: usize = 256 * 1024;

/// Snapshots have at most so many pieces, as a power of two.
const SNAPSHOT_BITS: u32 = 16;

/// The entries that make commands happen, of which only the last one does: one, if they fit into a row.
///
/// A database that goes back takes the later ones first, so pieces can never be missing below the last one.
pub(crate) fn entries(commands: Vec<Command>) -> (Vec<Entry>, Entry) {
    let entry = Entry::Commands(commands);
    let bytes = encode(&entry);
    if bytes.len() <= BODY_MAX {
        return (Vec::new(), entry);
    }
    let of = draw();
    let pieces = bytes.chunks(PIECE).map(|piece| Entry::Piece { of, bytes: piece.to_vec() });
    (pieces.collect(), Entry::Whole { of, length: bytes.len() })
}

/// The number of the first row of the snapshot that ends before an entry.
pub(crate) fn of_snapshot(next: u64) -> u64 {
    next << SNAPSHOT_BITS
}

/// The first entry after the snapshot with that row.
pub(crate) fn entry_after(row: u64) -> u64 {
    row >> SNAPSHOT_BITS
}

/// The least number of a later snapshot than the one with that row.
pub(crate) fn after_snapshot(row: u64) -> u64 {
    of_snapshot(entry_after(row) + 1)
}

/// Whether that row says where a snapshot's pieces are.
pub(crate) fn is_head(row: u64) -> bool {
    row.trailing_zeros() >= SNAPSHOT_BITS
}

/// Where the pieces of a snapshot lie.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotManifest {
    /// The number of the first one; the others follow it.
    first: u64,
    count: u64,
    /// All of them have it.
    tag: u64,
}

impl SnapshotManifest {
    pub(crate) fn of(bytes: &[u8], first: u64, tag: u64) -> SnapshotManifest {
        SnapshotManifest { first, count: bytes.len().div_ceil(PIECE) as u64, tag }
    }

    /// Writes the pieces. False if another's are there.
    pub(crate) async fn write(
        self,
        bytes: &[u8],
        database: &Database,
        patience: impl Fn() -> Instant,
    ) -> Result<bool, Failed> {
        for (at, piece) in (self.first..).zip(bytes.chunks(PIECE)) {
            let row = JournalRow { at, tag: self.tag, body: piece.to_vec() };
            if !database.add(Space::Snapshot, row, patience()).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The bytes, if all of them are there.
    pub(crate) async fn read(
        self,
        database: &Database,
        patience: impl Fn() -> Instant,
    ) -> Result<Option<Vec<u8>>, Failed> {
        let (mut bytes, mut at, end) = (Vec::new(), self.first, self.first + self.count);
        while at < end {
            let before = at;
            let page = database.read(Space::Snapshot, at, patience()).await?;
            for row in page.rows.into_iter().take_while(|row| row.at < end) {
                if (row.at, row.tag) != (at, self.tag) {
                    return Ok(None);
                }
                bytes.extend(row.body);
                at += 1;
            }
            if at == before {
                return Ok(None);
            }
        }
        Ok(Some(bytes))
    }
}
