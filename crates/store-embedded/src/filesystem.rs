//! A file system abstraction for data directories, so that a simulator can discard writes that were not synced.

use std::{
    fmt::Debug,
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, FileExt, OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
    sync::Arc,
};

use rustix::{fs::FlockOperation, io::Errno};

pub(crate) const LOG_FILE: &str = "raft.redb";
const LOCK_FILE: &str = "lock";
/// The mode of the log and the snapshots. The data directory may be one that other users can read, such as a volume.
pub(crate) const PRIVATE_MODE: u32 = 0o600;

/// The file operations on a data directory. The log file is the exception: it uses a [`LogBackend`](crate::LogBackend).
/// All methods block.
pub trait Filesystem: Debug + Send + Sync + 'static {
    /// Creates a directory if it does not exist, and locks it until the returned guard is dropped or the process exits.
    /// Returns `None` if another process holds the lock.
    fn lock_dir(&self, dir: &Path) -> io::Result<Option<Box<dyn DirLock>>>;

    /// Lists the file names in a directory, in no particular order.
    fn file_names(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>>;

    /// Creates a file, or truncates it if it exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file. Handles that are already open remain readable.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Syncs a directory's entries. Until then, a power loss may undo the creation, renaming or removal of a file.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// The lock on a directory. Dropping it releases the lock.
pub trait DirLock: Debug + Send + Sync {}

/// An open file.
pub trait FileHandle: Debug + Send + Sync {
    /// Returns the size of the file in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `out` with the bytes at offset `at`. Fails if the file is too short.
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()>;

    /// Writes all of `bytes` at offset `at`.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Flushes all earlier writes to disk.
    fn sync(&self) -> io::Result<()>;
}

/// Reads a whole file into memory.
pub(crate) fn read_all(file: &dyn FileHandle) -> io::Result<Vec<u8>> {
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Whether an error means that disk space or file descriptors ran out. Such an error can be temporary, and does not
/// mean that the disk is faulty.
pub(crate) fn is_resource_exhausted(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Creates a directory that only the current user can access, along with any missing parents. Syncs each new directory
/// entry, because losing one would lose all files below it.
///
/// # Errors
/// Returns any error from the operating system.
pub fn create_dirs(dir: &Path) -> io::Result<()> {
    create_dirs_with(dir, 0o700)
}

fn create_dirs_with(dir: &Path, mode: u32) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_dirs_with(parent, 0o777)?;
    match DirBuilder::new().mode(mode).create(dir) {
        // Another process or thread created the directory first.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => (),
        created => created?,
    }
    match File::open(parent) {
        // Some file systems cannot sync a directory, so ignore the errors that they return for it.
        Ok(file_names) => match file_names.sync_all() {
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
            synced => synced,
        },
        // Without read permission the parent cannot be synced, so rely on the file system to flush it eventually.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

/// The operating system's real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct System;

impl Filesystem for System {
    fn lock_dir(&self, dir: &Path) -> io::Result<Option<Box<dyn DirLock>>> {
        create_dirs(dir)?;
        // Release 0.5.0 created these files with the default mode. Some file systems do not allow a change.
        for name in self.file_names(dir)?.iter().filter(|name| *name == LOG_FILE || name.starts_with("snapshot-")) {
            drop(fs::set_permissions(dir.join(name), Permissions::from_mode(PRIVATE_MODE)));
        }
        let lock = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(LOCK_FILE))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Box::new(lock))),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    fn file_names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let file_names = fs::read_dir(dir)?.map(|item| Ok(item?.file_name().into_string().ok()));
        file_names.filter_map(Result::transpose).collect()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>> {
        Ok(Arc::new(File::open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>> {
        Ok(Arc::new(
            OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(PRIVATE_MODE).open(path)?,
        ))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

impl DirLock for File {}

impl FileHandle for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(out, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.write_all_at(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_dirs_creates_parents_and_leaves_an_existing_directory_unchanged() {
        let temp_dir = tempfile::tempdir().unwrap();
        let deep = temp_dir.path().join("a/b/c");
        create_dirs(&deep).unwrap();
        fs::write(deep.join("file"), b"kept").unwrap();
        create_dirs(&deep).unwrap();
        assert_eq!(fs::read(deep.join("file")).unwrap(), b"kept");
        let file = create_dirs(&deep.join("file")).unwrap_err();
        assert_eq!(file.kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn a_disk_failure_is_not_classified_as_resource_exhaustion() {
        let of = |errno: Errno| is_resource_exhausted(&errno.into());
        assert!([Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE].into_iter().all(of));
        assert!(![Errno::IO, Errno::ROFS, Errno::NOENT, Errno::ACCESS].into_iter().any(of));
    }
}
