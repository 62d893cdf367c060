//! The interface through which a codec describes itself to the rest of Tenure.

use std::collections::BTreeMap;

use super::{Codec, Each, Ndjson, Place, PlaceValue, Position, RecordFraming};
use crate::flow::spec::{
    DEFAULT_MAX_LINE_BYTES, DEFAULT_MAX_MESSAGE_BYTES, Document, MAX_WHERE_CONDITIONS, ProblemList, Values,
    check::check_pointer,
};

/// The settings of one codec.
pub trait CodecSettings {
    /// Returns what the codec reads and what it produces.
    fn capabilities(&self) -> CodecCapabilities;

    /// Adds the problems of the settings that are particular to this codec. The settings that this trait returns are
    /// validated in the same way for all codecs.
    fn check(&self, document: &Document, problems: &mut ProblemList);

    /// Returns the reason why a record of this codec can never have a value at the JSON pointer, and the fix.
    fn missing_field(&self, _pointer: &str) -> Option<String> {
        None
    }

    /// Returns the `max_line` setting.
    fn max_line(&self) -> Option<u32> {
        None
    }

    /// Returns the `position` setting.
    fn position(&self) -> Option<&Position> {
        None
    }

    /// Returns the `each` setting.
    fn each(&self) -> Option<&Each> {
        None
    }

    /// Returns the `where` setting.
    fn conditions(&self) -> Option<&BTreeMap<String, Values>> {
        None
    }

    /// Returns the name of a setting other than `where` that filters records out, if that setting is in use.
    fn other_filter(&self) -> Option<&'static str> {
        None
    }

    /// Returns the `parse_json` setting.
    fn parse_json(&self) -> &[String] {
        &[]
    }

    /// Returns the `charset` setting.
    fn charset(&self) -> Option<&str> {
        None
    }

    /// Returns the `framing` setting.
    fn framing(&self) -> Option<&RecordFraming> {
        None
    }
}

/// What a codec reads and what it produces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CodecCapabilities {
    /// The form in which the upstream sends its records.
    pub input: RecordForm,
    /// The form in which a sink gets an entire record.
    pub records: RecordForm,
}

/// The form of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordForm {
    /// A JSON value.
    Json,
    /// A line of text.
    Text,
    /// A body that is not split into records.
    Bytes,
}

impl Codec {
    /// Returns what the codec reads and what it produces.
    pub fn capabilities(&self) -> CodecCapabilities {
        self.settings().capabilities()
    }

    /// Returns the maximum size of a record, in bytes.
    pub fn max_record(&self) -> u32 {
        self.settings().max_line().unwrap_or(DEFAULT_MAX_LINE_BYTES)
    }

    /// Returns the maximum size of a line or message, in bytes. With `each`, a message contains many records.
    pub fn max_message(&self) -> u32 {
        if self.each().is_some() { self.max_record().max(DEFAULT_MAX_MESSAGE_BYTES) } else { self.max_record() }
    }

    /// Returns the `position` setting, if the codec has one.
    pub fn position(&self) -> Option<&Position> {
        self.settings().position()
    }

    /// Returns the `each` setting, if the codec has one.
    pub fn each(&self) -> Option<&Each> {
        self.settings().each()
    }

    /// Returns the codec whose records are the elements that `each` selects in this codec's records, or `None` if those
    /// records are not JSON.
    pub fn nested(&self, each: &Each) -> Option<Ndjson> {
        let Codec::Ndjson(codec) = self else { return None };
        Some(Ndjson { each: Some(each.within(self.each())), ..Ndjson::clone(codec) })
    }

    /// Iterates over the conditions of the `where` setting.
    pub fn conditions(&self) -> impl Iterator<Item = (&String, &Values)> + Clone {
        self.settings().conditions().into_iter().flatten()
    }

    /// True if the codec has a `where` setting or another filter.
    pub fn filters(&self) -> bool {
        self.conditions().next().is_some() || self.settings().other_filter().is_some()
    }

    pub(in crate::flow::spec) fn check(&self, document: &Document, problems: &mut ProblemList) {
        let path = |setting: &str| format!("codec.{}.{setting}", self.kind());
        if let Some(position) = self.position() {
            self.check_position(&path("position"), position, problems);
        }
        if let Some(each) = self.each() {
            each.check(&path("each"), problems);
        }
        self.conditions().for_each(|(place, _)| self.check_place(&path("where"), place, problems));
        if self.conditions().count() > MAX_WHERE_CONDITIONS {
            problems.add(path("where"), format!("has more than {MAX_WHERE_CONDITIONS} conditions"));
        }
        if self.settings().max_line().is_some_and(|n| !(1..=64 * 1024 * 1024).contains(&n)) {
            problems.add(path("max_line"), "must be between 1 and 67108864 bytes");
        }
        self.check_charset(&path("charset"), problems);
        self.check_framing(&path("framing"), problems);
        self.settings().check(document, problems);
    }

    fn check_position(&self, path: &str, position: &Position, problems: &mut ProblemList) {
        if position.is_cursor() {
            self.check_place(path, position.pointer(), problems);
            if !Place::parse(position.pointer()).is_independent_of_steps() {
                problems.add(path, "a cursor belongs to the entire message, so it cannot contain `{index}`");
            }
            if position.increases() || position.session().is_some() {
                let why = "a cursor belongs to a page rather than to a record, so it cannot identify repeated records";
                problems.add(path, format!("{why}; remove `order` and `session`"));
            }
            return;
        }
        let session = position.session().map(|session| (format!("{path}.session"), session));
        for (path, pointer) in [(path.to_owned(), position.pointer())].into_iter().chain(session) {
            if pointer.starts_with('/') {
                self.check_place(&path, pointer, problems);
            } else {
                check_pointer(&path, pointer, problems);
            }
        }
    }

    /// Validates the pointer of a column or a condition. See [`Place`].
    pub(in crate::flow::spec) fn check_place(&self, path: &str, place: &str, problems: &mut ProblemList) {
        let parsed = Place::parse(place);
        if let Some(problem) = parsed.problem(self.each()) {
            problems.add(path, format!("{place:?} {problem}"));
        } else if let Some(why) = place.starts_with('/').then(|| self.settings().missing_field(place)).flatten() {
            problems.add(path, format!("{place:?} would always be NULL, because {why}"));
        } else if let PlaceValue::At(pointer) = parsed.value {
            check_pointer(path, pointer, problems);
        } else if let PlaceValue::Parallel { array, rest } = parsed.value {
            check_pointer(path, &format!("{array}/0{rest}"), problems);
        }
    }
}
