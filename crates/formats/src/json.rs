//! Writes the JSON of a decoded message, within the limits for its size and its nesting.

use std::{fmt::Display, io};

use base64::{display::Base64Display, engine::general_purpose::STANDARD};
use jiff::{SignedDuration, civil::DateTime};
use serde::Serialize;

/// Maximum nesting depth of a message.
pub(crate) const MAX_NESTING_DEPTH: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("its JSON would have more than {0} bytes; raise the codec's `max_line`, or send smaller messages")]
    TooLarge(usize),
    #[error("it is nested more than {MAX_NESTING_DEPTH} levels deep")]
    TooDeep,
    #[error("{0}")]
    Invalid(String),
}

pub(crate) type Written = Result<(), DecodeError>;

pub(crate) fn invalid(why: impl Display) -> DecodeError {
    DecodeError::Invalid(why.to_string())
}

pub(crate) struct JsonWriter {
    text: Vec<u8>,
    pub(crate) max_bytes: usize,
    depth: usize,
}

impl io::Write for JsonWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len() + bytes.len() > self.max_bytes {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl JsonWriter {
    pub(crate) fn new(max_bytes: usize) -> JsonWriter {
        JsonWriter { text: Vec::new(), max_bytes, depth: 0 }
    }

    pub(crate) fn finish(self) -> String {
        String::from_utf8(self.text).expect("only text is written")
    }

    /// Writes text that is JSON already.
    pub(crate) fn raw(&mut self, json: impl Display) -> Written {
        io::Write::write_fmt(self, format_args!("{json}")).map_err(|_| DecodeError::TooLarge(self.max_bytes))
    }

    /// Writes one character of JSON's syntax, which is much quicker than formatting it.
    fn punctuation(&mut self, byte: u8) -> Written {
        if self.text.len() >= self.max_bytes {
            return Err(DecodeError::TooLarge(self.max_bytes));
        }
        self.text.push(byte);
        Ok(())
    }

    /// Writes a string, a number, a boolean or null.
    pub(crate) fn scalar(&mut self, value: &(impl Serialize + ?Sized)) -> Written {
        serde_json::to_writer(&mut *self, value).map_err(|_| DecodeError::TooLarge(self.max_bytes))
    }

    /// Writes a number, or a string for the values that JSON lacks.
    pub(crate) fn float(&mut self, number: impl Into<f64> + Serialize + Copy) -> Written {
        match number.into() {
            wide if wide.is_finite() => self.scalar(&number),
            wide if wide.is_nan() => self.scalar("NaN"),
            wide => self.scalar(if wide > 0.0 { "Infinity" } else { "-Infinity" }),
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Written {
        self.raw(format_args!("\"{}\"", Base64Display::new(bytes, &STANDARD)))
    }

    /// Writes a time in ISO 8601. `zone` is `Z`, or is empty for a local time.
    pub(crate) fn time(&mut self, unix_nanos: i128, zone: &str) -> Written {
        let time = civil_time(unix_nanos)?;
        self.raw(format_args!("\"{time}{zone}\""))
    }

    pub(crate) fn array(&mut self, items: impl FnOnce(&mut JsonWriter) -> Written) -> Written {
        self.nested(*b"[]", items)
    }

    pub(crate) fn object(&mut self, members: impl FnOnce(&mut JsonWriter) -> Written) -> Written {
        self.nested(*b"{}", members)
    }

    /// Starts an item of an array.
    pub(crate) fn item(&mut self) -> Result<&mut JsonWriter, DecodeError> {
        if !matches!(self.text.last(), Some(b'[' | b'{')) {
            self.punctuation(b',')?;
        }
        Ok(self)
    }

    /// Starts a member of an object.
    pub(crate) fn key(&mut self, name: &str) -> Result<&mut JsonWriter, DecodeError> {
        self.item()?.scalar(name)?;
        self.punctuation(b':').map(|()| self)
    }

    fn nested(&mut self, [open, close]: [u8; 2], content: impl FnOnce(&mut JsonWriter) -> Written) -> Written {
        if self.depth == MAX_NESTING_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        self.punctuation(open)?;
        self.depth += 1;
        content(self)?;
        self.depth -= 1;
        self.punctuation(close)
    }
}

pub(crate) fn civil_time(unix_nanos: i128) -> Result<DateTime, DecodeError> {
    let (seconds, nanos) = (unix_nanos.div_euclid(1_000_000_000), unix_nanos.rem_euclid(1_000_000_000));
    let since = i64::try_from(seconds).ok().map(|seconds| SignedDuration::new(seconds, nanos as i32));
    let time = since.and_then(|since| DateTime::constant(1970, 1, 1, 0, 0, 0, 0).checked_add(since).ok());
    time.ok_or_else(|| invalid("a time is not in the years -9999 to 9999"))
}
