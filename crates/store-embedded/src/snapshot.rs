//! Snapshots. Each holds the complete state in one file, so that the log entries before it can be purged.
//!
//! The layout is `magic | format | header length | header | header crc32c | body`. The header records the log position
//! that the snapshot covers, the body's length and crc32c, and the digest of the state. A file receives its final name
//! only once it is complete and durable. It is verified before it is installed, and again whenever it is loaded.

use std::{
    io,
    io::Read,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use openraft::StoredMembership;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tenure_store::state::StoreState;

use crate::{
    data_dir::DataDir,
    error::EngineError,
    filesystem::{self, FileHandle, Filesystem},
    log::WriterMode,
    raft::{LogId, Membership, SnapshotMeta, format},
};

const MAGIC: &[u8; 8] = b"TENSNAP\n";
const FORMAT: u8 = 1;
/// Number of snapshot files to keep: the newest, and the previous one for manual recovery.
const MAX_SNAPSHOTS: usize = 2;
/// Maximum size of a header. A header holds only a member list, so a larger one is corrupt.
const MAX_HEADER_BYTES: u32 = 1024 * 1024;
/// Maximum size of everything before the body: magic, format, header length, header and header checksum.
const MAX_PREAMBLE_BYTES: u64 = 13 + MAX_HEADER_BYTES as u64 + 4;

/// A snapshot's header: the log position and membership that it covers, and the values needed to verify its body.
#[derive(Serialize, Deserialize)]
struct Header {
    last: format::LogId,
    membership: format::StoredMembership,
    digest: u64,
    body_len: u64,
    body_crc: u32,
}

/// An open snapshot file. It remains readable after the file is unlinked.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn FileHandle>,
    pub(crate) len: u64,
}

/// A verified snapshot in memory.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) last: LogId,
    pub(crate) membership: Membership,
    pub(crate) state: StoreState,
}

/// The snapshots of one data directory.
#[derive(Debug)]
pub(crate) struct Snapshots {
    dir: PathBuf,
    filesystem: Arc<dyn Filesystem>,
    mode: WriterMode,
    incoming: AtomicU64,
    /// Locked while files are written. The value is `true` once the server has shut down and no longer owns the
    /// directory.
    closed: Mutex<bool>,
}

impl SnapshotFile {
    fn open(filesystem: &dyn Filesystem, path: &Path) -> io::Result<SnapshotFile> {
        let file = filesystem.open(path)?;
        Ok(SnapshotFile { path: path.to_owned(), len: file.size()?, file })
    }
}

impl Content {
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: Some(self.last), last_membership: self.membership.clone() }
    }
}

impl Snapshots {
    /// Opens the snapshots in a data directory, and removes partially written files.
    pub(crate) fn open(dir: &DataDir, mode: WriterMode) -> Result<Snapshots, EngineError> {
        let (dir, filesystem) = (dir.path().to_owned(), dir.filesystem());
        let snapshots = Snapshots { dir, filesystem, mode, incoming: AtomicU64::new(0), closed: Mutex::new(false) };
        for path in snapshots.files(|name| name.starts_with("snapshot-") && name.ends_with(".tmp"))? {
            snapshots.filesystem.remove(&path).map_err(|e| EngineError::io(path.display(), e))?;
        }
        Ok(snapshots)
    }

    /// Returns the `WriterMode`, which determines where snapshot I/O runs.
    pub(crate) fn mode(&self) -> WriterMode {
        self.mode
    }

    /// Loads and verifies the newest snapshot. A corrupt snapshot is an error; there is no fallback to an older one.
    pub(crate) fn newest(&self) -> Result<Option<(SnapshotFile, Content)>, EngineError> {
        let Some(path) = self.complete()?.pop() else { return Ok(None) };
        let file = SnapshotFile::open(&*self.filesystem, &path).map_err(|e| EngineError::io(path.display(), e))?;
        let content = load(&*file.file).map_err(|what| EngineError::damaged(&path, what))?;
        Ok(Some((file, content)))
    }

    /// Returns the membership in the newest snapshot, without reading its state.
    pub(crate) fn newest_membership(&self) -> Result<Option<Membership>, EngineError> {
        let Some(path) = self.complete()?.pop() else { return Ok(None) };
        let file = SnapshotFile::open(&*self.filesystem, &path).map_err(|e| EngineError::io(path.display(), e))?;
        let mut start = vec![0; file.len.min(MAX_PREAMBLE_BYTES) as usize];
        file.file.read_at(&mut start, 0).map_err(|e| EngineError::io(path.display(), e))?;
        let header = header(&mut &start[..]).map_err(|what| EngineError::damaged(&path, what))?;
        Membership::try_from(header.membership).map(Some).map_err(|e| EngineError::damaged(&path, e.to_string()))
    }

    /// Waits for any write in progress, and rejects all later writes.
    pub(crate) fn close(&self) {
        *self.closed.lock() = true;
    }

    fn lock_if_open(&self) -> io::Result<MutexGuard<'_, bool>> {
        let closed = self.closed.lock();
        if *closed { Err(io::Error::other("the server has shut down")) } else { Ok(closed) }
    }

    /// Writes a snapshot. When this returns, the file is durable under its final name.
    pub(crate) fn write(&self, content: &Content) -> io::Result<SnapshotFile> {
        let _guard = self.lock_if_open()?;
        let tmp = self.tmp();
        self.write_as(&tmp, content).inspect_err(|_| self.discard(&tmp))
    }

    fn write_as(&self, tmp: &Path, content: &Content) -> io::Result<SnapshotFile> {
        let [head, body] = encode(content)?;
        let file = self.filesystem.create(tmp)?;
        file.write_at(&head, 0)?;
        file.write_at(&body, head.len() as u64)?;
        file.sync()?;
        let len = (head.len() + body.len()) as u64;
        Ok(SnapshotFile { path: self.name(tmp, content.last)?, file, len })
    }

    /// Creates an empty temporary file for an incoming snapshot.
    pub(crate) fn receive(&self) -> io::Result<SnapshotFile> {
        let _guard = self.lock_if_open()?;
        let path = self.tmp();
        let file = self.filesystem.create(&path)?;
        Ok(SnapshotFile { path, file, len: 0 })
    }

    /// Verifies a received snapshot and gives it its final name. A corrupt snapshot is removed.
    pub(crate) fn accept(&self, received: &SnapshotFile, meta: &SnapshotMeta) -> io::Result<(SnapshotFile, Content)> {
        let _guard = self.lock_if_open()?;
        let content = load(&*received.file).and_then(|content| {
            let matches_meta = content.meta() == *meta;
            if matches_meta {
                Ok(content)
            } else {
                Err("the snapshot does not match the metadata that the leader sent".to_owned())
            }
        });
        let content = match content {
            Ok(content) => content,
            Err(what) => {
                self.discard(&received.path);
                return Err(io::Error::other(format!("{}: {what}", received.path.display())));
            }
        };
        if received.path.extension().is_some_and(|ext| ext == "tmp") {
            received.file.sync()?;
            let path = self.name(&received.path, content.last)?;
            return Ok((SnapshotFile { path, ..received.clone() }, content));
        }
        Ok((received.clone(), content))
    }

    /// Renames a snapshot to its final name and removes old snapshots. If newer snapshots already exist, the renamed
    /// snapshot may be removed immediately. Handles that are already open can still read it.
    fn name(&self, tmp: &Path, last: LogId) -> io::Result<PathBuf> {
        // The numbers have a fixed width, so that sorting by name sorts the snapshots by age.
        let path = self.dir.join(format!("snapshot-{:020}-{:020}", last.leader_id.term, last.index));
        self.filesystem.rename(tmp, &path)?;
        self.filesystem.sync_dir(&self.dir)?;
        self.remove_old();
        Ok(path)
    }

    /// Removes old snapshots. A file that cannot be removed now is retried after the next snapshot.
    fn remove_old(&self) {
        match self.complete() {
            Ok(complete) => {
                let old = complete.len().saturating_sub(MAX_SNAPSHOTS);
                complete[..old].iter().for_each(|path| self.discard(path));
            }
            Err(e) => tracing::warn!("cannot remove old snapshots: {e}; retrying after the next snapshot"),
        }
    }

    /// Durably removes all snapshots but the newest.
    pub(crate) fn keep_only_newest(&self) -> io::Result<()> {
        let _guard = self.lock_if_open()?;
        let complete = self.complete().map_err(io::Error::other)?;
        complete.iter().rev().skip(1).try_for_each(|path| self.filesystem.remove(path))?;
        self.filesystem.sync_dir(&self.dir)
    }

    /// Durably removes all snapshots.
    pub(crate) fn clear(&self) -> Result<(), EngineError> {
        for path in self.complete()? {
            self.filesystem.remove(&path).map_err(|e| EngineError::io(path.display(), e))?;
        }
        self.filesystem.sync_dir(&self.dir).map_err(|e| EngineError::io(self.dir.display(), e))
    }

    fn complete(&self) -> Result<Vec<PathBuf>, EngineError> {
        self.files(|name| name.starts_with("snapshot-") && !name.ends_with(".tmp"))
    }

    fn files(&self, wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, EngineError> {
        let names = self.filesystem.file_names(&self.dir).map_err(|e| EngineError::io(self.dir.display(), e))?;
        let mut found: Vec<PathBuf> =
            names.iter().filter(|name| wanted(name)).map(|name| self.dir.join(name)).collect();
        found.sort();
        Ok(found)
    }

    fn tmp(&self) -> PathBuf {
        self.dir.join(format!("snapshot-{}.tmp", self.incoming.fetch_add(1, Ordering::Relaxed)))
    }

    /// Removes a snapshot file. Errors are only logged: the file may already be gone, and the next start removes
    /// partial files anyway.
    pub(crate) fn discard(&self, path: &Path) {
        if let Err(e) = self.filesystem.remove(path) {
            tracing::debug!("cannot remove {}: {e}", path.display());
        }
    }
}

/// Encodes a snapshot file in two parts: everything up to and including the header's checksum, and the body.
pub(crate) fn encode(content: &Content) -> io::Result<[Vec<u8>; 2]> {
    let body = postcard::to_vec(&content.state).map_err(io::Error::other)?;
    let header = Header {
        last: content.last.into(),
        membership: content.membership.clone().into(),
        digest: content.state.digest(),
        body_len: body.len() as u64,
        body_crc: crc32c::crc32c(&body),
    };
    let header = postcard::to_vec(&header).map_err(io::Error::other)?;
    let start = [&MAGIC[..], &[FORMAT], &(header.len() as u32).to_le_bytes()].concat();
    Ok([[&start[..], &header, &crc32c::crc32c(&header).to_le_bytes()].concat(), body])
}

fn load(file: &dyn FileHandle) -> Result<Content, String> {
    decode(&filesystem::read_all(file).map_err(|e| e.to_string())?)
}

/// Decodes a snapshot and verifies its length, checksums and digest.
pub(crate) fn decode(bytes: &[u8]) -> Result<Content, String> {
    let mut body = bytes;
    let header = header(&mut body)?;
    if body.len() as u64 != header.body_len {
        return Err(format!("the snapshot body has {} bytes; expected {}", body.len(), header.body_len));
    }
    if crc32c::crc32c(body) != header.body_crc {
        return Err("the checksum of the snapshot body is wrong".to_owned());
    }
    let state: StoreState = postcard::from_bytes(body).map_err(|e| format!("cannot decode the snapshot body: {e}"))?;
    if state.digest() != header.digest {
        return Err("the digest of the snapshot's state is wrong".to_owned());
    }
    let membership = Membership::try_from(header.membership).map_err(|e| e.to_string())?;
    Ok(Content { last: header.last.into(), membership, state })
}

/// Reads and verifies everything before the body.
fn header(from: &mut &[u8]) -> Result<Header, String> {
    let mut start = [0; 13];
    from.read_exact(&mut start).map_err(|_| "the snapshot is truncated before its header".to_owned())?;
    if start[..8] != MAGIC[..] {
        return Err("the file is not a snapshot".to_owned());
    }
    if start[8] != FORMAT {
        return Err(format!("the snapshot has format version {}, but this build reads version {FORMAT}", start[8]));
    }
    let header_len = u32::from_le_bytes([start[9], start[10], start[11], start[12]]);
    if header_len > MAX_HEADER_BYTES {
        return Err(format!("the snapshot header has an invalid length of {header_len} bytes"));
    }
    let mut header = vec![0; header_len as usize + 4];
    from.read_exact(&mut header).map_err(|_| "the snapshot header is truncated".to_owned())?;
    let crc = header.split_off(header_len as usize);
    if crc32c::crc32c(&header).to_le_bytes()[..] != crc[..] {
        return Err("the checksum of the snapshot header is wrong".to_owned());
    }
    postcard::from_bytes(&header).map_err(|e| format!("cannot decode the snapshot header: {e}"))
}

/// Returns the empty membership of a server that has not received one yet.
pub(crate) fn no_membership() -> Membership {
    StoredMembership::default()
}
