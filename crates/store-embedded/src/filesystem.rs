//! Where data directories lie: behind one trait, so that a simulator can lose what was not synced.

use std::{
    fmt::Debug,
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, FileExt},
    path::Path,
    sync::Arc,
};

use rustix::{fs::FlockOperation, io::Errno};

const LOCK: &str = "lock";

/// Keeps directories and the files in them, all but the log's (that is the
/// [`LogBackend`](crate::LogBackend)'s). Calls block.
pub trait Filesystem: Debug + Send + Sync + 'static {
    /// Creates a directory if need be and takes it for this process, until what is given is dropped
    /// or the process ends. `None` when another process has it.
    fn take(&self, dir: &Path) -> io::Result<Option<Box<dyn Hold>>>;

    /// The names in a directory, in any order.
    fn names(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens a file that is there.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>>;

    /// Opens an empty file; one that is there is emptied.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>>;

    /// Gives a file another name, in place of the file that has it now.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a name. Who has the file open may go on reading it.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable. Until then any change of them may be undone by a
    /// loss of power.
    fn sync_names(&self, dir: &Path) -> io::Result<()>;
}

/// A directory that is ours. Dropping it gives it back.
pub trait Hold: Debug + Send + Sync {}

/// An open file.
pub trait FileHandle: Debug + Send + Sync {
    /// How many bytes it has.
    fn size(&self) -> io::Result<u64>;

    /// Fills `out` from a place on; an error if there is less.
    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()>;

    /// Writes all of `bytes` from a place on.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Makes what was written durable.
    fn sync(&self) -> io::Result<()>;
}

/// All bytes of a file.
pub(crate) fn read_all(file: &dyn FileHandle) -> io::Result<Vec<u8>> {
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Whether something failed for want of what others use now and will give back, space or descriptors.
/// The disk has not lied then.
pub(crate) fn lacks_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Creates a directory for this user alone, and those above it, if need be. Their names are durable then: all that is
/// kept in them would go with them.
///
/// # Errors
/// The operating system's.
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
        // Somebody else was as quick.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => (),
        created => created?,
    }
    match File::open(parent) {
        // Some file systems cannot do this for a directory.
        Ok(names) => match names.sync_all() {
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
            synced => synced,
        },
        // Who may write there and not read can only wait for the file system to do it by itself.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

/// The operating system's files.
#[derive(Clone, Copy, Debug, Default)]
pub struct System;

impl Filesystem for System {
    fn take(&self, dir: &Path) -> io::Result<Option<Box<dyn Hold>>> {
        create_dirs(dir)?;
        let lock = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(LOCK))?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Box::new(lock))),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = fs::read_dir(dir)?.map(|item| Ok(item?.file_name().into_string().ok()));
        names.filter_map(Result::transpose).collect()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>> {
        Ok(Arc::new(File::open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_names(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

impl Hold for File {}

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
    fn a_directory_is_made_with_those_above_it_and_is_left_as_it_is_when_it_is_there() {
        let home = tempfile::tempdir().unwrap();
        let deep = home.path().join("a/b/c");
        create_dirs(&deep).unwrap();
        fs::write(deep.join("file"), b"kept").unwrap();
        create_dirs(&deep).unwrap();
        assert_eq!(fs::read(deep.join("file")).unwrap(), b"kept");
        let file = create_dirs(&deep.join("file")).unwrap_err();
        assert_eq!(file.kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn a_disk_that_fails_lacks_no_room() {
        let of = |errno: Errno| lacks_room(&errno.into());
        assert!([Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE].into_iter().all(of));
        assert!(![Errno::IO, Errno::ROFS, Errno::NOENT, Errno::ACCESS].into_iter().any(of));
    }
}
