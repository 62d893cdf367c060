//! The format of the `ndjson` codec.

use std::borrow::Cow;

use tenure_document::flow::spec::{Ndjson, Place, Spec, Values, envelope_pointer};

use super::{Content, Format, Layout, Record};
use crate::{
    decoder::{
        embedded::EmbeddedJson,
        framing::Framer,
        ndjson,
        ndjson::{Fields, PointerTree, Syntax, ValueTarget},
        position,
    },
    record::Rows,
};

/// Extracts the values of a row from a JSON record.
#[derive(Debug)]
pub(super) struct Json {
    places: PointerTree,
    embedded: EmbeddedJson,
    /// The pointer to the position, if each record has one.
    position: Option<Box<str>>,
    has_sessions: bool,
    conditions: Box<[Values]>,
    /// Whether any column maps to a field of the record.
    has_field_columns: bool,
    /// Whether any column stores the entire record or the entire message.
    has_record_column: bool,
}

impl Json {
    pub(super) fn new(columns: &[Option<Box<str>>], codec: &Ndjson, syntax: &Syntax) -> Json {
        let mut places = PointerTree::new(syntax);
        let own = columns.iter().enumerate().filter_map(|(column, place)| Some((column, place.as_ref()?)));
        let own = own.filter(|(_, place)| Place::parse(place).is_in_record());
        own.for_each(|(column, pointer)| places.add_column(pointer, column));
        let position =
            codec.position.as_ref().filter(|position| !position.is_cursor()).map(|position| position.pointer());
        if let Some(pointer) = position {
            places.add(pointer, ValueTarget::Position);
        }
        let session = codec.position.as_ref().and_then(|position| position.session());
        if let Some(pointer) = session {
            places.add(pointer, ValueTarget::Session);
        }
        let only = codec.only.iter().filter(|(place, _)| Place::parse(place).is_in_record());
        for (at, (pointer, _)) in only.clone().enumerate() {
            places.add(pointer, ValueTarget::Condition(at));
        }
        Json {
            places,
            embedded: EmbeddedJson::new(
                codec.parse_json.iter().map(String::as_str).filter(|at| envelope_pointer(at).is_none()),
            ),
            position: position.map(Box::from),
            has_sessions: session.is_some(),
            conditions: only.map(|(_, values)| values.clone()).collect(),
            has_field_columns: columns.iter().flatten().any(|place| place.starts_with('/')),
            has_record_column: columns.iter().flatten().any(|place| matches!(&**place, "" | "^")),
        }
    }
    fn parse<'t>(&self, text: &'t str, rows: &mut Rows, max_weight: usize) -> Result<Record<'t>, String> {
        let read = self.places.read(text, &self.conditions, rows, max_weight)?;
        let pointer = self.position.as_deref().unwrap_or_default();
        let mark = match read.position {
            Some(raw) if self.has_sessions => ndjson::mark_in_session(read.session, raw, pointer),
            Some(raw) => position::mark(raw, pointer),
            None => Ok(None),
        };
        if !read.is_wanted {
            return Ok(Record { mark: mark.unwrap_or_default(), content: Content::Filtered });
        }
        let mark = mark?;
        let content = match read.fields {
            _ if !self.has_field_columns => Content::Row,
            Fields::Present => Content::Row,
            Fields::Null => Content::NullRow,
            Fields::Missing if text.starts_with('[') => Content::Invalid(
                "the record is an array and contains none of the fields that the columns map to; if its \
                 elements are the records, set `each: \"\"` in the codec"
                    .to_owned(),
            ),
            // The record has none of the mapped fields. Keep it anyway if a column stores the entire record. The
            // exception is a record without a position in a flow that uses positions: it is probably an error message,
            // so it is rejected.
            Fields::Missing if self.has_record_column && (mark.is_some() || self.position.is_none()) => {
                Content::NullRow
            }
            Fields::Missing => {
                Content::Invalid("the record contains none of the fields that the columns map to".to_owned())
            }
        };
        Ok(Record { mark, content })
    }
}

impl Format for Json {
    fn framer(&self, spec: &Spec) -> Framer {
        Framer::of_json(spec.codec.max_message())
    }

    fn read<'t>(
        &self,
        text: &'t str,
        _: Option<&Layout>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Result<Record<'t>, String> {
        match self.embedded.expand(text) {
            Cow::Borrowed(text) => self.parse(text, rows, max_weight),
            Cow::Owned(text) => self.parse(&text, rows, max_weight).map(Record::into_owned),
        }
    }
}
