//! What a stretch remembers about the document for which its entries were read.
//!
//! An edit that keeps the source applies to the entire backlog, because that is how users correct a codec. After an edit
//! of the source or its parameters, the entries keep the last [`InputFormat`] that was written for their own source.

use crc32c::crc32c;
use serde::{Deserialize, Serialize};
use tenure_document::{
    credentials::KnownParams,
    flow::{
        Document, Spec,
        spec::{HasSecrets, InputFormat},
    },
};
use tracing::warn;

/// The name under which the format is stored among the parameters. No column can refer to this name.
const FORMAT_NAME: &str = "\0format";

/// The names and values of the parameters that columns store, and the JSON of a [`StoredFormat`].
type StoredValues = Vec<(Box<str>, Box<str>)>;

#[derive(Serialize, Deserialize)]
struct StoredFormat {
    /// See [`source_checksum`].
    source: u32,
    format: InputFormat,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "StoredValues", into = "StoredValues")]
pub(super) enum ReaderDocument {
    /// This form shares the flow's memory. Only its [`StoredValues`] leave the process.
    Complete(Spec),
    /// It has no format in a spool that release 0.4.0 has written.
    Stored(StoredValues),
}

impl ReaderDocument {
    /// Takes over `edited` if it has the same source. Returns true if that is a change.
    pub(super) fn follow(&mut self, edited: &Spec) -> bool {
        let is_due = match self {
            ReaderDocument::Complete(spec) => {
                // A reader stays connected when its credentials are sealed.
                let marked = spec.with_credentials_marked(&KnownParams::as_in(edited));
                let has_same_source = |own: &Document| source_checksum(own) == source_checksum(edited);
                spec != edited && (has_same_source(spec) || marked.is_some_and(|marked| has_same_source(&marked)))
            }
            ReaderDocument::Stored(values) => {
                stored_format(values, edited).is_some_and(|stored| stored.source == source_checksum(edited))
            }
        };
        if is_due {
            *self = ReaderDocument::Complete(edited.clone());
        }
        is_due
    }

    /// Returns the document that decodes the entries for the sink of `current`, unless that is `current` itself.
    pub(super) fn decoding(&self, current: &Spec) -> Option<Spec> {
        if matches!(self, ReaderDocument::Complete(spec) if spec == current) {
            return None;
        }
        let values = StoredValues::from(self.clone());
        let stored = stored_format(&values, current).filter(|stored| stored.source != source_checksum(current));
        let params = values.iter().map(|(name, value)| (&**name, &**value)).filter(|(name, _)| *name != FORMAT_NAME);
        current.for_earlier_input(params, stored.as_ref().map(|stored| &stored.format))
    }
}

impl From<StoredValues> for ReaderDocument {
    fn from(values: StoredValues) -> ReaderDocument {
        ReaderDocument::Stored(values)
    }
}

impl From<ReaderDocument> for StoredValues {
    fn from(document: ReaderDocument) -> StoredValues {
        let spec = match document {
            ReaderDocument::Complete(spec) => spec,
            ReaderDocument::Stored(values) => return values,
        };
        let format = to_json(&StoredFormat { source: source_checksum(&spec), format: InputFormat::of(&spec) });
        let names = spec.sink.columns().filter_map(|it| it.column.param());
        let params = names.filter_map(|name| Some((name.into(), spec.params.get(name)?.plain()?.into())));
        params.chain([(FORMAT_NAME.into(), format.into())]).collect()
    }
}

fn stored_format(values: &StoredValues, current: &Spec) -> Option<StoredFormat> {
    let (_, json) = values.iter().rfind(|(name, _)| &**name == FORMAT_NAME)?;
    let unreadable = |error: &serde_json::Error| {
        warn!(flow = %current.id, %error, "cannot read the codec of a backlog; using the flow's current codec");
    };
    serde_json::from_str(json).inspect_err(unreadable).ok()
}

/// Identifies the source and its parameters, whose text may contain a password. A new secret is not a new source.
fn source_checksum(document: &Document) -> u32 {
    let document = document.hidden();
    crc32c(to_json(&(&document.source, &document.params)).as_bytes())
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the parts of a document always serialise to JSON")
}
