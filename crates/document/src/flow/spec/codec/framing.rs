//! The `framing` and `charset` settings, which all codecs that produce records share.

use encoding_rs::{Encoding, UTF_8};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Codec;
use crate::flow::spec::ProblemList;

/// Maximum length of a frame delimiter, in bytes.
pub const MAX_DELIMITER_BYTES: usize = 32;

/// How a feed that does not send lines marks the end of each record. Set exactly one.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RecordFraming {
    /// The text that follows each record, such as `"\x03"` or `"\r\n\r\n"`. It can have 1 to 32 bytes. In YAML, escapes
    /// work only in double quotes. The text is encoded in the codec's `charset`.
    Delimiter(String),
    /// Each record is preceded by its length in bytes.
    LengthPrefix(LengthPrefix),
}

/// The unsigned binary number that precedes each record. It counts the bytes of the record, without the prefix itself.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LengthPrefix {
    /// The size of the prefix in bytes: 1, 2, 4 or 8.
    pub bytes: u8,
    /// The byte order of the prefix. Default: `big`.
    #[serde(default)]
    pub order: ByteOrder,
}

/// The order of the bytes in a binary number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ByteOrder {
    /// The most significant byte comes first (network byte order).
    #[default]
    Big,
    /// The least significant byte comes first.
    Little,
}

impl Codec {
    /// Returns the `framing` setting.
    pub fn framing(&self) -> Option<&RecordFraming> {
        self.settings().framing()
    }

    /// Returns the encoding that the `charset` setting names.
    pub fn charset(&self) -> Option<&'static Encoding> {
        Encoding::for_label(self.settings().charset()?.as_bytes())
    }

    /// True if a source must not convert its data to UTF-8, even if the sender declares another encoding.
    pub fn reads_raw_bytes(&self) -> bool {
        self.charset().is_some()
            || self.converts_messages()
            || matches!(self.framing(), Some(RecordFraming::LengthPrefix(_)))
    }

    /// Returns `text` in the codec's charset, or `None` if the charset lacks one of its characters.
    pub fn encode(&self, text: &str) -> Option<Vec<u8>> {
        let (bytes, _, is_lossy) = self.charset().unwrap_or(UTF_8).encode(text);
        (!is_lossy).then(|| bytes.into_owned())
    }

    pub(super) fn check_charset(&self, path: &str, problems: &mut ProblemList) {
        let Some(label) = self.settings().charset() else { return };
        match self.charset() {
            None => problems.add(
                path,
                format!("{label:?} is not a known charset; use a label such as latin1, windows-1251 or shift_jis"),
            ),
            Some(charset) if !charset.is_ascii_compatible() => problems.add(
                path,
                format!(
                    "{label:?} is not supported, because it does not encode line breaks and delimiters as ASCII does; \
                     remove `charset` if the HTTP Content-Type declares it, or else convert the feed with `iconv` in \
                     an `exec` source"
                ),
            ),
            Some(_) => (),
        }
    }

    pub(super) fn check_framing(&self, path: &str, problems: &mut ProblemList) {
        match self.framing() {
            Some(RecordFraming::Delimiter(text)) => {
                if let Err(problem) = self.check_delimiter(text) {
                    problems.add(format!("{path}.delimiter"), problem);
                }
            }
            Some(RecordFraming::LengthPrefix(prefix)) if ![1, 2, 4, 8].contains(&prefix.bytes) => {
                problems.add(format!("{path}.length_prefix.bytes"), "must be 1, 2, 4 or 8");
            }
            Some(RecordFraming::LengthPrefix(_)) | None => (),
        }
    }

    fn check_delimiter(&self, text: &str) -> Result<(), String> {
        let charset = self.charset().unwrap_or(UTF_8);
        let name = charset.name();
        let bytes = self.encode(text).ok_or_else(|| format!("has a character that does not exist in {name}"))?;
        if !(1..=MAX_DELIMITER_BYTES).contains(&bytes.len()) {
            return Err(format!("must have 1 to {MAX_DELIMITER_BYTES} bytes"));
        }
        if [r"\n", r"\r", r"\t", r"\0", r"\x", r"\u"].iter().any(|escape| text.starts_with(escape)) {
            return Err(format!(
                "starts with a literal backslash; for an escape, use double quotes: \"{}\"",
                &text[..2]
            ));
        }
        // In Shift_JIS, GBK, Big5 and similar encodings, these bytes also occur inside a character.
        if charset != UTF_8 && !charset.is_single_byte() && matches!(bytes[0], b'0'..=b'9' | b'@'..) {
            return Err(format!("could match part of a character in {name}; start it with a control character"));
        }
        Ok(())
    }
}
