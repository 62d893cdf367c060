//! Reads the header and the messages of a batch in format 2. It does no I/O.
//!
//! `kafka-protocol` decodes all messages of a batch at once, which can take 25 times the batch's size, and keeps only one
//! header of each name. Here, a message refers to its batch, and its headers are read when they are needed.

use bytes::{Buf, Bytes};

use super::decompress::BatchCompression;

/// The size of a batch's offset and length. The length covers everything after them.
pub(super) const PREFIX_BYTES: usize = 12;
const FORMAT: u8 = 2;
/// The attribute which says that the broker has set the timestamp.
pub(super) const APPEND_TIME_FLAG: u8 = 0x08;
const TRANSACTIONAL_FLAG: u8 = 0x10;
const CONTROL_FLAG: u8 = 0x20;

/// A committed message.
pub struct KafkaRecord {
    pub(super) offset: i64,
    /// The timestamp in milliseconds since 1970, or -1 if the message has none.
    pub(super) unix_millis: i64,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    /// The encoded names and values, which are valid.
    pub(super) headers: Bytes,
}

impl KafkaRecord {
    /// Returns the name and the value of each header.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let mut rest = &self.headers[..];
        std::iter::from_fn(move || take_header(&mut rest))
    }
}

pub(super) struct BatchHeader {
    pub(super) first_offset: i64,
    pub(super) last_offset: i64,
    /// The size of the batch, including the header.
    pub(super) size: usize,
    pub(super) leader_epoch: i32,
    pub(super) checksum: u32,
    /// The low byte of the attributes. The high byte is unused.
    attributes: u8,
    first_millis: i64,
    max_millis: i64,
    pub(super) producer: i64,
    pub(super) count: u32,
}

impl BatchHeader {
    pub(super) const BYTES: usize = 61;

    /// Reads the header that `bytes` start with. Returns `None` if they are too short.
    pub(super) fn read(bytes: &[u8]) -> Result<Option<BatchHeader>, String> {
        let mut rest = bytes;
        let (Ok(first_offset), Ok(length)) = (rest.try_get_i64(), rest.try_get_i32()) else { return Ok(None) };
        // Check the length first. A batch that is too short would look incomplete, and be fetched again forever.
        let size = usize::try_from(length).map(|it| PREFIX_BYTES + it).ok().filter(|it| *it >= BatchHeader::BYTES);
        let size = size.ok_or_else(|| format!("it has the length {length}"))?;
        let Some(mut bytes) = bytes.get(PREFIX_BYTES..BatchHeader::BYTES) else { return Ok(None) };
        let (leader_epoch, format, checksum) = (bytes.get_i32(), bytes.get_u8(), bytes.get_u32());
        let (attributes, last_offset) = (bytes.get_u16() as u8, first_offset.saturating_add(bytes.get_i32().into()));
        let (first_millis, max_millis, producer) = (bytes.get_i64(), bytes.get_i64(), bytes.get_i64());
        let (_producer_epoch, _sequence, count) = (bytes.get_i16(), bytes.get_i32(), bytes.get_i32());
        if format != FORMAT {
            return Err(format!("the message format {format} is not supported"));
        }
        let count = count.try_into().map_err(|_| format!("it has {count} messages"))?;
        Ok(Some(BatchHeader {
            first_offset,
            last_offset,
            size,
            leader_epoch,
            checksum,
            attributes,
            first_millis,
            max_millis,
            producer,
            count,
        }))
    }

    pub(super) fn compression(&self) -> Result<BatchCompression, &'static str> {
        BatchCompression::of(self.attributes)
    }

    pub(super) fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL_FLAG != 0
    }

    /// True if the batch contains the marker that ends a transaction, instead of messages.
    pub(super) fn is_control(&self) -> bool {
        self.attributes & CONTROL_FLAG != 0
    }

    /// Removes a message from the start of `records`, the decompressed rest of this batch. Returns `None` if the message
    /// is invalid.
    pub(super) fn take_record(&self, records: &mut Bytes) -> Option<KafkaRecord> {
        let mut rest = &records[..];
        let mut body = take_field(&mut rest)??.get(1..)?;
        let (millis, offset) = (take_number(&mut body)?, take_number(&mut body)?);
        let (key, value) = (take_field(&mut body)?, take_field(&mut body)?);
        let (count, headers) = (u32::try_from(take_number(&mut body)?).ok()?, body);
        (0..count).try_for_each(|_| take_header(&mut body).map(drop))?;
        let record = KafkaRecord {
            offset: self.first_offset.saturating_add(offset),
            unix_millis: match self.attributes & APPEND_TIME_FLAG {
                0 => self.first_millis.saturating_add(millis),
                _ => self.max_millis,
            },
            key: key.map(|key| records.slice_ref(key)),
            value: value.map(|value| records.slice_ref(value)),
            headers: records.slice_ref(&headers[..headers.len() - body.len()]),
        };
        records.advance(records.len() - rest.len());
        Some(record)
    }
}

/// Removes a number in the variable-length zigzag encoding.
fn take_number(input: &mut &[u8]) -> Option<i64> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *input.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((number >> 1) as i64 ^ -((number & 1) as i64));
        }
    }
    None
}

/// Removes a length and that many bytes. A negative length stands for null.
fn take_field<'a>(input: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match usize::try_from(take_number(input)?) {
        Ok(length) => input.split_off(..length).map(Some),
        Err(_) => Some(None),
    }
}

fn take_header<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    Some((take_field(input)??, take_field(input)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(attributes: u8) -> BatchHeader {
        let mut bytes = [0; BatchHeader::BYTES];
        // The first offset, the length, the format, the attributes, and the first and the highest timestamp.
        (bytes[7], bytes[11], bytes[16], bytes[22], bytes[34], bytes[42]) = (10, 49, FORMAT, attributes, 100, 200);
        BatchHeader::read(&bytes).unwrap().unwrap()
    }

    /// The timestamp is -65 from that of the batch, and the offset 3. It has no key, and two headers of one name.
    const MESSAGE: &[u8] = b"\x20\0\x81\x01\x06\x01\x04{}\x04\x02h\x02v\x02h\x01";

    #[test]
    fn a_message_has_its_offset_its_time_and_every_header() {
        let mut records = Bytes::from([MESSAGE, b"next"].concat());
        let record = header(0).take_record(&mut records).unwrap();
        assert_eq!((record.offset, record.unix_millis, &records[..]), (13, 35, &b"next"[..]));
        assert_eq!((record.key.as_deref(), record.value.as_deref()), (None, Some(&b"{}"[..])));
        assert_eq!(Vec::from_iter(record.headers()), [(&b"h"[..], Some(&b"v"[..])), (b"h", None)]);
        assert_eq!(header(APPEND_TIME_FLAG).take_record(&mut MESSAGE.into()).unwrap().unix_millis, 200);
    }

    #[test]
    fn a_message_that_is_shorter_than_its_fields_is_invalid() {
        for length in 0..MESSAGE.len() - 1 {
            let shortened = [&[2 * length as u8], &MESSAGE[1..]].concat();
            assert!(header(0).take_record(&mut shortened.into()).is_none(), "{length}");
            assert!(header(0).take_record(&mut MESSAGE[..=length].into()).is_none(), "{length}");
        }
    }
}
