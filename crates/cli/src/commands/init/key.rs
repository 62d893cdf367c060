//! Chooses the fields that identify a record of a polled API, so that each poll does not store it again.

use std::collections::BTreeSet;

use super::{
    columns::{epoch_unit, sql_name, sql_type},
    shape::Field,
};

/// The last words of the names of fields that identify a record, with the most likely first.
const ID_WORDS: [&str; 13] =
    ["id", "guid", "uuid", "uid", "identifier", "key", "sha", "ts", "ref", "url", "link", "symbol", "0"];

/// Returns the pointers of the key. It is empty if no field of the sample's `records` is suitable.
///
/// A field must have a suitable name or hold a time, because a price can differ in all records by chance.
pub(super) fn likely_key(fields: &[Field<'_>], records: usize, is_list: bool) -> Vec<String> {
    let is_usable = |field: &&Field<'_>| field.values.len() == records && sql_type(&field.values) != "jsonb";
    let usable = Vec::from_iter(fields.iter().filter(|field| !field.pointer.starts_with('^')).filter(is_usable));
    let is_time = |field: &&Field<'_>| {
        sql_type(&field.values).starts_with("timestamp") || epoch_unit(&field.pointer, &field.values).is_some()
    };
    let rank = |field: &Field<'_>| {
        let last = field.pointer.rsplit('/').next().unwrap_or_default();
        let name = if last == "0" { last.to_owned() } else { sql_name(last) };
        let word = ID_WORDS.iter().position(|word| name.rsplit('_').next() == Some(word))?;
        // An ID within an object, or with a prefix, is often that of something else, such as an author.
        Some((word, field.pointer.matches('/').count(), name.len()))
    };
    // A document that is one record has the same ID in each poll, such as that of a city.
    let mut ids = Vec::from_iter(usable.iter().copied().filter(|field| is_list && rank(field).is_some()));
    ids.sort_by_key(|field| rank(field));
    let times = Vec::from_iter(usable.iter().copied().filter(is_time));
    let is_own = |field: &Field<'_>| {
        rank(field).is_some_and(|(word, depth, length)| depth == 1 && length <= ID_WORDS[word].len() + 2)
    };
    let (own, others): (Vec<_>, Vec<_>) = ids.iter().copied().partition(|field| is_own(field));
    // The time keeps the records apart if such an ID turns out to belong to a station or a vehicle.
    let with_time = others.iter().flat_map(|id| times.first().map(|time| vec![*id, *time]));
    let pairs = own.iter().flat_map(|id| times.iter().map(|time| vec![*id, *time]));
    let single = |field: &&'_ Field<'_>| field.pointer.clone();
    let alone = |all: &[&Field<'_>]| Vec::from_iter(all.iter().map(|field| vec![single(field)]));
    let both = Vec::from_iter(with_time.chain(pairs).map(|pair| Vec::from_iter(pair.iter().map(single))));
    let is_unique = |key: &Vec<String>| {
        let parts = Vec::from_iter(usable.iter().filter(|field| key.contains(&field.pointer)));
        let rows =
            BTreeSet::from_iter((0..records).map(|at| Vec::from_iter(parts.iter().map(|field| field.values[at]))));
        parts.len() == key.len() && rows.len() == records
    };
    [alone(&own), both, alone(&others), alone(&times)].into_iter().flatten().find(is_unique).unwrap_or_default()
}
