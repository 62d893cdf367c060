//! The data directory: its exclusive lock, and the identity of the member that owns it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    checksum,
    error::EngineError,
    filesystem::{self, DirLock, Filesystem},
};

const IDENTITY_FILE: &str = "member.id";

/// The identity of the member that owns a data directory. Written once per directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster: u128,
    pub(crate) member: u64,
    /// Random ID of the data directory, generated when it was first used.
    pub(crate) dir_id: u128,
    /// Whether this member bootstrapped the cluster, and so may initialise Raft. `false` if it joined a cluster.
    pub(crate) bootstrapped: bool,
}

/// A locked data directory. The lock is released when this value is dropped or the process exits, even by a crash.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    filesystem: Arc<dyn Filesystem>,
    _lock: Box<dyn DirLock>,
}

impl DataDir {
    /// Creates the directory if it does not exist, and locks it.
    pub(crate) fn lock(path: &Path, filesystem: Arc<dyn Filesystem>) -> Result<DataDir, EngineError> {
        match filesystem.lock_dir(path).map_err(|e| EngineError::io(path.display(), e))? {
            Some(lock) => Ok(DataDir { path: path.to_owned(), filesystem, _lock: lock }),
            None => Err(EngineError::InUse { dir: path.to_owned() }),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn filesystem(&self) -> Arc<dyn Filesystem> {
        Arc::clone(&self.filesystem)
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.path.join(filesystem::LOG_FILE)
    }

    fn identity_path(&self) -> PathBuf {
        self.path.join(IDENTITY_FILE)
    }

    /// Reads the identity file. Returns `None` for a fresh directory.
    pub(crate) fn identity(&self) -> Result<Option<Identity>, EngineError> {
        let path = self.identity_path();
        match self.filesystem.open(&path).and_then(|file| filesystem::read_all(file.as_ref())) {
            Ok(bytes) => checksum::unseal(IDENTITY_FILE.as_bytes(), &bytes)
                .map(Some)
                .map_err(|e| EngineError::damaged(path, e.to_string())),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(EngineError::io(path.display(), e)),
        }
    }

    /// Syncs the directory, so that created, renamed and removed files survive a power loss.
    pub(crate) fn sync_dir(&self) -> Result<(), EngineError> {
        self.filesystem.sync_dir(&self.path).map_err(|e| EngineError::io(self.path.display(), e))
    }

    /// Writes the identity file. The caller must first write the same IDs to the log (see [`Identity::stamp`]). If
    /// startup finds an identity file but no log with those IDs, it treats the log as lost.
    pub(crate) fn write_identity(&self, identity: &Identity) -> Result<(), EngineError> {
        let path = self.identity_path();
        let tmp = path.with_extension("tmp");
        let write = || {
            let file = self.filesystem.create(&tmp)?;
            file.write_at(&checksum::seal(IDENTITY_FILE.as_bytes(), identity), 0)?;
            file.sync()?;
            self.filesystem.rename(&tmp, &path)?;
            self.filesystem.sync_dir(&self.path)
        };
        write().map_err(|e| EngineError::io(path.display(), e))
    }
}

impl Identity {
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { cluster: self.cluster, member: self.member, dir_id: self.dir_id }
    }
}

/// Returns a random, non-zero 128-bit ID.
pub(crate) fn random_id() -> Result<u128, EngineError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|e| EngineError::io("the system's random number generator", std::io::Error::other(e.to_string())))?;
    Ok(u128::from_le_bytes(bytes).max(1))
}

/// Identifies the cluster, member and data directory that a log belongs to. Written once, before any other record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) cluster: u128,
    pub(crate) member: u64,
    pub(crate) dir_id: u128,
}
