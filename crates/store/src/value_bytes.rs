//! Serialises a [`Value`] as one block of bytes. By default, serde handles each byte separately, which is many times
//! slower. postcard encodes both forms identically.

use std::fmt;

use serde::{
    Deserializer, Serializer,
    de::{Error, Visitor},
};

use crate::Value;

pub(crate) fn serialize<S: Serializer>(value: &Value, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(value)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Value, D::Error> {
    from.deserialize_bytes(ValueVisitor)
}

struct ValueVisitor;

impl Visitor<'_> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Value, E> {
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use crate::{LeaseId, Op};

    #[test]
    fn a_value_is_encoded_like_a_sequence_of_bytes() {
        let bytes: Vec<u8> = (0..=255).collect();
        let op = Op::Put("key".into(), bytes.as_slice().into(), None);
        let encoded = postcard::to_vec(&(0u32, "key", bytes, None::<LeaseId>)).unwrap();
        assert_eq!(postcard::to_vec(&op).unwrap(), encoded);
        assert_eq!(postcard::from_bytes::<Op>(&encoded).unwrap(), op);
    }
}
