//! Temporary files for the bodies of uploads whose length must be known before they are sent.
//!
//! The files have no names, so the kernel frees their space even if the process is killed.

use std::{
    fs::{DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt as _, FileExt as _},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, stream};
use tenure_document::flow::{Reason, reason::Code};
use tenure_system::disk::spare_bytes;
use tokio::{runtime::Handle, time::timeout};

use crate::blocking::BlockingPool;

/// Maximum size of one body. This is the most that S3 accepts in one PUT request.
const MAX_BODY_BYTES: u64 = 5 * 1024 * 1024 * 1024;
/// A file is synced after this many bytes, because gigabytes of unwritten pages would delay the syncs of the store.
const MAX_UNSYNCED_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum size of one read, which bounds the memory of an upload.
const MAX_READ_BYTES: u64 = 256 * 1024;
/// Maximum number of threads that read or close files at a time.
const MAX_CONCURRENT_READS: usize = 8;
/// A disk that does not respond within this time counts as failed. The time includes the wait for other uploads.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// Where `http` sinks with `chunked: false` keep bodies of unknown length, and how much space those may take.
#[derive(Clone, Debug)]
pub struct BodyFileSettings {
    /// The spool's directory. It is created if necessary.
    pub spool: PathBuf,
    /// The spool's maximum size in bytes. That much space stays free, so that no upload makes a backlog drop records.
    pub spool_limit: u64,
    /// The node's data directory, whose store needs free space too.
    pub data_dir: PathBuf,
    /// Maximum size of one body in bytes.
    pub max_body_bytes: u64,
}

impl BodyFileSettings {
    /// Returns the settings with the usual maximum size of a body.
    pub fn new(spool: PathBuf, spool_limit: u64, data_dir: PathBuf) -> BodyFileSettings {
        BodyFileSettings { spool, spool_limit, data_dir, max_body_bytes: MAX_BODY_BYTES }
    }
}

/// Creates the body files of one node.
pub(crate) struct BodyFiles {
    settings: BodyFileSettings,
    /// Has one thread, so that two uploads cannot both count on the same free space.
    writes: BlockingPool,
    reads: BlockingPool,
    runtime: Handle,
}

/// One body. Dropping it frees its disk space.
pub(super) struct BodyFile {
    file: Arc<OpenFile>,
    length: u64,
}

/// A file that is closed on a blocking thread, because freeing gigabytes can take seconds.
struct OpenFile {
    /// Is `None` only during the drop.
    file: Option<File>,
    files: Arc<BodyFiles>,
}

impl BodyFiles {
    pub(crate) fn new(settings: BodyFileSettings, runtime: Handle) -> BodyFiles {
        BodyFiles { settings, writes: BlockingPool::new(1), reads: BlockingPool::new(MAX_CONCURRENT_READS), runtime }
    }

    /// Creates an empty file.
    pub(super) async fn create(self: &Arc<Self>) -> Result<BodyFile, Reason> {
        let dir = self.settings.spool.clone();
        let create = move || {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            tempfile::tempfile_in(&dir)
        };
        let file = Some(self.run(&self.writes, create).await?);
        Ok(BodyFile { file: Arc::new(OpenFile { file, files: Arc::clone(self) }), length: 0 })
    }

    /// Fails unless the store and the spool keep their room after another `bytes` are written. Blocks.
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        let BodyFileSettings { spool, spool_limit, data_dir, .. } = &self.settings;
        if spare_bytes(spool, data_dir)?.saturating_sub(*spool_limit) < bytes {
            let why = "the remaining disk space is reserved for the store and for backlogs";
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        Ok(())
    }

    async fn run<T: Send + 'static>(
        &self,
        threads: &BlockingPool,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Reason> {
        let late = |_| Err(io::Error::other(format!("the disk did not respond within {DISK_TIMEOUT:?}")));
        timeout(DISK_TIMEOUT, threads.clone().run(work)).await.unwrap_or_else(late).map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some disk space, lower --spool-limit",
                _ => "check the directory's permissions and its disk",
            };
            let detail = format!(
                "cannot keep the source's response in {} to find its length: {error}; {remedy}, or choose another \
                 directory with --spool",
                self.settings.spool.display()
            );
            Reason::new(Code::SinkRefuses, detail)
        })
    }
}

impl BodyFile {
    /// Returns the number of bytes in the file.
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Adds a chunk to the end. Fails if the body would become too large, or the disk too full.
    pub(super) async fn append(&mut self, chunk: Bytes) -> Result<(), Reason> {
        let (open, files) = (Arc::clone(&self.file), &self.file.files);
        let (start, end, limit) = (self.length, self.length + chunk.len() as u64, files.settings.max_body_bytes);
        if end > limit {
            let detail = format!(
                "the source's response has no Content-Length, and exceeds the limit of {limit} bytes for `chunked: \
                 false`; make the source send a Content-Length, or remove `chunked` if the receiver accepts chunked \
                 requests"
            );
            return Err(Reason::new(Code::SinkRefuses, detail));
        }
        let write = move || {
            open.files.check_space(end - start)?;
            open.file().write_all_at(&chunk, start)?;
            if start / MAX_UNSYNCED_BYTES < end / MAX_UNSYNCED_BYTES { open.file().sync_data() } else { Ok(()) }
        };
        files.run(&files.writes, write).await?;
        self.length = end;
        Ok(())
    }

    /// Returns the contents. Each chunk is read only when the stream is polled for it.
    pub(super) fn into_chunks(self) -> impl Stream<Item = Result<Bytes, Reason>> + Send {
        stream::try_unfold((self, 0), |(body, start)| async move {
            let length = (body.length - start).min(MAX_READ_BYTES);
            if length == 0 {
                return Ok(None);
            }
            let (open, files) = (Arc::clone(&body.file), &body.file.files);
            let read = move || {
                let mut chunk = vec![0; length as usize];
                open.file().read_exact_at(&mut chunk, start).map(|()| Bytes::from(chunk))
            };
            let chunk = files.run(&files.reads, read).await?;
            Ok(Some((chunk, (body, start + length))))
        })
    }
}

impl OpenFile {
    fn file(&self) -> &File {
        self.file.as_ref().expect("the file is open until it is dropped")
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let file = self.file.take();
        self.files.runtime.spawn(self.files.reads.clone().run(move || drop(file)));
    }
}
