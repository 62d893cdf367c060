//! The format of the `csv` codec.

#[cfg(test)]
mod tests;

use std::{cell::RefCell, sync::Arc};

use csv_core::{ReadRecordResult, Reader, ReaderBuilder, Terminator};
use memchr::{memchr, memchr_iter};
use tenure_document::flow::spec::{Codec, CsvCodec, MAX_COLUMNS, Spec};

use super::{
    Format, Record,
    fields::{FieldUses, Layout, UNREADABLE},
};
use crate::{
    decoder::framing::{CsvDialect, Framer, Quoting},
    record::Rows,
};

/// The delimiters to look for in a row that does not contain the configured one.
const COMMON_DELIMITERS: [char; 4] = [',', ';', '\t', '|'];
/// Ends a record for the parser. The framer has already found the end, and this byte never occurs in UTF-8.
const TERMINATOR: u8 = 0xff;
/// Maximum size of a header row, in bytes. Its names are kept in memory, and may be copied into every record.
const MAX_HEADER_BYTES: usize = 64 * 1024;
/// Maximum size of the buffer that a thread keeps between records, in bytes.
const MAX_SPARE_BYTES: usize = 64 * 1024;

thread_local! {
    /// Belongs to the thread rather than to a flow, so that an idle flow has no parser and no buffers.
    static SPLITTER: RefCell<Splitter> = RefCell::default();
}

/// Extracts the values of a row from a CSV record.
#[derive(Debug)]
pub(super) struct CsvFormat {
    uses: FieldUses,
    /// The layout that the `fields` setting describes.
    fixed: Option<Layout>,
    has_header: bool,
    dialect: Arc<CsvDialect>,
}

#[derive(Default)]
struct Splitter {
    /// A parser for each delimiter that has been used.
    parsers: Vec<(u8, Reader)>,
    unquoted: Vec<u8>,
    ends: Vec<usize>,
}

/// The fields of one record.
#[derive(Clone, Copy)]
struct SplitRecord<'t, 's> {
    text: &'t str,
    /// The offset in `text` at which each field ends.
    ends: &'s [usize],
    /// The number of bytes between two fields in `text`.
    gap: usize,
    /// Whether a field that is not blank follows the last one in `ends`.
    has_more: bool,
}

impl CsvFormat {
    pub(super) fn new(codec: &Codec, settings: &CsvCodec, columns: &[Option<Box<str>>]) -> CsvFormat {
        let uses = FieldUses::new(codec, columns);
        let fixed = (!settings.fields.is_empty()).then(|| uses.layout(settings.fields.clone()));
        CsvFormat { uses, fixed, has_header: settings.header, dialect: Arc::new(CsvDialect::new(settings)) }
    }

    /// True if a line has no values, or matches `ignore`.
    #[inline]
    fn is_skipped(&self, text: &str) -> bool {
        is_blank(text.as_bytes(), self.dialect.delimiter) && (self.dialect.has_quotes || !text.contains('"'))
            || self.dialect.ignores(text.as_bytes())
    }

    /// Reads a record whose fields have no padding.
    #[inline]
    fn read_fields<'t>(
        &self,
        text: &'t str,
        layout: &Layout,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        let (dialect, limit) = (&*self.dialect, layout.names.len().max(1));
        SPLITTER.with_borrow_mut(|splitter| {
            if !dialect.has_quotes || memchr(b'"', text.as_bytes()).is_none() {
                return self.fill(layout, splitter.split(text, dialect.delimiter, limit), false, rows, max_weight);
            }
            let record = splitter.unquote(text, dialect, limit).map_err(|why| format!("{UNREADABLE}{why}"))?;
            let result = self.fill(layout, record, text.starts_with('"'), rows, max_weight).map(Record::into_owned);
            splitter.unquoted.clear();
            splitter.unquoted.shrink_to(MAX_SPARE_BYTES);
            result
        })
    }

    #[inline]
    fn fill<'t>(
        &self,
        layout: &Layout,
        record: SplitRecord<'t, '_>,
        starts_with_quote: bool,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        let names = &layout.names;
        // A header is repeated if files were concatenated, or if each message of a connection has one.
        let is_name = |at: usize| record.field(at).trim_ascii().eq_ignore_ascii_case(&names[at]);
        if (self.has_header || names.len() > 1) && !names.is_empty() && (0..names.len()).all(is_name) {
            return Ok(Record::FILTERED);
        }
        if record.ends.len() == 1 && names.len() > 1 && !starts_with_quote {
            let separates = |other: &char| record.text.split(*other).nth(names.len() - 1).is_some();
            if let Some(other) = COMMON_DELIMITERS.into_iter().find(separates) {
                return Err(format!("{UNREADABLE}{}", separated_by(other)));
            }
        }
        if record.has_more && self.fixed.is_none() && !names.is_empty() {
            return Err(format!(
                "{UNREADABLE}it has more fields than the header row; if the feed starts with a title, set `fields` in \
                 the codec, and otherwise check its `delimiter`"
            ));
        }
        self.uses.read(layout, |at| record.field(at), rows, max_weight)
    }

    /// Returns the delimiter that a line seems to use, if the line lacks the configured one.
    fn other_delimiter(&self, text: &str) -> Option<char> {
        let is_one_field = !text.starts_with('"') && !text.as_bytes().contains(&self.dialect.delimiter);
        let used = COMMON_DELIMITERS.into_iter().filter(|other| is_one_field && text.contains(*other));
        used.max_by_key(|other| text.matches(*other).count())
    }

    fn names(&self, text: &str) -> Result<Box<[String]>, String> {
        if text.len() > MAX_HEADER_BYTES {
            return Err(format!("it is longer than {MAX_HEADER_BYTES} bytes"));
        }
        let trimmed = self.dialect.trims.then(|| self.dialect.trimmed(text));
        let text = trimmed.as_deref().unwrap_or(text);
        SPLITTER.with_borrow_mut(|splitter| {
            let record = if self.dialect.has_quotes {
                splitter.unquote(text, &self.dialect, MAX_COLUMNS + 1)?
            } else {
                splitter.split(text, self.dialect.delimiter, MAX_COLUMNS + 1)
            };
            if record.ends.len() > MAX_COLUMNS {
                return Err(format!("it has more than {MAX_COLUMNS} fields"));
            }
            Ok((0..record.ends.len()).map(|at| record.field(at).trim().to_owned()).collect())
        })
    }
}

impl Format for CsvFormat {
    fn framer(&self, spec: &Spec) -> Framer {
        let source = spec.source.capabilities();
        let has_end = spec.source.finite || source.has_independent_messages() || source.poll_interval.is_some();
        Framer::of_quoted(spec.codec.max_message(), Arc::clone(&self.dialect), !has_end)
    }

    fn has_header(&self) -> bool {
        self.has_header
    }

    fn header(&self, text: Option<&str>) -> Result<Option<Layout>, String> {
        let text = text.map(chomp);
        if text.is_some_and(|text| self.is_skipped(text) || is_delimiter_hint(text)) {
            return Ok(None);
        }
        if let Some(fixed) = &self.fixed {
            return Ok(Some(fixed.clone()));
        }
        let other = text.and_then(|text| self.other_delimiter(text)).map(separated_by);
        if let Some(problem) = other.as_ref().filter(|_| self.uses.is_empty()) {
            return Ok(Some(Layout::unusable(format!("the header row is unreadable, because {problem}"))));
        }
        let header = match text.map_or_else(|| Err("it is too long or not valid text".to_owned()), |it| self.names(it))
        {
            Ok(names) => self.uses.layout(names),
            Err(why) => Layout::unusable(format!("the header row is unreadable, because {why}")),
        };
        match (self.uses.check_header(&header), other) {
            (Ok(()), _) => Ok(Some(header)),
            (Err(error), None) => Err(error),
            (Err(_), Some(problem)) => Err(format!("{UNREADABLE}expected a header row, but {problem}")),
        }
    }

    fn later_header(&self, text: &str, current: Option<&Layout>, is_in_preamble: bool) -> Option<Layout> {
        let (current, is_fixed) = (current.or(self.fixed.as_ref())?, self.fixed.is_some());
        let may_be_better = is_in_preamble && !is_fixed;
        if !(may_be_better || current.may_be_named_by(text)) || self.ignores(text) {
            return None;
        }
        let names = self.names(chomp(text)).ok()?;
        // With `fields`, further names are ignored like further values.
        let is_unchanged = (names.len() == current.names.len() || is_fixed && names.len() > current.names.len())
            && names.iter().zip(&current.names).all(|(name, known)| name.eq_ignore_ascii_case(known));
        let is_rearranged = !is_unchanged && current.is_named_by(&names);
        Some(self.uses.layout(names))
            .filter(|header| !is_fixed || header.is_usable())
            .filter(|header| is_rearranged || may_be_better && header.found() > current.found())
    }

    fn apparent_delimiter(&self, text: &str) -> Option<char> {
        self.other_delimiter(chomp(text))
    }

    /// With a wrong delimiter no header is found, so the records were rejected together with it.
    fn is_record_after_all(&self, delimiter: Option<char>) -> bool {
        delimiter == Some(char::from(self.dialect.delimiter))
    }

    fn ignores(&self, text: &str) -> bool {
        self.dialect.ignores(chomp(text).as_bytes())
    }

    fn depends_on_header(&self) -> bool {
        self.fixed.is_none()
    }

    fn read<'t>(
        &self,
        text: &'t str,
        header: Option<&Layout>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        let layout = header.or(self.fixed.as_ref()).ok_or_else(|| format!("{UNREADABLE}there is no header row"))?;
        let text = chomp(text);
        if self.is_skipped(text) || layout.names.len() > 1 && is_delimiter_hint(text) {
            return Ok(Record::FILTERED);
        }
        if self.dialect.trims {
            let trimmed = self.dialect.trimmed(text);
            return self.read_fields(&trimmed, layout, rows, max_weight).map(Record::into_owned);
        }
        self.read_fields(text, layout, rows, max_weight)
    }
}

impl Splitter {
    /// Finds the first `limit` fields of a record that has no quotes, without copying them.
    fn split<'t>(&mut self, text: &'t str, delimiter: u8, limit: usize) -> SplitRecord<'t, '_> {
        self.ends.clear();
        self.ends.extend(memchr_iter(delimiter, text.as_bytes()).chain([text.len()]).take(limit));
        let has_more = self.ends.last().is_some_and(|end| !is_blank(&text.as_bytes()[*end..], delimiter));
        SplitRecord { text, ends: &self.ends, gap: 1, has_more }
    }

    /// Parses the first `limit` fields of any record.
    fn unquote(&mut self, text: &str, dialect: &CsvDialect, limit: usize) -> Result<SplitRecord<'_, '_>, String> {
        // The parser accepts any input, and would silently drop or keep misplaced quotes.
        check_quotes(text.as_bytes(), dialect)?;
        let delimiter = dialect.delimiter;
        let at = self.parsers.iter().position(|(known, _)| *known == delimiter).unwrap_or_else(|| {
            let parser = ReaderBuilder::new().delimiter(delimiter).terminator(Terminator::Any(TERMINATOR)).build();
            self.parsers.push((delimiter, parser));
            self.parsers.len() - 1
        });
        let parser = &mut self.parsers[at].1;
        parser.reset();
        self.unquoted.resize(text.len() + 1, 0);
        self.ends.resize(limit, 0);
        let (result, read, written, mut fields) =
            parser.read_record(text.as_bytes(), &mut self.unquoted, &mut self.ends);
        if result == ReadRecordResult::InputEmpty && fields < limit {
            self.ends[fields] = written;
            fields += 1;
        }
        let has_more = !is_blank(&text.as_bytes()[read..], delimiter);
        let text = std::str::from_utf8(&self.unquoted[..written]).map_err(|error| error.to_string())?;
        Ok(SplitRecord { text, ends: &self.ends[..fields], gap: 0, has_more })
    }
}

impl<'t> SplitRecord<'t, '_> {
    /// Returns a field, or "" if the record has too few.
    #[inline]
    fn field(self, at: usize) -> &'t str {
        let Some(end) = self.ends.get(at) else { return "" };
        &self.text[at.checked_sub(1).map_or(0, |before| self.ends[before] + self.gap)..*end]
    }
}

/// Fails if a record has a misplaced quote. The error names the setting that would help.
fn check_quotes(text: &[u8], dialect: &CsvDialect) -> Result<(), String> {
    const NO_QUOTES: &str = "if the feed does not quote its fields, set `quotes: false` in the codec";
    match dialect.quoting(text, false) {
        Quoting::Closed => Ok(()),
        Quoting::Open => Err(format!("a quoted field is not closed, or has too many lines or bytes; {NO_QUOTES}")),
        Quoting::Malformed if dialect.quoting_if_trimmed(text, false) != Quoting::Malformed => {
            Err("a space precedes an opening quote or follows a closing quote; set `trim: true` in the codec"
                .to_owned())
        }
        Quoting::Malformed => Err(format!(
            "text follows a closing quote; check the codec's `delimiter`, and write a quote inside a quoted field as \
             two quotes; {NO_QUOTES}"
        )),
    }
}

/// Removes the byte order mark of a concatenated file, and the line break that remains at the end of a frame if the
/// codec has a `framing` setting.
fn chomp(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

/// True if no field has anything but white space, as in the empty rows of a spreadsheet.
fn is_blank(text: &[u8], delimiter: u8) -> bool {
    text.split(|byte| *byte == delimiter).all(|field| match field.trim_ascii() {
        [b'"', quoted @ .., b'"'] => quoted.trim_ascii().is_empty(),
        field => field.is_empty(),
    })
}

/// True for a line such as `sep=;`, which names the delimiter for Excel.
fn is_delimiter_hint(text: &str) -> bool {
    matches!(text.trim_matches('"').as_bytes(), [b's', b'e', b'p', b'=', _])
}

fn separated_by(delimiter: char) -> String {
    format!("its fields seem to be separated by {delimiter:?}; set the codec's `delimiter`")
}
