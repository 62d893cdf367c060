//! A message that holds several records: where they are in it, and what they take from around them.

use tenure_core::flow::spec::{self, Values, around};

use super::ndjson::{Places, Read, Wants};
use crate::record::Rows;

/// How such messages are read.
#[derive(Debug)]
pub(super) struct Message {
    places: Places,
    conditions: Box<[Values]>,
    /// How many columns a row has, or 0 if none of them takes anything from around its record.
    width: usize,
    /// What the last message had for the rows of its records: one row, or none.
    around: Rows,
}

impl Message {
    /// None where a message is one record.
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

    /// What the values that the last message had for its rows weigh.
    pub(super) fn weight(&self) -> usize {
        self.around.weight()
    }

    /// Where its records are, and what is around them.
    pub(super) fn read<'t>(&mut self, text: &'t str, max_weight: usize) -> Result<(Read<'t>, &Rows), String> {
        self.around.truncate(Default::default());
        self.around.add(self.width);
        Ok((self.places.read(text, &self.conditions, &mut self.around, max_weight)?, &self.around))
    }
}
