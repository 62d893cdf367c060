//! Splits a message that contains several records, and extracts the message's values that apply to all of those
//! records.

use tenure_core::flow::spec::{self, Values, envelope_pointer};

use super::ndjson::{PointerTree, Read, ValueTarget};
use crate::record::Rows;

/// Splits messages into records, for a codec whose `each` setting points to an array of records.
#[derive(Debug)]
pub(super) struct Message {
    places: PointerTree,
    conditions: Box<[Values]>,
    /// The number of columns in a row, or 0 if no column takes its value from the enclosing message (`^/`).
    width: usize,
    /// Column values that come from the enclosing message rather than from an individual record. All records of the
    /// most recent message share them. Holds at most one row.
    envelope: Rows,
}

impl Message {
    /// Creates the splitter, or returns `None` if the codec has no `each` setting. Without `each`, every message is a
    /// single record.
    pub(super) fn new(codec: &spec::Ndjson, columns: &[Option<Box<str>>]) -> Option<Message> {
        let mut places = PointerTree::of(codec.each.as_ref()?, ValueTarget::Position);
        let shared =
            columns.iter().enumerate().filter_map(|(column, place)| Some((column, envelope_pointer(place.as_ref()?)?)));
        let mut width = 0;
        for (column, pointer) in shared {
            places.add_column(pointer, column);
            width = columns.len();
        }
        let only = codec.only.iter().filter_map(|(place, values)| Some((envelope_pointer(place)?, values)));
        for (at, (pointer, _)) in only.clone().enumerate() {
            places.add(pointer, ValueTarget::Condition(at));
        }
        let conditions = only.map(|(_, values)| values.clone()).collect();
        Some(Message { places, conditions, width, envelope: Rows::default() })
    }

    /// Returns the memory used by the shared values of the last message, in bytes.
    pub(super) fn weight(&self) -> usize {
        self.envelope.weight()
    }

    /// Parses a message, and returns the location of its records and the values that they share.
    pub(super) fn read<'t>(&mut self, text: &'t str, max_weight: usize) -> Result<(Read<'t>, &Rows), String> {
        self.envelope.truncate(Default::default());
        self.envelope.add(self.width);
        Ok((self.places.read(text, &self.conditions, &mut self.envelope, max_weight)?, &self.envelope))
    }
}
