//! Splits a message that contains several records, and extracts the message's values that apply to all of those
//! records.

use std::{borrow::Cow, collections::BTreeSet};

use tenure_document::flow::spec::{Codec, Each, Place, PlaceValue, Values, envelope_pointer};

use super::{
    embedded::EmbeddedJson,
    enclosing::Origins,
    ndjson::{PointerTree, Read, Syntax, ValueTarget, pointer_parts},
    position,
    position::Mark,
    steps::Steps,
};
use crate::record::Rows;

/// The target of the cursor. A message has no session, and its array of records occupies [`Read::position`].
const CURSOR: ValueTarget = ValueTarget::Session;

/// Splits messages into records, for a codec that has the `each` setting.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) steps: Steps,
    pub(super) origins: Origins,
    places: PointerTree,
    conditions: Box<[Values]>,
    /// The number of columns in a row, or 0 if every column takes its value from the record itself.
    pub(super) width: usize,
    /// The names of the record's fields that the columns read.
    pub(super) fields: Box<[Box<str>]>,
    /// The pointer to the position, if it is a cursor beside the records.
    cursor: Option<Box<str>>,
    embedded: EmbeddedJson,
    /// Whether a pointer into an enclosing element selects the array of the next step, a part of it, or a value that
    /// contains it. The text around a record lacks that array.
    pub(super) reads_records: bool,
    /// Whether release 0.3.0 could have stored a record of this codec. Such a record can be mistaken for a message.
    pub(super) is_single_array: bool,
}

impl Message {
    /// Creates the splitter, or returns `None` if the codec has no `each` setting. Without `each`, every message is a
    /// single record.
    pub(super) fn new(codec: &Codec, columns: &[Option<Box<str>>], syntax: &Syntax) -> Option<Message> {
        let steps = Vec::from_iter(codec.each()?.steps());
        let (mut places, mut origins, mut conditions) = (PointerTree::new(syntax), Origins::default(), Vec::new());
        places.add(steps.first()?.pointer, ValueTarget::Records);
        let (mut width, mut reads_records) = (0, false);
        let mapped = columns.iter().enumerate().filter_map(|(column, place)| Some((&**place.as_ref()?, Ok(column))));
        for (place, target) in mapped.chain(codec.conditions().map(|(place, values)| (&**place, Err(values)))) {
            let place = Place::parse(place);
            if place.is_in_record() {
                continue;
            }
            let level = place.up.map_or(0, |up| steps.len().saturating_sub(up));
            if let PlaceValue::At(pointer) | PlaceValue::Parallel { array: pointer, .. } = place.value {
                reads_records |= steps.get(level).is_some_and(|step| overlap(pointer, step.pointer, syntax));
            }
            width = if target.is_ok() { columns.len() } else { width };
            match (level, place.value, target) {
                (0, PlaceValue::At(pointer), Ok(column)) => places.add_column(pointer, column),
                (0, PlaceValue::At(pointer), Err(values)) => {
                    places.add(pointer, ValueTarget::Condition(conditions.len()));
                    conditions.push(Values::clone(values));
                }
                _ => origins.add(level, place, target, syntax),
            }
        }
        let cursor = codec.position().and_then(|position| envelope_pointer(position.pointer()));
        cursor.into_iter().for_each(|pointer| places.add(pointer, CURSOR));
        let own = columns.iter().flatten().filter(|place| Place::parse(place).is_in_record());
        let fields = BTreeSet::from_iter(own.filter_map(|pointer| pointer_parts(pointer).next()));
        // An array further out is shared by several arrays of records, and some of those may be shorter.
        let parallel = origins.parallel_arrays(steps.len() - 1, syntax);
        Some(Message {
            fields: fields.into_iter().collect(),
            is_single_array: matches!(codec.each(), Some(Each::Pointer(_))) && origins.is_empty(),
            steps: Steps::new(steps.into_iter(), syntax.is_xml, parallel),
            origins,
            places,
            conditions: conditions.into(),
            width,
            cursor: cursor.map(Box::from),
            embedded: EmbeddedJson::new(codec.settings().parse_json().iter().filter_map(|at| envelope_pointer(at))),
            reads_records,
        })
    }

    /// True if a column or a filter takes a value from outside the record.
    pub(super) fn uses_message(&self) -> bool {
        self.width > 0 || !self.conditions.is_empty() || !self.origins.is_empty()
    }

    /// Applies the `parse_json` pointers that refer to the message.
    pub(super) fn expand<'t>(&self, text: &'t str) -> Cow<'t, str> {
        self.embedded.expand(text)
    }

    /// Returns the cursor of a parsed message. Some APIs end with an empty cursor or `false`, which count as none.
    pub(super) fn cursor<'t>(&self, message: &Read<'t>) -> Result<Option<Mark<'t>>, String> {
        let Some((raw, pointer)) = message.session.filter(|raw| raw.text != "false").zip(self.cursor.as_ref()) else {
            return Ok(None);
        };
        Ok(position::mark(raw, pointer)?.filter(|mark| !mark.text.is_empty()))
    }

    /// True if the flow has a cursor, and the message does not even have a `null` in its place.
    pub(super) fn lacks_cursor(&self, message: &Read<'_>) -> bool {
        self.cursor.is_some() && message.session.is_none()
    }

    /// Parses a message, and returns the value at its first step. Replaces the contents of `envelope` with one row that
    /// holds the column values that all records share.
    pub(super) fn read<'t>(&self, text: &'t str, envelope: &mut Rows, max_weight: usize) -> Result<Read<'t>, String> {
        envelope.truncate(Default::default());
        envelope.add(self.width);
        self.places.read(text, &self.conditions, envelope, max_weight)
    }
}

/// True if the value at one pointer can be a part of the value at the other.
fn overlap(one: &str, other: &str, syntax: &Syntax) -> bool {
    let name = |part: Box<str>| if syntax.is_xml { part.rsplit(':').next().unwrap_or_default().into() } else { part };
    pointer_parts(one).zip(pointer_parts(other)).all(|(one, other)| name(one) == name(other))
}
