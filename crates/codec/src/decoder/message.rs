//! Splits a message that contains several records, and extracts the message's values that apply to all of those
//! records.

use std::borrow::Cow;

use tenure_document::flow::spec::{Codec, Values, envelope_pointer};

use super::{
    embedded::EmbeddedJson,
    ndjson::{PointerTree, Read, ValueTarget},
    position,
    position::Mark,
};
use crate::record::Rows;

/// The target of the cursor. A message has no session, and its array of records occupies [`ValueTarget::Position`].
const CURSOR: ValueTarget = ValueTarget::Session;

/// The text around a message's records is stored with each record that is rejected. It is kept only if all these copies
/// together would be at most this many times as large as the message.
const MAX_ENCLOSING_FACTOR: usize = 32;
/// Maximum size of all these copies, in bytes.
const MAX_ENCLOSING_BYTES: usize = 32 * 1024 * 1024;

/// Splits messages into records, for a codec whose `each` setting points to an array of records.
#[derive(Debug)]
pub(super) struct Message {
    places: PointerTree,
    conditions: Box<[Values]>,
    /// The number of columns in a row, or 0 if no column takes its value from the enclosing message (`^/`).
    width: usize,
    /// The pointer to the position, if it is a cursor beside the records.
    cursor: Option<Box<str>>,
    embedded: EmbeddedJson,
    /// Whether a `^` pointer selects the array of records, a part of it, or a value that contains it.
    pub(super) reads_records: bool,
}

impl Message {
    /// Creates the splitter, or returns `None` if the codec has no `each` setting. Without `each`, every message is a
    /// single record.
    pub(super) fn new(codec: &Codec, columns: &[Option<Box<str>>]) -> Option<Message> {
        let mut places = PointerTree::of(codec.each()?, ValueTarget::Position);
        let shared =
            columns.iter().enumerate().filter_map(|(column, place)| Some((column, envelope_pointer(place.as_ref()?)?)));
        let is_within = |inner: &str, outer: &str| {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let array = codec.each()?;
        let overlaps = |pointer: &str| is_within(pointer, array) || is_within(array, pointer);
        let (mut width, mut reads_records) = (0, false);
        for (column, pointer) in shared {
            places.add_column(pointer, column);
            width = columns.len();
            reads_records |= overlaps(pointer);
        }
        let only = codec.conditions().filter_map(|(place, values)| Some((envelope_pointer(place)?, values)));
        for (at, (pointer, _)) in only.clone().enumerate() {
            places.add(pointer, ValueTarget::Condition(at));
            reads_records |= overlaps(pointer);
        }
        let conditions = only.map(|(_, values)| values.clone()).collect();
        let cursor = codec.position().and_then(|position| envelope_pointer(position.pointer()));
        cursor.into_iter().for_each(|pointer| places.add(pointer, CURSOR));
        let embedded = EmbeddedJson::new(codec.settings().parse_json().iter().filter_map(|at| envelope_pointer(at)));
        Some(Message { places, conditions, width, cursor: cursor.map(Box::from), embedded, reads_records })
    }

    /// True if a column or a filter takes a value from the message that contains a record.
    pub(super) fn uses_message(&self) -> bool {
        self.width > 0 || !self.conditions.is_empty()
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

    /// Parses a message, and returns the location of its records. Replaces the contents of `envelope` with one row that
    /// holds the column values that all of those records share.
    pub(super) fn read<'t>(&self, text: &'t str, envelope: &mut Rows, max_weight: usize) -> Result<Read<'t>, String> {
        envelope.truncate(Default::default());
        envelope.add(self.width);
        self.places.read(text, &self.conditions, envelope, max_weight)
    }
}

/// Returns the text of `message` before and after its `count` records, unless that text is too large to keep. `records`
/// is the part of `message` that `each` selects: an array, or a single record.
pub(super) fn enclosing_text<'t>(message: &'t str, records: &str, count: usize) -> Option<[&'t str; 2]> {
    let (start, bracket) =
        (records.as_ptr().addr().checked_sub(message.as_ptr().addr())?, usize::from(records.starts_with('[')));
    let (before, after) = (message.get(..start + bracket)?, message.get(start + records.len() - bracket..)?);
    let limit = (message.len() * MAX_ENCLOSING_FACTOR).min(MAX_ENCLOSING_BYTES);
    ((before.len() + after.len()).saturating_mul(count) <= limit).then_some([before, after])
}
