//! Decodes a Protobuf value that is not a message.

use prost_reflect::{
    Kind,
    prost::encoding::{self, DecodeContext},
};

use crate::json::{DecodeError, JsonWriter, Written, invalid};

#[derive(Clone, Copy)]
pub(super) enum Scalar<'m> {
    Bool(bool),
    /// A signed integer, or the number of an enum's value.
    Signed(i64),
    Unsigned(u64),
    Float(f32),
    Double(f64),
    Text(&'m str),
    Bytes(&'m [u8]),
}

impl<'m> Scalar<'m> {
    /// Removes one value from `input`. A value that has a length takes all of `input`.
    pub(super) fn read(kind: &Kind, input: &mut &'m [u8]) -> Result<Scalar<'m>, DecodeError> {
        macro_rules! read {
            ($module:ident) => {{
                let mut value = Default::default();
                encoding::$module::merge(kind.wire_type(), &mut value, input, DecodeContext::default())
                    .map_err(invalid)?;
                value
            }};
        }
        Ok(match kind {
            Kind::Bool => Scalar::Bool(read!(bool)),
            Kind::Int32 | Kind::Enum(_) => Scalar::Signed(i64::from(read!(int32))),
            Kind::Sint32 => Scalar::Signed(i64::from(read!(sint32))),
            Kind::Sfixed32 => Scalar::Signed(i64::from(read!(sfixed32))),
            Kind::Int64 => Scalar::Signed(read!(int64)),
            Kind::Sint64 => Scalar::Signed(read!(sint64)),
            Kind::Sfixed64 => Scalar::Signed(read!(sfixed64)),
            Kind::Uint32 => Scalar::Unsigned(u64::from(read!(uint32))),
            Kind::Fixed32 => Scalar::Unsigned(u64::from(read!(fixed32))),
            Kind::Uint64 => Scalar::Unsigned(read!(uint64)),
            Kind::Fixed64 => Scalar::Unsigned(read!(fixed64)),
            Kind::Float => Scalar::Float(read!(float)),
            Kind::Double => Scalar::Double(read!(double)),
            Kind::String => {
                Scalar::Text(std::str::from_utf8(std::mem::take(input)).map_err(|_| invalid("a string is not UTF-8"))?)
            }
            Kind::Bytes | Kind::Message(_) => Scalar::Bytes(std::mem::take(input)),
        })
    }

    /// Returns the value of a field that is not set.
    pub(super) fn default_of(kind: &Kind) -> Scalar<'m> {
        match kind {
            Kind::Bool => Scalar::Bool(false),
            Kind::Enum(values) => Scalar::Signed(values.default_value().number().into()),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 | Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
                Scalar::Signed(0)
            }
            Kind::Uint32 | Kind::Fixed32 | Kind::Uint64 | Kind::Fixed64 => Scalar::Unsigned(0),
            Kind::Float => Scalar::Float(0.0),
            Kind::Double => Scalar::Double(0.0),
            Kind::String => Scalar::Text(""),
            Kind::Bytes | Kind::Message(_) => Scalar::Bytes(&[]),
        }
    }

    pub(super) fn write(self, kind: &Kind, out: &mut JsonWriter) -> Written {
        match self {
            Scalar::Bool(value) => out.scalar(&value),
            Scalar::Signed(number) => match kind.as_enum().and_then(|values| values.get_value(number as i32)) {
                Some(known) => out.scalar(known.name()),
                None => out.scalar(&number),
            },
            Scalar::Unsigned(number) => out.scalar(&number),
            Scalar::Float(number) => out.float(number),
            Scalar::Double(number) => out.float(number),
            Scalar::Text(text) => out.scalar(text),
            Scalar::Bytes(bytes) => out.bytes(bytes),
        }
    }

    /// Returns the value as the key of a JSON object.
    pub(super) fn key(self) -> Result<Box<str>, DecodeError> {
        Ok(match self {
            Scalar::Bool(value) => value.to_string().into(),
            Scalar::Signed(number) => number.to_string().into(),
            Scalar::Unsigned(number) => number.to_string().into(),
            Scalar::Text(text) => text.into(),
            Scalar::Float(_) | Scalar::Double(_) | Scalar::Bytes(_) => {
                return Err(invalid("the descriptors give a map a type of key that Protobuf does not allow"));
            }
        })
    }
}
