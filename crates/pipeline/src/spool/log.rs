//! Appends records to the spool's segments, and removes the oldest segments.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_document::moment::Rng;
use tracing::warn;

use super::{SegmentId, SpoolDisk, SpoolRange, format};

/// A disk that does not respond within this time counts as failed, so that it cannot hold up the flows.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a failed read is repeated before its bytes count as damaged.
const READ_RETRY_PERIOD: Duration = Duration::from_secs(30);
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of segments in a full spool, unless they would exceed `MAX_SEGMENT_BYTES`.
const SEGMENTS: u64 = 32;
const MAX_SEGMENT_BYTES: u64 = 16 * 1024 * 1024;

pub(crate) struct SpoolLog {
    pub(crate) disk: Arc<dyn SpoolDisk>,
    world: Arc<dyn World>,
    rng: Rng,
    limit: u64,
    /// The size that the spool may reach, which is below the limit if the disk is nearly full.
    pub(crate) capacity: u64,
    /// The length of each segment.
    pub(crate) segments: BTreeMap<SegmentId, u64>,
    /// The segment that receives new records. A segment of an earlier process or a failed write never does.
    current: Option<SegmentId>,
    /// The highest segment that has existed.
    pub(crate) latest: SegmentId,
}

pub(crate) async fn in_time<T>(world: &dyn World, work: BoxFuture<'static, io::Result<T>>) -> io::Result<T> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, format!("the disk did not respond within {DISK_TIMEOUT:?}"));
    world.timeout(DISK_TIMEOUT, work).await.unwrap_or_else(|| Err(late()))
}

/// Reads a range, and retries for a while, because an error such as a lack of file descriptors can pass.
pub(crate) async fn read_with_retries(
    world: &dyn World,
    disk: &dyn SpoolDisk,
    range: SpoolRange,
) -> io::Result<Vec<u8>> {
    let deadline = world.now().after(READ_RETRY_PERIOD);
    loop {
        match in_time(world, disk.read(vec![range])).await {
            Err(error) if world.now() < deadline && error.kind() != io::ErrorKind::PermissionDenied => {
                warn!(%error, "cannot read from the spool; retrying")
            }
            result => return result.map(|mut read| read.pop().unwrap_or_default()),
        }
        world.sleep(READ_RETRY_DELAY).await;
    }
}

impl SpoolLog {
    pub(crate) fn new(disk: Arc<dyn SpoolDisk>, limit: u64, world: Arc<dyn World>, rng: Rng) -> SpoolLog {
        SpoolLog {
            disk,
            world,
            rng,
            limit,
            capacity: 0,
            segments: BTreeMap::new(),
            current: None,
            latest: SegmentId(0),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.segments.values().sum()
    }

    /// True if the node was told to keep its backlogs in memory, and no earlier process has left a spool.
    pub(crate) fn is_disabled(&self) -> bool {
        self.limit == 0 && self.segments.is_empty()
    }

    /// True if the disk is too full for the spool to reach its limit.
    pub(crate) fn is_disk_short(&self) -> bool {
        self.capacity < self.limit
    }

    pub(crate) async fn measure(&mut self) -> io::Result<()> {
        if self.limit > 0 {
            let available = in_time(&*self.world, self.disk.available()).await?;
            self.capacity = self.limit.min(self.bytes().saturating_add(available));
        }
        Ok(())
    }

    /// Appends one record for each payload, and returns their ranges once all are durable.
    pub(crate) async fn append(&mut self, payloads: Vec<Vec<u8>>) -> io::Result<Vec<SpoolRange>> {
        let max_length = (self.capacity / SEGMENTS).clamp(4096, MAX_SEGMENT_BYTES) as usize;
        let (mut ranges, mut payloads) = (Vec::new(), payloads.into_iter().peekable());
        while payloads.peek().is_some() {
            let segment = self.current.take().unwrap_or_else(|| self.next_segment());
            let start = self.segments.get(&segment).map_or(0, |length| *length as usize);
            let (mut end, mut fitting) = (start, Vec::new());
            while let Some(payload) = payloads.next_if(|_| end == start || end < max_length) {
                let length = format::HEADER_BYTES + payload.len();
                ranges.push(SpoolRange { segment, at: end as u32, length: length as u32 });
                fitting.push(payload);
                end += length;
            }
            // A buffer that grew by doubling would take up to twice the size of a round.
            let mut bytes = Vec::with_capacity(end - start);
            fitting.into_iter().for_each(|payload| format::write(segment, &payload, &mut bytes));
            self.segments.insert(segment, end as u64);
            if let Err(error) = in_time(&*self.world, self.disk.append(segment, start as u32, bytes)).await {
                // Failed attempts must not fill the spool. A disk that cannot remove the segment has hardly written it.
                if start == 0 && self.remove(segment).await.is_err() {
                    self.segments.insert(segment, 0);
                }
                return Err(error);
            }
            self.current = (end < max_length).then_some(segment);
        }
        Ok(ranges)
    }

    fn next_segment(&mut self) -> SegmentId {
        self.latest = SegmentId(((self.latest.0 >> 32) + 1) << 32 | self.rng.next_u64() >> 32);
        self.latest
    }

    /// Makes the next record start a new segment, if `segment` is the current one.
    pub(crate) fn seal(&mut self, segment: SegmentId) {
        self.current.take_if(|current| *current == segment);
    }

    /// Removes the segments before `needed`, or all. They go oldest first, so that data never outlives the later record
    /// which says that the data is stored.
    pub(crate) async fn remove_before(&mut self, needed: Option<SegmentId>) -> io::Result<()> {
        while let Some(&oldest) = self.segments.keys().next().filter(|it| needed.is_none_or(|needed| **it < needed)) {
            self.remove(oldest).await?;
        }
        Ok(())
    }

    async fn remove(&mut self, segment: SegmentId) -> io::Result<()> {
        self.seal(segment);
        in_time(&*self.world, self.disk.remove(segment)).await?;
        self.segments.remove(&segment);
        Ok(())
    }
}
