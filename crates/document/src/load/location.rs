//! Locations in a text, and errors that point to them.

use std::{fmt, sync::Arc};

use super::split::Piece;

/// A location in a text. Lines and columns start at 1, and columns count characters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TextLocation {
    /// The file name as the user gave it, or `stdin` or `body`.
    pub file: Arc<str>,
    /// The line number.
    pub line: usize,
    /// The column number.
    pub column: usize,
}

/// One error in a document, with its location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DocumentError {
    /// The location of the error.
    pub location: TextLocation,
    /// A description of the error and, where possible, how to fix it.
    pub message: String,
    /// The text of the line with the error, if it can be shown.
    pub shown: Option<String>,
    /// The number of characters to underline.
    pub width: usize,
}

/// A location in a text whose file name is not known yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LineColumn {
    /// The number of the line.
    pub line: usize,
    /// The number of the column.
    pub column: usize,
    /// The length of the text that is meant.
    pub width: usize,
}

/// An error message with a line and column, but no file name yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocatedError {
    /// Where the error is.
    pub spot: LineColumn,
    /// What is wrong.
    pub message: String,
}

impl LineColumn {
    /// Adds the name of the file.
    pub fn place(self, file: &Arc<str>) -> TextLocation {
        TextLocation { file: file.clone(), line: self.line, column: self.column }
    }
}

impl LocatedError {
    pub(crate) fn at(self, file: &Arc<str>) -> DocumentError {
        DocumentError { location: self.spot.place(file), message: self.message, shown: None, width: self.spot.width }
    }
}

/// Attaches to each error the text of its line, in one pass over the document.
pub(super) fn show_lines(errors: &mut [DocumentError], piece: &Piece<'_>) {
    // If the document starts in the middle of a line (as an array element does), the start of that line is not
    // available, and the underline would be in the wrong column.
    if piece.column != 1 {
        return;
    }
    let mut in_order: Vec<&mut DocumentError> = errors.iter_mut().collect();
    in_order.sort_by_key(|error| error.location.line);
    let mut lines = (piece.line..).zip(piece.text.lines()).peekable();
    for error in in_order {
        while lines.next_if(|(number, _)| *number < error.location.line).is_some() {}
        let line =
            lines.peek().filter(|(number, line)| *number == error.location.line && line.len() <= 4 * MAX_SHOWN_LINE);
        error.shown = line.map(|(_, line)| (*line).to_owned());
    }
}

impl fmt::Display for TextLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

impl fmt::Display for DocumentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.message)
    }
}

/// Maximum length of a line that is quoted in an error. A longer line would wrap, and the underline would no longer
/// point to the error.
const MAX_SHOWN_LINE: usize = 160;

impl DocumentError {
    /// Formats the line with the error underlined, for a terminal.
    pub fn snippet(&self) -> Option<String> {
        let line = self.shown.as_deref().filter(|l| l.chars().count() <= MAX_SHOWN_LINE)?;
        let number = self.location.line.to_string();
        let margin = " ".repeat(number.len());
        // Keep tabs as tabs, so that the underline stays aligned with the text above it.
        let before: String =
            line.chars().take(self.location.column - 1).map(|c| if c == '\t' { '\t' } else { ' ' }).collect();
        let room = line.chars().count().saturating_sub(self.location.column - 1);
        let mark = "^".repeat(self.width.clamp(1, room.max(1)));
        Some(format!("{margin} |\n{number} | {line}\n{margin} | {before}{mark}"))
    }
}

/// Formats the hint for an unknown name: the most similar valid name, if there is one, and the list of valid names.
pub fn suggest_name(name: &str, known: &[&str]) -> String {
    let list = known.join(", ");
    match most_similar(name, known) {
        Some(nearest) if known.len() > 1 => format!("did you mean `{nearest}`? Valid names: {list}"),
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None if known.is_empty() => "no names are allowed here".to_owned(),
        None => format!("valid names: {list}"),
    }
}

/// Returns the valid name that `name` is probably a misspelling of.
pub(super) fn most_similar<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    let distance = |candidate: &&str| strsim::damerau_levenshtein(name, candidate);
    let is_similar = |candidate: &&str| {
        distance(candidate) <= 2 || strsim::jaro_winkler(&name.to_ascii_lowercase(), candidate) >= 0.8
    };
    known.iter().copied().filter(is_similar).min_by_key(distance)
}
