//! Converts YAML to JSON, keeping every value as it was written. A YAML library would turn `007` into 7 and `1.10` into
//! 1.1, so this module works directly on the parser's events.

use std::collections::{BTreeMap, HashMap};

use serde_json::value::RawValue;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, ScanError, StrInput};

use super::{MAX_LIST_COLUMNS, MAX_LIST_ROWS, check_length, too_many_rows, unquoted_value};
use crate::catalog::ListError;

/// Maximum nesting depth. It is needed because collections are parsed recursively.
const MAX_DEPTH: usize = 64;
/// The fixed part of the limit on bytes that YAML anchors and aliases may copy. The limit grows by [`COPIED_PER_BYTE`]
/// for each byte of input.
const MIN_COPIED_BYTES: usize = 4 * 1024 * 1024;
const COPIED_PER_BYTE: usize = 64;

/// Converts a text with a single YAML document to JSON. Errors never quote a value, because rows may contain secrets.
pub(super) fn to_json(text: &str) -> Result<Box<RawValue>, ListError> {
    let mut reader = Reader { text, parser: Parser::new_from_str(text), line: 1, anchors: HashMap::new(), copied: 0 };
    let mut json = None;
    loop {
        match reader.next()? {
            Event::StreamEnd { .. } => break,
            Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. } => (),
            event => {
                let line = reader.line;
                let document = reader.value(event, 0)?;
                if document != "null" && json.replace(document).is_some() {
                    return Err(ListError(format!(
                        "line {line}: a second YAML document follows `---`; the rows must be one list"
                    )));
                }
            }
        }
    }
    RawValue::from_string(json.unwrap_or_else(|| "null".to_owned())).map_err(|error| ListError(error.to_string()))
}

/// A common cause of syntax errors.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SyntaxCause {
    /// A no-break space.
    #[error("there is a no-break space (U+00A0) where YAML needs an ordinary space")]
    NoBreakSpace,
    /// A comment in the style of C.
    #[error("neither JSON nor YAML has `//` comments; remove the comment, or use `#` in YAML")]
    SlashComment,
    /// Indentation with a tab, which is valid in JSON.
    #[error("a tab is used for indentation; YAML needs spaces")]
    Tab,
}

/// Returns the likely cause of a syntax error on or just before `line`, for common errors that the parser does not
/// explain.
pub fn cause_of_error(text: &str, line: usize) -> Option<SyntaxCause> {
    let near: Vec<&str> = text.lines().take(line).skip(line.saturating_sub(3)).collect();
    let is_comment = |line: &str| line.trim_start().starts_with("//") || line.trim_start().starts_with("/*");
    // The parser may report a misplaced tab at the value before it, so also check the line after the reported line.
    let is_tabbed = |line: &str| line.trim_start_matches([' ', '-']).starts_with('\t');
    if near.iter().any(|line| line.contains('\u{a0}')) {
        Some(SyntaxCause::NoBreakSpace)
    } else if text.lines().take(line).any(is_comment) {
        Some(SyntaxCause::SlashComment)
    } else if near.into_iter().chain(text.lines().nth(line)).any(is_tabbed) {
        Some(SyntaxCause::Tab)
    } else {
        None
    }
}

struct Reader<'t> {
    text: &'t str,
    parser: Parser<'t, StrInput<'t>>,
    /// The line of the latest parser event.
    line: usize,
    anchors: HashMap<usize, String>,
    /// Number of bytes that YAML anchors and aliases have copied so far. The total is limited, because a short text
    /// with many aliases could otherwise exhaust memory.
    copied: usize,
}

impl<'t> Reader<'t> {
    fn next(&mut self) -> Result<Event<'t>, ListError> {
        loop {
            let next = self.parser.next().ok_or_else(|| format!("line {}: the YAML ends too early", self.line))?;
            let (event, span) = next.map_err(|error| self.syntax_error(&error))?;
            self.line = span.start.line();
            if !matches!(event, Event::Anchor { .. }) {
                return Ok(event);
            }
        }
    }

    fn syntax_error(&self, error: &ScanError) -> String {
        let (line, column) = (error.marker().line(), error.marker().col() + 1);
        let cause = cause_of_error(self.text, line).map_or_else(|| error.info(), |cause| cause.to_string());
        format!("not YAML at line {line} column {column}: {cause}")
    }

    fn value(&mut self, event: Event<'t>, depth: usize) -> Result<String, ListError> {
        if depth > MAX_DEPTH {
            return Err(ListError(format!("line {}: the YAML is nested more than {MAX_DEPTH} levels deep", self.line)));
        }
        let (anchor, json) = match event {
            Event::Scalar { value: text, style, anchor_id: anchor, tag, .. } => {
                let is_plain =
                    matches!(style, ScalarStyle::Plain { .. }) && tag.is_none_or(|tag| tag.suffix() != "str");
                let json = match &*text {
                    "" | "~" | "null" | "Null" | "NULL" if is_plain => "null".to_owned(),
                    text if is_plain => unquoted_value(text),
                    text => serde_json::Value::from(text).to_string(),
                };
                (anchor, json)
            }
            Event::SequenceStart { anchor_id, .. } => (anchor_id, self.sequence(depth)?),
            Event::MappingStart { anchor_id, .. } => (anchor_id, self.mapping(depth)?),
            Event::Alias { anchor_id, .. } if let Some(json) = self.anchors.get(&anchor_id) => {
                let json = json.clone();
                return self.count_copy(json.len()).map(|()| json);
            }
            _ => {
                return Err(ListError(format!(
                    "line {}: an alias refers to an anchor that is not fully defined before it",
                    self.line
                )));
            }
        };
        if anchor != 0 {
            // Also count the overhead of the entry in the anchor table.
            self.count_copy(json.len() + 64)?;
            self.anchors.insert(anchor, json.clone());
        }
        Ok(json)
    }

    fn count_copy(&mut self, bytes: usize) -> Result<(), ListError> {
        self.copied += bytes;
        if self.copied > MIN_COPIED_BYTES + COPIED_PER_BYTE * self.text.len() {
            return Err(ListError(format!(
                "line {}: the aliases expand to too much data; write the rows out in full",
                self.line
            )));
        }
        check_length(self.copied / 2)
    }

    fn sequence(&mut self, depth: usize) -> Result<String, ListError> {
        let mut json = String::from("[");
        for count in 0..=MAX_LIST_ROWS {
            let event = self.next()?;
            if matches!(event, Event::SequenceEnd { .. }) {
                return Ok(json + "]");
            }
            json.extend([if count == 0 { "" } else { "," }, &self.value(event, depth + 1)?]);
            check_length(json.len())?;
        }
        Err(too_many_rows())
    }

    fn mapping(&mut self, depth: usize) -> Result<String, ListError> {
        let (mut own, mut merged) = (BTreeMap::new(), BTreeMap::new());
        while own.len() + merged.len() <= MAX_LIST_COLUMNS {
            let (key, is_plain) = match self.next()? {
                Event::MappingEnd { .. } => {
                    merged.append(&mut own);
                    return serde_json::to_string(&merged).map_err(|error| ListError(error.to_string()));
                }
                Event::Scalar { value, style, anchor_id: 0, .. } => {
                    (value.into_owned(), matches!(style, ScalarStyle::Plain { .. }))
                }
                event @ (Event::Scalar { .. } | Event::Alias { .. }) => {
                    let json = self.value(event, depth + 1)?;
                    (serde_json::from_str(&json).unwrap_or(json), false)
                }
                _ => {
                    return Err(ListError(format!(
                        "line {}: a mapping key must be a scalar, not a list or a mapping",
                        self.line
                    )));
                }
            };
            let (line, event) = (self.line, self.next()?);
            let value = self.value(event, depth + 1)?;
            if key == "<<" && is_plain {
                let list = if value.starts_with('[') { value } else { format!("[{value}]") };
                let all: Vec<BTreeMap<String, Box<RawValue>>> = serde_json::from_str(&list)
                    .map_err(|_| format!("line {line}: the value of `<<` must be a mapping or a list of mappings"))?;
                all.into_iter().flatten().for_each(|(key, value)| _ = merged.entry(key).or_insert(value));
            } else if own.insert(key, RawValue::from_string(value).map_err(|error| error.to_string())?).is_some() {
                return Err(ListError(format!("line {line}: a key is given twice in one mapping")));
            }
        }
        Err(ListError(format!("line {}: a mapping has more than {MAX_LIST_COLUMNS} keys", self.line)))
    }
}
