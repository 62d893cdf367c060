//! Snapshots of the state. They let a server start without replaying the entire history, and allow the log to be
//! trimmed.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::AppenderError;
use crate::{
    driver::{DriverError, JournalRow, Space},
    entry::{decode, encode},
    pieces::{self, SnapshotManifest},
    random::random_u64,
    replica::Replica,
    shared::Shared,
};

const ERASURE_DELAY: Duration = Duration::from_secs(5);

/// Saves a snapshot and trims the log. Every server calls this at the same log entry and with the same state, but only
/// the first to do so writes the snapshot. The entries after the previous snapshot are kept, because a server that has
/// just loaded the previous snapshot still needs them.
pub(crate) async fn save(shared: Arc<Shared>, replica: Replica) {
    let previous = replica.next().saturating_sub(shared.settings.entries_per_snapshot);
    if let Err(failed) = save_and_trim(&shared, replica, previous).await {
        warn!("cannot save a snapshot of the journal and trim its log: {failed}; retrying at the next snapshot");
    }
}

/// Removes the log entries and snapshots before the entry `request`, which has asked to erase replaced values. Every
/// server calls this, and tries until one of them has succeeded.
pub(crate) async fn erase(shared: Weak<Shared>, request: u64) {
    loop {
        let Some(replica) = shared.upgrade().map(|shared| shared.applied().replica.clone()) else { return };
        // The other servers can read the entries up to this snapshot meanwhile.
        sleep(ERASURE_DELAY).await;
        let Some(shared) = shared.upgrade() else { return };
        let oldest = shared.database.read(Space::Log, 0, Instant::now() + shared.settings.request_timeout).await;
        let next = replica.next();
        // A database that has lost the request has lost the replacements too.
        if next <= request || oldest.is_ok_and(|page| page.rows.first().is_none_or(|row| row.at >= request)) {
            return;
        }
        if let Err(failed) = save_and_trim(&shared, replica, next).await {
            warn!("cannot erase replaced values from the journal: {failed}; retrying in {ERASURE_DELAY:?}");
        }
    }
}

/// Saves a snapshot, and then removes everything that precedes the snapshot before the entry `kept`.
async fn save_and_trim(shared: &Shared, mut replica: Replica, kept: u64) -> Result<(), DriverError> {
    // Leave the change history out of the snapshot. It is not needed, because watches start with a full listing after a
    // snapshot is loaded.
    replica.state.forget_history();
    if !write(shared, &replica).await? {
        // Do not trim the log. Either another server saved the snapshot, or the database was rolled back in the
        // meantime. After a rollback, the intended trim point may lie beyond the end of the log.
        return Ok(());
    }
    debug!(entry = replica.next(), "saved a snapshot of the journal");
    shared.database.trim(Space::Snapshot, pieces::first_snapshot_row(kept)).await?;
    // Keep the last log entry that the oldest snapshot covers. That entry is needed to verify that the snapshot was taken
    // from this log.
    shared.database.trim(Space::Log, kept.saturating_sub(1)).await
}

/// Writes a snapshot. Returns true if this server wrote the entire snapshot and the snapshot still matches the log.
async fn write(shared: &Shared, replica: &Replica) -> Result<bool, DriverError> {
    let deadline = || Instant::now() + shared.settings.request_timeout;
    let (at, tag) = (pieces::first_snapshot_row(replica.next()), random_u64());
    let there = shared.database.read(Space::Snapshot, at, deadline()).await?;
    if there.rows.first().is_some_and(|row| row.at == at) {
        return Ok(false);
    }
    let bytes = encode(replica);
    let manifest = SnapshotManifest::of(&bytes, at + 1, tag);
    let head = JournalRow { at, tag, body: encode(&manifest) };
    Ok(shared.database.add(Space::Snapshot, head, deadline()).await?
        && manifest.write(&bytes, &shared.database, deadline).await?
        && is_of_this_log(shared, replica).await?)
}

/// Whether the log contains the last entry that `replica` has applied. If so, the snapshot of `replica` was taken from
/// this log. Trimming cannot have removed that entry, because the log is kept from the previous snapshot onwards.
async fn is_of_this_log(shared: &Shared, replica: &Replica) -> Result<bool, DriverError> {
    let Some(last) = replica.last else { return Ok(false) };
    let page = shared.database.read(Space::Log, last.at, Instant::now() + shared.settings.request_timeout).await?;
    Ok(page.rows.first().is_some_and(|row| (row.at, row.tag) == (last.at, last.tag)))
}

/// Loads the newest complete snapshot that ends before the log entry numbered `before`.
///
/// Snapshots that do not match the log are skipped. A mismatch arises if the database loses some commits, and a delayed
/// write then stores a snapshot that includes those commits.
pub(crate) async fn newest(shared: &Shared, before: u64) -> Result<Option<Replica>, AppenderError> {
    let deadline = || Instant::now() + shared.settings.request_timeout;
    let (mut heads, mut from) = (Vec::new(), 0);
    while let Some(row) = shared.database.read(Space::Snapshot, from, deadline()).await?.rows.into_iter().next() {
        from = pieces::after_snapshot(row.at);
        heads.push(row);
    }
    let fits = |head: &JournalRow| pieces::is_head(head.at) && pieces::entry_after(head.at) <= before;
    for head in heads.into_iter().rev().filter(fits) {
        let manifest: SnapshotManifest = decode(&head.body)?;
        if let Some(bytes) = manifest.read(&shared.database, deadline).await? {
            let replica = decode(&bytes)?;
            if is_of_this_log(shared, &replica).await? {
                return Ok(Some(replica));
            }
        }
    }
    Ok(None)
}
