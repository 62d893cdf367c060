//! Reads the message formats 0 and 1, which Kafka wrote before version 0.11. A broker still sends old segments as they
//! are, and `kafka-protocol` reads only format 2. It does no I/O.
//!
//! In these formats, a batch is one message. If that message is compressed, its value contains further messages, and
//! its offset is that of the last one.

use bytes::{Buf, Bytes, TryGetError};

use super::{
    decompress::{BatchCompression, decompress},
    records::{APPEND_TIME_FLAG, KafkaRecord, PREFIX_BYTES},
};

/// The place of the format's number, which is the same in all formats. The checksum covers the message from here.
const FORMAT_INDEX: usize = 16;
/// The size of a message in format 0 that has neither a key nor a value.
const MIN_MESSAGE_BYTES: usize = 26;
/// The header of Kafka's LZ4 frames. Its last byte is a checksum, which Kafka computed wrongly in format 0.
const LZ4_HEADER: &[u8] = b"\x04\x22\x4d\x18\x60\x40\x82";

/// True if `bytes` start with a message in an old format, or are too short to show their format.
pub(super) fn may_start(bytes: &[u8]) -> bool {
    bytes.get(FORMAT_INDEX).is_none_or(|format| *format < 2)
}

/// Returns the size and the offset of the message that `bytes` start with, or `None` if they are too short.
pub(super) fn extent(mut bytes: &[u8]) -> Result<Option<(usize, i64)>, String> {
    if bytes.len() <= FORMAT_INDEX {
        return Ok(None);
    }
    let (offset, length) = (bytes.get_i64(), bytes.get_i32());
    match usize::try_from(length).map(|length| PREFIX_BYTES + length) {
        Ok(size) if size >= MIN_MESSAGE_BYTES => Ok(Some((size, offset))),
        Ok(_) | Err(_) => Err(format!("a message in an old format has the length {length}")),
    }
}

struct LegacyMessage {
    format: u8,
    attributes: u8,
    record: KafkaRecord,
}

impl LegacyMessage {
    /// Removes a message from the start of `input`, and verifies its checksum.
    fn take(input: &mut Bytes) -> Result<LegacyMessage, String> {
        let (size, offset) =
            extent(input)?.filter(|(size, _)| *size <= input.len()).ok_or("a message is incomplete")?;
        let mut message = input.split_to(size);
        let mut checksum = flate2::Crc::new();
        checksum.update(&message[FORMAT_INDEX..]);
        message.advance(PREFIX_BYTES);
        if message.get_u32() != checksum.sum() {
            return Err("a message's checksum is wrong".into());
        }
        LegacyMessage::parse(offset, message).map_err(|_| "a message is shorter than its fields".to_owned())
    }

    fn parse(offset: i64, mut body: Bytes) -> Result<LegacyMessage, TryGetError> {
        let (format, attributes) = (body.try_get_u8()?, body.try_get_u8()?);
        let unix_millis = if format == 0 { -1 } else { body.try_get_i64()? };
        let (key, value) = (take_field(&mut body)?, take_field(&mut body)?);
        let record = KafkaRecord { offset, unix_millis, key, value, headers: Bytes::new() };
        Ok(LegacyMessage { format, attributes, record })
    }
}

/// Removes a key or a value from the start of `body`. A negative length stands for null.
fn take_field(body: &mut Bytes) -> Result<Option<Bytes>, TryGetError> {
    match usize::try_from(body.try_get_i32()?) {
        Ok(requested) if requested > body.len() => Err(TryGetError { requested, available: body.len() }),
        Ok(length) => Ok(Some(body.split_to(length))),
        Err(_) => Ok(None),
    }
}

/// The remaining messages of a batch, all of which are valid.
pub(super) struct LegacyBatch {
    rest: Bytes,
    /// What to add to each message's offset. In format 1, the offsets of compressed messages are relative.
    base_offset: i64,
    /// The timestamp that replaces those of the messages, if the broker has set one.
    append_time: Option<i64>,
}

impl LegacyBatch {
    /// Checks a complete batch, and decompresses it to at most `max_bytes`.
    pub(super) fn open(batch: Bytes, max_bytes: usize) -> Result<LegacyBatch, String> {
        let outer = LegacyMessage::take(&mut batch.clone())?;
        let compression = BatchCompression::of(outer.attributes)?;
        if compression == BatchCompression::None {
            return Ok(LegacyBatch { rest: batch, base_offset: 0, append_time: None });
        }
        let mut value = outer.record.value.ok_or("a compressed message has no value")?;
        let is_misframed = outer.format == 0 && compression == BatchCompression::Lz4;
        if is_misframed && value.len() >= LZ4_HEADER.len() && value.starts_with(&LZ4_HEADER[..LZ4_HEADER.len() - 1]) {
            value = [LZ4_HEADER, &value[LZ4_HEADER.len()..]].concat().into();
        }
        let rest = decompress(compression, value, max_bytes)?;
        let (mut unchecked, mut last_offset) = (rest.clone(), 0);
        while !unchecked.is_empty() {
            let inner = LegacyMessage::take(&mut unchecked)?;
            if inner.format != outer.format || BatchCompression::of(inner.attributes)? != BatchCompression::None {
                return Err("a compressed message contains one that is compressed too, or in another format".into());
            }
            last_offset = inner.record.offset;
        }
        Ok(LegacyBatch {
            rest,
            base_offset: if outer.format == 0 { 0 } else { outer.record.offset.saturating_sub(last_offset) },
            append_time: (outer.attributes & APPEND_TIME_FLAG != 0).then_some(outer.record.unix_millis),
        })
    }

    pub(super) fn next_record(&mut self) -> Option<KafkaRecord> {
        let record = LegacyMessage::take(&mut self.rest).ok()?.record;
        let offset = record.offset.saturating_add(self.base_offset);
        Some(KafkaRecord { offset, unix_millis: self.append_time.unwrap_or(record.unix_millis), ..record })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use bytes::BufMut;

    use super::*;
    use crate::broker_data::InvalidBrokerData;
    use crate::kafka::batches::FetchedBatches;

    const SNAPPY: u8 = 2;
    const LZ4: u8 = 3;

    /// Returns a message without a key. In format 1, its timestamp is 1000 more than its offset.
    fn message(format: u8, attributes: u8, offset: i64, value: &[u8]) -> Vec<u8> {
        let mut body = vec![format, attributes];
        if format == 1 {
            body.put_i64(1000 + offset);
        }
        body.put_i32(-1);
        body.put_i32(value.len() as i32);
        body.put_slice(value);
        let mut checksum = flate2::Crc::new();
        checksum.update(&body);
        [&offset.to_be_bytes()[..], &(body.len() as u32 + 4).to_be_bytes(), &checksum.sum().to_be_bytes(), &body]
            .concat()
    }

    fn snappy(messages: &[Vec<u8>]) -> Vec<u8> {
        snap::raw::Encoder::new().compress_vec(&messages.concat()).unwrap()
    }

    /// Returns the offset, the timestamp and the value of each message, and then the offset of the next fetch.
    fn read(bytes: &[u8]) -> Result<String, InvalidBrokerData> {
        let mut batches = FetchedBatches::new(0, Bytes::copy_from_slice(bytes), Default::default())?;
        let mut parts = Vec::new();
        while batches.next_batch(100)? {
            while let Some(KafkaRecord { offset, unix_millis, value, .. }) = batches.next_record()? {
                parts.push(format!("{offset} {unix_millis} {}", value.unwrap().escape_ascii()));
            }
        }
        Ok(format!("{}; next {}", parts.join(", "), batches.end))
    }

    #[test]
    fn compressed_messages_have_correct_offsets_and_timestamps_in_formats_0_and_1() {
        let absolute = snappy(&[message(0, 0, 7, b"a"), message(0, 0, 9, b"b")]);
        assert_eq!(read(&message(0, SNAPPY, 9, &absolute)).unwrap(), "7 -1 a, 9 -1 b; next 10");
        // Compaction has removed the message in the middle.
        let relative = snappy(&[message(1, 0, 0, b"a"), message(1, 0, 2, b"b")]);
        assert_eq!(read(&message(1, SNAPPY, 9, &relative)).unwrap(), "7 1000 a, 9 1002 b; next 10");
        assert_eq!(read(&message(1, SNAPPY | APPEND_TIME_FLAG, 9, &relative)).unwrap(), "7 1009 a, 9 1009 b; next 10");
    }

    #[test]
    fn an_incorrect_lz4_header_checksum_is_tolerated_in_message_format_0() {
        use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
        let like_kafka =
            FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Independent).content_checksum(false);
        let mut encoder = FrameEncoder::with_frame_info(like_kafka, Vec::new());
        encoder.write_all(&message(0, 0, 4, b"a")).unwrap();
        // Otherwise the header states the length of the content.
        encoder.flush().unwrap();
        let mut frame = encoder.finish().unwrap();
        assert_eq!(&frame[..LZ4_HEADER.len()], LZ4_HEADER);
        frame[LZ4_HEADER.len() - 1] ^= 0xff;
        assert_eq!(read(&message(0, LZ4, 4, &frame)).unwrap(), "4 -1 a; next 5");
    }

    #[test]
    fn a_partial_message_at_the_end_is_left_for_the_next_fetch() {
        let (first, second) = (message(0, 0, 3, b"a"), message(1, 0, 4, b"b"));
        for length in 0..second.len() {
            assert_eq!(read(&[&first[..], &second[..length]].concat()).unwrap(), "3 -1 a; next 4");
            assert_eq!(read(&second[..length]).unwrap(), "; next 0");
        }
        assert_eq!(read(&[first, second].concat()).unwrap(), "3 -1 a, 4 1004 b; next 5");
    }

    #[test]
    fn a_damaged_or_oversized_batch_is_an_error() {
        let valid = message(1, 0, 0, b"a");
        let wrapped = |inner: Vec<u8>| message(1, SNAPPY, 0, &snappy(&[inner]));
        for (bytes, expected) in [
            ([&valid[..valid.len() - 1], b"b"].concat(), "checksum is wrong"),
            (vec![0; 30], "has the length 0"),
            (message(1, 7, 0, b"a"), "unknown compression"),
            (wrapped(valid[..valid.len() - 1].to_vec()), "incomplete"),
            (wrapped(wrapped(valid)), "compressed too"),
            (wrapped(message(1, 0, 0, &[b'a'; 100])), "`max_line`"),
        ] {
            let problem = read(&bytes).unwrap_err().0;
            assert!(problem.contains(expected), "{problem}");
        }
    }
}
