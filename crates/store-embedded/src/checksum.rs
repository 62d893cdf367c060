//! The on-disk record format: a format version, a checksum and a payload.
//!
//! The layout is `version: u8 | crc32c: u32 (little endian) | payload`. The checksum also covers the record's *place*
//! (its table and key), so a record that is read from the wrong place fails the check.

use std::fmt;

use serde::{Serialize, de::DeserializeOwned};

/// The format version that this build writes. It is the first version. When the format changes, older versions must
/// remain readable.
pub(crate) const FORMAT: u8 = 1;
const HEADER_LEN: usize = 5;

/// The reason why a stored record cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Unreadable {
    Short(usize),
    Version(u8),
    Checksum { stored: u32, computed: u32 },
    Payload(String),
}

/// Encodes a value as a checksummed record. `place` identifies the table and key under which the record will be stored.
pub(crate) fn seal<T: Serialize>(place: &[u8], value: &T) -> Vec<u8> {
    let mut record = vec![FORMAT, 0, 0, 0, 0];
    postcard::to_extend(value, &mut record).expect("encoding plain data in memory cannot fail");
    write_checksum(place, record)
}

/// Wraps an arbitrary payload in a checksummed record. `place` identifies the table and key under which the record will
/// be stored.
pub(crate) fn seal_payload(place: &[u8], payload: &[u8]) -> Vec<u8> {
    write_checksum(place, [&[FORMAT, 0, 0, 0, 0], payload].concat())
}

/// Computes the checksum and writes it into the record's header.
fn write_checksum(place: &[u8], mut record: Vec<u8>) -> Vec<u8> {
    let crc = checksum(place, &record[HEADER_LEN..]);
    record[1..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
    record
}

/// Verifies and decodes a record. `place` identifies the table and key from which the record was read.
pub(crate) fn unseal<T: DeserializeOwned>(place: &[u8], record: &[u8]) -> Result<T, Unreadable> {
    if record.len() < HEADER_LEN {
        return Err(Unreadable::Short(record.len()));
    }
    if record[0] != FORMAT {
        return Err(Unreadable::Version(record[0]));
    }
    let stored = u32::from_le_bytes([record[1], record[2], record[3], record[4]]);
    let computed = checksum(place, &record[HEADER_LEN..]);
    if stored != computed {
        return Err(Unreadable::Checksum { stored, computed });
    }
    postcard::from_bytes(&record[HEADER_LEN..]).map_err(|e| Unreadable::Payload(e.to_string()))
}

fn checksum(place: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&[FORMAT]), place), payload)
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unreadable::Short(len) => write!(f, "the record has only {len} bytes, too few for a header"),
            Unreadable::Version(found) => {
                write!(
                    f,
                    "the record has format version {found}, but this build reads version {FORMAT}; it may have \
                     been written by a newer release of Tenure"
                )
            }
            Unreadable::Checksum { stored, computed } => {
                write!(f, "checksum mismatch: computed {computed:08x}, stored {stored:08x}")
            }
            Unreadable::Payload(why) => write!(f, "cannot decode the payload: {why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips() {
        let record = seal(b"log 7", &("payload".to_owned(), 7u64));
        assert_eq!(unseal::<(String, u64)>(b"log 7", &record), Ok(("payload".to_owned(), 7)));
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let record = seal(b"log 7", &"payload".to_owned());
        for bit in 0..record.len() * 8 {
            let mut bad = record.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(unseal::<String>(b"log 7", &bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_record_read_under_the_wrong_key_fails_its_checksum() {
        let record = seal(b"log 7", &"payload".to_owned());
        assert!(matches!(unseal::<String>(b"log 8", &record), Err(Unreadable::Checksum { .. })));
    }
}
