//! Splits a message that contains several records, and extracts the message's values that apply to all of those
//! records.

use tenure_core::flow::spec::{Codec, Values, envelope_pointer};

use super::ndjson::{PointerTree, Read, ValueTarget};
use crate::record::Rows;

/// Splits messages into records, for a codec whose `each` setting points to an array of records.
#[derive(Debug)]
pub(super) struct Message {
    places: PointerTree,
    conditions: Box<[Values]>,
    /// The number of columns in a row, or 0 if no column takes its value from the enclosing message (`^/`).
    width: usize,
}

impl Message {
    /// Creates the splitter, or returns `None` if the codec has no `each` setting. Without `each`, every message is a
    /// single record.
    pub(super) fn new(codec: &Codec, columns: &[Option<Box<str>>]) -> Option<Message> {
        let mut places = PointerTree::of(codec.each()?, ValueTarget::Position);
        let shared =
            columns.iter().enumerate().filter_map(|(column, place)| Some((column, envelope_pointer(place.as_ref()?)?)));
        let mut width = 0;
        for (column, pointer) in shared {
            places.add_column(pointer, column);
            width = columns.len();
        }
        let only = codec.conditions().filter_map(|(place, values)| Some((envelope_pointer(place)?, values)));
        for (at, (pointer, _)) in only.clone().enumerate() {
            places.add(pointer, ValueTarget::Condition(at));
        }
        let conditions = only.map(|(_, values)| values.clone()).collect();
        Some(Message { places, conditions, width })
    }

    /// Parses a message, and returns the location of its records. Replaces the contents of `envelope` with one row that
    /// holds the column values that all of those records share.
    pub(super) fn read<'t>(&self, text: &'t str, envelope: &mut Rows, max_weight: usize) -> Result<Read<'t>, String> {
        envelope.truncate(Default::default());
        envelope.add(self.width);
        self.places.read(text, &self.conditions, envelope, max_weight)
    }
}
