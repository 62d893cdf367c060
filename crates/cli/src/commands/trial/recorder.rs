//! Collects what happens while a flow is tried, and decides when to stop. Text is masked before it is kept.

use std::{
    sync::{Arc, OnceLock, atomic::Ordering},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tenure_codec::record::{Cell, Position, Row};
use tenure_connector::{
    gauge::Gauge,
    source::{Chunk, End},
    stop::{Stop, StopSignal},
};
use tenure_document::flow::Spec;
use tenure_net::transcript::Transmission;

use super::routes::{TableRows, TrialRoutes};
use crate::commands::masking::{Masks, shortened};

/// Maximum number of characters that are kept of one message or value.
const MAX_TEXT_CHARS: usize = 4096;
/// Maximum number of bytes of a message that are masked. This is enough for [`MAX_TEXT_CHARS`] characters.
const MAX_MASKED_BYTES: usize = 4 * MAX_TEXT_CHARS + 1;
/// Maximum number of entries in the conversation.
const MAX_ENTRIES: usize = 200;
/// Number of data messages that the conversation includes. The others appear only as rows.
const MAX_DATA_ENTRIES: usize = 3;

pub(super) struct Recorder {
    pub(super) spec: Arc<Spec>,
    /// The labels of the sink's columns.
    pub(super) columns: Vec<Box<str>>,
    pub(super) routes: Option<TrialRoutes>,
    pub(super) gauge: Arc<Gauge>,
    pub(super) stop: StopSignal,
    pub(super) masks: Masks,
    pub(super) timeout: Duration,
    /// The position of the first batch that had one.
    pub(super) first_position: OnceLock<Position>,
    /// The number of records to read, which is also the maximum length of each list of records.
    wanted: usize,
    started: Instant,
    recording: Mutex<Recording>,
}

#[derive(Default)]
pub(super) struct Recording {
    pub(super) lists: Lists,
    /// The reason why the command stopped the flow, if it did.
    pub(super) end: Option<TrialEnd>,
    /// Whether the source has completed its handshake and `hello` steps at least once.
    pub(super) was_open: bool,
    /// How often the source has been opened.
    pub(super) requests: u64,
    /// For each column, whether any row had a value in it.
    pub(super) has_value: Vec<bool>,
    /// The start of the latest data message.
    pub(super) last_message: Option<String>,
    /// The number of messages that matched a rule in `answers`, and their size in bytes.
    pub(super) answered: u64,
    pub(super) answered_bytes: u64,
    /// The start of the message that is being delivered to the codec, and whether its end has been delivered.
    message: Vec<u8>,
    is_message_complete: bool,
    data_entries: usize,
    /// The numbers of filtered and repeated records that have been attributed to a message.
    attributed: (u64, u64),
}

/// The conversation, and the first records of each outcome.
#[derive(Default, Serialize)]
pub(super) struct Lists {
    pub(super) conversation: Vec<Entry>,
    /// The number of messages that are missing from `conversation`.
    pub(super) omitted_messages: u64,
    /// The values of each row, in the order of the columns. Empty if the sink has routes.
    pub(super) rows: Vec<Vec<Box<RawValue>>>,
    /// The rows of each table, if the sink has routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tables: Vec<TableRows>,
    pub(super) rejected: Vec<Rejection>,
    pub(super) filtered: Vec<Dropped>,
    pub(super) repeated: Vec<Dropped>,
}

/// One request, response or message of the conversation.
#[derive(Serialize)]
pub(super) struct Entry {
    /// Milliseconds since the start.
    pub(super) at_ms: u128,
    pub(super) kind: EntryKind,
    pub(super) text: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum EntryKind {
    Request,
    Response,
    Sent,
    Received,
}

#[derive(Serialize)]
pub(super) struct Rejection {
    pub(super) record: String,
    pub(super) error: String,
}

/// A message, and how many of its records the codec dropped.
#[derive(Serialize)]
pub(super) struct Dropped {
    pub(super) message: String,
    pub(super) records: u64,
}

impl Recorder {
    pub(super) fn new(spec: Arc<Spec>, masks: Masks, wanted: usize, timeout: Duration) -> Recorder {
        let mut columns: Vec<Box<str>> = spec.sink.columns().map(|column| column.label().into()).collect();
        if columns.is_empty() {
            columns.push("record".into());
        }
        let (routes, lists) = (TrialRoutes::of(&spec), Lists { tables: TableRows::of(&spec), ..Lists::default() });
        let recording = Mutex::new(Recording { lists, has_value: vec![false; columns.len()], ..Recording::default() });
        let (gauge, stop, first_position) = (Arc::default(), StopSignal::new(), OnceLock::new());
        Recorder {
            spec,
            columns,
            routes,
            gauge,
            stop,
            masks,
            timeout,
            first_position,
            wanted,
            started: Instant::now(),
            recording,
        }
    }

    pub(super) fn recording(&self) -> MutexGuard<'_, Recording> {
        self.recording.lock()
    }

    /// Stops the flow. The first reason is the one that is reported.
    pub(super) fn end(&self, end: TrialEnd) {
        self.recording().end.get_or_insert(end);
        self.stop.raise(Stop::Flush);
    }

    pub(super) fn has_enough(&self) -> bool {
        self.gauge.committed.load(Ordering::Relaxed) + self.gauge.rejected.load(Ordering::Relaxed) >= self.wanted as u64
    }

    /// Whether the source polls a URL, and its next request would be sent after the timeout.
    pub(super) fn next_poll_is_too_late(&self) -> bool {
        // A paged API may begin with empty pages, and the next page is requested without a delay.
        let is_paged = self.spec.source.capabilities().has_pages;
        if is_paged && self.gauge.committed.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let every = self.spec.source.capabilities().poll_interval;
        every.is_some_and(|every| every >= self.timeout.saturating_sub(self.started.elapsed()))
    }

    pub(super) fn transmission(&self, transmission: Transmission<'_>) {
        let (kind, text) = match transmission {
            Transmission::Request(head) => (EntryKind::Request, self.masks.request(head)),
            Transmission::Response(head) => (EntryKind::Response, self.masks.response(head)),
            Transmission::Sent(text) => (EntryKind::Sent, self.masks.sent(text)),
            Transmission::Credential { name, value } => return self.masks.learn(name, value),
            Transmission::Ping => (EntryKind::Sent, "(WebSocket ping)".to_owned()),
            Transmission::Received(bytes) if bytes.trim_ascii().is_empty() => return,
            Transmission::Received(bytes) => (EntryKind::Received, self.excerpt(bytes.trim_ascii_end())),
        };
        self.add_entry(&mut self.recording().lists, kind, shortened(&text, MAX_TEXT_CHARS));
    }

    /// Notes a part of a message that is about to be passed to the codec.
    pub(super) fn piece(&self, Chunk { bytes, end }: Chunk<'_>) {
        if !matches!(end, End::Position | End::PollStart) {
            let recording = &mut *self.recording();
            let room = MAX_MASKED_BYTES.saturating_sub(recording.message.len());
            recording.message.extend(&bytes[..bytes.len().min(room)]);
            recording.is_message_complete = end != End::Open || bytes.ends_with(b"\n");
        }
    }

    /// Notes what the codec did with the latest message. Call this once the pipeline has decoded every piece so far.
    pub(super) fn note_outcome(&self) {
        let recording = &mut *self.recording();
        let counts = (self.gauge.filtered.load(Ordering::Relaxed), self.gauge.repeated.load(Ordering::Relaxed));
        let (filtered, repeated) = (counts.0 - recording.attributed.0, counts.1 - recording.attributed.1);
        if !std::mem::take(&mut recording.is_message_complete) && filtered + repeated == 0 {
            return;
        }
        recording.attributed = counts;
        let message = self.excerpt(std::mem::take(&mut recording.message).trim_ascii_end());
        if message.is_empty() {
            return;
        }
        let lists = &mut recording.lists;
        for (list, records) in [(&mut lists.filtered, filtered), (&mut lists.repeated, repeated)] {
            if records > 0 && list.len() < self.wanted {
                list.push(Dropped { message: message.clone(), records });
            }
        }
        if recording.data_entries == MAX_DATA_ENTRIES {
            lists.omitted_messages += 1;
        } else if recording.data_entries > 0 || !lists.conversation.iter().any(|entry| entry.text == message) {
            // The messages that arrived during the `hello` steps come first, and are in the conversation already.
            recording.data_entries += 1;
            self.add_entry(lists, EntryKind::Received, message.clone());
        }
        recording.last_message = Some(message);
    }

    /// Returns the recording, including a last message whose end has not arrived.
    pub(super) fn finish(&self) -> Recording {
        self.recording().is_message_complete = true;
        self.note_outcome();
        std::mem::take(&mut *self.recording())
    }

    pub(super) fn row(&self, row: Row<'_>) {
        let recording = &mut *self.recording();
        recording.has_value.iter_mut().zip(row.iter()).for_each(|(has_value, cell)| *has_value |= cell != Cell::Null);
        let keep = |rows: &mut Vec<Vec<_>>, row: Row<'_>| {
            if rows.len() < self.wanted {
                rows.push(row.iter().map(|cell| self.value(cell)).collect());
            }
        };
        let Some(routes) = &self.routes else { return keep(&mut recording.lists.rows, row) };
        for (table, list) in routes.routing.tables.iter().zip(&mut recording.lists.tables) {
            if table.cells().includes(row) {
                list.count += 1;
                keep(&mut list.rows, table.cells().of(row));
            }
        }
    }

    pub(super) fn rejected(&self, record: &[u8], error: &str) {
        let rejected = &mut self.recording().lists.rejected;
        if rejected.len() < self.wanted {
            rejected.push(Rejection { record: self.excerpt(record), error: self.excerpt(error.as_bytes()) });
        }
    }

    fn add_entry(&self, lists: &mut Lists, kind: EntryKind, text: String) {
        if lists.conversation.len() < MAX_ENTRIES {
            lists.conversation.push(Entry { at_ms: self.started.elapsed().as_millis(), kind, text });
        } else {
            lists.omitted_messages += 1;
        }
    }

    /// Converts a cell to JSON that keeps every digit of a number. A masked or shortened value becomes a string.
    fn value(&self, cell: Cell<'_>) -> Box<RawValue> {
        let value = match cell {
            Cell::Null => to_raw_value(&()),
            Cell::Bool(value) => to_raw_value(&value),
            Cell::Text(text) => to_raw_value(&self.excerpt(text.as_bytes())),
            Cell::Number(json) | Cell::Json(json) => match self.excerpt(json.as_bytes()) {
                // Valid JSON has line breaks only between tokens, and `--output ndjson` allows none.
                shown if shown == json => {
                    RawValue::from_string(json.replace(['\r', '\n'], " ")).or_else(|_| to_raw_value(json))
                }
                shown => to_raw_value(&shown),
            },
        };
        value.unwrap_or_default()
    }

    /// Returns the start of some text from the upstream, without secrets.
    fn excerpt(&self, bytes: &[u8]) -> String {
        let text = self.masks.text(&String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_MASKED_BYTES)]));
        shortened(&text, MAX_TEXT_CHARS)
    }
}

/// The reason why reading ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TrialEnd {
    /// The requested number of records has arrived.
    Records,
    /// Enough of the body has arrived for a flow with the `bytes` codec.
    Bytes,
    Timeout,
    Interrupted,
    /// The response to a poll is complete, and the next request is due after the timeout.
    Polled,
    /// A finite feed, a download or the file given with `--body` has ended.
    Completed,
    /// The source could not be opened, failed or was closed.
    Source,
}
