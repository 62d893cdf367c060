//! Splits data that is too large for one row. Commands are split across several log entries, and snapshots across
//! several snapshot rows.

use serde::{Deserialize, Serialize};
use tenure_store::state::Command;
use tokio::time::Instant;

use crate::{
    database::Database,
    driver::{DriverError, JournalRow, MAX_BODY_BYTES, Space},
    entry::{Entry, encode},
    shared::random_u64,
};

/// Size of one piece, in bytes. It fits in a DynamoDB item with room to spare for the attribute names.
const PIECE_BYTES: usize = 256 * 1024;

/// In a snapshot row's number, this many low bits give the row's index within the snapshot. This limits the number of
/// pieces in a snapshot.
const SNAPSHOT_BITS: u32 = 16;

/// Encodes `commands` as log entries. Returns the entries that hold the pieces, and a final entry that makes the
/// commands take effect. If the commands fit in one row, there are no pieces and the final entry holds the commands.
///
/// A database rollback loses later entries first, so the final entry never survives without its pieces.
pub(crate) fn entries(commands: Vec<Command>) -> (Vec<Entry>, Entry) {
    let entry = Entry::Commands(commands);
    let bytes = encode(&entry);
    if bytes.len() <= MAX_BODY_BYTES {
        return (Vec::new(), entry);
    }
    let of = random_u64();
    let pieces = bytes.chunks(PIECE_BYTES).map(|piece| Entry::Piece { of, bytes: piece.to_vec() });
    (pieces.collect(), Entry::PiecesComplete { of, length: bytes.len() })
}

/// Returns the number of the first row of the snapshot that covers all entries before `next`.
pub(crate) fn first_snapshot_row(next: u64) -> u64 {
    next << SNAPSHOT_BITS
}

/// Returns the number of the first log entry after the snapshot that `row` belongs to.
pub(crate) fn entry_after(row: u64) -> u64 {
    row >> SNAPSHOT_BITS
}

/// Returns the first row number after the range that is reserved for the snapshot containing `row`.
pub(crate) fn after_snapshot(row: u64) -> u64 {
    first_snapshot_row(entry_after(row) + 1)
}

/// Whether `row` is the first row of a snapshot, which holds its manifest.
pub(crate) fn is_head(row: u64) -> bool {
    row.trailing_zeros() >= SNAPSHOT_BITS
}

/// The location of a snapshot's pieces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotManifest {
    /// Row number of the first piece. The other pieces follow consecutively.
    first: u64,
    count: u64,
    /// The tag that all pieces share.
    tag: u64,
}

impl SnapshotManifest {
    pub(crate) fn of(bytes: &[u8], first: u64, tag: u64) -> SnapshotManifest {
        SnapshotManifest { first, count: bytes.len().div_ceil(PIECE_BYTES) as u64, tag }
    }

    /// Writes the pieces. Returns false if another server's pieces are already there.
    pub(crate) async fn write(
        self,
        bytes: &[u8],
        database: &Database,
        deadline: impl Fn() -> Instant,
    ) -> Result<bool, DriverError> {
        for (at, piece) in (self.first..).zip(bytes.chunks(PIECE_BYTES)) {
            let row = JournalRow { at, tag: self.tag, body: piece.to_vec() };
            if !database.add(Space::Snapshot, row, deadline()).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads and joins the pieces. Returns `None` if any piece is missing.
    pub(crate) async fn read(
        self,
        database: &Database,
        deadline: impl Fn() -> Instant,
    ) -> Result<Option<Vec<u8>>, DriverError> {
        let (mut bytes, mut at, end) = (Vec::new(), self.first, self.first + self.count);
        while at < end {
            let before = at;
            let page = database.read(Space::Snapshot, at, deadline()).await?;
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
