//! The hash of a flow's last record, which is committed with the position so that any later holder recognises the
//! record.
//!
//! Sinks keep it in the upper 44 bits of the fence's nonce, so it needs no column of its own. Every commit replaces the
//! nonce, also in earlier releases, which treat it as random. The bits are a stored format, and must never change:
//!
//! | Bits | Contents |
//! | --- | --- |
//! | 63 | 1 |
//! | 48 to 62 | A hash of the position, so that a random nonce or a changed position invalidates the tag |
//! | 20 to 47 | The hash of the record |
//! | 0 to 19 | The commit attempt |

use super::Position;

const MARKER: u64 = 1 << 63;
const RECORD_BITS: u32 = 28;
const ATTEMPT_BITS: u32 = 20;

/// Hashes text in the same way in every release and on every platform. It does not resist deliberate collisions.
#[inline]
pub(crate) fn stable_hash(text: &str) -> u64 {
    // The bytes of the first key are not valid UTF-8, so no text can cancel it.
    const KEYS: [u64; 2] = [0xa076_1d64_78bd_642f, 0xe703_7ed1_a0b4_28db];
    let fold = |a: u64, b: u64| {
        let product = u128::from(a) * u128::from(b);
        product as u64 ^ (product >> 64) as u64
    };
    let mix = |state: u64, block: &[u8; 16]| {
        let block = u128::from_le_bytes(*block);
        fold(block as u64 ^ KEYS[0], (block >> 64) as u64 ^ state)
    };
    let bytes = text.as_bytes();
    let last = bytes.last_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; 16];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    });
    let state = bytes.as_chunks().0.iter().fold(KEYS[1] ^ bytes.len() as u64, mix);
    fold(mix(state, &last), KEYS[1])
}

/// Identifies a record by its text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordHash(u32);

impl RecordHash {
    /// Returns the hash of a record.
    pub fn of(record: &str) -> RecordHash {
        RecordHash::truncated(stable_hash(record))
    }

    /// Shortens a result of [`stable_hash`].
    pub(crate) fn truncated(hash: u64) -> RecordHash {
        RecordHash(hash as u32 & ((1 << RECORD_BITS) - 1))
    }

    /// Returns the tag which says that this is the last record at or before `position`.
    pub fn at(self, position: &Position) -> PositionTag {
        PositionTag(MARKER | (((stable_hash(&position.0) << RECORD_BITS) | u64::from(self.0)) << ATTEMPT_BITS))
    }
}

/// A [`RecordHash`] that is valid for only one position. The default value has no hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct PositionTag(u64);

impl PositionTag {
    /// Turns a random number into a nonce that is not mistaken for one with a tag.
    pub fn untagged(random: u64) -> u64 {
        random & !MARKER
    }

    /// Returns the tag in a stored nonce.
    pub fn of_nonce(nonce: u64) -> PositionTag {
        PositionTag(if nonce & MARKER == 0 { 0 } else { nonce >> ATTEMPT_BITS << ATTEMPT_BITS })
    }

    /// Returns the nonce to store in place of `attempt`, which must be [untagged](PositionTag::untagged).
    pub fn in_nonce(self, attempt: u64) -> u64 {
        if self.0 == 0 { attempt } else { self.0 | (attempt & ((1 << ATTEMPT_BITS) - 1)) }
    }

    /// Returns the hash, if it was committed with this position.
    pub fn record_at(self, position: &Position) -> Option<RecordHash> {
        Some(RecordHash::truncated(self.0 >> ATTEMPT_BITS)).filter(|record| record.at(position) == self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_hash_of_a_record_never_changes() {
        let records = ["", "7", r#"{"seq":7,"a":12}"#, r#"{"seq":7,"city":"Zürich","price":1.25}"#];
        assert_eq!(
            records.map(stable_hash),
            [0x42bc_986d_c5ee_c4d3, 0x9f7a_5319_15b0_7944, 0x39a5_88f3_d4df_388a, 0x200a_6b38_e344_a719]
        );
        assert_eq!(
            RecordHash::of(records[3]).at(&Position("7".into())).in_nonce(0x12_3456_789a),
            0xf944_344a_7196_789a
        );
    }

    #[test]
    fn a_nonce_has_a_hash_only_for_the_position_that_it_was_committed_with() {
        let (record, [own, other]) = (RecordHash::of("a"), ["7", "8"].map(|text| Position(text.into())));
        let attempt = PositionTag::untagged(u64::MAX);
        let stored = PositionTag::of_nonce(record.at(&own).in_nonce(attempt));
        assert_eq!([stored.record_at(&own), stored.record_at(&other)], [Some(record), None]);
        assert_eq!(PositionTag::of_nonce(PositionTag::default().in_nonce(attempt)), PositionTag::default());
        assert_eq!(PositionTag::of_nonce(u64::MAX).record_at(&own), None, "the random nonce of an earlier release");
    }
}
