//! Finds the records in a polled document.

use serde_json::value::RawValue;
use tenure_document::list::{elements, members};

use super::{shape::MAX_RECORDS, values::escaped};

/// How deep a list is searched for. XML feeds nest their records in several wrappers.
const MAX_DEPTH: usize = 6;
/// The names of lists that hold the records even if a short page has more metadata than records.
const LIST_NAMES: [&str; 12] = [
    "data", "records", "events", "results", "items", "item", "entry", "entries", "value", "features", "messages",
    "issues",
];

/// The records of a document.
pub(super) enum Listing<'s> {
    /// The elements at this pointer.
    Elements(String),
    /// Arrays of equal length with one field each, by their pointers.
    Parallel(Vec<(String, Vec<&'s RawValue>)>),
}

/// Returns the part of a document that has most of its data, or `None` if the document is one record.
pub(super) fn listing(document: &RawValue, is_xml: bool) -> Option<Listing<'_>> {
    let mut found = Vec::new();
    search(String::new(), document, is_xml, &mut found);
    let is_named = |listing: &Listing<'_>| match listing {
        Listing::Elements(at) => at.rsplit('/').next().is_some_and(|name| LIST_NAMES.contains(&name)),
        Listing::Parallel(_) => false,
    };
    let total = size(document);
    found.retain(|(listing, bytes)| bytes * 2 > total || is_named(listing) && (bytes * 8 > total || *bytes <= 2));
    found.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(listing, _)| listing)
}

fn size(json: &RawValue) -> usize {
    json.get().bytes().filter(|byte| !byte.is_ascii_whitespace()).count()
}

fn search<'s>(pointer: String, value: &'s RawValue, is_xml: bool, found: &mut Vec<(Listing<'s>, usize)>) {
    let is_structured = |item: &&RawValue| item.get().starts_with(['{', '[']);
    if let Some(items) = elements(value.get(), MAX_RECORDS) {
        return found.extend(items.iter().all(is_structured).then(|| (Listing::Elements(pointer), size(value))));
    }
    // An element that occurs once is no array in XML.
    if is_xml && is_structured(&value) && (pointer.ends_with("/item") || pointer.ends_with("/entry")) {
        return found.push((Listing::Elements(pointer), size(value)));
    }
    let children = members(value).filter(|_| pointer.matches('/').count() < MAX_DEPTH).into_iter().flatten();
    let mut children = Vec::from_iter(children.map(|(name, child)| (format!("{pointer}/{}", escaped(&name)), child)));
    children.sort_by_key(|(_, child)| child.get().as_ptr());
    let column = |(at, child): &(String, &'s RawValue)| {
        let items =
            elements(child.get(), MAX_RECORDS).filter(|items| items.len() > 1 && !items.iter().any(is_structured))?;
        Some((at.clone(), items))
    };
    let mut arrays = Vec::from_iter(children.iter().filter_map(column));
    let length = arrays.first().map_or(0, |(_, items)| items.len());
    arrays.retain(|(_, items)| items.len() == length);
    if arrays.len() > 1 && !is_xml {
        let bytes = arrays.iter().flat_map(|(_, items)| items).map(|item| size(item) + 1).sum();
        found.push((Listing::Parallel(arrays), bytes));
    }
    children.into_iter().for_each(|(at, child)| search(at, child, is_xml, found));
}
