//! Splits a text into documents, so that an error in one document does not hide errors in the others.

use serde_json::value::RawValue;

use super::MAX_DOCUMENTS;
use crate::list::elements;

/// The text of one document (or of one YAML list of documents), and the location where it starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece<'t> {
    pub(crate) text: &'t str,
    pub(crate) line: usize,
    pub(crate) column: usize,
    pub(crate) json: bool,
}

/// The line, column and message of a syntax error that prevented further splitting.
pub(crate) type SplitError = (usize, usize, String);

/// Splits a text that may be JSON or YAML.
pub(crate) fn split(text: &str) -> (Vec<Piece<'_>>, Option<SplitError>) {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if is_json(text) { split_json(text) } else { (split_yaml(text), None) }
}

/// Returns true if `text` starts with a brace or bracket and the first item inside is quoted. For example, `{ "id": "a"
/// }` is JSON, but `{ id: a }` is YAML.
fn is_json(text: &str) -> bool {
    let inner = text.trim_start_matches(|c: char| c.is_whitespace() || c == '{' || c == '[');
    inner.len() < text.trim_start().len() && inner.starts_with(['"', '}', ']'])
}

/// Splits at every line that starts with `---`. In YAML, such a line always starts a document, even inside a block
/// scalar.
fn split_yaml(text: &str) -> Vec<Piece<'_>> {
    let mut pieces = Vec::new();
    let (mut start, mut start_line) = (0, 1);
    let mut offset = 0;
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let marker =
            line.strip_prefix("---").is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']));
        if marker && offset > start {
            pieces.push(Piece { text: &text[start..offset], line: start_line, column: 1, json: false });
            (start, start_line) = (offset, number + 1);
        }
        offset += line.len();
    }
    pieces.push(Piece { text: &text[start..], line: start_line, column: 1, json: false });
    pieces.retain(|piece| !piece.text.lines().all(is_empty_line));
    pieces
}

/// Returns whether the line is blank, a comment, a directive, or only a document marker.
fn is_empty_line(line: &str) -> bool {
    let line = line.strip_prefix("---").or_else(|| line.strip_prefix("...")).unwrap_or(line).trim();
    line.is_empty() || line.starts_with(['#', '%'])
}

/// Splits a sequence of JSON values, such as NDJSON. Each value is a document or an array of documents.
pub(crate) fn split_json(text: &str) -> (Vec<Piece<'_>>, Option<SplitError>) {
    let mut pieces = Vec::new();
    let mut cursor = Cursor::new(text);
    let values = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>();
    for value in values {
        let raw = match value {
            Ok(raw) => raw.get(),
            Err(error) => {
                let (line, column) = (error.line(), error.column().max(1));
                return (pieces, Some((line, column, format!("malformed JSON: {}", without_location(&error)))));
            }
        };
        let parts = if raw.starts_with('[') {
            elements(raw, MAX_DOCUMENTS).unwrap_or_default().into_iter().map(RawValue::get).collect()
        } else {
            vec![raw]
        };
        if pieces.len() + parts.len() > MAX_DOCUMENTS {
            return (
                Vec::new(),
                Some((cursor.line, cursor.column, format!("there are more than {MAX_DOCUMENTS} documents"))),
            );
        }
        pieces.extend(parts.into_iter().map(|part| cursor.piece(part)));
    }
    (pieces, None)
}

/// Removes the location from the end of a parser's message, because the location is reported separately.
pub(super) fn without_location(error: &impl std::error::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(text.clone(), |(message, _)| message.to_owned())
}

/// Tracks the line and column while moving forward through a text, visiting each character once.
struct Cursor<'t> {
    text: &'t str,
    offset: usize,
    line: usize,
    column: usize,
}

impl<'t> Cursor<'t> {
    fn new(text: &'t str) -> Cursor<'t> {
        Cursor { text, offset: 0, line: 1, column: 1 }
    }

    /// Returns `part` with its line and column. `part` must be a slice of the cursor's text, and must come after the
    /// parts passed in earlier calls.
    fn piece(&mut self, part: &'t str) -> Piece<'t> {
        let offset = part.as_ptr() as usize - self.text.as_ptr() as usize;
        for c in self.text[self.offset..offset].chars() {
            (self.line, self.column) = if c == '\n' { (self.line + 1, 1) } else { (self.line, self.column + 1) };
        }
        self.offset = offset;
        Piece { text: part, line: self.line, column: self.column, json: true }
    }
}
