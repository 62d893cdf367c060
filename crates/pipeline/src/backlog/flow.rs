//! The backlog of one flow on one node, which consists of stretches.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tenure_codec::record::Position;
use tenure_connector::stop::StopSignal;
use tenure_document::{id::FlowId, moment::Moment, token::Token};
use tenure_flow_rules::{
    backlog::{BacklogStatus, DELAY_THRESHOLD, FirstClaim, Growth, LIMITED_FLOW_WEIGHT},
    gap::{LateRecords, LeftBacklog},
};

use super::{
    inherited::Awaited,
    merge::Merging,
    stored::{Bookmark, ScopedPosition, StretchKey},
    stretch::{BLOCK_BYTES, Stretch},
};

/// A writer is behind if more than this many bytes wait to be decoded.
const MAX_WRITER_LAG_BYTES: u64 = 4 * BLOCK_BYTES as u64;
/// How long a node reports a flow's drops.
const DROP_REPORT_PERIOD: Duration = Duration::from_secs(3600);

pub(super) type SharedBacklog = Arc<Mutex<FlowBacklog>>;

pub(super) struct FlowBacklog {
    pub(super) id: FlowId,
    /// Oldest first.
    pub(super) stretches: Vec<Stretch>,
    /// Present while this node holds the flow.
    pub(super) holding: Option<Holding>,
    /// The token of the latest holding that has ended, and the result of [`FlowBacklog::left`] at its end.
    pub(super) released: Option<Box<(Token, Option<LeftBacklog>)>>,
    pub(super) writer: Option<WriterState>,
    pub(super) last_commit: Option<Moment>,
    /// Whether a writer has ended during a write since the last commit.
    pub(super) has_failed_write: bool,
    /// Whether the flow is read directly, and nothing has been added to the backlog since it was unused.
    pub(super) is_bypassed: bool,
    pub(super) dropped: u64,
    pub(super) last_drop: Option<Moment>,
    pub(super) growth: Growth,
    /// The parcels that this process has accepted.
    pub(super) parcels: Vec<u64>,
}

/// What this node knows about its time as the flow's holder. It decides how the stretches of earlier holders are stored.
pub(super) struct Holding {
    /// The token of the first pipeline that used the backlog.
    pub(super) token: Token,
    /// When the first successful connection was started, in microseconds since 1970.
    pub(super) reading_since: Option<i64>,
    /// The previous holder may have stored the records that arrived here before this time.
    pub(super) doubtful_until: Option<i64>,
    pub(super) first_claim: Option<(FirstClaim, ScopedPosition)>,
    /// The lowest position among the first records that this holder has read and submitted.
    pub(super) first_position: Option<Position>,
    /// The end of the latest stretch of an earlier holder that was stored.
    pub(super) inherited: Option<Box<(Token, Bookmark)>>,
    /// The token of the latest claim, and the sequence number of the sink's last batch before any bypass.
    pub(super) last_batch: Option<(Token, u64)>,
    pub(super) awaited: Option<Box<Awaited>>,
    /// The released records of earlier holders that the gap ledger has not received yet.
    pub(super) late: Vec<LateRecords>,
    /// Present if the flow has `continuity`.
    pub(super) merging: Option<Box<Merging>>,
}

pub(super) struct WriterState {
    pub(super) token: Token,
    /// When the write in flight started.
    pub(super) writing_since: Option<Moment>,
    /// How long the records that follow the latest commit may have waited for that commit.
    pub(super) queued_for: Duration,
    /// The size of the entries that the writer has fetched and not released.
    pub(super) fetched: u64,
    /// Whether the entries wait for `supervision.max_rate`.
    pub(super) is_limited: bool,
    /// Wakes the writer's task when a stretch has been added.
    pub(super) signal: StopSignal,
}

impl FlowBacklog {
    pub(super) fn new(id: FlowId) -> SharedBacklog {
        Arc::new(Mutex::new(FlowBacklog {
            id,
            stretches: Vec::with_capacity(1),
            holding: None,
            released: None,
            writer: None,
            last_commit: None,
            has_failed_write: false,
            is_bypassed: false,
            dropped: 0,
            last_drop: None,
            growth: Growth::default(),
            parcels: Vec::new(),
        }))
    }

    pub(super) fn stretch(&mut self, key: StretchKey) -> Option<&mut Stretch> {
        self.stretches.iter_mut().find(|stretch| stretch.key == key)
    }

    pub(super) fn insert(&mut self, stretch: Stretch) {
        self.is_bypassed = false;
        self.stretches.insert(self.stretches.partition_point(|known| known.key < stretch.key), stretch);
        self.update_inherited_stretches();
        self.wake_writer();
    }

    /// Copies the facts about earlier holders' stretches from [`Holding`] into those stretches, because the flow may move
    /// again before they are stored.
    pub(super) fn update_inherited_stretches(&mut self) {
        let Some(Holding { token, reading_since, inherited, .. }) = &self.holding else { return };
        for stretch in self.stretches.iter_mut().filter(|it| !it.key.reader.same_owner(*token) && !it.is_empty()) {
            let overlap = stretch.state.overlap.with_successor_start(stretch.key.reader, *token, *reading_since);
            if overlap != stretch.state.overlap {
                stretch.change().overlap = overlap;
            }
            // A parcel's sender does not know the position at which the previous parcel ends.
            if let Some((reader, end)) = inherited.as_deref()
                && (*reader, end.offset) == (stretch.key.reader, stretch.state.head.offset)
                && *end != stretch.state.head
            {
                stretch.change().head = end.clone();
            }
        }
    }

    pub(super) fn wake_writer(&self) {
        self.writer.iter().for_each(|writer| writer.signal.wake());
    }

    pub(super) fn remove_finished(&mut self) {
        self.stretches.retain(|stretch| stretch.is_open || !stretch.is_empty() || stretch.spooled.is_some());
    }

    pub(super) fn bytes(&self) -> u64 {
        self.stretches.iter().fold(0, |sum, stretch| sum.saturating_add(stretch.size().bytes))
    }

    /// Returns the size of the entries that count towards the flow's share of the room.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.stretches.iter().fold(0, |sum, stretch| sum.saturating_add(stretch.appended_bytes()))
    }

    /// Returns [`FlowBacklog::appended_bytes`] as it counts when the flow's own reader adds to the backlog.
    pub(super) fn weighted_bytes(&self) -> u64 {
        self.appended_bytes().saturating_mul(if self.is_limited() { LIMITED_FLOW_WEIGHT.into() } else { 1 })
    }

    pub(super) fn is_limited(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_limited)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.stretches.iter().all(Stretch::is_empty)
    }

    /// True if the writer is absent, behind, or waiting for a slow write or for its limit.
    pub(super) fn is_delayed(&self, now: Moment) -> bool {
        self.writer.as_ref().is_none_or(|writer| {
            writer.writing_since.is_some_and(|since| now.since(since) >= DELAY_THRESHOLD)
                || writer.is_limited
                || self.bytes().saturating_sub(writer.fetched) > MAX_WRITER_LAG_BYTES
        })
    }

    /// True if the entries belong in the spool. A record waits for up to two writes, and neither needs to be slow.
    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        let waited = |writer: &WriterState| Some(now.since(writer.writing_since?) + writer.queued_for);
        self.is_delayed(now) || self.writer.as_ref().and_then(waited).is_some_and(|time| time >= DELAY_THRESHOLD)
    }

    pub(super) fn has_recent_drop(&self, now: Moment) -> bool {
        self.last_drop.is_some_and(|at| now.since(at) < DROP_REPORT_PERIOD)
    }

    /// True if the node has no reason to remember the flow.
    pub(super) fn is_unused(&self, now: Moment) -> bool {
        self.holding.is_none() && self.stretches.is_empty() && self.parcels.is_empty() && !self.has_recent_drop(now)
    }

    /// Returns the status without the time until the backlog is full.
    pub(super) fn status(&self, now: Moment, unix_micros: i64) -> BacklogStatus {
        let waiting = || self.stretches.iter().filter(|stretch| stretch.size().records > 0);
        let oldest = waiting().map(|stretch| stretch.state.head.arrived).min().unwrap_or(unix_micros);
        BacklogStatus {
            records: waiting().fold(0, |sum, stretch| sum.saturating_add(stretch.size().records)),
            bytes: self.bytes(),
            age: Duration::from_micros(unix_micros.saturating_sub(oldest).max(0) as u64),
            full_in: None,
            dropped: self.dropped,
            since_drop: self.last_drop.map(|at| now.since(at)),
            left: self.left(),
        }
    }
}
