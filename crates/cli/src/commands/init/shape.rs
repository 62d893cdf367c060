//! Infers the structure of a feed from a sample: where its records are, which fields they have, and which field is
//! likely to be the position.

use std::collections::{BTreeSet, HashMap};

use serde_json::value::RawValue;
use tenure_document::list::{at_pointer, elements};

use super::{
    columns::{sql_name, sql_type},
    delimited::Delimited,
    listing::{Listing, listing},
    sample::Sample,
    selection::{Condition, Selection, later_half, select},
    values::{is_within, values_of},
};

/// Maximum number of records that are examined in one message. Older messages are ignored once later ones have as many.
pub(super) const MAX_RECORDS: usize = 10_000;
/// The number of messages in which fields around the records are looked for, and the number of those that are named.
const MAX_LISTED_MESSAGES: usize = 100;
const MAX_UNSTORED: usize = 100;
/// Minimum number of values that must be in order before a position counts as increasing.
const MIN_ORDERED_VALUES: usize = 3;
/// Names of the members that hold the records in the messages of a stream. Any other array, such as the items of an
/// order, is more likely to be a part of one record.
const BATCH_NAMES: [&str; 4] = ["/data", "/records", "/events", "/results"];
/// The last words of the names of fields that may be positions, with the most likely first.
const POSITION_WORDS: [&str; 12] =
    ["seq", "sequence", "seqno", "offset", "position", "lsn", "cursor", "id", "n", "timestamp", "ts", "time"];

const ONLY_CONTROL: &str = "only heartbeats and confirmations arrived; check the subscription in --hello, or raise \
    --timeout if the feed is quiet";
const NO_RECORDS: &str = "its list of records is empty; use a URL that returns some records";

/// The codec that reads a feed.
#[derive(Clone, Copy)]
pub(super) enum Notation<'s> {
    Json,
    Csv(&'s Delimited),
    /// Lines of text, which have no fields.
    Lines,
}

pub(super) struct Shape<'s> {
    pub(super) notation: Notation<'s>,
    /// The conditions that select the commonest shape of message.
    pub(super) conditions: Vec<Condition>,
    /// True if the conditions may select the wrong shape.
    pub(super) is_uncertain: bool,
    /// The pointer to the array of records in each message, if there is one.
    pub(super) each: Option<String>,
    /// The number of records in the sample.
    pub(super) records: usize,
    /// The fields that most records have, in the order of their first appearance.
    pub(super) fields: Vec<Field<'s>>,
    pub(super) position: Option<LikelyPosition>,
    /// Whether `each` selects plain values, whose indexes select the other fields.
    pub(super) has_parallel_arrays: bool,
    /// The fields around the records that no column has, and that are therefore not stored at all.
    pub(super) unstored: Vec<String>,
}

pub(super) struct Field<'s> {
    pub(super) pointer: String,
    /// The values other than `null`, as JSON.
    pub(super) values: Vec<&'s str>,
}

pub(super) struct LikelyPosition {
    pub(super) pointer: String,
    pub(super) is_increasing: bool,
}

impl<'s> Shape<'s> {
    /// `delimited` is the sample as CSV, if it can be read in that way.
    ///
    /// # Errors
    /// Explains why the sample has no records.
    pub(super) fn of(sample: &'s Sample, delimited: Option<&'s Delimited>) -> Result<Shape<'s>, &'static str> {
        let mut shape = Shape {
            notation: Notation::Json,
            conditions: Vec::new(),
            is_uncertain: false,
            each: None,
            records: sample.messages.len(),
            fields: Vec::new(),
            position: None,
            has_parallel_arrays: false,
            unstored: Vec::new(),
        };
        let mut messages = parsed(&sample.messages);
        if messages.len() * 2 < sample.messages.len() {
            let Some(csv) = delimited else { return Ok(Shape { notation: Notation::Lines, ..shape }) };
            (shape.notation, messages) = (Notation::Csv(csv), parsed(&csv.records));
        }
        let is_document = sample.is_polled && messages.len() == 1;
        match shape.notation {
            Notation::Json => shape.find_json_records(messages, sample, is_document)?,
            Notation::Csv(_) | Notation::Lines => {
                (shape.records, shape.fields) = (messages.len(), fields_of(&messages, 0))
            }
        }
        if sample.converter.is_some() || matches!(shape.notation, Notation::Csv(_)) {
            for field in &mut shape.fields {
                // The pointer to an element gives its text, whether or not the element has attributes.
                field.pointer.truncate(field.pointer.strip_suffix("/#text").map_or(usize::MAX, str::len));
                // CSV and XML have only text, so a value counts as a number if it is written like one.
                for json in &mut field.values {
                    let text = json.trim_matches('"');
                    *json = if text.parse::<serde_json::Number>().is_ok() { text } else { *json };
                }
            }
        }
        // A name or a type can contain a credential that the upstream has echoed.
        let is_public = |text: &str| sample.masks.text(text) == text;
        shape.fields.retain(|field| is_public(&field.pointer));
        shape.unstored.iter_mut().for_each(|pointer| *pointer = sample.masks.text(pointer));
        shape.conditions.retain(|it| is_public(&it.pointer) && it.text.as_deref().is_none_or(is_public));
        let has_event_ids = sample.is_event_stream && shape.each.is_none();
        shape.position = likely_position(&shape.fields, has_event_ids, is_document);
        Ok(shape)
    }

    fn find_json_records(
        &mut self,
        mut messages: Vec<&'s RawValue>,
        sample: &Sample,
        is_document: bool,
    ) -> Result<(), &'static str> {
        let is_polled = sample.is_polled;
        // A response that ends has no heartbeats, so all of its records are wanted.
        let select = |batches: &mut [_], is_partial| {
            if is_polled { Ok(Selection::default()) } else { select(batches, is_partial).ok_or(ONLY_CONTROL) }
        };
        let are_lists = records_pointer(&messages).is_some_and(|at| at.is_empty());
        if !are_lists {
            let mut batches = Vec::from_iter(messages.iter().map(|message| vec![*message]));
            Selection { conditions: self.conditions, is_uncertain: self.is_uncertain } = select(&mut batches, false)?;
            messages = batches.concat();
        }
        self.each = match messages.first().filter(|_| is_document).map(|it| listing(it, sample.converter.is_some())) {
            None => records_pointer(&messages),
            Some(None) => None,
            Some(Some(Listing::Elements(at))) => Some(at),
            Some(Some(Listing::Parallel(arrays))) => {
                self.use_parallel_arrays(&messages, &arrays);
                return Ok(());
            }
        };
        let Some(each) = self.each.clone() else {
            (self.records, self.fields) = (messages.len(), fields_of(&messages, 0));
            return Ok(());
        };
        let mut batches = latest_batches(&messages, &each);
        if batches.is_empty() {
            return Err(NO_RECORDS);
        }
        self.conditions.iter_mut().for_each(|condition| condition.pointer.insert(0, '^'));
        let is_partial = batches.iter().map(Vec::len).sum::<usize>() >= MAX_RECORDS && batches.len() < messages.len();
        let Selection { conditions, is_uncertain } = select(&mut batches, is_partial)?;
        self.conditions.extend(conditions);
        self.is_uncertain |= is_uncertain;
        batches.retain(|batch| !batch.is_empty());
        // A few opening snapshots can have more records than all later updates.
        let (records, later) = (batches.concat(), later_half(&batches).iter().map(Vec::len).sum());
        (self.records, self.fields) = (records.len(), fields_of(&records, later));
        if !are_lists {
            // The message of a stream often names the instrument or the device that its records are about.
            self.add_fields_around(&messages, &[&each], !is_polled);
        }
        Ok(())
    }

    fn use_parallel_arrays(&mut self, messages: &[&'s RawValue], arrays: &[(String, Vec<&'s RawValue>)]) {
        for (at, items) in arrays {
            let pointer = if self.each.get_or_insert_with(|| at.clone()) == at {
                String::new()
            } else {
                format!("^{at}/{{index}}")
            };
            let values = items.iter().map(|item| item.get()).filter(|json| *json != "null").collect();
            self.fields.push(Field { pointer, values });
            self.records = items.len();
        }
        self.has_parallel_arrays = true;
        self.add_fields_around(messages, &Vec::from_iter(arrays.iter().map(|(at, _)| at.as_str())), false);
    }

    /// Handles the fields of the messages besides the `lists`. If `has_columns`, the plain ones get columns.
    fn add_fields_around(&mut self, messages: &[&'s RawValue], lists: &[&str], has_columns: bool) {
        let is_listed = |at: &str| lists.iter().any(|list| *list == at || is_within(at, list) || is_within(list, at));
        for field in fields_of(messages, 0).into_iter().filter(|field| !is_listed(&field.pointer)) {
            if has_columns && sql_type(&field.values) != "jsonb" {
                self.fields.push(Field { pointer: format!("^{}", field.pointer), ..field });
            }
        }
        let all = BTreeSet::from_iter(
            messages.iter().rev().take(MAX_LISTED_MESSAGES).flat_map(|it| values_of(it)).map(|it| it.0),
        );
        let has_column = |at: &str| {
            self.fields
                .iter()
                .any(|field| field.pointer.strip_prefix('^').is_some_and(|it| it == at || is_within(it, at)))
        };
        let lost = Vec::from_iter(all.into_iter().filter(|at| !is_listed(at) && !has_column(at)));
        self.unstored = lost
            .iter()
            .filter(|at| !lost.iter().any(|parent| is_within(at, parent)))
            .take(MAX_UNSTORED)
            .cloned()
            .collect();
    }
}

fn parsed(texts: &[String]) -> Vec<&RawValue> {
    let structured = texts.iter().filter(|text| text.trim_start().starts_with(['{', '[']));
    structured.filter_map(|text| serde_json::from_str(text).ok()).collect()
}

/// Returns the pointer to the array of records, if at least half of the messages have one at the same place.
fn records_pointer(messages: &[&RawValue]) -> Option<String> {
    let length = |json: &str| {
        let items = elements(json, MAX_RECORDS)?;
        items.iter().all(|item| item.get().starts_with(['{', '['])).then_some(items.len())
    };
    let pointers = messages.iter().filter_map(|message| {
        if length(message.get()).is_some() {
            return Some(String::new());
        }
        let arrays = values_of(message).into_iter().filter_map(|(at, json)| Some((length(json)?, at)));
        let arrays = arrays.filter(|(_, at)| BATCH_NAMES.contains(&at.as_str()));
        arrays.max_by_key(|(length, _)| *length).map(|(_, at)| at)
    });
    let pointers: Vec<String> = pointers.collect();
    let last = pointers.last()?;
    (pointers.iter().filter(|at| *at == last).count() * 2 >= messages.len()).then(|| last.clone())
}

/// Returns the records at `each` in the latest messages that have any, with the oldest message first.
fn latest_batches<'s>(messages: &[&'s RawValue], each: &str) -> Vec<Vec<&'s RawValue>> {
    let (mut batches, mut records) = (Vec::new(), 0);
    for list in messages.iter().rev().filter_map(|message| at_pointer(message, each)) {
        let batch = elements(list.get(), MAX_RECORDS).unwrap_or_else(|| vec![list]);
        records += batch.len();
        batches.extend(Some(batch).filter(|batch| !batch.is_empty()));
        if records >= MAX_RECORDS {
            break;
        }
    }
    batches.reverse();
    batches
}

/// Returns the fields that half of the records have, or half of the last `later` records.
fn fields_of<'s>(records: &[&'s RawValue], later: usize) -> Vec<Field<'s>> {
    let (mut fields, mut indexes) = (Vec::<([usize; 2], Field<'s>)>::new(), HashMap::new());
    for (number, record) in records.iter().enumerate() {
        for (pointer, json) in values_of(record) {
            let at = *indexes.entry(pointer.clone()).or_insert(fields.len());
            if at == fields.len() {
                fields.push(([0, 0], Field { pointer, values: Vec::new() }));
            }
            let ([count, later_count], field) = &mut fields[at];
            *count += 1;
            *later_count += usize::from(number + later >= records.len());
            field.values.extend(Some(json).filter(|json| *json != "null"));
        }
    }
    fields.retain(|([count, later_count], _)| count * 2 >= records.len() || later > 0 && later_count * 2 >= later);
    // An object is a field only if none of its members is, as when its keys are the names of instruments.
    let pointers = Vec::from_iter(fields.iter().map(|(_, field)| field.pointer.clone()));
    let fields = fields.into_iter().map(|(_, field)| field);
    fields.filter(|field| !pointers.iter().any(|pointer| is_within(pointer, &field.pointer))).collect()
}

/// Chooses a field whose name suggests a position, or that holds a time, and whose values are in order. The name
/// matters because a price can rise by chance, and a wrong position makes a flow drop records as repeats.
fn likely_position(fields: &[Field<'_>], has_event_ids: bool, is_document: bool) -> Option<LikelyPosition> {
    let position = |field: &Field<'_>| {
        let is_increasing = field.values.len() >= MIN_ORDERED_VALUES && is_ordered(field, is_document);
        LikelyPosition { pointer: field.pointer.clone(), is_increasing }
    };
    if let Some(id) = fields.iter().find(|field| has_event_ids && field.pointer == "/id" && !field.values.is_empty()) {
        return Some(position(id));
    }
    let rank = |field: &Field<'_>| {
        let name = sql_name(&field.pointer);
        let word = name.trim_end_matches("_number").trim_end_matches("_num").rsplit('_').next().unwrap_or_default();
        let by_name = POSITION_WORDS.iter().position(|known| *known == word);
        by_name.or_else(|| sql_type(&field.values).starts_with("timestamp").then_some(POSITION_WORDS.len()))
    };
    let own = fields.iter().filter(|field| !field.pointer.starts_with('^'));
    let ordered = own.filter(|field| !field.values.is_empty() && is_ordered(field, is_document));
    let ranked = ordered.filter_map(|field| Some(((rank(field)?, field.pointer.len()), field)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, field)| position(field))
}

/// Whether the values are integers or times that rise. A polled document may also list its newest record first.
fn is_ordered(field: &Field<'_>, is_document: bool) -> bool {
    fn rises<T: Ord>(values: &[T], may_fall: bool) -> bool {
        values.is_sorted_by(|a, b| a < b) || may_fall && values.is_sorted_by(|a, b| a > b)
    }
    let numbers: Option<Vec<i128>> = field.values.iter().map(|json| json.trim_matches('"').parse().ok()).collect();
    match numbers {
        Some(numbers) => rises(&numbers, is_document),
        None => sql_type(&field.values).starts_with("timestamp") && rises(&field.values, is_document),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `each`, the position with `+` if it is increasing, and the fields.
    fn inferred(messages: &[&str], is_polled: bool) -> String {
        let messages = messages.iter().map(|text| (*text).to_owned()).collect();
        let sample = Sample { messages, is_polled, ..Sample::default() };
        let Shape { each, position, fields, .. } = Shape::of(&sample, None).unwrap();
        let position = position.map(|it| format!("{}{}", it.pointer, if it.is_increasing { "+" } else { "" }));
        let fields: Vec<String> = fields.into_iter().map(|field| field.pointer).collect();
        format!("{} {} {}", each.as_deref().unwrap_or("-"), position.as_deref().unwrap_or("-"), fields.join(","))
    }

    #[test]
    fn init_picks_a_field_that_looks_like_a_sequence_number_as_the_position() {
        let rising_price = [r#"{"price":1,"id":9}"#, r#"{"price":2,"id":3}"#, r#"{"price":3,"id":5}"#];
        assert_eq!(inferred(&rising_price, false), "- - /price,/id");
        let greeted = [r#"{"hi":1}"#, r#"{"id":1,"seqNum":7}"#, r#"{"id":2,"seqNum":8}"#, r#"{"id":3,"seqNum":10}"#];
        assert_eq!(inferred(&greeted, false), "- /seqNum+ /id,/seqNum");
        assert_eq!(inferred(&[r#"{"seq":1}"#], false), "- /seq /seq", "one value shows no order");
    }

    #[test]
    fn init_splits_a_nested_array_into_records_only_for_a_polled_feed() {
        let order = r#"{"a":{"b/c":1},"items":[{"id":3},{"id":2},{"id":1}]}"#;
        assert_eq!(inferred(&[order], true), "/items /id+ /id");
        assert_eq!(inferred(&[order], false), "- - /a/b~1c,/items");
        assert_eq!(inferred(&["[[1,2],[3,4]]"], false), " - /0,/1");
        assert_eq!(inferred(&["[1,2]"], false), "- - /0,/1");
        assert_eq!(inferred(&[r#"{"symbol":"A","data":[{"p":1}]}"#], false), "/data - /p,^/symbol");
    }

    #[test]
    fn a_large_snapshot_does_not_outnumber_the_updates() {
        let snapshot = format!(r#"{{"data":[{}]}}"#, [r#"{"open":1,"close":2}"#; 100].join(","));
        let update = r#"{"data":[{"bid":1,"ask":2}]}"#;
        assert_eq!(inferred(&[&snapshot, update, update], false), "/data - /bid,/ask");
        let snapshot = format!(r#"{{"data":[{}]}}"#, [r#"{"bid":1}"#; 100].join(","));
        assert_eq!(inferred(&[&snapshot, update, update], false), "/data - /bid,/ask");
    }

    #[test]
    fn large_batches_outnumber_frequent_status_messages() {
        let trades = format!(r#"{{"data":[{}]}}"#, [r#"{"type":"trade","p":1,"q":2}"#; 50].join(","));
        let status = r#"{"data":[{"type":"status","up":true}]}"#;
        assert_eq!(inferred(&[&trades, status, status].repeat(4), false), "/data - /type,/p,/q");
    }

    /// Takes each kind of record with the sizes of its batches.
    fn batched(kinds: &[(&str, &[usize])]) -> Sample {
        let batch = |record, size: &usize| format!(r#"{{"data":[{}]}}"#, vec![record; *size].join(","));
        let messages = kinds.iter().flat_map(|(record, sizes)| sizes.iter().map(move |size| batch(*record, size)));
        Sample { messages: messages.collect(), ..Sample::default() }
    }

    /// Returns the conditions and the number of records.
    fn selected(kinds: &[(&str, &[usize])]) -> (String, usize) {
        let sample = batched(kinds);
        let shape = Shape::of(&sample, None).unwrap();
        let conditions = shape.conditions.iter().map(|it| format!("{}={}", it.pointer, it.text.as_deref().unwrap()));
        (conditions.collect(), shape.records)
    }

    #[test]
    fn snapshots_that_fill_most_of_the_sample_are_not_selected() {
        let (snapshot, update) = (r#"{"type":"snapshot","open":1,"close":2}"#, r#"{"type":"update","bid":1,"ask":2}"#);
        assert_eq!(selected(&[(snapshot, &[100; 12]), (update, &[1; 8])]), ("/type=update".into(), 8));
        assert_eq!(selected(&[(snapshot, &[500; 40]), (update, &[1; 12])]), ("/type=update".into(), 12));
    }

    #[test]
    fn the_last_messages_of_a_sample_do_not_decide_the_shape() {
        let (trade, status) = (r#"{"type":"trade","p":1,"q":2}"#, r#"{"type":"status","up":true}"#);
        assert_eq!(selected(&[(trade, &[50, 50]), (status, &[1])]), ("/type=trade".into(), 100));
        assert_eq!(selected(&[(trade, &[MAX_RECORDS / 2; 6]), (status, &[1; 2])]), ("/type=trade".into(), MAX_RECORDS));
    }

    #[test]
    fn the_selection_is_uncertain_if_the_shape_changes_near_the_end_of_the_sample() {
        let (trade, status) = (r#"{"type":"trade","p":1,"q":2}"#, r#"{"type":"status","up":true}"#);
        let is_uncertain = |kinds: &[(&str, &[usize])]| Shape::of(&batched(kinds), None).unwrap().is_uncertain;
        assert!(is_uncertain(&[(trade, &[100; 12]), (status, &[1; 4])]));
        assert!(is_uncertain(&[(trade, &[100; 15]), (status, &[1; 5])]));
        assert!(!is_uncertain(&[(status, &[1]), (trade, &[100; 12]), (status, &[1; 4])]));
        assert!(!is_uncertain(&[(status, &[100; 4]), (trade, &[1; 12])]));
    }

    #[test]
    fn only_the_latest_records_of_a_large_sample_are_examined() {
        let half = MAX_RECORDS / 2;
        assert_eq!(selected(&[(r#"{"p":1}"#, &[half, half, 0, half, 0])]), (String::new(), MAX_RECORDS));
    }

    #[test]
    fn an_object_whose_keys_vary_is_one_field() {
        let books = ["A", "B", "C"].map(|symbol| format!(r#"{{"book":{{"{symbol}":{{"p":1}}}}}}"#));
        assert_eq!(inferred(&books.each_ref().map(String::as_str), false), "- - /book");
    }
}
