//! Converts Protobuf to JSON, after checking that a message has the codec's type.

mod message;
mod scalar;
mod type_names;
mod wire;

use parking_lot::Mutex;
use prost_reflect::{DescriptorPool, FieldDescriptor, MessageDescriptor, prost::decode_length_delimiter};
use tenure_document::{
    flow::spec::ProtobufType,
    sharing::{Pool, Shared},
};

pub(crate) use self::type_names::TypeNames;
use self::{message::write_message, wire::FieldIndex};
use crate::json::{DecodeError, JsonWriter, MAX_NESTING_DEPTH, Written, invalid};

/// Maximum number of message names that an error suggests.
const MAX_LISTED_MESSAGES: usize = 10;

#[derive(Debug)]
pub(crate) struct ProtobufDecoder {
    descriptor: MessageDescriptor,
    /// Keeps the parsed descriptors available to other flows, and to this flow's next connection.
    _pool: Shared<Result<DescriptorPool, String>>,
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

    /// Converts a message without the header of a Schema Registry.
    pub(crate) fn decode(&self, data: &[u8], out: &mut JsonWriter) -> Written {
        decode_as(&self.descriptor, data, out)
    }

    /// Converts the data that follows the ID of a schema, for a flow without a registry. Only the place of the type in
    /// its `.proto` file can be checked then.
    pub(crate) fn decode_by_place(&self, mut data: &[u8], out: &mut JsonWriter) -> Written {
        let found = take_indexes(&mut data)?;
        // The descriptor's path has the number of a field before each index.
        let own = Vec::from_iter(self.descriptor.path().iter().skip(1).step_by(2).map(|index| *index as usize));
        if found == own {
            return self.decode(data, out);
        }
        let name = self.descriptor.full_name();
        Err(invalid(format!("its header names the type at {found:?} in its .proto file, but {name} is at {own:?}")))
    }

    /// Converts the data that follows the ID of a schema, if that schema gives it the codec's type.
    pub(crate) fn decode_by_name(&self, id: u32, types: &TypeNames, mut data: &[u8], out: &mut JsonWriter) -> Written {
        let (found, own) = (take_type(id, types, &mut data)?, self.descriptor.full_name());
        if found == own {
            return self.decode(data, out);
        }
        Err(invalid(format!("schema {id} gives it the type {found}, but the codec's `message` is {own}")))
    }

    /// Converts the data that follows the ID of a key's schema. The key can have any type that the descriptors have.
    pub(crate) fn decode_key(&self, id: u32, types: &TypeNames, mut data: &[u8], out: &mut JsonWriter) -> Written {
        let name = take_type(id, types, &mut data)?;
        let missing = || invalid(format!("schema {id} gives it the type {name}; add that type to the `descriptors`"));
        decode_as(&self.descriptor.parent_pool().get_message_by_name(&name).ok_or_else(missing)?, data, out)
    }
}

fn decode_as(descriptor: &MessageDescriptor, data: &[u8], out: &mut JsonWriter) -> Written {
    let message = FieldIndex::of(data)?;
    // Otherwise a message of another type would become a row of default values.
    let is_absent = |field: FieldDescriptor| message.values(field.number()).is_empty();
    let is_extension = |number| descriptor.get_extension(number).is_some();
    if descriptor.fields().all(is_absent) && !message.numbers().all(is_extension) {
        return Err(invalid(format!("it has none of the fields of {}; check `message`", descriptor.full_name())));
    }
    write_message(descriptor, &message, out)
}

/// Removes the path of the message's type in its `.proto` file. A topic can have several types, and one would often
/// decode as another without an error.
fn take_indexes(data: &mut &[u8]) -> Result<Vec<usize>, DecodeError> {
    // The numbers are in zigzag encoding. An empty path stands for the first message.
    let mut next = || decode_length_delimiter(&mut *data).map(|number| number / 2).map_err(invalid);
    let count = next()?.min(MAX_NESTING_DEPTH);
    if count == 0 { Ok(vec![0]) } else { (0..count).map(|_| next()).collect() }
}

/// Like [`take_indexes`], but returns the type's full name in the schema `id`.
fn take_type(id: u32, types: &TypeNames, data: &mut &[u8]) -> Result<String, DecodeError> {
    let indexes = take_indexes(data)?;
    types.at(&indexes).ok_or_else(|| invalid(format!("schema {id} has no type at {indexes:?}, which its header names")))
}
