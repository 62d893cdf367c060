//! The rules for the quotes, padding and comments of one CSV feed. The framer and the format must agree on them.

use memchr::memchr;
use tenure_document::{flow::spec::CsvCodec, sharing::Shared};

use crate::decoder::matcher::Matcher;

/// Maximum length of a line that `ignore` can match, in bytes. The time for matching grows with the length.
const MAX_IGNORED_LINE_BYTES: usize = 16 * 1024;

/// The state of the quotes at the end of a text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::decoder) enum Quoting {
    Closed,
    Open,
    /// Spaces precede an opening quote, or something other than a delimiter follows a closing quote.
    Malformed,
}

/// The syntax of a CSV feed.
#[derive(Debug)]
pub(in crate::decoder) struct CsvDialect {
    pub(in crate::decoder) delimiter: u8,
    pub(in crate::decoder) has_quotes: bool,
    /// Whether white space around a field is padding.
    pub(in crate::decoder) trims: bool,
    /// The number of names in the codec's `fields`.
    pub(super) named_fields: usize,
    ignore: Option<Shared<Matcher>>,
}

impl CsvDialect {
    pub(in crate::decoder) fn new(settings: &CsvCodec) -> CsvDialect {
        CsvDialect {
            delimiter: settings.delimiter(),
            has_quotes: settings.quotes,
            trims: settings.trim,
            named_fields: settings.fields.len(),
            ignore: settings.ignore.as_deref().and_then(Matcher::of),
        }
    }

    /// True if the line matches the codec's `ignore`.
    #[inline]
    pub(in crate::decoder) fn ignores(&self, line: &[u8]) -> bool {
        self.ignore.as_ref().is_some_and(|ignore| {
            line.len() <= MAX_IGNORED_LINE_BYTES
                && ignore.is_match(String::from_utf8_lossy(line).trim_start_matches('\u{feff}'))
        })
    }

    /// Checks the quotes of `text`, which starts inside a quoted field if `is_open` is true.
    #[inline]
    pub(in crate::decoder) fn quoting(&self, text: &[u8], is_open: bool) -> Quoting {
        if !self.has_quotes {
            Quoting::Closed
        } else if self.trims && text.contains(&b'"') {
            self.quoting_if_trimmed(text, is_open)
        } else {
            unpadded_quoting(text, self.delimiter, is_open)
        }
    }

    /// Returns what [`CsvDialect::quoting`] would return with `trim: true`.
    pub(in crate::decoder) fn quoting_if_trimmed(&self, text: &[u8], is_open: bool) -> Quoting {
        unpadded_quoting(&self.without_padding(text, is_open), self.delimiter, is_open)
    }

    /// Returns a record without the white space around its fields.
    pub(in crate::decoder) fn trimmed(&self, text: &str) -> String {
        String::from_utf8(self.without_padding(text.as_bytes(), false)).expect("only ASCII characters are removed")
    }

    /// Returns the number of complete fields in a line.
    pub(super) fn count_fields(&self, line: &[u8]) -> usize {
        let mut count = 0;
        self.visit_parts(line, false, |_, is_open| count += usize::from(!is_open));
        count
    }

    fn without_padding(&self, text: &[u8], is_open: bool) -> Vec<u8> {
        let mut unpadded = Vec::with_capacity(text.len() + 1);
        self.visit_parts(text, is_open, |part, _| {
            unpadded.extend_from_slice(part);
            unpadded.push(self.delimiter);
        });
        unpadded.pop();
        unpadded
    }

    /// Splits `text` at every delimiter. Calls `visit` with each part, without its padding, and with whether the part
    /// ends inside quotes.
    fn visit_parts(&self, text: &[u8], mut is_open: bool, mut visit: impl FnMut(&[u8], bool)) {
        for part in text.split(|byte| *byte == self.delimiter) {
            let part = if is_open { part } else { part.trim_ascii_start() };
            if is_open || self.has_quotes && part.starts_with(b"\"") {
                is_open = part.iter().fold(is_open, |is_open, byte| is_open != (*byte == b'"'));
            }
            visit(if is_open { part } else { part.trim_ascii_end() }, is_open);
        }
    }
}

/// Checks the quotes of `text`, which starts inside a quoted field if `is_open` is true. A quote is ordinary text
/// inside a field that does not start with one.
fn unpadded_quoting(text: &[u8], delimiter: u8, mut is_open: bool) -> Quoting {
    let text = text.strip_prefix("\u{feff}".as_bytes()).filter(|_| !is_open).unwrap_or(text);
    let mut from = 0;
    while let Some(at) = memchr(b'"', &text[from..]).map(|at| from + at) {
        from = at + 1;
        match text.get(from) {
            _ if !is_open && (at == 0 || text[at - 1] == delimiter) => is_open = true,
            // In `a, "b,c"`, the sender most likely means two fields, whereas the rules make three.
            _ if !is_open && text[..at].iter().rfind(|byte| **byte != b' ') == Some(&delimiter) => {
                return Quoting::Malformed;
            }
            _ if !is_open => (),
            Some(b'"') => from += 1,
            Some(next) if *next != delimiter => return Quoting::Malformed,
            Some(_) | None => is_open = false,
        }
    }
    if is_open { Quoting::Open } else { Quoting::Closed }
}
