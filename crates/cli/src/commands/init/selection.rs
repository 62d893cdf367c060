//! Chooses the commonest shape among a feed's messages, and the conditions that select it.
//!
//! A wrong condition would filter out records for good, so only two kinds are written. One requires the value of a
//! field that names the message's type. The other requires the absence of a top-level field that only other shapes have.
//! A message that neither kind can exclude is stored too.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use super::values::values_of;

/// The names of fields that hold the type of a message. Names such as `channel` are left out, because their values often
/// include an instrument or a device, of which the sample may have only some.
const TYPE_NAMES: [&str; 13] =
    ["type", "event", "e", "ty", "t", "m", "kind", "method", "op", "feed", "table", "subject", "event_type"];
/// The types of heartbeats and confirmations, in lower case. A type that contains `subscri` is one of them too.
const CONTROL_TYPES: [&str; 8] = ["heartbeat", "hb", "ping", "pong", "keepalive", "ack", "welcome", "connected"];
/// Two messages have the same shape if they share this percentage of their fields.
const MIN_SHARED_PERCENT: usize = 60;
/// Maximum number of sets of fields that are compared with all others.
const MAX_CANDIDATE_SHAPES: usize = 20;
/// A shape has stopped if it is in neither this many of the latest batches nor the latest quarter of all batches.
const MIN_RECENT_BATCHES: usize = 5;
const MAX_CONDITIONS: usize = 4;

/// A condition of `where`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Condition {
    pub(super) pointer: String,
    /// The required text. `None` requires that the field is absent.
    pub(super) text: Option<String>,
}

/// The result of [`select`].
#[derive(Default)]
pub(super) struct Selection {
    pub(super) conditions: Vec<Condition>,
    /// True if the conditions may select the wrong shape, because the shape changed near the end of the sample.
    pub(super) is_uncertain: bool,
}

/// Each field's pointer, and whether its value is an object, an array or neither.
type Fields<'m> = BTreeSet<(&'m str, Option<char>)>;

struct Message<'s> {
    json: &'s RawValue,
    /// The JSON of each value other than `null`.
    values: BTreeMap<String, &'s str>,
    is_control: bool,
}

impl<'s> Message<'s> {
    fn of(json: &'s RawValue) -> Message<'s> {
        let values: BTreeMap<_, _> = values_of(json).into_iter().filter(|(_, json)| *json != "null").collect();
        let is_control = values.iter().any(|(pointer, json)| shows_control(pointer, json));
        Message { json, values, is_control }
    }

    fn fields(&self) -> Fields<'_> {
        let kind = |json: &str| json.chars().next().filter(|first| matches!(first, '{' | '['));
        self.values.iter().map(|(pointer, json)| (pointer.as_str(), kind(json))).collect()
    }

    fn meets(&self, Condition { pointer, text }: &Condition) -> bool {
        self.values.get(pointer).map(|json| json.trim_matches('"')) == text.as_deref()
    }
}

/// True if a message is a heartbeat, or confirms a connection or a subscription.
pub(super) fn is_control(message: &[u8]) -> bool {
    serde_json::from_slice(message).is_ok_and(|json| Message::of(json).is_control)
}

fn shows_control(pointer: &str, json: &str) -> bool {
    let (name, value) = (pointer[1..].to_ascii_lowercase(), json.trim_matches('"').to_ascii_lowercase());
    // In JSON-RPC, `subscription` is the method of the messages that carry data.
    let confirms = value.contains("subscri") && !value.ends_with("subscription") && !value.contains('.');
    let is_type = TYPE_NAMES.contains(&name.as_str()) || name == "channel";
    json.starts_with('"') && is_type && (confirms || CONTROL_TYPES.contains(&value.as_str())) || name == "subbed"
}

/// Returns the part of a sample that shows best what will arrive, because feeds start with greetings and snapshots.
pub(super) fn later_half<T>(all: &[T]) -> &[T] {
    &all[all.len() / 2..]
}

/// Removes the messages that the returned conditions exclude. Returns `None` if all are control messages.
///
/// A batch has the messages that arrived together. The later half of the batches with data decides the shape.
/// `is_partial` is true if the batches are only the latest of a large sample.
pub(super) fn select(batches: &mut [Vec<&RawValue>], is_partial: bool) -> Option<Selection> {
    let parsed = Vec::from_iter(batches.iter().map(|batch| Vec::from_iter(batch.iter().map(|it| Message::of(it)))));
    let data = parsed.iter().map(|batch| Vec::from_iter(batch.iter().filter(|it| !it.is_control)));
    let data = Vec::from_iter(data.filter(|batch| !batch.is_empty()));
    // Half of a few large batches could consist of one status message.
    let length = later_half(&data).len().max(if is_partial { MIN_RECENT_BATCHES } else { 0 });
    let later = &data[data.len().saturating_sub(length)..];
    // A few opening snapshots can outnumber all updates, so a shape that has stopped is not chosen.
    let commonest = commonest_fields(later, later_half(later).len().max(MIN_RECENT_BATCHES))?;
    // Counts cannot distinguish snapshots before a few updates from records before a few status messages.
    let has_stopped = !is_similar(&commonest_fields(later, later.len())?, &commonest);
    // The latest few batches of a large sample may be snapshots, although the later half has only updates.
    let half = later_half(&data);
    let is_disputed = !is_similar(&commonest_fields(half, half.len())?, &commonest);
    let has_changed = has_stopped || is_disputed || ends_with_new_shape(&data, &commonest);
    // A message with exactly the fields of a record is one, even if its type is a word such as `connected`.
    let is_chosen =
        |it: &&Message<'_>| it.fields() == commonest || !it.is_control && is_similar(&it.fields(), &commonest);
    let (chosen, mut others): (Vec<_>, Vec<_>) = parsed.iter().flatten().partition(is_chosen);
    // A field that the other shapes lack may hold an instrument or a side, even if its name is that of a type.
    let is_shared = |pointer: &String| others.iter().any(|it| it.values.contains_key(pointer));
    let types = chosen[0].values.iter().filter(|(pointer, json)| is_type(pointer, json) && is_shared(pointer));
    let types = types.map(|(at, json)| Condition { pointer: at.clone(), text: Some(json.trim_matches('"').into()) });
    let absences = others.iter().flat_map(|it| it.values.keys()).filter(|pointer| !pointer[1..].contains('/'));
    let absences = absences.map(|pointer| Condition { pointer: pointer.clone(), text: None });
    let mut candidates = BTreeSet::from_iter(types.chain(absences));
    candidates.retain(|condition| chosen.iter().all(|it| it.meets(condition)));

    let mut conditions = Vec::new();
    while conditions.len() < MAX_CONDITIONS {
        // Any other field may be an optional one of the records.
        let is_about_type = |condition: &Condition| has_type_name(&condition.pointer);
        let excluded = |condition: &Condition| others.iter().filter(|it| !it.meets(condition)).count();
        let best = candidates.iter().max_by_key(|it| (excluded(it), is_about_type(it), it.text.is_some()));
        let Some(best) = best.filter(|best| excluded(best) > 0).cloned() else { break };
        others.retain(|it| it.meets(&best));
        conditions.push(best);
    }
    let is_kept = |it: &&Message<'_>| conditions.iter().all(|condition| it.meets(condition));
    for (batch, messages) in batches.iter_mut().zip(&parsed) {
        *batch = messages.iter().filter(is_kept).map(|it| it.json).collect();
    }
    Some(Selection { is_uncertain: has_changed && !conditions.is_empty(), conditions })
}

/// True if the commonest shape after the last batch with the `chosen` one had not arrived before.
fn ends_with_new_shape(batches: &[Vec<&Message<'_>>], chosen: &Fields<'_>) -> bool {
    let has = |batch: &Vec<&Message<'_>>, shape: &Fields<'_>| batch.iter().any(|it| is_similar(&it.fields(), shape));
    let (before, after) = batches.split_at(batches.iter().rposition(|batch| has(batch, chosen)).map_or(0, |at| at + 1));
    commonest_fields(after, after.len()).is_some_and(|shape| !before.iter().any(|batch| has(batch, &shape)))
}

fn has_type_name(pointer: &str) -> bool {
    TYPE_NAMES.contains(&pointer.rsplit('/').next().unwrap_or_default().to_ascii_lowercase().as_str())
}

fn is_type(pointer: &str, json: &str) -> bool {
    let is_word = json.starts_with('"') && json.len() <= 64 && !json.contains('\\');
    // A time or a number can be the same in all messages of a small sample.
    has_type_name(pointer) && is_word && json[1..].starts_with(|c: char| c.is_ascii_alphabetic())
}

/// Returns the set of fields to which the most messages are similar. In a tie, the one that arrived last wins.
///
/// Only a set that is in one of the last `recent` batches is returned.
fn commonest_fields<'m>(batches: &[Vec<&'m Message<'_>>], recent: usize) -> Option<Fields<'m>> {
    let mut counts = BTreeMap::new();
    for (number, batch) in batches.iter().enumerate() {
        for message in batch {
            let (count, last) = counts.entry(message.fields()).or_insert((0_usize, 0));
            (*count, *last) = (*count + 1, number);
        }
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    let similar = |fields| counts.iter().filter(|(other, _)| is_similar(fields, other)).map(|it| it.1.0).sum::<usize>();
    let first_recent = batches.len().saturating_sub(recent);
    let candidates = counts.iter().filter(|(_, (_, last))| *last >= first_recent).take(MAX_CANDIDATE_SHAPES);
    candidates.max_by_key(|(fields, (count, last))| (similar(fields), *count, *last)).map(|(fields, _)| fields.clone())
}

fn is_similar<T: Ord>(one: &BTreeSet<T>, other: &BTreeSet<T>) -> bool {
    one.intersection(other).count() * 100 >= one.union(other).count() * MIN_SHARED_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_uncertain_if_the_last_five_batches_and_the_later_half_disagree() {
        let [snapshot, update] = [r#"{"type":"snapshot","bid":1,"ask":2}"#, r#"{"type":"update","change":1,"at":2}"#]
            .map(|json| serde_json::from_str::<&RawValue>(json).unwrap());
        let mut batches = [vec![update], vec![snapshot; 50], vec![update], vec![update], vec![update]];
        assert!(select(&mut batches, true).unwrap().is_uncertain);
    }

    /// Takes each message with its number of repeats. Returns the conditions, and the number of selected messages.
    fn selected(messages: &[(&str, usize)]) -> Option<(String, usize)> {
        let repeated = messages.iter().flat_map(|(text, count)| std::iter::repeat_n(text, *count));
        let mut all = Vec::from_iter(repeated.map(|text| vec![serde_json::from_str(text).unwrap()]));
        let conditions =
            select(&mut all, false)?.conditions.into_iter().map(|it| format!("{}={:?}", it.pointer, it.text));
        Some((Vec::from_iter(conditions).join(" "), all.concat().len()))
    }

    #[test]
    fn confirmations_are_never_chosen_even_if_they_outnumber_the_records() {
        let (ack, trade) = (r#"{"id":"1","type":"ack"}"#, r#"{"type":"trade","price":1,"size":2}"#);
        assert_eq!(selected(&[(ack, 30), (trade, 3)]), Some((r#"/type=Some("trade")"#.into(), 3)));
        assert_eq!(selected(&[(ack, 30)]), None);
        assert_eq!(selected(&[(trade, 3)]), Some((String::new(), 3)));
    }

    #[test]
    fn messages_that_precede_the_records_are_not_chosen() {
        let (greeting, trade) = (r#"{"status":"0","text":"registered"}"#, r#"{"price":1,"size":2}"#);
        assert_eq!(selected(&[(greeting, 2), (trade, 1)]), Some(("/text=None".into(), 1)));
        let (ack, book) = (r#"{"event":"subscribe","arg":{"a":1,"b":2}}"#, r#"{"data":[],"arg":{"a":1,"b":2}}"#);
        assert_eq!(selected(&[(ack, 40), (book, 5)]), Some(("/event=None".into(), 5)));
    }

    #[test]
    fn the_commonest_shape_is_selected_by_its_type() {
        let (book, trade) = (r#"{"type":"book","bids":[],"asks":[]}"#, r#"{"type":"trade","price":1,"size":2}"#);
        assert_eq!(selected(&[(trade, 3), (book, 4)]), Some((r#"/type=Some("book")"#.into(), 4)));
    }

    #[test]
    fn a_heartbeat_or_a_greeting_is_excluded_by_its_own_type() {
        let (trade, pong) = (r#"{"e":"trade","m":"BTC","type":"buy","p":1}"#, r#"{"e":"pong"}"#);
        assert_eq!(selected(&[(trade, 9), (pong, 1)]), Some((r#"/e=Some("trade")"#.into(), 9)));
        let (reading, greeting) = (r#"{"a":1,"b":2}"#, r#"{"event":"welcome","message":"hi"}"#);
        assert_eq!(selected(&[(reading, 9), (greeting, 1)]), Some(("/event=None".into(), 9)));
        let (up, down) = (r#"{"event":"connected","device":1}"#, r#"{"event":"disconnected","device":1}"#);
        assert_eq!(selected(&[(up, 5), (down, 5)]), Some((String::new(), 10)));
    }

    #[test]
    fn no_condition_depends_on_an_instrument_or_on_an_optional_field() {
        let (one, other) = (r#"{"ch":"book","d":{"BTC":{"p":1,"q":1}}}"#, r#"{"ch":"book","d":{"ETH":{"p":1,"q":1}}}"#);
        assert_eq!(selected(&[(one, 9), (other, 2)]), Some((String::new(), 11)));
        let (plain, noted) = (r#"{"id":1,"p":1,"q":1}"#, r#"{"id":1,"p":1,"q":1,"note":"x"}"#);
        assert_eq!(selected(&[(plain, 9), (noted, 1)]), Some((String::new(), 10)));
    }
}
