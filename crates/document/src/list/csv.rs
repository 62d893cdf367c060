//! Parses CSV. The first line names the columns, and an empty cell is a missing value.
//!
//! `csv-core` accepts any input. After a quote that is not closed, it reads the rest of the file as one value. The
//! remaining rows would appear to be deleted, and the catalog would remove their flows, so the quotes are checked here.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
};

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};
use serde_json::value::RawValue;

use super::{MAX_LIST_COLUMNS, RowList, folded, unquoted_value};
use crate::catalog::ListError;

/// The separators that are detected.
pub const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

pub(super) fn parse(text: &str) -> Result<RowList, ListError> {
    let mut records = match text.as_bytes() {
        [b's', b'e', b'p', b'=', separator, b'\r' | b'\n', ..] => Records::new(&text[5..], char::from(*separator)),
        _ => Records::new(text, separator(text)?),
    };
    let header = records.next().ok_or("the CSV is empty; its first line must name the columns")?;
    let mut header = header.map_err(|error| error.to_string())?;
    let mut first_use = HashMap::new();
    for (at, name) in header.fields.iter().enumerate().filter(|(_, name)| !name.text.is_empty()) {
        if let Some(first) = first_use.insert(folded(&name.text), at) {
            return Err(ListError(format!("columns {} and {} have the same name", first + 1, at + 1)));
        }
    }
    let (mut rows, mut needed) = (RowList::default(), header.filled());
    for record in records {
        let record = record.map_err(|error| error.to_string())?;
        // Files that were concatenated each have a header. A single column's name may just as well be a value.
        let is_name = |field: &Field<'_>| field.text.is_empty() || first_use.contains_key(&folded(&field.text));
        if first_use.len() > 1 && record.fields.iter().all(is_name) && record.names() == header.names() {
            needed = record.filled();
            header = record;
            continue;
        }
        if record.fields.len() < needed || record.filled() > header.fields.len() {
            let (line, has, named) = (record.line, record.fields.len(), header.fields.len());
            let hint = if rows.rows().is_empty() && has > named { TITLE_HINT } else { "" };
            return Err(ListError(format!("line {line} has {has} fields, but the header has {named}{hint}")));
        }
        let cells = header.fields.iter().zip(&record.fields).filter(|(_, cell)| !cell.text.is_empty());
        rows.push(&cells.map(|(name, cell)| (&*name.text, cell.value())).collect::<BTreeMap<_, _>>())?;
    }
    Ok(rows)
}

/// Returns the fields of each row that is not empty, without their quotes. Stops at a quote that is not closed.
pub fn split(text: &str, separator: char) -> Vec<Vec<Cow<'_, str>>> {
    let records = Records::new(text, separator).map_while(Result::ok);
    records.map(|record| record.fields.into_iter().map(|field| field.text).collect()).collect()
}

const TITLE_HINT: &str = "; if the first line is a title, remove it so that the column names come first";

/// Detects the separator, by choosing the one that splits the first line into the most columns.
fn separator(text: &str) -> Result<char, String> {
    let record = |separator, nth| Records::new(text, separator).nth(nth).and_then(Result::ok);
    let count = |separator| match Records::new(text, separator).next() {
        Some(Ok(names)) => names.fields.len(),
        Some(Err(RecordError::TooManyFields { .. })) => usize::MAX,
        Some(Err(RecordError::UnclosedQuote { .. })) | None => 0,
    };
    let mut columns = SEPARATORS.map(|it| (count(it), it));
    columns.sort_unstable();
    let [.., (fewer, other), (most, best)] = columns;
    if most > 1 && fewer == most {
        return Err(format!(
            "the column separator could be {best:?} or {other:?}; add a first line such as sep={best}"
        ));
    }
    let wider = SEPARATORS.into_iter().filter_map(|it| record(it, 1)).find(|second| second.filled() > 1);
    // Detect a title line above the header. A first line such as `id,` is not treated as a title, because it can be a
    // valid header whose second column has no name.
    let is_title =
        |first: &Record<'_>| first.filled() == 1 && (first.fields.len() == 1 || first.fields[0].text.contains(' '));
    match (record(best, 0), wider) {
        (Some(first), Some(second)) if is_title(&first) => Err(format!(
            "line {} has one field, and line {} has {}{TITLE_HINT}",
            first.line,
            second.line,
            second.filled()
        )),
        _ => Ok(best),
    }
}

#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("line {line} has more than {MAX_LIST_COLUMNS} fields")]
    TooManyFields { line: usize },
    #[error(
        "line {line}: a quote (\") is not closed; if the value itself starts with a quote, enclose it in quotes and \
         double the quotes inside it"
    )]
    UnclosedQuote { line: usize },
}

struct Field<'t> {
    /// The field's text, without quotes or surrounding white space.
    text: Cow<'t, str>,
    is_quoted: bool,
}

impl Field<'_> {
    fn value(&self) -> Option<Box<RawValue>> {
        let json =
            if self.is_quoted { serde_json::Value::from(&*self.text).to_string() } else { unquoted_value(&self.text) };
        RawValue::from_string(json).ok()
    }
}

struct Record<'t> {
    /// The line on which the record starts.
    line: usize,
    fields: Vec<Field<'t>>,
}

impl Record<'_> {
    /// Returns the number of fields, not counting trailing empty ones.
    fn filled(&self) -> usize {
        self.fields.len() - self.fields.iter().rev().take_while(|field| field.text.is_empty()).count()
    }

    /// Returns the fields that are not empty, folded and sorted.
    fn names(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.fields.iter().filter(|field| !field.text.is_empty()).map(|field| folded(&field.text)).collect();
        names.sort_unstable();
        names
    }
}

/// An iterator over the non-empty records of a CSV text. It stops after the first error.
struct Records<'t> {
    rest: &'t str,
    separator: char,
    line: usize,
    parser: Reader,
    /// Receives the text of a field.
    unquoted: Vec<u8>,
}

impl<'t> Records<'t> {
    fn new(text: &'t str, separator: char) -> Records<'t> {
        let parser = ReaderBuilder::new().delimiter(separator as u8).build();
        Records { rest: text, separator, line: 1, parser, unquoted: vec![0; text.len() + 1] }
    }

    fn record(&mut self) -> Result<Record<'t>, RecordError> {
        let mut record = Record { line: self.line, fields: vec![self.field()?] };
        while let Some(rest) = self.rest.strip_prefix(self.separator) {
            if record.fields.len() == MAX_LIST_COLUMNS {
                return Err(RecordError::TooManyFields { line: record.line });
            }
            self.rest = rest;
            record.fields.push(self.field()?);
        }
        self.rest = self.rest.strip_prefix("\r\n").or_else(|| self.rest.get(1..)).unwrap_or_default();
        self.line += 1;
        Ok(record)
    }

    /// Reads one field, up to the next separator or line break. A quote inside a field is an ordinary character.
    fn field(&mut self) -> Result<Field<'t>, RecordError> {
        let separator = self.separator;
        let ends = |c: char| c == separator || c == '\r' || c == '\n';
        let start = self.rest.trim_start_matches(|c: char| (c.is_whitespace() || c == '\u{feff}') && !ends(c));
        // A space before an opening quote means that the field was typed by hand, because CSV writers never put one
        // there. If that field spans several lines, assume that its closing quote is missing.
        let is_typed = start.len() < self.rest.len();
        self.parser.reset();
        // The parser would skip a line break at the start.
        let input = if start.starts_with(ends) { "" } else { start };
        let (result, read, written) = self.parser.read_field(input.as_bytes(), &mut self.unquoted);
        let (raw, rest) = start.split_at(read - usize::from(matches!(result, ReadFieldResult::Field { .. })));
        self.rest = rest;
        let Some(opened) = raw.trim_end().strip_prefix('"') else {
            return Ok(Field { text: raw.trim_end().into(), is_quoted: false });
        };
        // TSV often has no quoting, so a value whose further lines all have tabs is most likely several rows.
        let mut further = opened.split(['\r', '\n']).skip(1).filter(|line| !line.is_empty()).peekable();
        let is_stray =
            further.peek().is_some() && (is_typed || separator == '\t' && further.all(|it| it.contains('\t')));
        match opened.replace("\"\"", "_").split_once('"') {
            Some((_, "")) if !is_stray => {
                self.line += line_breaks(raw);
                let text = String::from_utf8_lossy(&self.unquoted[..written]).trim().to_owned();
                Ok(Field { text: text.into(), is_quoted: true })
            }
            // Only the start of the field is quoted, as in `"Best" Co`, so read it as an unquoted field.
            Some(_) if !raw.contains(ends) => Ok(Field { text: raw.trim_end().into(), is_quoted: false }),
            _ => Err(RecordError::UnclosedQuote { line: self.line }),
        }
    }
}

impl<'t> Iterator for Records<'t> {
    type Item = Result<Record<'t>, RecordError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.rest.is_empty() {
            match self.record() {
                Ok(record) if record.filled() == 0 => (),
                record => {
                    self.rest = if record.is_ok() { self.rest } else { "" };
                    return Some(record);
                }
            }
        }
        None
    }
}

/// Counts the line breaks in `text`. LF, CR LF and CR each count as one.
pub(super) fn line_breaks(text: &str) -> usize {
    text.matches(['\r', '\n']).count() - text.matches("\r\n").count()
}
