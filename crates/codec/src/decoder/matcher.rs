//! Matches lines against the regular expressions of flow documents.

mod alphabet;
#[cfg(test)]
mod tests;

use std::{
    cell::RefCell,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use regex::{CaptureLocations, Regex, RegexBuilder};
use tenure_document::{
    flow::spec::{PatternClass, PatternParts},
    sharing::{Pool, Shared},
};

use self::alphabet::Alphabet;

/// Maximum size of the automaton that a thread builds for a pattern while it matches lines, in bytes.
const MAX_AUTOMATON_BYTES: usize = 512 * 1024;
/// Number of ranges in a class above which a pattern is compiled for an [`Alphabet`]. `\w` has about 800.
const MAX_PLAIN_RANGES: usize = 32;
/// Number of bytes at the start of a message that a `prefix` or a condition's `match` is applied to.
const MAX_SEARCHED_BYTES: usize = 16 * 1024;
/// A class that matches nothing. It can be written only as an intersection.
const EMPTY_CLASS: &str = "[a&&b]";

// The buffers belong to the thread rather than to a flow, so that an idle flow has none.
thread_local! {
    /// The line in the pattern's alphabet. The codecs limit the length of the lines that they match.
    static REDUCED: RefCell<String> = RefCell::default();
    /// The places of the groups, with the ID of the matcher that they are for.
    static GROUPS: RefCell<Option<(u64, CaptureLocations)>> = RefCell::default();
}

/// A compiled pattern.
#[derive(Debug)]
pub(super) struct Matcher {
    id: u64,
    regex: Regex,
    alphabet: Option<Alphabet>,
}

/// The groups of one match.
#[derive(Clone, Copy)]
pub(super) struct MatchedGroups<'t, 'g> {
    text: &'t str,
    places: &'g CaptureLocations,
}

impl<'t> MatchedGroups<'t, '_> {
    /// Returns the text of a group, or `None` if the group took no part in the match.
    #[inline]
    pub(super) fn get(self, number: usize) -> Option<&'t str> {
        self.places.get(number).and_then(|(start, end)| self.text.get(start..end))
    }
}

impl Matcher {
    /// Returns the matcher for a pattern, which is compiled only if no running flow has the same one. Returns `None`
    /// if the pattern would not pass validation.
    pub(super) fn of(pattern: &str) -> Option<Shared<Matcher>> {
        static MATCHERS: Mutex<Pool<String, Matcher>> = Mutex::new(Pool::new());
        let mut matchers = MATCHERS.lock();
        matchers.get(pattern).or_else(|| {
            let matcher = Matcher::compile(pattern)?.into();
            matchers.insert(pattern.to_owned(), &matcher);
            Some(matcher)
        })
    }

    fn compile(pattern: &str) -> Option<Matcher> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let parts = PatternParts::of(pattern).ok()?;
        let has_large_class = parts.classes.iter().any(|class| class.chars.ranges().len() > MAX_PLAIN_RANGES);
        let alphabet = has_large_class.then(|| Alphabet::new(&parts.classes));
        // Validation has limited the size and the depth.
        let regex = RegexBuilder::new(&explicit_pattern(pattern, &parts, alphabet.as_ref()))
            .size_limit(usize::MAX)
            .nest_limit(u32::MAX)
            .dfa_size_limit(MAX_AUTOMATON_BYTES)
            .build()
            .ok()?;
        Some(Matcher { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), regex, alphabet })
    }

    /// Returns the number and the name of each named group.
    pub(super) fn named_groups(&self) -> impl Iterator<Item = (usize, &str)> {
        self.regex.capture_names().enumerate().filter_map(|(number, name)| Some((number, name?)))
    }

    pub(super) fn has_groups(&self) -> bool {
        self.regex.captures_len() > 1
    }

    /// True if the pattern matches anywhere in `text`.
    pub(super) fn is_match(&self, text: &str) -> bool {
        self.search(text, |text| self.regex.is_match(text))
    }

    /// Like [`Matcher::is_match`], for a message of any length.
    pub(super) fn is_match_near_start(&self, message: &str) -> bool {
        self.is_match(start_of(message))
    }

    /// Returns the rest of a message, if the pattern matches at its start.
    pub(super) fn strip_prefix<'t>(&self, message: &'t str) -> Option<&'t str> {
        let mut found = None;
        self.search(start_of(message), |text| {
            found = self.regex.find(text).map(|found| found.range());
            found.is_some()
        });
        message.get(found.filter(|found| found.start == 0)?.end..)
    }

    /// Calls `read` with the groups of the first match in `text`. Returns `None` if there is no match.
    #[inline]
    pub(super) fn read_groups<'t, T>(&self, text: &'t str, read: impl FnOnce(MatchedGroups<'t, '_>) -> T) -> Option<T> {
        GROUPS.with_borrow_mut(|groups| {
            groups.take_if(|(id, _)| *id != self.id);
            let (_, places) = groups.get_or_insert_with(|| (self.id, self.regex.capture_locations()));
            let is_match = self.search(text, |text| self.regex.captures_read(places, text).is_some());
            is_match.then(|| read(MatchedGroups { text, places }))
        })
    }

    /// Calls `search` with `text` in the pattern's alphabet.
    #[inline]
    fn search(&self, text: &str, search: impl FnOnce(&str) -> bool) -> bool {
        match &self.alphabet {
            Some(alphabet) if !text.is_ascii() => REDUCED.with_borrow_mut(|reduced| {
                alphabet.reduce_text(text, reduced);
                search(reduced)
            }),
            Some(_) | None => search(text),
        }
    }
}

fn start_of(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_SEARCHED_BYTES)]
}

/// Returns the pattern in a form whose meaning depends neither on the library's tables nor on its optimisations.
fn explicit_pattern(pattern: &str, parts: &PatternParts, alphabet: Option<&Alphabet>) -> String {
    // The library would turn `.*a|.*b` into `.*(?:a|b)`, which prefers the last match to the first alternative. An
    // alternative that never matches prevents this.
    let alternations = parts.alternations.iter().map(|start| (*start..*start, format!("{EMPTY_CLASS}|")));
    let classes = parts.classes.iter().map(|class| (class.span.clone(), explicit_class(class, alphabet)));
    let mut edits: Vec<_> = alternations.chain(classes).collect();
    edits.sort_by_key(|(span, _)| (span.start, span.end));
    let (mut explicit, mut copied) = (String::new(), 0);
    for (span, text) in &edits {
        explicit.extend([&pattern[copied..span.start], text]);
        copied = span.end;
    }
    explicit + &pattern[copied..]
}

/// Returns a class as a list of its ranges, which no flag affects.
fn explicit_class(class: &PatternClass, alphabet: Option<&Alphabet>) -> String {
    let ranges = class.chars.iter().map(|range| (range.start(), range.end())).collect();
    let ranges = if let Some(alphabet) = alphabet { alphabet.reduce_class(ranges) } else { ranges };
    let list: String =
        ranges.iter().map(|(start, end)| format!("{}-{}", start.escape_unicode(), end.escape_unicode())).collect();
    if list.is_empty() { EMPTY_CLASS.to_owned() } else { format!("(?u-i:[{list}])") }
}
