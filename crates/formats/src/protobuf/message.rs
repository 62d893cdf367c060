//! Writes a Protobuf message as JSON while its values are read. Unlike Protobuf's own JSON mapping, it keeps the names
//! from the `.proto` file, writes 64-bit integers as numbers, and includes the fields that have their default value.
//!
//! Fields are ordered by their number and the keys of a map by their text, because the detection of repeated records
//! requires that equal messages give the same text.

use std::collections::BTreeMap;

use prost_reflect::{
    Cardinality, ExtensionDescriptor, FieldDescriptor, Kind, MessageDescriptor, prost::encoding::WireType,
};

use super::{
    scalar::Scalar,
    wire::{FieldIndex, FieldValues, WireValue},
};
use crate::json::{DecodeError, JsonWriter, Written, invalid};

pub(super) fn write_message(descriptor: &MessageDescriptor, message: &FieldIndex<'_>, out: &mut JsonWriter) -> Written {
    if let Some(name) = descriptor.full_name().strip_prefix("google.protobuf.")
        && let Some(written) = well_known(name, descriptor, message, out)
    {
        return written;
    }
    out.object(|out| {
        for field in descriptor.fields() {
            let values = current_values(&field, message);
            if !values.is_empty() || !field.supports_presence() {
                FieldType::of(&field).write(values, out.key(field.name())?)?;
            }
        }
        let mut extensions =
            Vec::from_iter(descriptor.extensions().filter(|it| !message.values(it.number()).is_empty()));
        extensions.sort_by_key(ExtensionDescriptor::number);
        for extension in &extensions {
            let (field, values) = (FieldType::of_extension(extension), message.values(extension.number()));
            if !values.read().all(|value| value.is_ok_and(|it| field.is_packed(&it) && it.content.is_empty())) {
                field.write(values, out.key(extension.json_name())?)?;
            }
        }
        Ok(())
    })
}

/// Returns the values of a field, without those that a later member of its `oneof` has replaced.
fn current_values<'m>(field: &FieldDescriptor, message: &'m FieldIndex<'_>) -> FieldValues<'m> {
    let values = message.values(field.number());
    let Some(oneof) = field.containing_oneof().filter(|_| !values.is_empty()) else { return values };
    let others = oneof.fields().filter(|other| other.number() != field.number());
    others.fold(values, |values, other| values.after(message.values(other.number())))
}

/// Writes one of Google's types that stand for a single value. Returns `None` for any other type.
fn well_known(
    name: &str,
    descriptor: &MessageDescriptor,
    message: &FieldIndex<'_>,
    out: &mut JsonWriter,
) -> Option<Written> {
    // An invalid value also gives `None`, and is then reported like that of any other message.
    let scalar = |number| FieldType::of(&descriptor.get_field(number)?).last(message.values(number)).ok();
    let nanos = || match (scalar(1)?, scalar(2)?) {
        (Scalar::Signed(seconds), Scalar::Signed(nanos)) => {
            Some(i128::from(seconds) * 1_000_000_000 + i128::from(nanos))
        }
        _ => None,
    };
    let only = |field: FieldDescriptor, out: &mut JsonWriter| {
        FieldType::of(&field).write(current_values(&field, message), out)
    };
    Some(match name {
        "Timestamp" => out.time(nanos()?, "Z"),
        "Duration" => {
            let (sign, length) = (if nanos()? < 0 { "-" } else { "" }, nanos()?.unsigned_abs());
            out.raw(format_args!("{sign}{}.{:09}", length / 1_000_000_000, length % 1_000_000_000))
        }
        "Any" => {
            let (Scalar::Text(url), Scalar::Bytes(bytes)) = (scalar(1)?, scalar(2)?) else { return None };
            let descriptor = descriptor.parent_pool().get_message_by_name(url.rsplit('/').next()?)?;
            out.object(|out| {
                out.key("type_url")?.scalar(url)?;
                write_message(&descriptor, &message.nested([Ok(bytes)])?, out.key("value")?)
            })
        }
        "Value" => {
            let is_set = |it: &FieldDescriptor| it.name() != "null_value" && !current_values(it, message).is_empty();
            match descriptor.fields().find(is_set) {
                Some(field) => only(field, out),
                None => out.raw("null"),
            }
        }
        "Struct" | "ListValue" | "BoolValue" | "BytesValue" | "DoubleValue" | "FloatValue" | "Int32Value"
        | "Int64Value" | "StringValue" | "UInt32Value" | "UInt64Value" => only(descriptor.get_field(1)?, out),
        _ => return None,
    })
}

/// What a field and an extension have in common.
struct FieldType<'d> {
    full_name: &'d str,
    kind: Kind,
    is_group: bool,
    cardinality: Cardinality,
}

impl<'d> FieldType<'d> {
    fn of(it: &'d FieldDescriptor) -> FieldType<'d> {
        FieldType { full_name: it.full_name(), kind: it.kind(), is_group: it.is_group(), cardinality: it.cardinality() }
    }

    fn of_extension(it: &'d ExtensionDescriptor) -> FieldType<'d> {
        FieldType { full_name: it.full_name(), kind: it.kind(), is_group: it.is_group(), cardinality: it.cardinality() }
    }

    fn write(&self, values: FieldValues<'_>, out: &mut JsonWriter) -> Written {
        let (parent, contents) = (values.message, values.read().map(|value| self.content(value?)));
        match (&self.kind, self.cardinality == Cardinality::Repeated) {
            (Kind::Message(descriptor), false) => write_message(descriptor, &parent.nested(contents)?, out),
            (Kind::Message(entry), true) if entry.is_map_entry() => write_map(entry, parent, contents, out),
            (Kind::Message(descriptor), true) => out.array(|out| {
                for content in contents {
                    write_message(descriptor, &parent.nested([content])?, out.item()?)?;
                }
                Ok(())
            }),
            (kind, false) => self.last(values)?.write(kind, out),
            (_, true) => out.array(|out| values.read().try_for_each(|value| self.write_items(value?, out))),
        }
    }

    /// Writes one value of a repeated field, or several that are packed together.
    fn write_items(&self, value: WireValue<'_>, out: &mut JsonWriter) -> Written {
        if !self.is_packed(&value) {
            return Scalar::read(&self.kind, &mut self.content(value)?)?.write(&self.kind, out.item()?);
        }
        let mut rest = value.content;
        while !rest.is_empty() {
            Scalar::read(&self.kind, &mut rest)?.write(&self.kind, out.item()?)?;
        }
        Ok(())
    }

    fn is_packed(&self, value: &WireValue<'_>) -> bool {
        self.cardinality == Cardinality::Repeated
            && value.wire_type == WireType::LengthDelimited
            && self.kind.wire_type() != WireType::LengthDelimited
    }

    /// Returns the value of a field that is not repeated.
    fn last<'m>(&self, values: FieldValues<'m>) -> Result<Scalar<'m>, DecodeError> {
        let read = |_, value: Result<WireValue<'m>, DecodeError>| Scalar::read(&self.kind, &mut self.content(value?)?);
        values.read().try_fold(Scalar::default_of(&self.kind), read)
    }

    fn content<'m>(&self, WireValue { wire_type, content }: WireValue<'m>) -> Result<&'m [u8], DecodeError> {
        let expected = if self.is_group { WireType::StartGroup } else { self.kind.wire_type() };
        if wire_type == expected {
            return Ok(content);
        }
        let name = self.full_name;
        Err(invalid(format!("{name} has the wire type {wire_type:?} instead of {expected:?}; check `message`")))
    }
}

/// Writes the last entry of each key.
fn write_map<'m>(
    entry: &MessageDescriptor,
    parent: &FieldIndex<'m>,
    contents: impl Iterator<Item = Result<&'m [u8], DecodeError>>,
    out: &mut JsonWriter,
) -> Written {
    let (key, value) = (entry.map_entry_key_field(), entry.map_entry_value_field());
    let mut entries = BTreeMap::new();
    for content in contents {
        let content = content?;
        let fields = parent.nested([Ok(content)])?;
        entries.insert(FieldType::of(&key).last(fields.values(key.number()))?.key()?, content);
    }
    out.object(|out| {
        entries.into_iter().try_for_each(|(key, content)| {
            FieldType::of(&value).write(parent.nested([Ok(content)])?.values(value.number()), out.key(&key)?)
        })
    })
}
