//! Messages that contain several records: locates the records, and extracts the values that they share.

use tenure_core::flow::spec::{self, Values, around};

use super::ndjson::{Places, Read, Wants};
use crate::record::Rows;

/// Reads messages for a codec that has `each`.
#[derive(Debug)]
pub(super) struct Message {
    places: Places,
    conditions: Box<[Values]>,
    /// The number of columns in a row, or 0 if no column takes its value from the enclosing message (`^/`).
    width: usize,
    /// The values that the last message contributes to the rows of its records. Holds at most one row.
    around: Rows,
}

impl Message {
    /// Returns `None` if the codec has no `each`, so that every message is a single record.
    pub(super) fn new(codec: &spec::Ndjson, columns: &[Option<Box<str>>]) -> Option<Message> {
        let mut places = Places::of(codec.each.as_ref()?, Wants::Position);
        let shared = columns.iter().enumerate().filter_map(|(column, place)| Some((column, around(place.as_ref()?)?)));
        let mut width = 0;
        for (column, pointer) in shared {
            places.add_column(pointer, column);
            width = columns.len();
        }
        let only = codec.only.iter().filter_map(|(place, values)| Some((around(place)?, values)));
        for (at, (pointer, _)) in only.clone().enumerate() {
            places.add(pointer, Wants::Condition(at));
        }
        let conditions = only.map(|(_, values)| values.clone()).collect();
        Some(Message { places, conditions, width, around: Rows::default() })
    }

    /// Returns the memory used by the shared values of the last message, in bytes.
    pub(super) fn weight(&self) -> usize {
        self.around.weight()
    }

    /// Parses a message, and returns the location of its records and the values that they share.
    pub(super) fn read<'t>(&mut self, text: &'t str, max_weight: usize) -> Result<(Read<'t>, &Rows), String> {
        self.around.truncate(Default::default());
        self.around.add(self.width);
        Ok((self.places.read(text, &self.conditions, &mut self.around, max_weight)?, &self.around))
    }
}
