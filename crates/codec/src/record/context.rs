//! What a rejected record keeps besides its text and its error, so that a replay can decode it as the flow did.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write as _, ops::Not};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tenure_document::token::Token;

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
    /// The number of further records that were identical. It comes first, so that a query can read it from the start of
    /// the text.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) repeats: u64,
    /// See [`Rejected::kept_token`].
    #[serde(skip)]
    pub(crate) kept_token: Option<Token>,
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
    #[serde(skip_serializing_if = "Nesting::is_flat")]
    pub(crate) nesting: Nesting,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) arrival: ArrivalValues,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) has_hidden_secrets: bool,
    /// The encrypted record as it was before its secrets were hidden.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sealed: Option<Box<str>>,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_utf16: bool,
    /// Whether the record is a binary message that could not be converted.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_unconverted: bool,
    /// Whether the record stands for a message without a value.
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_tombstone: bool,
    /// See [`Rejected::is_of_backfill`].
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) is_of_backfill: bool,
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

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The text of a message before and after the records of its `each` array.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct EnclosingMessage {
    pub(crate) before: Box<str>,
    pub(crate) after: Box<str>,
}

/// Where a record was found, if that took more than one step of `each`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Nesting {
    /// The indexes of the elements that enclose the record, outermost first.
    pub(crate) path: Box<[u32]>,
    /// The table whose own `each` has selected the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) table: Option<Box<str>>,
}

impl Nesting {
    pub(crate) fn is_flat(&self) -> bool {
        self.path.is_empty() && self.table.is_none()
    }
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
    /// The length of the start of a stored `context` that [`StoredDetails::count_in`] needs.
    pub const COUNT_BYTES: usize = 32;

    /// Returns the [`Rejected::count`] of a record whose stored `context` starts like this.
    pub fn count_in(start: &str) -> u64 {
        let repeats = start.strip_prefix("{\"repeats\":").and_then(|rest| rest.split([',', '}']).next()?.parse().ok());
        repeats.unwrap_or(0_u64).saturating_add(1)
    }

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
    /// Returns the values to store with the record. If they and `raw` would exceed `max_bytes`, the original, its
    /// message and the sealed copy are left out.
    pub fn details(&self, max_bytes: usize) -> StoredDetails<'_> {
        let only_stage = StoredDetails { stage: Some(self.stage.as_str()), ..StoredDetails::default() };
        let Some(context) = self.context.as_deref() else { return only_stage };
        let original = context.original.as_deref().map(str::as_bytes);
        let all = StoredDetails { stage: only_stage.stage, original, context: context.to_json() };
        if self.raw.len() + all.size() <= max_bytes {
            return all;
        }
        let RejectedContext { repeats, has_hidden_secrets, .. } = *context;
        let small = match self.stage {
            RejectionStage::Table => RejectedContext { repeats, has_hidden_secrets, ..RejectedContext::default() },
            _ => RejectedContext { message: None, sealed: None, ..context.clone() },
        };
        StoredDetails { context: small.to_json(), ..only_stage }
    }

    /// Returns the number of bytes that the record takes in a sink.
    pub fn stored_size(&self) -> usize {
        self.raw.len() + self.error.len() + self.details(usize::MAX).size()
    }

    /// Returns the approximate memory usage of the record's context, in bytes.
    pub fn context_weight(&self) -> usize {
        let Some(context) = &self.context else { return 0 };
        let message = context.message.iter().flat_map(|message| [&message.before, &message.after]);
        let texts = [&context.original, &context.header, &context.sealed].into_iter().flatten().chain(message);
        let arrival = context.arrival.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
        size_of::<RejectedContext>() + texts.map(|text| text.len()).chain(arrival).sum::<usize>()
    }

    /// Passes every text of the record except its error through `mask`, whose second argument is true if the text's end
    /// is missing. Returns true if anything has changed. A replay then needs the [sealed](Rejected::sealed) copy.
    pub fn hide_secrets(&mut self, mask: impl Fn(&str, bool) -> String) -> bool {
        let is_cut = !self.is_complete() || self.stage == RejectionStage::CutOff;
        let mut raw = Vec::with_capacity(self.raw.len());
        for chunk in self.raw.utf8_chunks() {
            raw.extend(mask(chunk.valid(), is_cut).as_bytes());
            raw.extend(chunk.invalid());
        }
        let mut context = self.context.clone();
        if let Some(RejectedContext { original, header, message, arrival, .. }) = context.as_deref_mut() {
            let message = message.iter_mut().flat_map(|it| [&mut it.before, &mut it.after]);
            original.iter_mut().chain(header).chain(message).for_each(|text| *text = mask(text, false).into());
            arrival.values_mut().flatten().for_each(|value| *value = mask(value, false));
        }
        if raw == self.raw && context == self.context {
            return false;
        }
        let mut context = context.unwrap_or_default();
        context.has_hidden_secrets = true;
        self.length = self.length - self.raw.len() as u64 + raw.len() as u64;
        (self.raw, self.context) = (raw.into(), Some(context));
        true
    }

    /// Returns the encrypted copy of a record whose secrets are hidden, if it has one.
    pub fn sealed(&self) -> Option<&str> {
        self.context.as_ref()?.sealed.as_deref()
    }

    /// Sets the value of [`Rejected::sealed`].
    pub fn set_sealed(&mut self, sealed: String) {
        self.context_mut().sealed = Some(sealed.into());
    }

    /// True if the record comes from the feed's history, so that a replay needs the codec of the flow's `backfill`.
    pub fn is_of_backfill(&self) -> bool {
        self.context.as_ref().is_some_and(|context| context.is_of_backfill)
    }

    /// Makes [`Rejected::is_of_backfill`] true.
    pub fn mark_as_backfill(&mut self) {
        self.context_mut().is_of_backfill = true;
    }

    /// Returns the number of identical records that this one stands for.
    pub fn count(&self) -> u64 {
        self.context.as_ref().map_or(0, |context| context.repeats).saturating_add(1)
    }

    /// Sets the value of [`Rejected::count`].
    pub fn set_count(&mut self, count: u64) {
        self.context_mut().repeats = count.saturating_sub(1);
        self.context.take_if(|context| **context == RejectedContext::default());
    }

    /// Returns the token to store with the record, if it is not the token of the record's batch.
    pub fn kept_token(&self) -> Option<Token> {
        self.context.as_ref()?.kept_token
    }

    /// Makes the record keep the token under which it was rejected, so that a replay in progress returns to it.
    pub fn keep_token(&mut self, token: Token) {
        self.context_mut().kept_token = Some(token);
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

    /// Removes what only a replay needs, because it may contain secrets that are not known.
    pub fn forget_context(&mut self) {
        self.context = None;
    }

    /// Appends the reason why the record was not replayed to its error.
    pub(crate) fn add_replay_note(&mut self, why: &str) {
        self.context_mut().error_bytes = Some(self.error.len());
        self.error = format!("{}{REPLAY_NOTE}{why}", self.error).into();
    }

    /// Returns the reason that [`Rejected::add_replay_note`] has added.
    pub(crate) fn replay_note(&self) -> Option<&str> {
        self.error.get(self.context.as_ref()?.error_bytes? + REPLAY_NOTE.len()..)
    }

    /// Undoes [`Rejected::add_replay_note`].
    pub(crate) fn remove_replay_note(&mut self) {
        let length = self.context.as_mut().and_then(|context| context.error_bytes.take());
        if let Some(original) = length.and_then(|length| self.error.get(..length)) {
            self.error = original.into();
        }
    }
}
