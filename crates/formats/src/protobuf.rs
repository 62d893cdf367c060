//! Converts Protobuf to JSON. Unlike Protobuf's own JSON mapping, it keeps the names from the `.proto` file, writes
//! 64-bit integers as numbers, and includes the fields that have their default value.

use std::cell::Cell;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MapKey, MessageDescriptor, ReflectMessage, Value,
    prost::decode_length_delimiter,
};
use tenure_document::{
    flow::spec::ProtobufType,
    sharing::{Pool, Shared},
};

use crate::json::{DecodeError, JsonWriter, MAX_NESTING_DEPTH, Written, invalid};

/// Maximum number of tags, lengths and values in a message. The library needs up to 400 bytes of memory for each.
const MAX_PROTOBUF_READS: usize = 1_000_000;
/// Maximum number of message names that an error suggests.
const MAX_LISTED_MESSAGES: usize = 10;

#[derive(Debug)]
pub(crate) struct ProtobufDecoder {
    descriptor: MessageDescriptor,
    /// Keeps the parsed descriptors available to other flows, and to this flow's next connection.
    _pool: Shared<Result<DescriptorPool, String>>,
}

/// A message that ends early once too much of it has been read.
struct LimitedInput<'r> {
    bytes: Bytes,
    reads: &'r Cell<usize>,
}

impl Buf for LimitedInput<'_> {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.reads.set(self.reads.get() + 1);
        // Near the end, the library reads a number byte by byte, and would panic if the input ended in between.
        if self.reads.get() > MAX_PROTOBUF_READS && self.bytes.len() > 16 {
            self.bytes.clear();
        }
    }

    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        self.bytes.split_to(length)
    }
}

impl ProtobufDecoder {
    pub(crate) fn new(
        ProtobufType { descriptors: path, message }: &ProtobufType,
        bytes: &[u8],
    ) -> Result<Self, String> {
        static POOLS: Mutex<Pool<Vec<u8>, Result<DescriptorPool, String>>> = Mutex::new(Pool::new());
        let parse = || DescriptorPool::decode(bytes).map_err(|error| error.to_string()).into();
        let shared = POOLS.lock().get_or_insert_with(bytes.to_vec(), parse);
        let pool = shared.as_ref().map_err(|why| {
            format!("{path} is not a descriptor set: {why}; run `protoc --include_imports --descriptor_set_out=FILE`")
        })?;
        let descriptor = pool.get_message_by_name(message).ok_or_else(|| {
            let own = pool.all_messages().filter(|it| it.package_name() != "google.protobuf" && !it.is_map_entry());
            let names = Vec::from_iter(own.take(MAX_LISTED_MESSAGES).map(|it| it.full_name().to_owned()));
            format!("{path} has no message {message}; it has {}", names.join(", "))
        })?;
        Ok(ProtobufDecoder { descriptor, _pool: shared })
    }

    /// `has_indexes` is true if `data` has followed the header of a Schema Registry.
    pub(crate) fn decode(&self, mut data: &[u8], has_indexes: bool, out: &mut JsonWriter) -> Written {
        if has_indexes {
            self.check_indexes(&mut data)?;
        }
        let conversion = Conversion { reads: Cell::new(0) };
        let message = conversion.parse(self.descriptor.clone(), Bytes::copy_from_slice(data))?;
        // Otherwise a message of another type would become a row of default values.
        if message.unknown_fields().next().is_some() && message.fields().next().is_none() {
            return Err(invalid(format!(
                "it has none of the fields of {}; check `message`",
                self.descriptor.full_name()
            )));
        }
        conversion.message(&message, out)
    }

    /// Removes the path of the message's type in its `.proto` file. A topic can have several types, and one would often
    /// decode as another without an error.
    fn check_indexes(&self, data: &mut &[u8]) -> Written {
        // The numbers are in zigzag encoding. An empty path stands for the first message.
        let mut next = || decode_length_delimiter(&mut *data).map(|number| number / 2).map_err(invalid);
        let count = next()?.min(MAX_NESTING_DEPTH);
        let found = if count == 0 { vec![0] } else { (0..count).map(|_| next()).collect::<Result<_, _>>()? };
        // The descriptor's path has the number of a field before each index.
        let own = Vec::from_iter(self.descriptor.path().iter().skip(1).step_by(2).map(|index| *index as usize));
        if found == own {
            return Ok(());
        }
        let name = self.descriptor.full_name();
        Err(invalid(format!("its header names the type at {found:?} in its .proto file, but {name} is at {own:?}")))
    }
}

/// The conversion of one message, including the messages in its `Any` fields.
struct Conversion {
    reads: Cell<usize>,
}

impl Conversion {
    fn parse(&self, descriptor: MessageDescriptor, bytes: Bytes) -> Result<DynamicMessage, DecodeError> {
        let parsed = DynamicMessage::decode(descriptor, LimitedInput { bytes, reads: &self.reads });
        if self.reads.get() > MAX_PROTOBUF_READS {
            return Err(invalid(format!("it has more than {MAX_PROTOBUF_READS} tags and values")));
        }
        parsed.map_err(invalid)
    }

    fn message(&self, message: &DynamicMessage, out: &mut JsonWriter) -> Written {
        let descriptor = message.descriptor();
        if let Some(name) = descriptor.full_name().strip_prefix("google.protobuf.")
            && let Some(written) = self.well_known(name, message, out)
        {
            return written;
        }
        out.object(|out| {
            for field in descriptor.fields().filter(|field| !field.supports_presence() || message.has_field(field)) {
                self.value(&message.get_field(&field), &field.kind(), out.key(field.name())?)?;
            }
            let mut extensions = message.extensions();
            extensions.try_for_each(|(field, value)| self.value(value, &field.kind(), out.key(field.json_name())?))
        })
    }

    /// Writes one of Google's types that stand for a single value. Returns `None` for any other type.
    fn well_known(&self, name: &str, message: &DynamicMessage, out: &mut JsonWriter) -> Option<Written> {
        let field = |number| message.get_field_by_number(number);
        let nanos = || Some(i128::from(field(1)?.as_i64()?) * 1_000_000_000 + i128::from(field(2)?.as_i32()?));
        Some(match name {
            "Timestamp" => out.time(nanos()?, "Z"),
            "Duration" => {
                let (sign, length) = (if nanos()? < 0 { "-" } else { "" }, nanos()?.unsigned_abs());
                out.raw(format_args!("{sign}{}.{:09}", length / 1_000_000_000, length % 1_000_000_000))
            }
            "Any" => {
                let (url, bytes) = (field(1)?.as_str()?.to_owned(), field(2)?.as_bytes()?.clone());
                let descriptor = message.descriptor().parent_pool().get_message_by_name(url.rsplit('/').next()?)?;
                out.object(|out| {
                    out.key("type_url")?.scalar(&url)?;
                    self.message(&self.parse(descriptor, bytes)?, out.key("value")?)
                })
            }
            "Value" => match message.fields().find(|(field, _)| field.name() != "null_value") {
                Some((field, value)) => self.value(value, &field.kind(), out),
                None => out.raw("null"),
            },
            "Struct" | "ListValue" | "BoolValue" | "BytesValue" | "DoubleValue" | "FloatValue" | "Int32Value"
            | "Int64Value" | "StringValue" | "UInt32Value" | "UInt64Value" => {
                self.value(&*field(1)?, &message.descriptor().get_field(1)?.kind(), out)
            }
            _ => return None,
        })
    }

    fn value(&self, value: &Value, kind: &Kind, out: &mut JsonWriter) -> Written {
        match value {
            Value::Bool(value) => out.scalar(value),
            Value::I32(number) => out.scalar(number),
            Value::I64(number) => out.scalar(number),
            Value::U32(number) => out.scalar(number),
            Value::U64(number) => out.scalar(number),
            Value::F32(number) => out.float(*number),
            Value::F64(number) => out.float(*number),
            Value::String(text) => out.scalar(text),
            Value::Bytes(bytes) => out.bytes(bytes),
            Value::EnumNumber(number) => match kind.as_enum().and_then(|values| values.get_value(*number)) {
                Some(known) => out.scalar(known.name()),
                None => out.scalar(number),
            },
            Value::Message(message) => self.message(message, out),
            Value::List(items) => out.array(|out| items.iter().try_for_each(|it| self.value(it, kind, out.item()?))),
            Value::Map(map) => {
                let kind = kind.as_message().map_or_else(|| kind.clone(), |entry| entry.map_entry_value_field().kind());
                // The detection of repeated records requires that a message always gives the same text.
                let mut entries = Vec::from_iter(map.iter().map(|(key, value)| (key_text(key), value)));
                entries.sort_by(|one, other| one.0.cmp(&other.0));
                out.object(|out| entries.iter().try_for_each(|(key, value)| self.value(value, &kind, out.key(key)?)))
            }
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(value) => value.to_string(),
        MapKey::I32(number) => number.to_string(),
        MapKey::I64(number) => number.to_string(),
        MapKey::U32(number) => number.to_string(),
        MapKey::U64(number) => number.to_string(),
        MapKey::String(text) => text.clone(),
    }
}
