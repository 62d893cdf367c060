//! The hook through which `tenure flow tail` sees the records of a running flow.

use std::{fmt, sync::Arc};

use tenure_document::flow::Spec;

use super::{Batch, Rejected};

/// Hides a source's secrets in a text.
pub type Redactor = Arc<dyn Fn(String) -> String + Send + Sync>;

/// Receives a flow's records. The methods are called by the pipeline and the sink, so they must not block.
pub trait TapListener: Send + Sync {
    /// Receives a batch just before it is passed to the sink. Its rows may contain the source's secrets, which
    /// `redactor` hides.
    fn batch(&self, batch: &Batch, spec: &Arc<Spec>, redactor: Option<&Redactor>);

    /// Receives the row at index `row` of the latest batch, which the table rejected. If the sink retries the
    /// transaction, it reports the row again.
    fn rejected_row(&self, row: usize, rejected: &Rejected);

    /// Whether [`TapListener::raw`] must be called. The result is read when the tap is attached to a flow.
    fn wants_raw(&self) -> bool {
        false
    }

    /// Receives the records of a line or message that was just decoded. `unlisted` counts its further records.
    fn raw(&self, _records: &[RawRecord<'_>], _unlisted: u64, _redactor: Option<&Redactor>) {}
}

/// What became of a piece of the upstream's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordOutcome {
    /// The record became a row for the sink.
    Accepted,
    /// The record was dropped as a duplicate.
    Repeated,
    /// The record was filtered out.
    Filtered,
    /// The codec or the table rejected the record.
    Rejected,
    /// The data is not a record, but the header that names the fields.
    Header,
    /// The data is not a record, but the message around the records that the codec's `each` setting selects.
    Message,
}

/// A record before its columns are extracted. It may contain the source's secrets.
#[derive(Clone, Copy, Debug)]
pub struct RawRecord<'a> {
    /// The record. It is UTF-8, unless it is not valid in the flow's character set.
    pub bytes: &'a [u8],
    /// Whether `bytes` is only the start of the record.
    pub is_truncated: bool,
    /// What became of the record.
    pub outcome: RecordOutcome,
    /// The reason why the record was rejected, if it was.
    pub error: Option<&'a str>,
}

impl<'a> RawRecord<'a> {
    /// Describes a complete record that was not rejected.
    pub fn new(bytes: &'a [u8], outcome: RecordOutcome) -> RawRecord<'a> {
        RawRecord { bytes, is_truncated: false, outcome, error: None }
    }

    /// Describes a rejected record. If the table rejected it, `bytes` is its row.
    pub fn rejected(rejected: &'a Rejected) -> RawRecord<'a> {
        let (is_truncated, error) = (!rejected.is_complete(), Some(&*rejected.error));
        RawRecord { bytes: &rejected.raw, is_truncated, outcome: RecordOutcome::Rejected, error }
    }

    /// Like [`RawRecord::rejected`], but prefers the record from which a rejected row was made.
    pub fn original_of(rejected: &'a Rejected) -> RawRecord<'a> {
        let row = RawRecord::rejected(rejected);
        let original = rejected.context.as_ref().and_then(|context| context.original.as_deref());
        original.map_or(row, |original| RawRecord { bytes: original.as_bytes(), is_truncated: false, ..row })
    }
}

/// An optional [`TapListener`]. The listener is boxed so that a tap takes one word, because every flow has a batch.
#[derive(Clone, Default)]
pub struct Tap(Option<Arc<Box<dyn TapListener>>>);

impl Tap {
    /// Creates a tap that reports to `listener`.
    pub fn new(listener: impl TapListener + 'static) -> Tap {
        Tap(Some(Arc::new(Box::new(listener))))
    }

    /// Returns the listener, if the flow has a viewer.
    pub fn listener(&self) -> Option<&dyn TapListener> {
        self.0.as_ref().map(|listener| listener.as_ref().as_ref())
    }
}

/// A tap is not part of a batch's contents, so comparing batches ignores it.
impl PartialEq for Tap {
    fn eq(&self, _: &Tap) -> bool {
        true
    }
}

impl fmt::Debug for Tap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "attached" } else { "none" })
    }
}
