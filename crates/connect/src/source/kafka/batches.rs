//! Unpacks the record batches of one partition, one at a time, and leaves out aborted transactions. It does no I/O.

use std::{collections::BTreeSet, vec};

use bytes::{Buf, Bytes};
use krafka::{
    __private::protocol::{Record, RecordBatch, RecordBatchHeader},
    KrafkaError, ProtocolErrorKind, TimestampType,
};

/// Maximum number of messages in a batch. An unpacked message uses about 100 bytes, however small it is.
const MAX_BATCH_MESSAGES: i32 = 1_000_000;
/// The type in the key of the marker that ends an aborted transaction.
const ABORT_MARKER: &[u8] = &[0, 0];

/// A committed message.
pub struct KafkaRecord {
    pub(super) offset: i64,
    /// The timestamp in milliseconds since 1970, or -1 if the message has none.
    pub(super) unix_millis: i64,
    pub(super) fields: Record,
}

/// The complete batches that one fetch has returned for a partition. They may start before the requested offset.
pub struct FetchedBatches {
    pub(super) partition: i32,
    /// The offset after the last batch, or 0. Compaction and transactions can leave no message just before it.
    pub(super) end: i64,
    /// The size of the batches, in bytes.
    pub(super) size: usize,
    rest: Bytes,
    /// The first offset and the producer of each aborted transaction that has not been reached yet.
    upcoming_aborts: BTreeSet<(i64, i64)>,
    /// The producers whose current transaction was aborted.
    aborted_producers: BTreeSet<i64>,
    current: Option<(RecordBatchHeader, vec::IntoIter<Record>)>,
}

impl FetchedBatches {
    /// Finds the complete batches in `bytes`, which may end in the middle of one. `aborted` has the first offset and the
    /// producer of each aborted transaction.
    ///
    /// # Errors
    /// Describes an invalid batch header.
    pub fn new(partition: i32, mut bytes: Bytes, aborted: BTreeSet<(i64, i64)>) -> Result<FetchedBatches, String> {
        let (mut size, mut end) = (0, 0);
        loop {
            match RecordBatchHeader::peek(&bytes[size..]) {
                Ok(header) if header.total_size() <= bytes.len() - size => {
                    (size, end) = (size + header.total_size(), header.last_offset().saturating_add(1));
                }
                Err(error) if size == 0 && error.protocol_error_kind() != Some(ProtocolErrorKind::TruncatedFrame) => {
                    return Err(format!("partition {partition} has an unreadable batch: {error}"));
                }
                Ok(_) | Err(_) => break,
            }
        }
        bytes.truncate(size);
        Ok(FetchedBatches {
            partition,
            end,
            size,
            rest: bytes,
            upcoming_aborts: aborted,
            aborted_producers: BTreeSet::new(),
            current: None,
        })
    }

    /// Returns the next committed message of the current batch.
    pub fn next_record(&mut self) -> Option<KafkaRecord> {
        let (header, records) = self.current.as_mut()?;
        let fields = records.next()?;
        let unix_millis = match header.attributes.timestamp_type {
            TimestampType::LogAppendTime => header.max_timestamp,
            _ => header.base_timestamp.saturating_add(fields.timestamp_delta),
        };
        Some(KafkaRecord { offset: header.base_offset.saturating_add(fields.offset_delta.into()), unix_millis, fields })
    }

    /// Makes the next batch the current one. Returns false if there is none.
    ///
    /// # Errors
    /// Describes a batch that is damaged, or that has more than `max_bytes` after decompression.
    pub fn next_batch(&mut self, max_bytes: usize) -> Result<bool, String> {
        self.current = None;
        let Ok(header) = RecordBatchHeader::peek(&self.rest) else { return Ok(false) };
        while self.upcoming_aborts.first().is_some_and(|(first, _)| *first <= header.last_offset()) {
            self.aborted_producers.extend(self.upcoming_aborts.pop_first().map(|(_, producer)| producer));
        }
        let is_marker = header.attributes.is_control_batch;
        if !is_marker && header.attributes.is_transactional && self.aborted_producers.contains(&header.producer_id) {
            self.rest.advance(header.total_size());
            return Ok(true);
        }
        let unreadable = |why: String| {
            let (first, last) = (header.base_offset, header.last_offset());
            format!("the batch with the offsets {first} to {last} of partition {} {why}", self.partition)
        };
        if header.records_count > MAX_BATCH_MESSAGES {
            return Err(unreadable(format!("has more than {MAX_BATCH_MESSAGES} messages")));
        }
        let batch = RecordBatch::decode_with_limit(&mut self.rest, max_bytes).map_err(|error| match error {
            KrafkaError::Compression { message } => unreadable(format!(
                "cannot be decompressed: {message}; if it is too large, raise the codec's `max_line`"
            )),
            error => unreadable(format!("is damaged: {error}")),
        })?;
        if !is_marker {
            self.current = Some((header, batch.records.into_iter()));
        } else if batch.records.first().and_then(|marker| marker.key.as_ref()?.get(2..4)) == Some(ABORT_MARKER) {
            self.aborted_producers.remove(&header.producer_id);
        }
        Ok(true)
    }
}
