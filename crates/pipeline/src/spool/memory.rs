//! A spool directory in memory, for tests and fuzzing.

use std::{collections::BTreeMap, future::ready, io};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{SegmentId, SpoolDisk, SpoolRange};

/// The contents of each segment.
#[derive(Default)]
pub struct InMemorySpool(pub Mutex<BTreeMap<SegmentId, Vec<u8>>>);

impl SpoolDisk for InMemorySpool {
    fn list(&self) -> BoxFuture<'static, io::Result<Vec<(SegmentId, u64)>>> {
        Box::pin(ready(Ok(self.0.lock().iter().map(|(id, bytes)| (*id, bytes.len() as u64)).collect())))
    }

    fn read(&self, ranges: Vec<SpoolRange>) -> BoxFuture<'static, io::Result<Vec<Vec<u8>>>> {
        let segments = self.0.lock();
        let read = |SpoolRange { segment, at, length }| {
            let rest = segments.get(&segment).and_then(|bytes| bytes.get(at as usize..)).unwrap_or_default();
            rest[..rest.len().min(length as usize)].to_vec()
        };
        Box::pin(ready(Ok(ranges.into_iter().map(read).collect())))
    }

    fn append(&self, segment: SegmentId, at: u32, bytes: Vec<u8>) -> BoxFuture<'static, io::Result<()>> {
        let mut segments = self.0.lock();
        let known = Some(segments.entry(segment).or_default()).filter(|known| known.len() == at as usize);
        Box::pin(ready(known.map(|known| known.extend(bytes)).ok_or(io::ErrorKind::InvalidData.into())))
    }

    fn remove(&self, segment: SegmentId) -> BoxFuture<'static, io::Result<()>> {
        self.0.lock().remove(&segment);
        Box::pin(ready(Ok(())))
    }

    fn available(&self) -> BoxFuture<'static, io::Result<u64>> {
        Box::pin(ready(Ok(u64::MAX)))
    }
}
