//! The `redact` setting, which is applied to each frame before the frame is kept or decoded.
//!
//! Pointers match at any depth, through arrays, and inside strings that hold JSON. A message with an unexpected shape is
//! rejected and stored, so it must be redacted too. For the same reason, text that cannot be parsed is discarded.

#[cfg(test)]
mod tests;

use std::{borrow::Cow, ops::Range};

use encoding_rs::Encoding;
use tenure_document::{
    flow::spec::{BinaryFormat, Codec},
    sharing::Shared,
};

use super::{
    Frame, FrameDefect,
    keyed_hash::HashKey,
    ndjson::pointer_parts,
    plan::Plan,
    scan::{Raw, Scan, unquoted},
};

/// Maximum number of bytes by which hashes may lengthen a message.
const MAX_GROWTH_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of strings with JSON inside each other.
const MAX_EMBEDDED_LEVELS: u8 = 4;
/// Ends a string whose invalid JSON has been cut off. Rejecting the message would discard its other values too.
const CUT_MARK: &str = "...[cut by redact]";
const NOT_CONVERTED: &str =
    "it cannot be converted to JSON; to see why, run `tenure try` with a copy of the document that has no `redact`";

/// Applies the `redact` setting of a flow.
#[derive(Debug)]
pub struct FieldRedactor {
    rules: Box<[Rule]>,
    /// Without a key, the fields in `hash` are removed.
    key: Option<HashKey>,
    /// Has the charset and the prefix.
    plan: Shared<Plan>,
    is_xml: bool,
    is_binary: bool,
}

#[derive(Debug)]
struct Rule {
    parts: Box<[Box<str>]>,
    /// Whether the pointer matches only from the top of a message.
    is_anchored: bool,
    action: Action,
}

impl Rule {
    /// True if `text` has the rule's last name in the form of a member, such as `"email":` or `\"email\":`.
    fn has_member_in(&self, text: &str) -> bool {
        // A number is either an index or a name, such as the tag of a FIX field.
        let names = self.parts.iter().rev().filter(|part| &***part != "*");
        let numbers = names.clone().take_while(|part| part.parse::<usize>().is_ok()).count();
        let is_member = |rest: &str| {
            rest.trim_start_matches('\\').strip_prefix('"').is_some_and(|rest| rest.trim_ascii_start().starts_with(':'))
        };
        names.take(numbers + 1).any(|name| text.split(&format!("\"{name}")).skip(1).any(is_member))
    }
}

/// If several rules match a field, the last action in this order applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Action {
    Keep,
    Hash,
    Remove,
}

/// The place of a value in its object or array.
#[derive(Clone, Copy)]
enum Segment<'t> {
    Name(&'t str),
    Index(usize),
}

/// Why the rest of a message is discarded.
#[derive(Clone, Copy)]
enum Failure {
    NotJson,
    TooLarge,
}

impl FieldRedactor {
    /// Returns `None` unless the codec has `redact`.
    pub fn of(codec: &Codec) -> Option<Box<FieldRedactor>> {
        let redaction = codec.redaction()?;
        let rule = |action, place: &String| Rule {
            parts: pointer_parts(place).collect(),
            is_anchored: place.starts_with('^'),
            action,
        };
        let removed = redaction.remove.iter().map(|place| rule(Action::Remove, place));
        Some(Box::new(FieldRedactor {
            rules: removed.chain(redaction.hash.iter().map(|place| rule(Action::Hash, place))).collect(),
            key: None,
            plan: Plan::of_field(codec, ""),
            is_xml: codec.binary_format() == Some(&BinaryFormat::Xml),
            is_binary: codec.converts_messages(),
        }))
    }

    pub(super) fn set_key(&mut self, key: &str) {
        self.key = Some(HashKey::new(key));
    }

    /// Returns as much of an upstream's message as an error may quote.
    pub fn quotable(&self, message: &[u8]) -> Vec<u8> {
        let text = std::str::from_utf8(message).unwrap_or_default();
        let redacted = self.text(self.plan.without_prefix(text).unwrap_or(text)).0;
        if redacted.is_empty() { "text that `redact` hides".into() } else { redacted.into_owned().into() }
    }

    /// Redacts a frame. `declared` is the encoding that the source has declared.
    #[inline(never)]
    pub(super) fn frame<'a>(&self, frame: Frame<'a>, declared: Option<&'static Encoding>) -> Frame<'a> {
        let (charset, length) = (self.plan.charset.with_declared(declared), frame.bytes.len());
        let unreadable = |why: &str| {
            let error = format!("cannot redact a message of {length} bytes, so the unreadable part is not kept: {why}");
            Some(FrameDefect::Undecodable(error.into()))
        };
        let without_bytes = |defect| Frame { bytes: Cow::Borrowed(&[]), defect };
        let decoded = charset.decode(&frame.bytes);
        let text = match (&frame.defect, &decoded) {
            // A converter's error can quote any part of the message, such as text that was mistaken for a tag.
            (Some(FrameDefect::Unconverted(_)), _) => return without_bytes(unreadable(NOT_CONVERTED)),
            (None, Err(error)) => return without_bytes(unreadable(&error.to_string())),
            (None, Ok(text)) => text,
            (Some(_), Ok(text)) if !self.is_binary => text,
            (defect, _) => return without_bytes(defect.clone()),
        };
        // A message without the prefix is only counted as filtered.
        let Some(json) = self.plan.without_prefix(text) else { return without_bytes(frame.defect.clone()) };
        let (redacted, result) = self.text(json);
        if result.is_ok() && matches!(redacted, Cow::Borrowed(_)) {
            return frame;
        }
        let defect = frame.defect.clone().or_else(|| match result.err()? {
            Failure::NotJson => unreadable("it is not a valid JSON object or array"),
            Failure::TooLarge => {
                unreadable("it is too large with its hashes, or has too many levels of JSON in strings")
            }
        });
        Frame { bytes: charset.encode([&text[..text.len() - json.len()], &redacted].concat()).into(), defect }
    }

    /// Returns the redacted text. After a failure, that is only the start of an object or an array.
    fn text<'t>(&self, text: &'t str) -> (Cow<'t, str>, Result<(), Failure>) {
        let anchored = self.rules.iter().enumerate().filter(|(_, rule)| rule.is_anchored);
        let mut copy = RedactedCopy {
            redactor: self,
            out: String::with_capacity(text.len()),
            matches: anchored.map(|(rule, _)| (rule, 0)).collect(),
            changes: 0,
            max_bytes: text.len() + MAX_GROWTH_BYTES,
        };
        match copy.document(text, 0..copy.matches.len(), 0) {
            // Anything else may be a piece of a redacted value.
            _ if !copy.out.starts_with(['{', '[']) => ("".into(), Err(Failure::NotJson)),
            Ok(()) if copy.changes == 0 => (text.into(), Ok(())),
            result => (copy.out.into(), result),
        }
    }

    fn is_match(&self, part: &str, segment: Segment<'_>) -> bool {
        match segment {
            _ if part == "*" => true,
            Segment::Index(index) => part.parse() == Ok(index),
            Segment::Name(name) if self.is_xml => local_name(name) == local_name(part),
            Segment::Name(name) => name == part,
        }
    }
}

/// Returns the name of an XML element or attribute without its prefix.
fn local_name(name: &str) -> &str {
    name.rsplit([':', '@']).next().unwrap_or_default()
}

/// True if the member whose value is next in `scan` makes its XML element NULL.
fn is_nil_attribute(name: &str, scan: &Scan<'_>) -> bool {
    name.starts_with('@')
        && local_name(name) == "nil"
        && [r#""true""#, r#""1""#].iter().any(|value| scan.rest().starts_with(value.as_bytes()))
}

fn may_be_json(text: &str) -> bool {
    text.trim_ascii_start().starts_with(['{', '['])
}

/// Copies JSON text, and redacts it on the way.
struct RedactedCopy<'r> {
    redactor: &'r FieldRedactor,
    out: String,
    /// For each enclosing value, the rules that have begun to match, with the number of parts that have matched.
    matches: Vec<(usize, usize)>,
    /// The number of values that a rule has matched.
    changes: usize,
    max_bytes: usize,
}

impl RedactedCopy<'_> {
    fn document(&mut self, text: &str, begun: Range<usize>, level: u8) -> Result<(), Failure> {
        let mut scan = Scan::new(text);
        self.value(&mut scan, begun, Action::Keep, level)?;
        if scan.peek().is_none() { Ok(()) } else { Err(Failure::NotJson) }
    }

    /// Copies one value. `begun` is its part of `matches`, and `level` counts the strings around it.
    fn value(&mut self, scan: &mut Scan<'_>, begun: Range<usize>, action: Action, level: u8) -> Result<(), Failure> {
        match scan.peek() {
            Some(b'{') => self.members(scan, begun, action, level),
            Some(b'[') => self.elements(scan, begun, action, level),
            _ => self.scalar(scan.raw_value().ok_or(Failure::NotJson)?, begun, action, level),
        }
    }

    fn members(&mut self, scan: &mut Scan<'_>, begun: Range<usize>, outer: Action, level: u8) -> Result<(), Failure> {
        let begun = self.skip_wildcards(begun);
        scan.enter().ok_or(Failure::NotJson)?;
        self.out.push('{');
        let (mut is_first, start) = (true, self.out.len());
        while let Some(name) = scan.name(std::mem::take(&mut is_first)).ok_or(Failure::NotJson)? {
            let key = unquoted(name.raw).ok_or(Failure::NotJson)?;
            let (inner, action) = self.enter(begun.clone(), Segment::Name(&key));
            let outer = if self.redactor.is_xml && is_nil_attribute(&key, scan) { Action::Keep } else { outer };
            if action == Action::Remove {
                scan.value().ok_or(Failure::NotJson)?;
            } else {
                self.out.extend([if self.out.len() > start { "," } else { "" }, name.raw.text, ":"]);
                self.value(scan, inner, action.max(outer), level)?;
            }
        }
        self.out.push('}');
        Ok(())
    }

    fn elements(&mut self, scan: &mut Scan<'_>, begun: Range<usize>, outer: Action, level: u8) -> Result<(), Failure> {
        self.out.push('[');
        let mut result = Ok(());
        let is_valid = scan.items(|index, scan| {
            self.out.push_str(if index > 0 { "," } else { "" });
            result = match self.enter(begun.clone(), Segment::Index(index)) {
                // The other elements keep their indexes.
                (_, Action::Remove) => scan.value().ok_or(Failure::NotJson).map(|()| self.out.push_str("null")),
                (inner, action) => self.value(scan, inner, action.max(outer), level),
            };
            result.ok()
        });
        result.and(is_valid.ok_or(Failure::NotJson)).map(|()| self.out.push(']'))
    }

    fn scalar(&mut self, raw: Raw<'_>, begun: Range<usize>, action: Action, level: u8) -> Result<(), Failure> {
        let content = || if raw.text.starts_with('"') { unquoted(raw) } else { Some(raw.text.into()) };
        let as_element = self.action_as_only_element(begun.clone(), content);
        self.changes += usize::from(as_element != Action::Keep);
        match (action.max(as_element), &self.redactor.key) {
            (Action::Remove, _) | (Action::Hash, None) => self.out.push_str("null"),
            // With a hash, all records that lack the value would seem to share one.
            (Action::Hash, Some(key)) if !matches!(raw.text, "null" | r#""""#) => {
                self.out.extend(["\"", &key.hash(&content().ok_or(Failure::NotJson)?), "\""]);
            }
            _ => match content().filter(|text| may_be_json(text)) {
                Some(embedded) => self.embedded(raw, &embedded, begun, level)?,
                None => self.out.push_str(raw.text),
            },
        }
        if self.out.len() > self.max_bytes { Err(Failure::TooLarge) } else { Ok(()) }
    }

    /// Copies a string that may hold JSON. It stays unchanged unless a rule matches inside it, or might do so after an error.
    fn embedded(&mut self, raw: Raw<'_>, content: &str, begun: Range<usize>, level: u8) -> Result<(), Failure> {
        if level == MAX_EMBEDDED_LEVELS {
            return Err(Failure::TooLarge);
        }
        let (start, changes) = (self.out.len(), self.changes);
        let result = self.document(content, begun, level + 1);
        let inner = self.out.split_off(start);
        self.changes +=
            usize::from(result.is_err() && self.redactor.rules.iter().any(|rule| rule.has_member_in(content)));
        match result {
            Err(Failure::TooLarge) => return result,
            _ if self.changes == changes => self.out.push_str(raw.text),
            Ok(()) => self.out.push_str(&serde_json::Value::String(inner).to_string()),
            Err(Failure::NotJson) => self.out.push_str(&serde_json::Value::String(inner + CUT_MARK).to_string()),
        }
        Ok(())
    }

    /// Adds the matches in which `*` stands for an object itself, because `each` accepts it in place of an array.
    fn skip_wildcards(&mut self, begun: Range<usize>) -> Range<usize> {
        self.matches.truncate(begun.end);
        let mut next = begun.start;
        while let Some(&(at, matched)) = self.matches.get(next) {
            let is_inner_wildcard =
                matches!(&self.redactor.rules[at].parts[matched..], [part, _, ..] if &**part == "*");
            if is_inner_wildcard && !self.matches[begun.start..].contains(&(at, matched + 1)) {
                self.matches.push((at, matched + 1));
            }
            next += 1;
        }
        begun.start..self.matches.len()
    }

    /// Returns the action for a plain value in place of an array. A string that holds JSON is searched instead.
    fn action_as_only_element<'t>(&self, begun: Range<usize>, content: impl Fn() -> Option<Cow<'t, str>>) -> Action {
        let rules = self.matches[begun].iter().map(|(at, matched)| (&self.redactor.rules[*at], *matched));
        let ending = rules.filter(|(rule, matched)| rule.parts[*matched..].iter().all(|part| &**part == "*"));
        let is_json = |text: Cow<'_, str>| may_be_json(&text) && Scan::new(&text).parses_as_one_value();
        ending.map(|(rule, _)| rule.action).max().filter(|_| !content().is_some_and(is_json)).unwrap_or(Action::Keep)
    }

    /// Advances the matches of a value to one of its children. Returns the child's matches, and its action.
    fn enter(&mut self, begun: Range<usize>, segment: Segment<'_>) -> (Range<usize>, Action) {
        let (redactor, start, mut action) = (self.redactor, begun.end, Action::Keep);
        self.matches.truncate(start);
        let unanchored = redactor.rules.iter().enumerate().filter(|(_, rule)| !rule.is_anchored).map(|(at, _)| (at, 0));
        let mut unanchored = unanchored.filter(|_| matches!(segment, Segment::Name(_)));
        let mut begun = begun.into_iter();
        while let Some((at, matched)) = begun.next().map(|at| self.matches[at]).or_else(|| unanchored.next()) {
            let (rule, is_index) = (&redactor.rules[at], matches!(segment, Segment::Index(_)));
            let part = &*rule.parts[matched];
            let advanced = redactor.is_match(part, segment).then_some(matched + 1);
            // A name passes through an array to all of its elements.
            let passed = (is_index && part != "*" && part.parse::<usize>().is_err()).then_some(matched);
            for next in advanced.into_iter().chain(passed) {
                if next == rule.parts.len() {
                    action = action.max(rule.action);
                } else if !self.matches[start..].contains(&(at, next)) {
                    self.matches.push((at, next));
                }
            }
        }
        self.changes += usize::from(action != Action::Keep);
        (
            start..self.matches.len(),
            if action == Action::Hash && redactor.key.is_none() { Action::Remove } else { action },
        )
    }
}
