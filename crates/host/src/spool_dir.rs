//! The spool's directory on a real disk.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Seek as _, SeekFrom},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustix::fs::{Access, FlockOperation, access, flock};
use tenure_pipeline::spool::{SegmentId, SpoolDisk, SpoolRange};
use tenure_store_embedded::create_dirs;
use tenure_system::disk::spare_bytes;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, oneshot},
};

/// Maximum number of threads that read at a time.
const MAX_CONCURRENT_READS: usize = 8;
const LOCK_FILE: &str = "spool.lock";

/// A directory of spool segments. It is created and locked on first use, and stays locked until this value is dropped.
pub struct SpoolDir {
    files: Arc<SpoolFiles>,
    runtime: Handle,
    /// Has one permit, so that a write whose caller has timed out cannot overtake a later one.
    writes: Arc<Semaphore>,
}

struct SpoolFiles {
    dir: PathBuf,
    data_dir: PathBuf,
    lock: Mutex<Option<File>>,
    reads: Mutex<ReadQueue>,
}

/// The reads that no thread has started. A thread takes the next one by itself. If a read had to be polled to start, a
/// node that is short of CPU would finish only [`MAX_CONCURRENT_READS`] of them in each round through all its flows.
#[derive(Default)]
struct ReadQueue {
    waiting: VecDeque<QueuedRead>,
    threads: usize,
}

struct QueuedRead {
    ranges: Vec<SpoolRange>,
    reply: oneshot::Sender<io::Result<Vec<Vec<u8>>>>,
}

impl SpoolDir {
    /// Uses `dir` for the node whose data directory is `data_dir`. All I/O runs on the blocking threads of `runtime`.
    pub fn new(dir: PathBuf, data_dir: PathBuf, runtime: Handle) -> SpoolDir {
        SpoolDir {
            files: Arc::new(SpoolFiles { dir, data_dir, lock: Mutex::default(), reads: Mutex::default() }),
            runtime,
            writes: Arc::new(Semaphore::new(1)),
        }
    }

    /// Unlocks the directory once the current write has finished. All later operations fail.
    pub async fn close(&self) {
        let _last = self.writes.acquire().await;
        self.writes.close();
        *self.files.lock.lock() = None;
    }

    fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&SpoolFiles) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let (files, runtime, writes) = (Arc::clone(&self.files), self.runtime.clone(), Arc::clone(&self.writes));
        Box::pin(async move {
            let permit = writes.acquire_owned().await.map_err(|_| stopped())?;
            let done = runtime.spawn_blocking(move || {
                let _permit = permit;
                work(&files).map_err(|error| explain(action, &files.dir, &error))
            });
            done.await?
        })
    }
}

impl SpoolDisk for SpoolDir {
    fn list(&self) -> BoxFuture<'static, io::Result<Vec<(SegmentId, u64)>>> {
        self.run("open", SpoolFiles::list)
    }

    fn read(&self, ranges: Vec<SpoolRange>) -> BoxFuture<'static, io::Result<Vec<Vec<u8>>>> {
        let ((reply, result), mut reads) = (oneshot::channel(), self.files.reads.lock());
        if !self.writes.is_closed() {
            reads.waiting.push_back(QueuedRead { ranges, reply });
            if reads.threads < MAX_CONCURRENT_READS {
                reads.threads += 1;
                let files = Arc::clone(&self.files);
                self.runtime.spawn_blocking(move || files.serve_reads());
            }
        }
        Box::pin(async { result.await.map_err(|_| stopped())? })
    }

    fn append(&self, segment: SegmentId, at: u32, bytes: Vec<u8>) -> BoxFuture<'static, io::Result<()>> {
        self.run("write to", move |files| files.append(segment, at.into(), &bytes))
    }

    fn remove(&self, segment: SegmentId) -> BoxFuture<'static, io::Result<()>> {
        self.run("remove a file from", move |files| files.remove(segment))
    }

    fn available(&self) -> BoxFuture<'static, io::Result<u64>> {
        self.run("write to", SpoolFiles::available)
    }
}

impl SpoolFiles {
    /// Creates and locks the directory, unless this process has the lock. Also restores a directory that was deleted.
    fn take(&self) -> io::Result<()> {
        let (mut lock, path) = (self.lock.lock(), self.dir.join(LOCK_FILE));
        if let (Some(held), Ok(named)) = (&*lock, fs::metadata(&path))
            && held.metadata()?.ino() == named.ino()
        {
            return Ok(());
        }
        create_dirs(&self.dir)?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => io::Error::new(ErrorKind::ResourceBusy, "another tenure process is using it"),
            _ => error.into(),
        })?;
        *lock = Some(file);
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<(SegmentId, u64)>> {
        self.take()?;
        let mut segments = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if let Some(segment) = entry.file_name().to_str().and_then(segment_of)
                && entry.file_type()?.is_file()
            {
                segments.push((segment, entry.metadata()?.len()));
            }
        }
        Ok(segments)
    }

    fn serve_reads(&self) {
        while let Some(QueuedRead { ranges, reply }) = self.next_read() {
            if !reply.is_closed() {
                drop(reply.send(self.read(&ranges).map_err(|error| explain("read from", &self.dir, &error))));
            }
        }
    }

    /// Returns `None` if the calling thread must end.
    fn next_read(&self) -> Option<QueuedRead> {
        let mut reads = self.reads.lock();
        reads.threads -= usize::from(reads.waiting.is_empty());
        reads.waiting.pop_front()
    }

    fn read(&self, ranges: &[SpoolRange]) -> io::Result<Vec<Vec<u8>>> {
        let mut records = Vec::with_capacity(ranges.len());
        for ranges in ranges.chunk_by(|a, b| a.segment == b.segment) {
            let file = match File::open(self.dir.join(file_name(ranges[0].segment))) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                opened => Some(opened?),
            };
            for range in ranges {
                let bytes = records.push_mut(Vec::with_capacity(range.length as usize));
                if let Some(mut file) = file.as_ref() {
                    file.seek(SeekFrom::Start(range.at.into()))?;
                    file.take(range.length.into()).read_to_end(bytes)?;
                }
            }
        }
        Ok(records)
    }

    fn append(&self, segment: SegmentId, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.take()?;
        let name = file_name(segment);
        let file = OpenOptions::new().write(true).create_new(at == 0).mode(0o600).open(self.dir.join(&name))?;
        let length = file.metadata()?.len();
        if length != at {
            return Err(io::Error::new(ErrorKind::InvalidData, format!("{name} has {length} bytes instead of {at}")));
        }
        file.write_all_at(bytes, at)?;
        file.sync_data()?;
        if at == 0 { self.sync_names() } else { Ok(()) }
    }

    fn remove(&self, segment: SegmentId) -> io::Result<()> {
        self.take()?;
        match fs::remove_file(self.dir.join(file_name(segment))) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.sync_names(),
        }
    }

    fn available(&self) -> io::Result<u64> {
        self.take()?;
        access(&self.dir, Access::WRITE_OK | Access::EXEC_OK)?;
        spare_bytes(&self.dir, &self.data_dir)
    }

    fn sync_names(&self) -> io::Result<()> {
        match File::open(&self.dir)?.sync_all() {
            // Some file systems cannot sync a directory.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
            synced => synced,
        }
    }
}

fn stopped() -> io::Error {
    io::Error::other("the node has stopped")
}

fn file_name(segment: SegmentId) -> String {
    format!("{:016x}.spool", segment.0)
}

fn segment_of(name: &str) -> Option<SegmentId> {
    let segment = SegmentId(u64::from_str_radix(name.split_once('.')?.0, 16).ok()?);
    (file_name(segment) == name).then_some(segment)
}

/// Adds the path and the remedy to an error, and keeps its kind.
fn explain(action: &str, dir: &Path, error: &io::Error) -> io::Error {
    let remedy = match error.kind() {
        ErrorKind::ResourceBusy => "stop that process",
        ErrorKind::PermissionDenied => "give this node's user access to the directory and its files",
        ErrorKind::ReadOnlyFilesystem => "mount a writable volume there",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some disk space",
        _ => "check the path and its disk",
    };
    let dir = dir.display();
    let text = format!("cannot {action} the spool {dir}: {error}; {remedy}, or choose another directory with --spool");
    io::Error::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spool(data: &Path) -> SpoolDir {
        SpoolDir::new(data.join("spool"), data.to_owned(), Handle::current())
    }

    #[tokio::test]
    async fn spool_segment_files_are_private_and_append_only() {
        let (data, segment) = (tempfile::tempdir().unwrap(), SegmentId(0xab));
        let (disk, dir) = (spool(data.path()), data.path().join("spool"));
        disk.append(segment, 0, b"abc".into()).await.unwrap();
        disk.append(segment, 3, b"de".into()).await.unwrap();
        for at in [0, 4, 6] {
            disk.append(segment, at, b"x".into()).await.unwrap_err();
        }
        let mode = |name| fs::metadata(dir.join(name)).unwrap().mode() & 0o777;
        assert_eq!([".", "00000000000000ab.spool"].map(mode), [0o700, 0o600]);

        fs::write(dir.join("ac.spool"), "x").unwrap();
        fs::write(dir.join("00000000000000ad.spool.bak"), "x").unwrap();
        fs::create_dir(dir.join("00000000000000ae.spool")).unwrap();
        assert_eq!(disk.list().await.unwrap(), [(segment, 5)]);
        let read = || disk.read(vec![SpoolRange { segment, at: 2, length: 9 }]);
        assert_eq!(read().await.unwrap(), [b"cde"]);
        for _ in 0..2 {
            disk.remove(segment).await.unwrap();
        }
        assert_eq!(read().await.unwrap(), [b""]);
    }

    #[tokio::test]
    async fn reads_finish_while_their_flows_wait_for_their_turn() {
        let (data, segment) = (tempfile::tempdir().unwrap(), SegmentId(1));
        let disk = spool(data.path());
        disk.append(segment, 0, Vec::from_iter(0..100)).await.unwrap();
        let mut reads = Vec::from_iter((0..100).map(|at| disk.read(vec![SpoolRange { segment, at, length: 1 }])));
        // Each read is polled once, and only the last one is polled again.
        let first = Vec::from_iter(reads[..99].iter_mut().map(futures_util::FutureExt::now_or_never));
        let last = tokio::time::timeout(std::time::Duration::from_secs(30), reads.pop().unwrap()).await;
        assert_eq!(last.unwrap().unwrap(), [[99]]);
        for (at, (first, read)) in first.into_iter().zip(reads).enumerate() {
            let bytes = if let Some(bytes) = first { bytes } else { read.await };
            assert_eq!(bytes.unwrap(), [[at as u8]]);
        }
    }

    #[tokio::test]
    async fn only_one_node_uses_a_directory_at_a_time() {
        let data = tempfile::tempdir().unwrap();
        let (first, second) = (spool(data.path()), spool(data.path()));
        first.list().await.unwrap();
        assert_eq!(second.list().await.unwrap_err().kind(), ErrorKind::ResourceBusy);
        first.close().await;
        first.available().await.unwrap_err();
        first.read(Vec::new()).await.unwrap_err();
        second.list().await.unwrap();
    }

    #[tokio::test]
    async fn an_unusable_directory_is_reported_until_it_is_fixed() {
        let data = tempfile::tempdir().unwrap();
        let (disk, dir) = (spool(data.path()), data.path().join("spool"));
        disk.available().await.unwrap();
        fs::remove_dir_all(&dir).unwrap();
        fs::write(&dir, "").unwrap();
        let error = disk.available().await.unwrap_err().to_string();
        assert!(error.contains(dir.to_str().unwrap()) && error.contains("--spool"), "{error}");
        fs::remove_file(&dir).unwrap();
        disk.append(SegmentId(1), 0, vec![1]).await.unwrap();
    }
}
