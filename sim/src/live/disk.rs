//! The directory of a machine's spool. Requests run in order, even if their caller has stopped waiting.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_document::moment::Rng;
use tenure_pipeline::spool::{SegmentId, SpoolDisk, SpoolRange};
use tokio::sync::oneshot;

use super::records::{self, RecordId};
use crate::{
    executor::{OUTSIDE, lock},
    sinks::Line,
};

const MAX_SYNC_TIME: Duration = Duration::from_millis(40);
const MAX_READ_TIME: Duration = Duration::from_millis(2);
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(200);
const FREE_BYTES: u64 = 1 << 40;

/// A temporary fault of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpoolFault {
    /// Appends fail, after they have written some of their bytes.
    Full,
    /// All other requests fail as well.
    Failing,
    /// No request completes.
    Hung,
}

/// Clones share the same state.
#[derive(Clone)]
pub(super) struct Disk {
    state: Arc<Mutex<State>>,
    queue: Arc<tokio::sync::Mutex<()>>,
}

struct State {
    rng: Rng,
    segments: BTreeMap<SegmentId, Segment>,
    fault: Option<SpoolFault>,
    was_faulty: bool,
    is_ephemeral: bool,
    /// Whether the spool may lack the latest note of which records are stored.
    is_outdated: bool,
}

#[derive(Default)]
struct Segment {
    bytes: Vec<u8>,
    /// The length of the segment after each successful append.
    synced: Vec<usize>,
}

impl Disk {
    pub(super) fn new(rng: Rng) -> Disk {
        let state = State {
            rng,
            segments: BTreeMap::new(),
            fault: None,
            was_faulty: false,
            is_ephemeral: false,
            is_outdated: false,
        };
        Disk { state: Arc::new(Mutex::new(state)), queue: Arc::default() }
    }

    /// Returns one process's access to the disk.
    pub(super) fn mount(self, line: &Line) -> Arc<dyn SpoolDisk> {
        Arc::new(Mount { disk: self, line: line.clone() })
    }

    pub(super) fn set_fault(&self, fault: Option<SpoolFault>) {
        let mut state = lock(&self.state);
        (state.fault, state.was_faulty) = (fault, true);
    }

    /// True if the disk has had a fault since the previous call.
    pub(super) fn take_was_faulty(&self) -> bool {
        let mut state = lock(&self.state);
        std::mem::take(&mut state.was_faulty) || state.fault.is_some()
    }

    pub(super) fn make_ephemeral(&self) {
        lock(&self.state).is_ephemeral = true;
    }

    pub(super) fn is_ephemeral(&self) -> bool {
        lock(&self.state).is_ephemeral
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.state).segments.is_empty()
    }

    /// Returns the records that successful appends have written.
    pub(super) fn records(&self) -> BTreeSet<RecordId> {
        let state = lock(&self.state);
        let synced = state.segments.values().filter_map(|segment| Some(&segment.bytes[..*segment.synced.last()?]));
        synced.flat_map(records::find).collect()
    }

    pub(super) fn mark_outdated(&self) {
        let mut state = lock(&self.state);
        state.is_outdated = !state.segments.is_empty();
    }

    /// Returns the records that a new process may find in the spool without knowing that they are stored.
    pub(super) fn outdated_records(&self) -> Vec<RecordId> {
        let state = lock(&self.state);
        state.segments.values().filter(|_| state.is_outdated).flat_map(|it| records::find(&it.bytes)).collect()
    }

    /// Changes a random byte of a random append, and returns the records of that append.
    pub(super) fn damage(&self) -> Vec<RecordId> {
        self.mark_outdated();
        let State { rng, segments, .. } = &mut *lock(&self.state);
        let mut below = |count: usize| rng.below(count.max(1) as u64) as usize;
        let index = below(segments.len());
        let Some(Segment { bytes, synced }) = segments.values_mut().nth(index).filter(|it| !it.synced.is_empty())
        else {
            return Vec::new();
        };
        let index = below(synced.len());
        let append = &mut bytes[synced[..index].last().copied().unwrap_or(0)..synced[index]];
        let records = records::find(append).collect();
        append[below(append.len())] ^= 0x55;
        records
    }
}

impl State {
    fn check(&self) -> io::Result<()> {
        if self.fault == Some(SpoolFault::Failing) { Err(io::Error::other("input/output error")) } else { Ok(()) }
    }

    fn append(&mut self, id: SegmentId, at: usize, mut bytes: Vec<u8>, is_interrupted: bool) -> io::Result<()> {
        if self.segments.get(&id).map_or(0, |segment| segment.bytes.len()) != at {
            return Err(io::Error::other("the segment has another length"));
        }
        let segment = self.segments.entry(id).or_default();
        if !is_interrupted && self.fault.is_none() {
            segment.bytes.extend(bytes);
            segment.synced.push(segment.bytes.len());
            return Ok(());
        }
        // Without a sync, the end of the bytes can reach the disk before their start.
        let cut = self.rng.below(bytes.len() as u64 + 1) as usize;
        match self.rng.below(3) {
            0 => bytes.truncate(cut),
            1 => bytes[..cut].fill(0),
            _ => (),
        }
        segment.bytes.extend(bytes);
        self.check().and(Err(io::ErrorKind::StorageFull.into()))
    }
}

#[derive(Clone)]
struct Mount {
    disk: Disk,
    line: Line,
}

impl Mount {
    fn request<T: Send + 'static>(
        &self,
        max_time: Duration,
        work: impl FnOnce(&mut State) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let (Mount { disk, line }, (respond, response)) = (self.clone(), oneshot::channel());
        let time = lock(&disk.state).rng.jitter(max_time);
        let request = async move {
            let _turn = disk.queue.lock().await;
            line.executor.sleep(time).await;
            while lock(&disk.state).fault == Some(SpoolFault::Hung) {
                line.executor.sleep(HANG_POLL_INTERVAL).await;
            }
            drop(respond.send(work(&mut lock(&disk.state))));
        };
        self.line.executor.spawn(OUTSIDE, Box::pin(request));
        Box::pin(async { response.await.map_err(io::Error::other)? })
    }
}

impl SpoolDisk for Mount {
    fn list(&self) -> BoxFuture<'static, io::Result<Vec<(SegmentId, u64)>>> {
        self.request(MAX_READ_TIME, |disk| {
            disk.check()?;
            Ok(disk.segments.iter().rev().map(|(id, segment)| (*id, segment.bytes.len() as u64)).collect())
        })
    }

    fn read(&self, ranges: Vec<SpoolRange>) -> BoxFuture<'static, io::Result<Vec<Vec<u8>>>> {
        self.request(MAX_READ_TIME, |disk| {
            disk.check()?;
            let read = |SpoolRange { segment, at, length }| {
                let rest = disk.segments.get(&segment).and_then(|it| it.bytes.get(at as usize..)).unwrap_or_default();
                rest[..rest.len().min(length as usize)].to_vec()
            };
            Ok(ranges.into_iter().map(read).collect())
        })
    }

    fn append(&self, segment: SegmentId, at: u32, bytes: Vec<u8>) -> BoxFuture<'static, io::Result<()>> {
        let Line { executor, pid, .. } = self.line.clone();
        self.request(MAX_SYNC_TIME, move |disk| disk.append(segment, at as usize, bytes, !executor.is_alive(pid)))
    }

    fn remove(&self, segment: SegmentId) -> BoxFuture<'static, io::Result<()>> {
        self.request(MAX_SYNC_TIME, move |disk| {
            disk.check()?;
            disk.segments.remove(&segment);
            disk.is_outdated &= !disk.segments.is_empty();
            Ok(())
        })
    }

    fn available(&self) -> BoxFuture<'static, io::Result<u64>> {
        self.request(MAX_READ_TIME, |disk| disk.check().map(|()| if disk.fault.is_some() { 0 } else { FREE_BYTES }))
    }
}
