//! Inspects the file system that a path is on: its kind and its spare space. The kind matters because some file systems
//! are shared with other machines, and some are lost when their container stops.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

/// The space that stays free on the file system of the data directory, for the store's log and snapshots.
const STORE_RESERVE_BYTES: u64 = 512 * 1024 * 1024;
/// The space that stays free on any other file system.
const MIN_RESERVE_BYTES: u64 = 1024 * 1024;

/// Linux magic numbers of file systems whose files may be open on other machines: NFS, SMB (three numbers), 9P, AFS,
/// Ceph and Coda.
const NETWORK_MAGICS: [u32; 8] =
    [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x0102_1997, 0x5346_414f, 0x00c3_6400, 0x7375_7245];
const FUSE_MAGIC: u32 = 0x6573_5546;
const OVERLAY_MAGIC: u32 = 0x794c_7630;

/// A kind of file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disk {
    /// A file system that is local to this machine.
    Local,
    /// A network file system, whose files may be open on other machines.
    Network,
    /// A FUSE file system, which may be remote (sshfs) or local.
    Fuse,
    /// An overlay file system, such as the root of a container.
    Overlay,
}

impl Disk {
    /// Returns the kind of file system that `path` is on, or would be on if it were created.
    pub fn under(path: &Path) -> Disk {
        let here = Path::new(".");
        let above = path.ancestors().map(|path| if path.as_os_str().is_empty() { here } else { path });
        let found = above.filter_map(|path| rustix::fs::statfs(path).ok()).next();
        // The integer type of `f_type` differs between platforms, but its lower 32 bits are the same.
        match found.map(|found| found.f_type as u32) {
            Some(FUSE_MAGIC) => Disk::Fuse,
            Some(OVERLAY_MAGIC) => Disk::Overlay,
            Some(other) if NETWORK_MAGICS.contains(&other) => Disk::Network,
            Some(_) | None => Disk::Local,
        }
    }
}

/// Returns how many more bytes may be written in `dir` without endangering the store in `data_dir`.
///
/// # Errors
/// Fails if `dir` does not exist or cannot be inspected.
pub fn spare_bytes(dir: &Path, data_dir: &Path) -> io::Result<u64> {
    let (space, device) = (rustix::fs::statvfs(dir)?, fs::metadata(dir)?.dev());
    let is_separate = fs::metadata(data_dir).is_ok_and(|data| data.dev() != device);
    let reserve = if is_separate { MIN_RESERVE_BYTES } else { STORE_RESERVE_BYTES };
    Ok(space.f_bavail.saturating_mul(space.f_frsize).saturating_sub(reserve))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_does_not_exist_yet_has_the_disk_type_of_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let known = Disk::under(dir.path());
        assert!(matches!(known, Disk::Local | Disk::Overlay), "tests write to a local disk: {known:?}");
        assert_eq!(Disk::under(&dir.path().join("not/there/yet.db")), known);
        assert_eq!(Disk::under(Path::new("yet.db")), Disk::under(Path::new(".")));
    }
}
