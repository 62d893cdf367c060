//! Converts the bytes of a record to text.

use std::{borrow::Cow, str::Utf8Error};

use encoding_rs::{Encoding, UTF_8};
use tenure_document::flow::spec::Codec;

/// The start of the error for a record that is not UTF-8, in a flow without a `charset`.
pub(super) const NOT_UTF8: &str = "not UTF-8: ";
/// The start of the error for a record that is invalid in the flow's `charset`.
const NOT_IN_CHARSET: &str = "not valid text in the charset ";

/// The end of the error for a record of a feed in UTF-16.
pub(super) const SEEMS_UTF16: &str =
    "the feed seems to be UTF-16, so convert it or declare that charset in its Content-Type";

/// True if `bytes` are the start of a text in UTF-16.
pub(super) fn starts_utf16(bytes: &[u8]) -> bool {
    matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) && bytes.contains(&0)
}

/// Why the bytes of a record are not text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidText {
    /// The bytes are not UTF-8, and the flow has no `charset`.
    #[error("{NOT_UTF8}{0}; if the feed uses another encoding, set `charset` in the codec")]
    NotUtf8(Utf8Error),
    /// The bytes are not UTF-8, and start like a text in UTF-16.
    #[error("{NOT_UTF8}{0}; {SEEMS_UTF16}")]
    Utf16(Utf8Error),
    /// The bytes are not valid in the flow's `charset`, which has this name.
    #[error("{NOT_IN_CHARSET}{0}")]
    NotInCharset(&'static str),
}

/// The character encoding of a flow's records.
#[derive(Clone, Copy, Debug)]
pub struct Charset {
    /// The codec's `charset` setting, which overrides `declared`.
    own: Option<&'static Encoding>,
    /// The encoding that the source declared, if any.
    declared: Option<&'static Encoding>,
}

impl Charset {
    /// Returns the character set that the codec declares.
    pub fn of(codec: &Codec) -> Charset {
        Charset { own: codec.charset(), declared: None }
    }

    pub(super) fn with_declared(self, declared: Option<&'static Encoding>) -> Charset {
        Charset { declared, ..self }
    }

    /// Decodes `bytes` as UTF-8, and falls back to the charset. UTF-8 is tried first because feeds with a legacy
    /// encoding often contain UTF-8 too, whereas legacy text is hardly ever valid UTF-8. That does not hold for short
    /// texts in multi-byte encodings such as GBK, so a codec with such a `charset` uses nothing else.
    #[inline]
    pub fn decode(self, bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
        // The library validates UTF-8 faster than `str::from_utf8`, but does not say where an error is.
        match UTF_8.decode_without_bom_handling_and_without_replacement(bytes) {
            Some(text) if self.prefers_utf8() => Ok(text),
            _ => self.decode_legacy(bytes),
        }
    }

    /// True if bytes that are valid UTF-8 are read as UTF-8.
    #[inline]
    pub(super) fn prefers_utf8(self) -> bool {
        self.own.is_none_or(Encoding::is_single_byte)
    }

    /// Returns bytes that [`Charset::decode`] reads as `text`.
    pub(super) fn encode(self, text: String) -> Vec<u8> {
        match self.own.filter(|charset| !charset.is_single_byte()) {
            Some(charset) => charset.encode(&text).0.into_owned(),
            None => text.into_bytes(),
        }
    }

    fn decode_legacy(self, bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
        let decode = |charset: &'static Encoding| charset.decode_without_bom_handling_and_without_replacement(bytes);
        match (std::str::from_utf8(bytes), self.own) {
            (Err(error), None) => self.declared.and_then(decode).ok_or_else(|| {
                if starts_utf16(bytes) { InvalidText::Utf16(error) } else { InvalidText::NotUtf8(error) }
            }),
            (_, own) => own.and_then(decode).ok_or_else(|| InvalidText::NotInCharset(own.map_or("", Encoding::name))),
        }
    }
}
