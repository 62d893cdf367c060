//! Reads user-specified files with a size limit, because they may be huge or endless.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use rustix::fs::{Mode, OFlags};

/// Reads a file of at most `limit` bytes.
///
/// # Errors
/// Fails if the file cannot be read or is longer than `limit` bytes.
pub fn read_file(path: impl AsRef<Path>, limit: usize) -> io::Result<Vec<u8>> {
    read(File::open(path)?, limit)
}

/// Reads a file of at most `limit` bytes whose path comes from a flow document. Unlike [`read_file`], this treats a
/// named pipe without a writer as empty, instead of blocking the thread.
pub fn read_without_waiting(path: &str, limit: usize) -> io::Result<Vec<u8>> {
    let file = rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
    rustix::fs::fcntl_setfl(&file, OFlags::empty())?;
    read(File::from(file), limit)
}

/// Reads a stream of at most `limit` bytes to its end.
///
/// # Errors
/// Same as [`read_file`].
pub fn read(from: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(limit as u64 + 1).read_to_end(&mut bytes)? <= limit {
        return Ok(bytes);
    }
    let size = if limit >> 20 > 0 { format!("{} MiB", limit >> 20) } else { format!("{} KiB", limit >> 10) };
    Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is longer than {size}")))
}
