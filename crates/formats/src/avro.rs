//! Converts Avro to JSON, with the schema that each message names. A union becomes its value, and a logical type becomes
//! a number or a time that a column can store.

mod schema;

use std::fmt;

use apache_avro::{
    BigDecimal, Schema,
    error::Details,
    reader::datum::GenericDatumReader,
    schema::{NamesRef, ResolvedSchema},
    types::Value,
    util::{max_allocation_bytes, max_decode_recursion_depth},
};
use ouroboros::self_referencing;

use crate::json::{DecodeError, JsonWriter, MAX_NESTING_DEPTH, Written, civil_time, invalid};

/// Maximum memory for the values of one message, in bytes.
const MAX_AVRO_MEMORY_BYTES: usize = 32 * 1024 * 1024;
/// Maximum precision and scale of a decimal. Formatting a longer number would take quadratic time.
const MAX_DECIMAL_DIGITS: u64 = 1_000;
const MILLI: i128 = 1_000_000;
const MICRO: i128 = 1_000;

/// A schema whose names are resolved once, instead of for each message.
#[self_referencing]
pub(crate) struct AvroSchema {
    /// The schemas that the schema refers to, in the order of their dependencies, and then the schema itself.
    all: Vec<Schema>,
    #[borrows(all)]
    #[covariant]
    names: ResolvedSchema<'this>,
    #[borrows(all, names)]
    #[covariant]
    reader: GenericDatumReader<'this>,
}

impl AvroSchema {
    pub(crate) fn parse(schema: &str, references: &[String]) -> Result<AvroSchema, DecodeError> {
        // These limits apply to the entire process. The library also counts each union and reference as a level.
        max_allocation_bytes(MAX_AVRO_MEMORY_BYTES);
        max_decode_recursion_depth(MAX_NESTING_DEPTH);
        AvroSchema::try_new(
            schema::parse_all(references.iter().map(String::as_str).chain([schema]))?,
            |all| ResolvedSchema::new_with_schemata(all.iter().collect()),
            |all, names| {
                GenericDatumReader::builder(&all[all.len() - 1]).resolved_writer_schemata(names.clone()).build()
            },
        )
        .map_err(invalid)
    }

    /// Converts the data that follows a header with this schema's `id`.
    pub(crate) fn decode(&self, id: u32, mut data: &[u8], out: &mut JsonWriter) -> Written {
        let value = self.borrow_reader().read_value(&mut data).map_err(|error| match error.details() {
            Details::MemoryAllocation { .. } => invalid(format!(
                "its values would need more than {} MiB of memory; check its schema ID, or send smaller messages",
                MAX_AVRO_MEMORY_BYTES >> 20
            )),
            Details::DecodeRecursionLimit { .. } => DecodeError::TooDeep,
            _ => invalid(&error),
        })?;
        if !data.is_empty() {
            return Err(invalid(format!("it has {} bytes more than schema {id} describes", data.len())));
        }
        let all = self.borrow_all();
        write(&value, &all[all.len() - 1], self.borrow_names().get_names(), out)
    }
}

impl fmt::Debug for AvroSchema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.borrow_all().fmt(f)
    }
}

/// Writes a value. Its schema is needed for the scale of a decimal.
fn write(value: &Value, schema: &Schema, names: &NamesRef<'_>, out: &mut JsonWriter) -> Written {
    match (value, schema) {
        (_, Schema::Ref { name }) => {
            write(value, names.get(name).ok_or_else(|| invalid("a type is not defined"))?, names, out)
        }
        (Value::Union(index, value), Schema::Union(union)) => {
            write(value, &union.variants()[*index as usize], names, out)
        }
        (Value::Array(items), Schema::Array(array)) => {
            out.array(|out| items.iter().try_for_each(|item| write(item, &array.items, names, out.item()?)))
        }
        (Value::Map(entries), Schema::Map(map)) => {
            // The detection of repeated records requires that a message always gives the same text.
            let mut entries = Vec::from_iter(entries);
            entries.sort_by_key(|(key, _)| *key);
            out.object(|out| entries.iter().try_for_each(|(key, value)| write(value, &map.types, names, out.key(key)?)))
        }
        (Value::Record(values), Schema::Record(record)) => out.object(|out| {
            let mut fields = values.iter().zip(&record.fields);
            fields.try_for_each(|((name, value), field)| write(value, &field.schema, names, out.key(name)?))
        }),
        (Value::Decimal(digits), Schema::Decimal(schema)) => {
            decimal(&BigDecimal::new(digits.clone().into(), schema.scale.try_into().unwrap_or(i64::MAX)), out)
        }
        _ => scalar(value, out),
    }
}

fn scalar(value: &Value, out: &mut JsonWriter) -> Written {
    let time_of_day = |nanos: i128| match (0..86_400_000 * MILLI).contains(&nanos) {
        true => Ok::<_, DecodeError>(civil_time(nanos)?.time().to_string()),
        false => Err(invalid("a time of day is not within one day")),
    };
    match value {
        Value::Null => out.raw("null"),
        Value::Boolean(value) => out.scalar(value),
        Value::Int(number) => out.scalar(number),
        Value::Long(number) => out.scalar(number),
        Value::Float(number) => out.float(*number),
        Value::Double(number) => out.float(*number),
        Value::Bytes(bytes) | Value::Fixed(_, bytes) => out.bytes(bytes),
        Value::String(text) | Value::Enum(_, text) => out.scalar(text),
        Value::Uuid(id) => out.scalar(&id.to_string()),
        Value::BigDecimal(number) => decimal(number, out),
        Value::Date(days) => out.scalar(&civil_time(i128::from(*days) * 86_400_000 * MILLI)?.date().to_string()),
        Value::TimeMillis(time) => out.scalar(&time_of_day(i128::from(*time) * MILLI)?),
        Value::TimeMicros(time) => out.scalar(&time_of_day(i128::from(*time) * MICRO)?),
        Value::TimestampMillis(time) => out.time(i128::from(*time) * MILLI, "Z"),
        Value::TimestampMicros(time) => out.time(i128::from(*time) * MICRO, "Z"),
        Value::TimestampNanos(time) => out.time(i128::from(*time), "Z"),
        Value::LocalTimestampMillis(time) => out.time(i128::from(*time) * MILLI, ""),
        Value::LocalTimestampMicros(time) => out.time(i128::from(*time) * MICRO, ""),
        Value::LocalTimestampNanos(time) => out.time(i128::from(*time), ""),
        Value::Duration(it) => {
            let (months, days, millis): (u32, u32, u32) = (it.months().into(), it.days().into(), it.millis().into());
            out.raw(format_args!("\"P{months}M{days}DT{}.{:03}S\"", millis / 1_000, millis % 1_000))
        }
        Value::Union(..) | Value::Array(_) | Value::Map(_) | Value::Record(_) | Value::Decimal(_) => {
            Err(invalid("a value does not match its schema"))
        }
    }
}

fn decimal(number: &BigDecimal, out: &mut JsonWriter) -> Written {
    let (digits, scale) = number.as_bigint_and_scale();
    // A decimal digit takes less than four bits.
    if digits.bits() > MAX_DECIMAL_DIGITS * 4 || scale.unsigned_abs() > MAX_DECIMAL_DIGITS {
        return Err(invalid(format!("a decimal has more than {MAX_DECIMAL_DIGITS} digits")));
    }
    // Zero with a negative scale would be written with several zeros, which JSON does not allow.
    if digits.bits() == 0 && scale < 0 { out.raw(0) } else { out.raw(number.to_plain_string()) }
}
