//! Snapshots: so that a start need not read all that ever happened, and the log can be trimmed.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::{debug, warn};

use crate::{
    appender::Trouble,
    driver::{Failed, JournalRow, Space},
    entry::{decode, encode},
    pieces::{self, SnapshotManifest},
    replica::Replica,
    shared::{Shared, draw},
};

/// Saves a state that every server has at the same entry. The first server does it for all. The log is kept from the former
/// snapshot on, for those who have just read that one.
pub(crate) async fn save(shared: Arc<Shared>, mut replica: Replica) {
    // Readers of a snapshot begin with a list anyway.
    replica.state.forget_history();
    match write(&shared, &replica).await {
        Ok(true) => debug!(entry = replica.next(), "a snapshot is saved"),
        // Another has done it; or the database has gone back meanwhile, and its log may end before what would be trimmed.
        Ok(false) => return,
        Err(failed) => return debug!("no snapshot is saved this time: {failed}"),
    }
    let every = shared.settings.snapshot_every;
    let former = replica.next().saturating_sub(every);
    let trims = [
        // By its last entry one knows that the former snapshot is of this log.
        (Space::Log, former.saturating_sub(1)),
        (Space::Snapshot, pieces::of_snapshot(former)),
    ];
    for (space, below) in trims {
        if let Err(failed) = shared.database.trim(space, below).await {
            return warn!("the journal is not trimmed now, but with the next snapshot: {failed}");
        }
    }
}

/// Whether it was written, and not by another server.
async fn write(shared: &Shared, replica: &Replica) -> Result<bool, Failed> {
    let until = || Instant::now() + shared.settings.patience;
    let (at, tag) = (pieces::of_snapshot(replica.next()), draw());
    let there = shared.database.read(Space::Snapshot, at, until()).await?;
    if there.rows.first().is_some_and(|row| row.at == at) {
        return Ok(false);
    }
    let bytes = encode(replica);
    let parcel = SnapshotManifest::of(&bytes, at + 1, tag);
    let head = JournalRow { at, tag, body: encode(&parcel) };
    Ok(shared.database.add(Space::Snapshot, head, until()).await?
        && parcel.write(&bytes, &shared.database, until).await?
        && is_of_this_log(shared, replica).await?)
}

/// Whether the log has the last entry of a state: it is kept from the former snapshot on.
async fn is_of_this_log(shared: &Shared, replica: &Replica) -> Result<bool, Failed> {
    let Some(last) = replica.last else { return Ok(false) };
    let page = shared.database.read(Space::Log, last.at, Instant::now() + shared.settings.patience).await?;
    Ok(page.rows.first().is_some_and(|row| (row.at, row.tag) == (last.at, last.tag)))
}

/// The newest snapshot that is whole, of those that end before an entry. One of a time that the database has forgotten may
/// have come late.
pub(crate) async fn newest(shared: &Shared, before: u64) -> Result<Option<Replica>, Trouble> {
    let until = || Instant::now() + shared.settings.patience;
    let (mut heads, mut from) = (Vec::new(), 0);
    while let Some(row) = shared.database.read(Space::Snapshot, from, until()).await?.rows.into_iter().next() {
        from = pieces::after_snapshot(row.at);
        heads.push(row);
    }
    let fits = |head: &JournalRow| pieces::is_head(head.at) && pieces::entry_after(head.at) <= before;
    for head in heads.into_iter().rev().filter(fits) {
        let parcel: SnapshotManifest = decode(&head.body)?;
        if let Some(bytes) = parcel.read(&shared.database, until).await? {
            let replica = decode(&bytes)?;
            if is_of_this_log(shared, &replica).await? {
                return Ok(Some(replica));
            }
        }
    }
    Ok(None)
}
