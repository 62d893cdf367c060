//! The viewers of `tenure flow tail` on the node that holds a flow, each with a bounded queue of records.
//!
//! A flow without viewers has no entry here and no tap. The pipeline of a watched flow only copies records into the
//! queues, and counts those that do not fit. Formatting and redaction happen when a viewer takes the records.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tenure_codec::record::{
    Batch, Cell, Rejected, Rows,
    routing::Routing,
    tap::{RawRecord, RecordOutcome, Redactor, Tap, TapListener},
    text::{escape_invalid_utf8, readable},
};
use tenure_connector::gauge::Gauge;
use tenure_document::{flow::Spec, id::FlowId};

/// Maximum number of viewers on one node. It bounds the memory of their queues and the work of filling them.
pub const MAX_VIEWERS: usize = 32;
/// Maximum number of records in a viewer's queue. Rejected records have a second allowance of the same size, so that a
/// fast feed does not crowd them out.
const MAX_QUEUED_RECORDS: usize = 1000;
/// Maximum size of the records in a viewer's queue. The record that crosses the limit is still accepted.
const MAX_QUEUED_BYTES: usize = 512 * 1024;
/// Maximum number of bytes that are shown of one record or error.
const MAX_SHOWN_BYTES: usize = 16 * 1024;
/// Number of bytes that are copied of one value. It exceeds [`MAX_SHOWN_BYTES`] by the length of the longest character,
/// so that the copy of a long value is always recognised as too long.
const MAX_COPIED_BYTES: usize = MAX_SHOWN_BYTES + 4;

/// Returns the gauge of a flow's current pipeline, if the flow has one on this node.
type FindGauge = Box<dyn Fn(&FlowId) -> Option<Arc<Gauge>> + Send + Sync>;

/// The watched flows of one node. Clones share the same state.
#[derive(Clone, Default)]
pub struct Tails {
    flows: Arc<Mutex<HashMap<FlowId, WatchedFlow>>>,
    find_gauge: Arc<OnceLock<FindGauge>>,
}

/// The form in which a viewer receives a flow's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TailMode {
    /// The rows that are passed to the sink, and the rejected records.
    Rows,
    /// All of the upstream's records, before their columns are extracted.
    Raw,
}

/// One item that a viewer receives.
#[derive(PartialEq, Eq, Debug)]
pub enum TailItem {
    /// A record, without the source's secrets.
    Record {
        /// The record, or its columns as a JSON object.
        text: String,
        /// Whether `text` is only the start of the record.
        is_truncated: bool,
        /// What became of the record.
        outcome: RecordOutcome,
        /// The reason why the record was rejected, if it was.
        error: Option<String>,
    },
    /// The flow has started a new attempt, which opens a new connection to its source.
    Connecting,
    /// This many records did not fit into the viewer's queue.
    Skipped(u64),
}

/// A viewer's subscription. The flow's tap is removed when its last viewer is dropped.
pub struct TailViewer {
    tails: Tails,
    flow: FlowId,
    queue: Arc<Mutex<Queue>>,
}

#[derive(Clone, Default)]
struct WatchedFlow(Arc<Mutex<Viewers>>);

#[derive(Default)]
struct Viewers {
    queues: Vec<(TailMode, Arc<Mutex<Queue>>)>,
    /// Hides the secrets of the source that the latest batch came from.
    redactor: Option<Redactor>,
    /// The rows of the latest batch that were already reported as rejected.
    rejected_rows: HashSet<usize>,
}

#[derive(Default)]
struct Queue {
    entries: Vec<(Entry, Option<Redactor>)>,
    rejected: Usage,
    others: Usage,
    skipped: u64,
}

enum Entry {
    Rows(Rows, Arc<Spec>),
    Record { bytes: Vec<u8>, is_truncated: bool, outcome: RecordOutcome, error: Option<String> },
    Connecting,
}

#[derive(Default)]
struct Usage {
    records: usize,
    bytes: usize,
}

impl Tails {
    /// Sets the function that finds a running flow. Only the first call has an effect.
    pub fn find_gauges_with(&self, find: impl Fn(&FlowId) -> Option<Arc<Gauge>> + Send + Sync + 'static) {
        self.find_gauge.get_or_init(|| Box::new(find));
    }

    /// Attaches the flow's viewers, if it has any, to a pipeline that is about to start. The function that was passed to
    /// [`Tails::find_gauges_with`] must already return `gauge`, or a viewer that arrives at this moment would miss it.
    pub fn starting(&self, flow: &FlowId, gauge: &Gauge) {
        if let Some(watched) = self.flows.lock().get(flow) {
            watched.0.lock().queues.iter().for_each(|(_, queue)| queue.lock().push_connecting());
            gauge.set_tap(Tap::new(watched.clone()));
        }
    }

    /// Adds a viewer of `flow`, which need not be running yet. Returns `None` if the node has [`MAX_VIEWERS`] viewers.
    pub fn watch(&self, flow: &FlowId, mode: TailMode) -> Option<TailViewer> {
        let mut flows = self.flows.lock();
        if flows.values().map(|watched| watched.0.lock().queues.len()).sum::<usize>() >= MAX_VIEWERS {
            return None;
        }
        let (watched, queue) = (flows.entry(flow.clone()).or_default(), Arc::<Mutex<Queue>>::default());
        watched.0.lock().queues.push((mode, Arc::clone(&queue)));
        self.set_tap(flow, Tap::new(watched.clone()));
        Some(TailViewer { tails: self.clone(), flow: flow.clone(), queue })
    }

    fn set_tap(&self, flow: &FlowId, tap: Tap) {
        if let Some(gauge) = self.find_gauge.get().and_then(|find| find(flow)) {
            gauge.set_tap(tap);
        }
    }
}

impl fmt::Debug for Tails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.flows.lock().keys()).finish()
    }
}

impl TailViewer {
    /// Empties the viewer's queue and returns its contents.
    pub fn take(&self) -> Vec<TailItem> {
        let queue = std::mem::take(&mut *self.queue.lock());
        let mut items = Vec::new();
        for (entry, redactor) in queue.entries {
            let shown = |text: String| {
                let text = if let Some(redact) = &redactor { redact(text) } else { text };
                prefix(&text, MAX_SHOWN_BYTES).to_owned()
            };
            let record =
                |text: String, is_truncated: bool, outcome: RecordOutcome, error: Option<String>| TailItem::Record {
                    is_truncated: is_truncated || text.len() > MAX_SHOWN_BYTES,
                    text: shown(text),
                    outcome,
                    error: error.map(shown),
                };
            match entry {
                Entry::Rows(rows, spec) => {
                    let columns: Vec<Box<str>> = spec.sink.columns().map(|column| column.name.into()).collect();
                    let routing = Routing::of(&spec.sink);
                    let texts = rows.iter().map(|row| match &routing {
                        Some(routing) => routing.readable(row),
                        None => readable(&columns, row.iter()),
                    });
                    items.extend(texts.map(|text| record(text, false, RecordOutcome::Accepted, None)));
                }
                Entry::Record { bytes, is_truncated, outcome, error } => {
                    items.push(record(escape_invalid_utf8(&bytes), is_truncated, outcome, error));
                }
                Entry::Connecting => items.push(TailItem::Connecting),
            }
        }
        items.extend((queue.skipped > 0).then_some(TailItem::Skipped(queue.skipped)));
        items
    }
}

impl Drop for TailViewer {
    fn drop(&mut self) {
        let mut flows = self.tails.flows.lock();
        let Some(watched) = flows.get(&self.flow).cloned() else { return };
        let is_last = {
            let queues = &mut watched.0.lock().queues;
            queues.retain(|(_, queue)| !Arc::ptr_eq(queue, &self.queue));
            queues.is_empty()
        };
        if is_last {
            flows.remove(&self.flow);
        }
        // The tap is attached again because the remaining viewers may not want raw records.
        self.tails.set_tap(&self.flow, if is_last { Tap::default() } else { Tap::new(watched) });
    }
}

impl TapListener for WatchedFlow {
    fn batch(&self, batch: &Batch, spec: &Arc<Spec>, redactor: Option<&Redactor>) {
        let mut viewers = self.0.lock();
        viewers.redactor = redactor.cloned();
        viewers.rejected_rows.clear();
        for queue in viewers.queues_of(TailMode::Rows) {
            let mut queue = queue.lock();
            queue.push_rows(&batch.rows, spec, redactor);
            batch.rejected.iter().for_each(|rejected| queue.push_record(RawRecord::rejected(rejected), redactor));
        }
    }

    fn rejected_row(&self, row: usize, rejected: &Rejected) {
        let mut viewers = self.0.lock();
        if viewers.rejected_rows.insert(row) {
            for (mode, queue) in &viewers.queues {
                let record = match mode {
                    TailMode::Rows => RawRecord::rejected(rejected),
                    TailMode::Raw => RawRecord::original_of(rejected),
                };
                queue.lock().push_record(record, viewers.redactor.as_ref());
            }
        }
    }

    fn wants_raw(&self) -> bool {
        self.0.lock().queues.iter().any(|(mode, _)| *mode == TailMode::Raw)
    }

    fn raw(&self, records: &[RawRecord<'_>], unlisted: u64, redactor: Option<&Redactor>) {
        let viewers = self.0.lock();
        for queue in viewers.queues_of(TailMode::Raw) {
            let mut queue = queue.lock();
            records.iter().for_each(|record| queue.push_record(*record, redactor));
            queue.skipped += unlisted;
        }
    }
}

impl Viewers {
    fn queues_of(&self, wanted: TailMode) -> impl Iterator<Item = &Arc<Mutex<Queue>>> {
        self.queues.iter().filter(move |(mode, _)| *mode == wanted).map(|(_, queue)| queue)
    }
}

impl Queue {
    fn push_rows(&mut self, rows: &Rows, spec: &Arc<Spec>, redactor: Option<&Redactor>) {
        let mut copy = Rows::default();
        for row in rows.iter() {
            if self.others.is_full() {
                break;
            }
            let before = copy.weight();
            copy.add(row.iter().len());
            row.iter().enumerate().for_each(|(column, cell)| copy.set(column, shortened(cell)));
            self.others.add(copy.weight() - before);
        }
        self.skipped += (rows.len() - copy.len()) as u64;
        if !copy.is_empty() {
            self.entries.push((Entry::Rows(copy, Arc::clone(spec)), redactor.cloned()));
        }
    }

    fn push_record(&mut self, record: RawRecord<'_>, redactor: Option<&Redactor>) {
        let RawRecord { bytes, is_truncated, outcome, error } = record;
        let usage = if outcome == RecordOutcome::Rejected { &mut self.rejected } else { &mut self.others };
        if usage.is_full() {
            self.skipped += u64::from(!matches!(outcome, RecordOutcome::Header | RecordOutcome::Message));
            return;
        }
        let bytes = bytes[..bytes.len().min(MAX_COPIED_BYTES)].to_vec();
        let error = error.map(|error| prefix(error, MAX_COPIED_BYTES).to_owned());
        usage.add(bytes.len() + error.as_ref().map_or(0, String::len));
        self.entries.push((Entry::Record { bytes, is_truncated, outcome, error }, redactor.cloned()));
    }

    /// Consecutive attempts share one entry, so that a flow that keeps failing cannot grow the queue without limit.
    fn push_connecting(&mut self) {
        if !matches!(self.entries.last(), Some((Entry::Connecting, _))) {
            self.entries.push((Entry::Connecting, None));
        }
    }
}

impl Usage {
    fn is_full(&self) -> bool {
        self.records >= MAX_QUEUED_RECORDS || self.bytes >= MAX_QUEUED_BYTES
    }

    fn add(&mut self, bytes: usize) {
        self.records += 1;
        self.bytes += bytes;
    }
}

fn shortened(cell: Cell<'_>) -> Cell<'_> {
    match cell {
        Cell::Null | Cell::Bool(_) => cell,
        Cell::Number(text) => Cell::Number(prefix(text, MAX_COPIED_BYTES)),
        Cell::Text(text) => Cell::Text(prefix(text, MAX_COPIED_BYTES)),
        Cell::Json(text) => Cell::Json(prefix(text, MAX_COPIED_BYTES)),
    }
}

/// Returns the longest start of `text` that has at most `bytes` bytes.
fn prefix(text: &str, bytes: usize) -> &str {
    let end = (0..=bytes.min(text.len())).rfind(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or_default()]
}

#[cfg(test)]
mod tests;
