//! The `parse_json` setting, which reads JSON that is embedded in a string.

use std::borrow::Cow;

use super::{
    ndjson::{PointerTree, ValueTarget},
    scan::{Scan, unquoted},
};

/// The places in a JSON text at which a string may hold an object or an array.
#[derive(Debug)]
pub(super) struct EmbeddedJson(Box<[PointerTree]>);

impl EmbeddedJson {
    pub(super) fn new<'p>(pointers: impl Iterator<Item = &'p str>) -> EmbeddedJson {
        // An outer string must be expanded before the strings inside it can be found.
        let mut pointers: Vec<&str> = pointers.collect();
        pointers.sort_by_key(|pointer| pointer.len());
        EmbeddedJson(pointers.into_iter().map(|pointer| PointerTree::of(pointer, ValueTarget::Position)).collect())
    }

    /// Replaces each such string with the value that it holds. The result is never longer than `text`.
    #[inline]
    pub(super) fn expand<'t>(&self, text: &'t str) -> Cow<'t, str> {
        self.0.iter().fold(text.into(), |text, place| expanded(&text, place).map_or(text, Cow::Owned))
    }
}

fn expanded(text: &str, place: &PointerTree) -> Option<String> {
    let string = place.value(text).ok()?.filter(|raw| raw.text.starts_with('"'))?;
    let content = unquoted(string)?;
    let content = content.trim_ascii();
    if !content.starts_with(['{', '[']) || !Scan::new(content).parses_as_one_value() {
        return None;
    }
    let start = string.text.as_ptr().addr() - text.as_ptr().addr();
    // Valid JSON has line breaks only between its tokens, so they can be removed to keep the record on one line.
    Some([&text[..start], &content.replace(['\r', '\n'], ""), &text[start + string.text.len()..]].concat())
}
