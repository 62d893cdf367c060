//! Finds the character encoding of an XML document, and converts the document to UTF-8.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use quick_xml::{Reader, events::Event};

use crate::json::{DecodeError, invalid};

/// The number of bytes in which the XML declaration is looked for.
const MAX_DECLARATION_BYTES: usize = 200;

/// Decodes a message. A declared encoding applies only to text that is not UTF-8, because declarations are often wrong.
pub(super) fn text_of<'m>(message: &'m [u8], charset: Option<&'static Encoding>) -> Result<Cow<'m, str>, DecodeError> {
    let declared = || {
        let start = String::from_utf8_lossy(&message[..message.len().min(MAX_DECLARATION_BYTES)]);
        let Ok(Event::Decl(declaration)) = Reader::from_str(&start).read_event() else { return None };
        Encoding::for_label(declaration.encoding()?.ok()?.as_bytes())
    };
    // A document starts with a byte order mark or an ASCII character, and never contains NUL.
    let encoding = match message {
        [0, 0, 0, _, ..] | [0, 0, 0xfe, 0xff, ..] => return utf32(message, u32::from_be_bytes),
        [_, 0, 0, 0, ..] | [0xff, 0xfe, 0, 0, ..] => return utf32(message, u32::from_le_bytes),
        [0, _, ..] => UTF_16BE,
        [_, 0, ..] => UTF_16LE,
        _ if std::str::from_utf8(message).is_ok() => UTF_8,
        _ => charset.or_else(declared).unwrap_or(UTF_8),
    };
    // A byte order mark takes precedence.
    match encoding.decode(message) {
        (text, _, false) => Ok(text),
        (_, used, true) => Err(invalid(format!("it is not valid {}", used.name()))),
    }
}

fn utf32(message: &[u8], number: fn([u8; 4]) -> u32) -> Result<Cow<'static, str>, DecodeError> {
    let (units, rest) = message.as_chunks();
    let text: Option<String> =
        units.iter().map(|unit| char::from_u32(number(*unit))).skip_while(|it| *it == Some('\u{feff}')).collect();
    text.filter(|_| rest.is_empty()).map(Cow::Owned).ok_or_else(|| invalid("it is not valid UTF-32"))
}
