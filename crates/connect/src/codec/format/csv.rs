//! The format of the `csv` codec.

use std::cell::RefCell;

use csv_core::{ReadRecordResult, Reader, ReaderBuilder, Terminator};
use memchr::{memchr, memchr_iter};
use tenure_core::flow::spec::{Codec, CsvCodec, MAX_COLUMNS, Spec};

use super::{
    Format, Record,
    fields::{FieldUses, Layout, UNREADABLE},
};
use crate::{
    codec::framing::{Framer, Quoting, quoting},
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
    delimiter: u8,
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
}

impl CsvFormat {
    pub(super) fn new(codec: &Codec, settings: &CsvCodec, columns: &[Option<Box<str>>]) -> CsvFormat {
        let uses = FieldUses::new(codec, columns);
        let fixed = (!settings.fields.is_empty()).then(|| uses.layout(settings.fields.clone()));
        CsvFormat { uses, fixed, has_header: settings.header, delimiter: settings.delimiter() }
    }

    #[inline]
    fn fill<'t>(
        &self,
        layout: &Layout,
        record: SplitRecord<'t, '_>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        let names = &layout.names;
        // A header is repeated if files were concatenated, or if each message of a connection has one.
        let is_name = |at: usize| record.field(at).trim_ascii().eq_ignore_ascii_case(&names[at]);
        if (self.has_header || names.len() > 1) && !names.is_empty() && (0..names.len()).all(is_name) {
            return Ok(Record::FILTERED);
        }
        if record.ends.len() == 1 && names.len() > 1 && record.gap > 0 {
            let separates = |other: &char| record.text.split(*other).nth(names.len() - 1).is_some();
            if let Some(other) = COMMON_DELIMITERS.into_iter().find(separates) {
                return Err(format!(
                    "{UNREADABLE}its fields seem to be separated by {other:?}; set the codec's `delimiter`"
                ));
            }
        }
        self.uses.read(layout, |at| record.field(at), rows, max_weight)
    }

    /// True for an empty row as a spreadsheet writes it.
    fn is_empty(&self, text: &str) -> bool {
        text.bytes().all(|byte| byte == self.delimiter)
    }

    fn names(&self, text: &str) -> Result<Box<[String]>, String> {
        if text.len() > MAX_HEADER_BYTES {
            return Err(format!("it is longer than {MAX_HEADER_BYTES} bytes"));
        }
        SPLITTER.with_borrow_mut(|splitter| {
            let record = splitter.unquote(text, self.delimiter, MAX_COLUMNS + 1)?;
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
        let has_end = spec.source.finite || source.is_pushed || source.poll_interval.is_some();
        Framer::of_quoted(spec.codec.max_message(), self.delimiter, !has_end)
    }

    fn has_header(&self) -> bool {
        self.has_header
    }

    fn header(&self, text: Option<&str>) -> Result<Option<Layout>, String> {
        let text = text.map(chomp);
        if text.is_some_and(|text| self.is_empty(text)) {
            return Ok(None);
        }
        if let Some(fixed) = &self.fixed {
            return Ok(Some(fixed.clone()));
        }
        let header = match text.map_or_else(|| Err("it is too long or not valid text".to_owned()), |it| self.names(it))
        {
            Ok(names) => self.uses.layout(names),
            Err(why) => Layout::unusable(format!("the header row is unreadable, because {why}")),
        };
        self.uses.check_header(&header).map(|()| Some(header))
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
        let layout = self.fixed.as_ref().or(header).ok_or_else(|| format!("{UNREADABLE}there is no header row"))?;
        let (text, limit) = (chomp(text), layout.names.len().max(1));
        if self.is_empty(text) {
            return Ok(Record::FILTERED);
        }
        SPLITTER.with_borrow_mut(|splitter| {
            if memchr(b'"', text.as_bytes()).is_none() {
                return self.fill(layout, splitter.split(text, self.delimiter, limit), rows, max_weight);
            }
            let record = splitter.unquote(text, self.delimiter, limit).map_err(|why| format!("{UNREADABLE}{why}"))?;
            let result = self.fill(layout, record, rows, max_weight).map(Record::into_owned);
            splitter.unquoted.clear();
            splitter.unquoted.shrink_to(MAX_SPARE_BYTES);
            result
        })
    }
}

impl Splitter {
    /// Finds the first `limit` fields of a record that has no quotes, without copying them.
    fn split<'t>(&mut self, text: &'t str, delimiter: u8, limit: usize) -> SplitRecord<'t, '_> {
        self.ends.clear();
        self.ends.extend(memchr_iter(delimiter, text.as_bytes()).chain([text.len()]).take(limit));
        SplitRecord { text, ends: &self.ends, gap: 1 }
    }

    /// Parses the first `limit` fields of any record.
    fn unquote(&mut self, text: &str, delimiter: u8, limit: usize) -> Result<SplitRecord<'_, '_>, String> {
        // The parser accepts any input, and would silently drop or keep misplaced quotes.
        match quoting(text.as_bytes(), delimiter, false) {
            Quoting::Closed => (),
            Quoting::Open => return Err("a quoted field is not closed, or has too many lines or bytes".to_owned()),
            Quoting::Malformed => {
                return Err("a space precedes an opening quote, or text follows a closing quote; check the codec's \
                            `delimiter`, and write a quote inside a quoted field as two quotes"
                    .to_owned());
            }
        }
        let at = self.parsers.iter().position(|(known, _)| *known == delimiter).unwrap_or_else(|| {
            let parser = ReaderBuilder::new().delimiter(delimiter).terminator(Terminator::Any(TERMINATOR)).build();
            self.parsers.push((delimiter, parser));
            self.parsers.len() - 1
        });
        let parser = &mut self.parsers[at].1;
        parser.reset();
        self.unquoted.resize(text.len() + 1, 0);
        self.ends.resize(limit, 0);
        let (result, _, written, mut fields) = parser.read_record(text.as_bytes(), &mut self.unquoted, &mut self.ends);
        if result == ReadRecordResult::InputEmpty && fields < limit {
            self.ends[fields] = written;
            fields += 1;
        }
        let text = std::str::from_utf8(&self.unquoted[..written]).map_err(|error| error.to_string())?;
        Ok(SplitRecord { text, ends: &self.ends[..fields], gap: 0 })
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

/// Removes the line break that remains at the end of a frame if the codec has a `framing` setting.
fn chomp(text: &str) -> &str {
    text.trim_end_matches(['\r', '\n'])
}
