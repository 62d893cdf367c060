//! Splits data that is too large for one row. Commands are split across several log entries, and snapshots across
//! several snapshot rows.

use serde::{Deserialize, Serialize};
use tenure_store::state::Command;
use tokio::time::Instant;

use crate::{
    database::Database,
    driver::{DriverError, JournalRow, MAX_BODY_BYTES, Space},
    entry::{Entry, encode},
    random::random_u64,
};

/// Number of bytes stored in each row when data is split across rows. This fits in a DynamoDB item, with room to spare
/// for the attribute names.
const PIECE_BYTES: usize = 256 * 1024;

/// Number of low bits in a row number that hold the row's index within its snapshot. This limits the number of rows in
/// one snapshot.
const SNAPSHOT_BITS: u32 = 16;

/// Encodes `commands` as log entries. Commands that are too large for one row are split into pieces. Returns one entry
/// per piece, and a final entry that makes the commands take effect. If the commands fit in one row, only the final
/// entry is needed, and it holds the commands.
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

/// Returns the first row number of a snapshot. The snapshot covers all log entries before entry `next`.
pub(crate) fn first_snapshot_row(next: u64) -> u64 {
    next << SNAPSHOT_BITS
}

/// Returns the number of the first log entry that a snapshot does not cover. `row` is any row of that snapshot.
pub(crate) fn entry_after(row: u64) -> u64 {
    row >> SNAPSHOT_BITS
}

/// Returns the row number just past the end of a snapshot's reserved range of rows. `row` is any row of that snapshot.
pub(crate) fn after_snapshot(row: u64) -> u64 {
    first_snapshot_row(entry_after(row) + 1)
}

/// Returns whether `row` is the first row of a snapshot. The first row holds the snapshot's manifest.
pub(crate) fn is_head(row: u64) -> bool {
    row.trailing_zeros() >= SNAPSHOT_BITS
}

/// Describes which database rows hold a snapshot. Each row holds one piece of the snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotManifest {
    /// The number of the row that holds the first piece of the snapshot. The other pieces are in the rows that follow.
    first: u64,
    count: u64,
    /// A random number that the writer stores in every row of this snapshot. It distinguishes these rows from another
    /// writer's rows.
    tag: u64,
}

impl SnapshotManifest {
    pub(crate) fn of(bytes: &[u8], first: u64, tag: u64) -> SnapshotManifest {
        SnapshotManifest { first, count: bytes.len().div_ceil(PIECE_BYTES) as u64, tag }
    }

    /// Splits the snapshot `bytes` into pieces and writes one row per piece. Returns false if another server has
    /// already written any of those rows.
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

    /// Reads the snapshot's rows and joins their contents. Returns `None` if any row is missing.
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
