//! Converts MessagePack to JSON. Values are written as they are read, so a declared length allocates nothing.

use rmp::{Marker, decode as read};

use crate::json::{DecodeError, JsonWriter, Written, invalid};

/// The extension type of a timestamp.
const TIMESTAMP: i8 = -1;
/// Maximum size of a key that is not a string, in bytes of JSON.
const MAX_KEY_BYTES: usize = 1024;

pub(crate) fn decode(mut message: &[u8], out: &mut JsonWriter) -> Written {
    value(&mut message, out)?;
    if message.is_empty() { Ok(()) } else { Err(invalid(format!("{} bytes follow its first value", message.len()))) }
}

fn incomplete<E>(_: E) -> DecodeError {
    invalid("it ends in the middle of a value")
}

fn take<'m>(input: &mut &'m [u8], length: u32) -> Result<&'m [u8], DecodeError> {
    input.split_off(..length as usize).ok_or_else(|| incomplete(()))
}

fn peek(input: &[u8]) -> Result<Marker, DecodeError> {
    input.first().map(|byte| Marker::from_u8(*byte)).ok_or_else(|| incomplete(()))
}

fn text<'m>(input: &mut &'m [u8]) -> Result<&'m str, DecodeError> {
    let length = read::read_str_len(input).map_err(incomplete)?;
    std::str::from_utf8(take(input, length)?).map_err(|_| invalid("a string is not UTF-8"))
}

fn value(input: &mut &[u8], out: &mut JsonWriter) -> Written {
    use Marker::*;
    match peek(input)? {
        Null => read::read_nil(input).map_err(incomplete).and_then(|()| out.raw("null")),
        True | False => out.scalar(&read::read_bool(input).map_err(incomplete)?),
        FixPos(_) | FixNeg(_) | U8 | U16 | U32 | U64 | I8 | I16 | I32 | I64 => {
            out.scalar(&read::read_int::<i128, _>(input).map_err(incomplete)?)
        }
        F32 => out.float(read::read_f32(input).map_err(incomplete)?),
        F64 => out.float(read::read_f64(input).map_err(incomplete)?),
        FixStr(_) | Str8 | Str16 | Str32 => out.scalar(text(input)?),
        Bin8 | Bin16 | Bin32 => {
            let length = read::read_bin_len(input).map_err(incomplete)?;
            out.bytes(take(input, length)?)
        }
        FixArray(_) | Array16 | Array32 => {
            let length = read::read_array_len(input).map_err(incomplete)?;
            out.array(|out| (0..length).try_for_each(|_| value(input, out.item()?)))
        }
        FixMap(_) | Map16 | Map32 => {
            let length = read::read_map_len(input).map_err(incomplete)?;
            out.object(|out| (0..length).try_for_each(|_| member(input, out)))
        }
        FixExt1 | FixExt2 | FixExt4 | FixExt8 | FixExt16 | Ext8 | Ext16 | Ext32 => {
            let read::ExtMeta { typeid, size } = read::read_ext_meta(input).map_err(incomplete)?;
            extension(typeid, take(input, size)?, out)
        }
        Reserved => Err(invalid("it contains the unused type 0xc1")),
    }
}

fn member(input: &mut &[u8], out: &mut JsonWriter) -> Written {
    use Marker::*;
    match peek(input)? {
        FixStr(_) | Str8 | Str16 | Str32 => out.key(text(input)?)?,
        FixArray(_) | Array16 | Array32 | FixMap(_) | Map16 | Map32 => {
            return Err(invalid("a key is an array or a map"));
        }
        _ => {
            let mut key = JsonWriter::new(MAX_KEY_BYTES);
            value(input, &mut key).map_err(|_| invalid("a key is incomplete or too long"))?;
            out.key(key.finish().trim_matches('"'))?
        }
    };
    value(input, out)
}

fn extension(kind: i8, data: &[u8], out: &mut JsonWriter) -> Written {
    let number = data.iter().take(12).fold(0_u128, |number, byte| number << 8 | u128::from(*byte));
    let (seconds, nanos) = match (kind, data.len()) {
        (TIMESTAMP, 4) => (number as i64, 0),
        (TIMESTAMP, 8) => ((number & ((1 << 34) - 1)) as i64, number >> 34),
        (TIMESTAMP, 12) => (number as i64, number >> 64),
        _ => return out.object(|out| out.key("type")?.scalar(&kind).and_then(|()| out.key("data")?.bytes(data))),
    };
    out.time(i128::from(seconds) * 1_000_000_000 + nanos as i128, "Z")
}
