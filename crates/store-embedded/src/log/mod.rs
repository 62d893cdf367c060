//! The Raft log and vote. Both are written to disk before this member acknowledges them.
//!
//! [`disk`] implements the file, and [`writer`] the single thread that writes it. This module implements openraft's
//! storage traits. Every entry that has not been purged is also kept in memory, so reads never touch the disk.

pub(crate) mod disk;
mod writer;

use std::{
    collections::VecDeque,
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
    time::Duration,
};

use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use tenure_store::Revision;
use tokio::sync::oneshot;

pub use self::writer::WriterMode;
use self::{
    disk::{Disk, Loaded},
    writer::{Write, Writer},
};
use crate::{
    data_dir::DataDir,
    fatal::FatalHook,
    raft::{Entry, LogId, Types, Vote, format},
};

/// Maximum bytes of entries in one replication request. A single larger entry is sent on its own.
const MAX_REPLICATION_BYTES: usize = 8 * 1024 * 1024;

/// The Raft log and this member's Raft vote. Cloning is cheap, and all clones share the same log.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    memory: Arc<Mutex<Memory>>,
    writer: Writer,
}

/// The in-memory copy of everything that is on disk or queued for writing.
#[derive(Debug, Default)]
struct Memory {
    /// Consecutive log entries, each with its encoded size. The first entry comes directly after `purged`.
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
    /// Total bytes ever appended. Used to decide when to compact the log.
    appended: u64,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
}

impl Log {
    /// Starts the writer on an opened log file. From then on only the writer accesses the file, and the directory stays
    /// locked until the writer exits.
    pub(crate) fn start(disk: Disk, loaded: Loaded, dir: DataDir, mode: WriterMode, fatal: FatalHook) -> Log {
        let bytes = loaded.entries.iter().map(|(_, size)| size).sum();
        let memory = Memory {
            entries: loaded.entries.into(),
            bytes,
            appended: bytes as u64,
            purged: loaded.purged,
            vote: loaded.vote,
            committed: loaded.committed,
        };
        Log { memory: Arc::new(Mutex::new(memory)), writer: Writer::start(disk, dir, mode, fatal) }
    }

    /// Returns the total bytes of entries ever appended, and the bytes currently kept in memory and on disk.
    pub(crate) fn volume(&self) -> (u64, usize) {
        let memory = self.memory();
        (memory.appended, memory.bytes)
    }

    /// Returns how long the write that is in progress has been waiting for the disk.
    pub(crate) fn disk_wait(&self) -> Duration {
        self.writer.disk_wait()
    }

    /// Rewrites the file without any trace of purged entries, and records that this has completed `request`.
    pub(crate) async fn rewrite(&self, request: Revision) -> io::Result<()> {
        let (done, rewritten) = oneshot::channel();
        self.writer.submit(Write::Rewrite { request, done }).await?;
        rewritten.await.map_err(|_| writer::exited_error())?
    }

    /// Stops the writer once everything in its queue is durable.
    pub(crate) async fn stop(&self) {
        let (done, stopped) = oneshot::channel();
        if self.writer.submit(Write::Stop { done }).await.is_ok() {
            // An error here means that the writer has already exited.
            let _gone = stopped.await;
        }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }
}

impl Memory {
    fn next(&self) -> u64 {
        self.first() + self.entries.len() as u64
    }

    fn first(&self) -> u64 {
        self.purged.as_ref().map_or(0, |id| id.index + 1)
    }

    fn last(&self) -> Option<LogId> {
        self.entries.back().map(|(entry, _)| entry.log_id).or(self.purged)
    }

    fn slice(&self, from: u64, to: u64) -> impl Iterator<Item = &(Entry, usize)> {
        let from = from.max(self.first());
        let to = to.clamp(from, self.next().max(from));
        let first = self.first();
        self.entries.range((from - first) as usize..(to - first) as usize)
    }

    fn push(&mut self, entry: Entry, size: usize) {
        self.bytes += size;
        self.appended += size as u64;
        self.entries.push_back((entry, size));
    }

    fn drop_from(&mut self, index: u64) {
        while self.next() > index {
            let Some((_, size)) = self.entries.pop_back() else { return };
            self.bytes -= size;
        }
    }

    fn drop_through(&mut self, id: LogId) {
        while self.entries.front().is_some_and(|(entry, _)| entry.log_id.index <= id.index) {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, size)| size);
        }
        self.purged = Some(id);
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let from = match range.start_bound() {
            Bound::Included(at) => *at,
            Bound::Excluded(at) => at + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(at) => at + 1,
            Bound::Excluded(at) => *at,
            Bound::Unbounded => u64::MAX,
        };
        Ok(self.memory().slice(from, to).map(|(entry, _)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.memory().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let mut bytes = 0;
        let memory = self.memory();
        let fits = |(at, (_, size)): &(usize, &(Entry, usize))| {
            bytes += size;
            *at == 0 || bytes <= MAX_REPLICATION_BYTES
        };
        Ok(memory.slice(start, end).enumerate().take_while(fits).map(|(_, (entry, _))| entry.clone()).collect())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let memory = self.memory();
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last() })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (done, saved) = oneshot::channel();
        let record = disk::seal_meta(disk::VOTE, &format::Vote::from(*vote));
        self.writer.submit(Write::Vote { record, done }).await?;
        saved.await.map_err(|_| writer::exited_error())??;
        self.memory().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.memory().committed = committed;
        // The saved commit index is only a hint that speeds up a restart. It is not written until the next durable
        // write, so that an idle store does not write to disk.
        let record = disk::seal_meta(disk::COMMITTED, &committed.map(format::LogId::from));
        self.writer.submit(Write::Committed { record }).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.memory().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let records: Vec<(u64, Vec<u8>)> =
            entries.iter().map(|entry| (entry.log_id.index, disk::seal_entry(entry))).collect();
        {
            let mut memory = self.memory();
            for (entry, (_, record)) in entries.into_iter().zip(&records) {
                debug_assert_eq!(entry.log_id.index, memory.next(), "log entries are appended without gaps");
                memory.push(entry, record.len());
            }
        }
        self.writer.submit(Write::Append { records, done: callback }).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |id| id.index + 1);
        self.memory().drop_from(from);
        // There is no need to wait until the truncation is durable. The queue is ordered, so no later write can reach
        // the disk first.
        self.writer.submit(Write::Truncate { from }).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.memory().drop_through(upto);
        let record = disk::seal_meta(disk::PURGED, &format::LogId::from(upto));
        self.writer.submit(Write::Purge { through: upto.index, record }).await
    }
}
