//! Finds the fields of an encoded Protobuf message, without decoding their values.
//!
//! Fields may arrive in any order and any number of times, so one level of a message is indexed before it is converted.
//! The index has eight bytes for each field, and a field has at least two bytes.

use prost_reflect::prost::{
    self,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

use crate::json::{DecodeError, MAX_NESTING_DEPTH, invalid};

/// Maximum nesting depth of messages. One level of JSON can stand for a `Value`, its `Struct` and an entry of its map.
const MAX_MESSAGE_DEPTH: usize = 4 * MAX_NESTING_DEPTH;

/// One value as it is encoded.
pub(super) struct WireValue<'m> {
    pub(super) wire_type: WireType,
    /// The bytes without a length or the tags of a group.
    pub(super) content: &'m [u8],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Occurrence {
    number: u32,
    /// The place of the field's tag in the outermost message.
    offset: u32,
}

/// The fields of one message, ordered by their number and then by their place.
pub(super) struct FieldIndex<'m> {
    outermost: &'m [u8],
    occurrences: Vec<Occurrence>,
    depth: usize,
}

/// The values that a message has for one field.
#[derive(Clone, Copy)]
pub(super) struct FieldValues<'m> {
    pub(super) message: &'m FieldIndex<'m>,
    occurrences: &'m [Occurrence],
}

impl<'m> FieldIndex<'m> {
    pub(super) fn of(message: &'m [u8]) -> Result<FieldIndex<'m>, DecodeError> {
        FieldIndex { outermost: message, occurrences: Vec::new(), depth: 0 }.nested([Ok(message)])
    }

    /// Indexes a message inside this one. `parts` are the contents of its occurrences, which Protobuf merges.
    pub(super) fn nested(
        &self,
        parts: impl IntoIterator<Item = Result<&'m [u8], DecodeError>>,
    ) -> Result<FieldIndex<'m>, DecodeError> {
        if self.depth == MAX_MESSAGE_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        let mut occurrences = Vec::new();
        for part in parts {
            let mut rest = part?;
            while !rest.is_empty() {
                let offset = u32::try_from(rest.as_ptr().addr() - self.outermost.as_ptr().addr()).map_err(invalid)?;
                let (number, wire_type) = decode_key(&mut rest).map_err(invalid)?;
                skip_field(wire_type, number, &mut rest, DecodeContext::default()).map_err(invalid)?;
                occurrences.push(Occurrence { number, offset });
            }
        }
        occurrences.sort_unstable();
        Ok(FieldIndex { outermost: self.outermost, occurrences, depth: self.depth + 1 })
    }

    /// Returns the number of each field that is set.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u32> {
        self.occurrences.chunk_by(|one, next| one.number == next.number).map(|same| same[0].number)
    }

    pub(super) fn values(&self, number: u32) -> FieldValues<'_> {
        let rest = &self.occurrences[self.occurrences.partition_point(|it| it.number < number)..];
        FieldValues { message: self, occurrences: &rest[..rest.partition_point(|it| it.number == number)] }
    }
}

impl<'m> FieldValues<'m> {
    pub(super) fn is_empty(self) -> bool {
        self.occurrences.is_empty()
    }

    /// Leaves out the values that precede the last one of `other`.
    pub(super) fn after(self, other: FieldValues<'_>) -> FieldValues<'m> {
        let Some(last) = other.occurrences.last() else { return self };
        let start = self.occurrences.partition_point(|it| it.offset < last.offset);
        FieldValues { occurrences: &self.occurrences[start..], ..self }
    }

    pub(super) fn read(self) -> impl Iterator<Item = Result<WireValue<'m>, DecodeError>> {
        let outermost = self.message.outermost;
        self.occurrences.iter().map(move |it| read_value(&outermost[it.offset as usize..]).map_err(invalid))
    }
}

/// Returns the value of the field at the start of `rest`.
fn read_value(mut rest: &[u8]) -> Result<WireValue<'_>, prost::DecodeError> {
    let (number, wire_type) = decode_key(&mut rest)?;
    let mut content = rest;
    if wire_type == WireType::StartGroup {
        loop {
            let length = content.len() - rest.len();
            match decode_key(&mut rest)? {
                (_, WireType::EndGroup) => return Ok(WireValue { wire_type, content: &content[..length] }),
                (number, wire_type) => skip_field(wire_type, number, &mut rest, DecodeContext::default())?,
            }
        }
    }
    skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
    if wire_type == WireType::LengthDelimited {
        decode_varint(&mut content)?;
    }
    Ok(WireValue { wire_type, content: &content[..content.len() - rest.len()] })
}
