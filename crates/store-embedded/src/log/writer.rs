//! The only writer of the log. It batches all queued writes into one transaction.

use std::{io, mem, sync::Arc, thread, time::Duration};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tenure_store::Revision;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::disk::{COMMITTED, Disk, LogOp, PURGED, VOTE};
use crate::{data_dir::DataDir, fatal::FatalHook, raft::Types};

const QUEUE_CAPACITY: usize = 4096;
const MAX_BATCH_OPS: usize = 1024;
const MAX_BATCH_BYTES: usize = 8 * 1024 * 1024;

/// Selects where disk I/O runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum WriterMode {
    /// Disk I/O runs on threads. The log has a dedicated thread, which writes one transaction per batch.
    #[default]
    Thread,
    /// The log is written by an async task. This mode is for simulators only, where threads would break determinism. To
    /// simulate disk latency, the task sleeps before each batch for the time set by
    /// [`LogBackend::with_delay`](super::disk::LogBackend::with_delay). Other I/O runs inline in the caller. A real
    /// server in this mode would block during disk I/O.
    Task,
}

impl WriterMode {
    /// Runs blocking file I/O: on the blocking thread pool in `Thread` mode, and inline in `Task` mode.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            WriterMode::Thread => tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?,
            WriterMode::Task => work(),
        }
    }
}

/// A queued write. Writes reach the disk in the order in which they were submitted.
pub(super) enum Write {
    Append { records: Vec<(u64, Vec<u8>)>, done: IOFlushed<Types> },
    Vote { record: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
    Truncate { from: u64 },
    Purge { through: u64, record: Vec<u8> },
    Committed { record: Vec<u8> },
    Rewrite { request: Revision, done: oneshot::Sender<io::Result<()>> },
    Stop { done: oneshot::Sender<()> },
}

/// A handle to the writer's queue.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    queue: mpsc::Sender<Write>,
    /// When the batch that is being written was started.
    batch_start: Arc<Mutex<Option<Instant>>>,
}

/// Returns the error for a writer that has exited, after a disk failure or a shutdown.
pub(super) fn exited_error() -> io::Error {
    io::Error::other("the Raft log writer has exited")
}

impl Writer {
    pub(super) fn start(disk: Disk, dir: DataDir, mode: WriterMode, fatal: FatalHook) -> Writer {
        let mut task = WriterTask { disk: Some(disk), dir: Some(dir), committed: None, fatal };
        let (submit, mut queue) = mpsc::channel(QUEUE_CAPACITY);
        let batch_start = Arc::new(Mutex::new(None));
        let writer = Writer { queue: submit, batch_start: Arc::clone(&batch_start) };
        match mode {
            WriterMode::Thread => drop(
                thread::Builder::new()
                    .name("tenure-log".to_owned())
                    .spawn(move || {
                        while let Some(first) = queue.blocking_recv() {
                            *batch_start.lock() = Some(Instant::now());
                            task.write(drain(first, &mut queue));
                            *batch_start.lock() = None;
                        }
                        task.write(Vec::new());
                    })
                    .expect("spawning the Raft log writer thread should succeed"),
            ),
            WriterMode::Task => {
                let delay = task.disk.as_ref().and_then(Disk::delay);
                tokio::spawn(async move {
                    while let Some(first) = queue.recv().await {
                        *batch_start.lock() = Some(Instant::now());
                        if let Some(delay) = &delay {
                            tokio::time::sleep(delay()).await;
                        }
                        task.write(drain(first, &mut queue));
                        *batch_start.lock() = None;
                    }
                    task.write(Vec::new());
                });
            }
        }
        writer
    }

    /// Returns how long the current batch has been waiting for the disk.
    pub(super) fn disk_wait(&self) -> Duration {
        self.batch_start.lock().map_or(Duration::ZERO, |start| start.elapsed())
    }

    /// Queues a write, waiting if the queue is full.
    pub(super) async fn submit(&self, write: Write) -> io::Result<()> {
        self.queue.send(write).await.map_err(|_| exited_error())
    }
}

fn drain(first: Write, queue: &mut mpsc::Receiver<Write>) -> Vec<Write> {
    let mut bytes = first.size();
    let mut batch = vec![first];
    while batch.len() < MAX_BATCH_OPS && bytes < MAX_BATCH_BYTES {
        let Ok(next) = queue.try_recv() else { break };
        bytes += next.size();
        batch.push(next);
    }
    batch
}

/// The writer's state. It owns the log file until a write fails or it receives `Stop`.
#[derive(Debug)]
struct WriterTask {
    disk: Option<Disk>,
    dir: Option<DataDir>,
    /// The latest Raft commit index in encoded form, or `None` if it is already on disk.
    committed: Option<Vec<u8>>,
    fatal: FatalHook,
}

impl WriterTask {
    fn write(&mut self, batch: Vec<Write>) {
        for write in &batch {
            if let Write::Committed { record } = write {
                self.committed = Some(record.clone());
            }
        }
        let stops = batch.is_empty() || batch.iter().any(|write| matches!(write, Write::Stop { .. }));
        let must_write = stops || batch.iter().any(|write| !matches!(write, Write::Committed { .. }));
        let result = if must_write { self.commit(&batch) } else { Ok(()) };
        if stops {
            // Close the log file before confirming the stop, because the caller may reopen the file immediately.
            self.disk = None;
            self.dir = None;
        }
        batch.into_iter().for_each(|write| write.finish(&result, self));
    }

    fn rewrite(&mut self, request: Revision) -> io::Result<()> {
        let (disk, dir) = self.disk.as_mut().zip(self.dir.as_ref()).ok_or_else(exited_error)?;
        disk.rewrite(request).map_err(io::Error::other)?;
        // After a power loss, the old file could otherwise return without the writes that follow.
        dir.sync_dir().map_err(io::Error::other).inspect_err(|error| {
            self.disk = None;
            self.fatal.trigger(error.to_string());
        })
    }

    fn commit(&mut self, batch: &[Write]) -> Result<(), String> {
        let Some(disk) = &self.disk else { return Err("the Raft log is closed".to_owned()) };
        let committed = mem::take(&mut self.committed);
        let mark = committed.iter().map(|record| LogOp::Meta(COMMITTED, record));
        let result = disk.write(batch.iter().flat_map(Write::changes).chain(mark));
        if let Err(why) = &result {
            let what = format!("{} could not be written durably: {why}", disk.path().display());
            self.disk = None;
            self.fatal.trigger(what);
        }
        result
    }
}

impl Write {
    fn size(&self) -> usize {
        match self {
            Write::Append { records, .. } => records.iter().map(|(_, record)| record.len()).sum(),
            Write::Vote { record, .. } | Write::Purge { record, .. } | Write::Committed { record } => record.len(),
            Write::Truncate { .. } | Write::Rewrite { .. } | Write::Stop { .. } => 0,
        }
    }

    fn changes(&self) -> Vec<LogOp<'_>> {
        match self {
            Write::Append { records, .. } => records.iter().map(|(index, record)| LogOp::Put(*index, record)).collect(),
            Write::Vote { record, .. } => vec![LogOp::Meta(VOTE, record)],
            Write::Truncate { from } => vec![LogOp::Remove(*from..=u64::MAX)],
            Write::Purge { through, record } => vec![LogOp::Meta(PURGED, record), LogOp::Remove(0..=*through)],
            Write::Committed { .. } | Write::Rewrite { .. } | Write::Stop { .. } => Vec::new(),
        }
    }

    /// Sends the result to the waiting caller. Send errors are ignored, because the caller may have given up.
    fn finish(self, result: &Result<(), String>, task: &mut WriterTask) {
        let result = result.clone().map_err(io::Error::other);
        match self {
            Write::Append { done, .. } => done.io_completed(result),
            Write::Vote { done, .. } => drop(done.send(result)),
            Write::Rewrite { request, done } => drop(done.send(result.and_then(|()| task.rewrite(request)))),
            Write::Stop { done } => drop(done.send(())),
            Write::Truncate { .. } | Write::Purge { .. } | Write::Committed { .. } => {}
        }
    }
}
