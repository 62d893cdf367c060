//! What a rejected record keeps besides its text and its error, so that a replay can decode it as the flow did.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write as _, ops::Not};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Rejected;

/// Precedes the explanation that a replay appends to the error of a record that it cannot decode.
const REPLAY_NOTE: &str = "; not replayed: ";

/// The part of a flow that rejected a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejectionStage {
    /// The source delivered data that cannot be decompressed or split into records.
    Source,
    /// The connection ended in the middle of the record.
    CutOff,
    /// The codec could not turn the record into a row.
    Codec,
    /// The table rejected the record's row.
    Table,
    /// The entry is not a record, but a notice of messages that a broker has lost.
    Loss,
}

impl RejectionStage {
    /// The stages whose records cause the warning `rejected_waiting`. The gap ledger accounts for the other stages.
    pub const WAITING: [RejectionStage; 3] = [RejectionStage::Source, RejectionStage::Codec, RejectionStage::Table];

    /// Returns the name under which the stage is stored and shown.
    pub fn as_str(self) -> &'static str {
        match self {
            RejectionStage::Source => "source",
            RejectionStage::CutOff => "cut_off",
            RejectionStage::Codec => "codec",
            RejectionStage::Table => "table",
            RejectionStage::Loss => "loss",
        }
    }

    /// True if a replay may be able to store a record of this stage.
    pub fn is_replayable(self) -> bool {
        matches!(self, RejectionStage::Codec | RejectionStage::Table)
    }

    pub(crate) fn named(name: &str) -> Option<RejectionStage> {
        let all = [
            RejectionStage::Source,
            RejectionStage::CutOff,
            RejectionStage::Codec,
            RejectionStage::Table,
            RejectionStage::Loss,
        ];
        all.into_iter().find(|stage| stage.as_str() == name)
    }
}

/// The values of a message's `meta` and `header` columns, by their origin in the message.
pub(crate) type ArrivalValues = BTreeMap<String, Option<String>>;

/// The circumstances of a rejected record. Its JSON form is a stored format.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RejectedContext {
    /// The record from which a rejected row was made. Sinks store it in a column of its own.
    #[serde(skip)]
    pub(crate) original: Option<Box<str>>,
    /// The header row that names the record's fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) header: Option<Box<str>>,
    /// The record's index in its message's `each` array.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) index: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) message: Option<EnclosingMessage>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) arrival: ArrivalValues,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) has_hidden_secrets: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_utf16: bool,
    /// Whether the record is a binary message that could not be converted.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_unconverted: bool,
    /// Whether the codec was waiting for a header row.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_in_place_of_header: bool,
    /// The delimiter that such a line seemed to use instead of the configured one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delimiter: Option<char>,
    /// The length of the error before a replay appended its explanation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error_bytes: Option<usize>,
}

/// The text of a message before and after the records of its `each` array.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct EnclosingMessage {
    pub(crate) before: Box<str>,
    pub(crate) after: Box<str>,
}

/// The columns `stage`, `original` and `context` of a stored record. Releases up to 0.3.0 write none of them.
#[derive(Default, Debug)]
pub struct StoredDetails<'r> {
    /// The name of the [`RejectionStage`].
    pub stage: Option<&'r str>,
    /// The record from which a rejected row was made.
    pub original: Option<&'r [u8]>,
    /// The [`RejectedContext`] as JSON, which has only ASCII characters.
    pub context: Option<Cow<'r, str>>,
}

impl StoredDetails<'_> {
    /// Returns the size of `original` and `context` in bytes.
    pub fn size(&self) -> usize {
        self.original.map_or(0, <[u8]>::len) + self.context.as_ref().map_or(0, |context| context.len())
    }
}

impl RejectedContext {
    /// Returns `None` if there is nothing to store.
    fn to_json(&self) -> Option<Cow<'static, str>> {
        ascii_json(self).filter(|json| json != "{}").map(Cow::Owned)
    }
}

/// Returns JSON that has only ASCII characters, because a database's encoding may lack others. Semicolons are escaped
/// too, because they separate the parts of an error.
pub(crate) fn ascii_json(value: &impl Serialize) -> Option<String> {
    let mut json = String::new();
    for unit in serde_json::to_string(value).ok()?.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() && byte != b';' => json.push(byte.into()),
            _ => write!(json, "\\u{unit:04x}").ok()?,
        }
    }
    Some(json)
}

impl Rejected {
    /// Returns the values to store with the record. If they and `raw` would exceed `max_bytes`, the original and its
    /// message are left out.
    pub fn details(&self, max_bytes: usize) -> StoredDetails<'_> {
        let only_stage = StoredDetails { stage: Some(self.stage.as_str()), ..StoredDetails::default() };
        let Some(context) = self.context.as_deref() else { return only_stage };
        let original = context.original.as_deref().map(str::as_bytes);
        let all = StoredDetails { stage: only_stage.stage, original, context: context.to_json() };
        if self.raw.len() + all.size() <= max_bytes {
            all
        } else if self.stage == RejectionStage::Table {
            only_stage
        } else {
            StoredDetails { context: RejectedContext { message: None, ..context.clone() }.to_json(), ..only_stage }
        }
    }

    /// Returns the number of bytes that the record takes in a sink.
    pub fn stored_size(&self) -> usize {
        self.raw.len() + self.error.len() + self.details(usize::MAX).size()
    }

    /// Returns the approximate memory usage of the record's context, in bytes.
    pub fn context_weight(&self) -> usize {
        let Some(context) = &self.context else { return 0 };
        let message = context.message.iter().flat_map(|message| [&message.before, &message.after]);
        let texts = context.original.iter().chain(&context.header).chain(message).map(|text| text.len());
        let arrival = context.arrival.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
        size_of::<RejectedContext>() + texts.chain(arrival).sum::<usize>()
    }

    /// Removes the parts of the context for which `has_secret` returns true. `is_raw_changed` is true if secrets were
    /// replaced in `raw`.
    pub fn hide_secrets(&mut self, is_raw_changed: bool, has_secret: impl Fn(&str) -> bool) {
        if is_raw_changed {
            self.context_mut().has_hidden_secrets = true;
        }
        let Some(context) = self.context.as_deref_mut() else { return };
        // Without its header, a record could be read with its fields in the wrong order.
        context.has_hidden_secrets |= context.header.take_if(|header| has_secret(header)).is_some();
        context.message.take_if(|message| has_secret(&message.before) || has_secret(&message.after));
        context.arrival.retain(|_, value| !value.as_deref().is_some_and(&has_secret));
    }

    pub(crate) fn context_mut(&mut self) -> &mut RejectedContext {
        self.context.get_or_insert_default()
    }

    /// Notes the record's index in an `each` array, if it has one.
    pub(crate) fn at_index(mut self, index: Option<u32>) -> Rejected {
        if index.is_some() {
            self.context_mut().index = index;
        }
        self
    }

    /// Turns the record into one that the codec has rejected with `error`.
    pub(crate) fn rejected_by_codec(mut self, error: String) -> Rejected {
        if let Some(original) = self.context.as_mut().and_then(|context| context.original.take()) {
            (self.length, self.raw) = (original.len() as u64, Bytes::from(String::from(original)));
        }
        Rejected { error: error.into(), stage: RejectionStage::Codec, ..self }
    }

    /// Appends the reason why the record was not replayed to its error.
    pub(crate) fn add_replay_note(&mut self, why: &str) {
        self.context_mut().error_bytes = Some(self.error.len());
        self.error = format!("{}{REPLAY_NOTE}{why}", self.error).into();
    }

    /// Undoes [`Rejected::add_replay_note`].
    pub(crate) fn remove_replay_note(&mut self) {
        let length = self.context.as_mut().and_then(|context| context.error_bytes.take());
        if let Some(original) = length.and_then(|length| self.error.get(..length)) {
            self.error = original.into();
        }
    }
}
