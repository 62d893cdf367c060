//! Resolves pointers in JSON that was converted from XML.
//!
//! The shape of that JSON depends on the message. An element becomes an array if it is repeated, its name includes its
//! prefix, and its text moves to `#text` if it has an attribute. None of this changes what a pointer selects.

use std::borrow::Cow;

use super::scan::{self, Raw};

const TEXT: &str = "#text";

/// Returns the values at a pointer. Each one is an element, or an array of adjacent elements.
pub(super) fn find<'t>(text: &'t str, parts: &[Box<str>]) -> Vec<Raw<'t>> {
    parts.iter().fold(vec![Raw { text: text.trim_ascii(), escaped: true }], |values, part| children(&values, part))
}

/// Returns the values that one part of a pointer selects in `values`.
pub(super) fn children<'t>(values: &[Raw<'t>], part: &str) -> Vec<Raw<'t>> {
    // No XML name starts with a digit, but JSON inside an element can have such keys.
    let index = part.parse::<usize>().ok().filter(|index| index.to_string() == part);
    let (mut found, mut prefixed, mut numbered, mut count) = (Vec::new(), Vec::new(), None, 0);
    for_each_element(values, |element| {
        numbered = numbered.or((index == Some(count)).then_some(element));
        count += 1;
        let before = found.len();
        if part == TEXT && element.text.starts_with('"') {
            found.push(element);
        }
        scan::members_while(element.text, |name, value| {
            match scan::unquoted(name) {
                Some(name) if name == part => found.push(value),
                Some(name) if matches_without_prefix(&name, part) => prefixed.push(value),
                _ => (),
            }
            true
        });
        // An RSS item can have both `title` and `media:title`, which are different things.
        if found.len() == before {
            found.append(&mut prefixed);
        }
        prefixed.clear();
    });
    if found.is_empty() { numbered.into_iter().collect() } else { found }
}

pub(super) fn matches_without_prefix(name: &str, part: &str) -> bool {
    name.split_once(':').is_some_and(|(prefix, local)| match prefix.strip_prefix('@') {
        Some(prefix) => prefix != "xmlns" && part.strip_prefix('@') == Some(local),
        None => part == local,
    })
}

/// Returns the elements in `values` one by one.
pub(super) fn flatten<'t>(values: &[Raw<'t>]) -> Vec<Raw<'t>> {
    let mut elements = Vec::new();
    for_each_element(values, |element| elements.push(element));
    elements
}

fn for_each_element<'t>(values: &[Raw<'t>], mut each: impl FnMut(Raw<'t>)) {
    for value in values {
        if value.text.starts_with('[') {
            scan::elements(*value, |text| each(Raw { text, ..*value }));
        } else {
            each(*value);
        }
    }
}

/// Returns the text of an element that has no children, despite its attributes. Any other value is returned unchanged.
pub(super) fn text_of(element: Raw<'_>) -> Raw<'_> {
    let (mut text, mut has_children) = (None, false);
    let is_nil =
        |name: &str, value: &str| matches_without_prefix(name, "@nil") && matches!(value, r#""true""# | r#""1""#);
    scan::members_while(element.text, |name, value| {
        match scan::unquoted(name).unwrap_or(Cow::Borrowed("")) {
            name if name == TEXT => text = Some(value),
            name if is_nil(&name, value.text) => text = text.or(Some(Raw { text: "null", escaped: false })),
            name => has_children |= !name.starts_with('@'),
        }
        !has_children
    });
    text.filter(|_| !has_children).unwrap_or(element)
}

/// Returns a JSON array of all elements, or of their [texts](text_of).
pub(super) fn list_of(values: &[Raw<'_>], has_texts: bool) -> String {
    let mut list = String::from("[");
    for_each_element(values, |element| {
        list.push_str(if list.len() > 1 { "," } else { "" });
        list.push_str(if has_texts { text_of(element) } else { element }.text);
    });
    list + "]"
}
