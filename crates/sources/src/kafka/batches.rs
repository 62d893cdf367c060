//! Unpacks the record batches of one partition, one at a time, and leaves out aborted transactions. It does no I/O.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    decompress::decompress,
    legacy::{self, LegacyBatch},
    records::{BatchHeader, KafkaRecord},
};
use crate::broker_data::InvalidBrokerData;

/// The number of bytes at the start of a batch that its checksum does not cover.
const UNCHECKED_BYTES: usize = 21;
/// The type in the key of the marker that ends an aborted transaction.
const ABORT_MARKER: &[u8] = &[0, 0];
/// Kafka's value for an unknown leader epoch.
const NO_EPOCH: i32 = -1;

/// The complete batches that one fetch has returned for a partition. They may start before the requested offset.
pub struct FetchedBatches {
    pub(super) partition: i32,
    /// The offset after the last batch, or 0. Compaction and transactions can leave no message just before it.
    pub(super) end: i64,
    /// The size of the batches, in bytes.
    pub(super) size: usize,
    /// The leader epoch of the current batch, or -1 if it has none, and the batch's last offset.
    pub(super) epoch_and_last: (i32, i64),
    rest: Bytes,
    /// The first offset and the producer of each aborted transaction that has not been reached yet.
    upcoming_aborts: BTreeSet<(i64, i64)>,
    /// The producers whose current transaction was aborted.
    aborted_producers: BTreeSet<i64>,
    /// The current batch and its remaining messages. The header's `count` counts those messages.
    current: Option<(BatchHeader, Bytes)>,
    /// Takes the place of `current` if the batch is in an old format.
    legacy: Option<LegacyBatch>,
}

impl FetchedBatches {
    /// Finds the complete batches in `bytes`, which may end in the middle of one. `aborted` has the first offset and the
    /// producer of each aborted transaction.
    ///
    /// # Errors
    /// Describes an invalid batch header.
    pub fn new(
        partition: i32,
        mut bytes: Bytes,
        aborted: BTreeSet<(i64, i64)>,
    ) -> Result<FetchedBatches, InvalidBrokerData> {
        let (mut size, mut end) = (0, 0);
        loop {
            match extent(&bytes[size..]) {
                Ok(Some((length, last))) if length <= bytes.len() - size => {
                    (size, end) = (size + length, last.saturating_add(1));
                }
                Err(error) if size == 0 => {
                    return Err(InvalidBrokerData(format!("partition {partition} has an unreadable batch: {error}")));
                }
                Ok(_) | Err(_) => break,
            }
        }
        bytes.truncate(size);
        Ok(FetchedBatches {
            partition,
            end,
            size,
            epoch_and_last: (NO_EPOCH, -1),
            rest: bytes,
            upcoming_aborts: aborted,
            aborted_producers: BTreeSet::new(),
            current: None,
            legacy: None,
        })
    }

    /// Returns the next committed message of the current batch.
    ///
    /// # Errors
    /// Describes an invalid message.
    pub fn next_record(&mut self) -> Result<Option<KafkaRecord>, InvalidBrokerData> {
        if let Some(batch) = &mut self.legacy {
            return Ok(batch.next_record());
        }
        let Some((header, records)) = self.current.as_mut().filter(|it| it.0.count > 0) else {
            return Ok(None);
        };
        header.count -= 1;
        header.take_record(records).map(Some).ok_or_else(|| unreadable(self.partition, header, "a message is invalid"))
    }

    /// Makes the next batch the current one. Returns false if there is none.
    ///
    /// # Errors
    /// Describes a batch that is damaged, or that has more than `max_bytes` after decompression.
    pub fn next_batch(&mut self, max_bytes: usize) -> Result<bool, InvalidBrokerData> {
        (self.current, self.legacy) = (None, None);
        if legacy::may_start(&self.rest)
            && let Some((length, last)) = legacy::extent(&self.rest).map_err(InvalidBrokerData)?
        {
            let (batch, partition) = (LegacyBatch::open(self.rest.split_to(length), max_bytes), self.partition);
            self.legacy = Some(batch.map_err(|why| {
                InvalidBrokerData(format!(
                    "the old-format batch that ends at offset {last} of partition {partition} is unreadable: {why}"
                ))
            })?);
            self.epoch_and_last = (NO_EPOCH, last);
            return Ok(true);
        }
        let Some(header) = BatchHeader::read(&self.rest).map_err(InvalidBrokerData)? else { return Ok(false) };
        self.epoch_and_last = (header.leader_epoch, header.last_offset);
        while self.upcoming_aborts.first().is_some_and(|(first, _)| *first <= header.last_offset) {
            self.aborted_producers.extend(self.upcoming_aborts.pop_first().map(|(_, producer)| producer));
        }
        let (batch, is_control, producer) = (self.rest.split_to(header.size), header.is_control(), header.producer);
        let problem = |why: &str| unreadable(self.partition, &header, why);
        if crc32c::crc32c(&batch[UNCHECKED_BYTES..]) != header.checksum {
            return Err(problem("its checksum is wrong"));
        }
        if !is_control && header.is_transactional() && self.aborted_producers.contains(&producer) {
            return Ok(true);
        }
        // Compaction can leave a batch that names a compression, but has no data.
        if header.count == 0 {
            return Ok(true);
        }
        let records = decompress(header.compression().map_err(problem)?, batch.slice(BatchHeader::BYTES..), max_bytes)
            .map_err(|why| problem(&why))?;
        self.current = Some((header, records));
        if is_control {
            if self.next_record()?.and_then(|marker| marker.key).is_some_and(|key| key.get(2..4) == Some(ABORT_MARKER))
            {
                self.aborted_producers.remove(&producer);
            }
            self.current = None;
        }
        Ok(true)
    }
}

/// Returns the size and the last offset of the batch that `bytes` start with, or `None` if its header is incomplete.
fn extent(bytes: &[u8]) -> Result<Option<(usize, i64)>, String> {
    if legacy::may_start(bytes) {
        return legacy::extent(bytes);
    }
    Ok(BatchHeader::read(bytes)?.map(|header| (header.size, header.last_offset)))
}

fn unreadable(partition: i32, header: &BatchHeader, why: &str) -> InvalidBrokerData {
    let (first, last) = (header.first_offset, header.last_offset);
    InvalidBrokerData(format!(
        "the batch with the offsets {first} to {last} of partition {partition} is unreadable: {why}"
    ))
}
