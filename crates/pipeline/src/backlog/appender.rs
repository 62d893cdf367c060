//! The reader's end of a backlog.

use std::ops::Range;

use tenure_codec::{
    decoder::{ConnectionContext, Frame},
    record::Position,
};
use tenure_document::{
    flow::{OnLeaseLoss, Spec, spec::Codec},
    moment::Moment,
};
use tenure_flow_rules::{
    backlog::{BacklogAdmission, BacklogPressure, ReaderOverlap, UnconfirmedWrite, WhenFull, has_room},
    grant::{Grant, Validity},
};
use tracing::warn;

use super::{
    drain::{database_of, scope_of},
    flow::FlowBacklog,
    node::HeldBacklog,
    reader_document::ReaderDocument,
    stored::{BatchCounts, Bookmark, Offset, ScopedPosition, StretchKey, StretchState, Submitted},
    stretch::Stretch,
};
use crate::entries::FeedEntry;

/// How long before a node notices the loss of a flow another holder may have started to read, in microseconds.
const TAKEOVER_MARGIN_MICROS: i64 = 10_000_000;

/// Adds the entries of one reader to a stretch of their own.
pub(crate) struct Appender {
    backlog: HeldBacklog,
    key: StretchKey,
    validity: Validity,
    withheld: Option<Box<Withheld>>,
    has_header: bool,
    writes_files: bool,
    when_full: WhenFull,
}

/// Entries that arrived while the backlog was full, and that the current connection's later frames depend on.
#[derive(Default)]
struct Withheld {
    /// The start of the connection, and the first header that was withheld.
    start: Appending,
    has_seen_header: bool,
    /// The latest of the further headers.
    latest_header: Appending,
}

/// Entries that arrived together.
#[derive(Default)]
pub(crate) struct Appending {
    entries: Vec<u8>,
    pub(crate) records: u64,
    arrived: i64,
}

impl Appending {
    /// Adds an entry. All entries get the time of arrival of the first one.
    pub(crate) fn push(&mut self, entry: &FeedEntry<'_>, arrived: i64) {
        if self.entries.is_empty() {
            self.arrived = arrived;
            FeedEntry::Arrival(self.arrived).encode(&mut self.entries);
        }
        entry.encode(&mut self.entries);
        self.records += u64::from(matches!(entry, FeedEntry::Frame(_)));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.entries
    }

    /// Returns when the first entry arrived, in microseconds since 1970.
    pub(crate) fn arrived(&self) -> i64 {
        self.arrived
    }

    pub(crate) fn frames(&self) -> impl Iterator<Item = Frame<'_>> {
        FeedEntry::all(&self.entries)
            .filter_map(|(entry, _)| if let FeedEntry::Frame(frame) = entry { Some(frame) } else { None })
    }

    /// Makes room for the entries of a chunk of this size.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.entries.reserve(bytes + bytes / 16 + 24);
    }

    /// Frees the room for further entries.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Adds later entries, which keep their time of arrival.
    pub(crate) fn extend(&mut self, later: &Appending) {
        self.entries.extend_from_slice(&later.entries);
        self.records += later.records;
    }

    /// Saves a connection's start and header rows from the entries `dropped`, together with those that `self` has saved
    /// from earlier entries. Returns the number of frames that are lost.
    pub(crate) fn keep_start_of(&mut self, dropped: &Appending, has_header: bool) -> u64 {
        let mut withheld = None;
        let lost = withhold(&mut withheld, self, has_header) + withhold(&mut withheld, dropped, has_header);
        if let Some(withheld) = withheld {
            let Withheld { start, latest_header, .. } = *withheld;
            *self = start;
            self.extend(&latest_header);
        }
        lost
    }
}

impl Appender {
    pub(crate) fn new(backlog: HeldBacklog, grant: &Grant, spec: &Spec) -> Appender {
        let is_strict = grant.on_lease_loss == OnLeaseLoss::Stop;
        let when_full = WhenFull::of(spec);
        let overlap = match when_full {
            WhenFull::Disconnect => ReaderOverlap::Requested,
            _ if is_strict => ReaderOverlap::Excluded,
            _ => ReaderOverlap::Unlikely,
        };
        let key = StretchKey { reader: grant.token, start: 0 };
        let state = StretchState {
            document: ReaderDocument::Complete(spec.clone()),
            ..StretchState::new(Offset::default(), overlap, grant.origin)
        };
        backlog.flow.lock().insert(Stretch::new(key, state, &backlog.node.0.memory).opened());
        Appender {
            backlog,
            key,
            validity: grant.validity.clone(),
            withheld: None,
            has_header: Appender::has_header(spec),
            writes_files: spec.sink.settings().writes_files(),
            when_full,
        }
    }

    pub(crate) fn key(&self) -> StretchKey {
        self.key
    }

    /// Starts the stretch with the entries that a warm reader has kept since a wall-clock time. They are in memory
    /// already, and most are repeats, so they take no room from new records.
    pub(crate) fn insert(&self, kept: Vec<Appending>, since: i64) {
        let mut flow = self.backlog.flow.lock();
        if let Some(stretch) = flow.stretch(self.key) {
            stretch.state.head.arrived = since;
            kept.into_iter().for_each(|kept| stretch.adopt(kept.entries, kept.records));
        }
    }

    /// True if the first line of each connection is a header.
    pub(crate) fn has_header(spec: &Spec) -> bool {
        matches!(&spec.codec, Codec::Csv(csv) if csv.header)
    }

    /// Notes that a connection, which was started at this wall-clock time, has opened.
    pub(crate) fn connected(&self, started: i64) {
        let mut flow = self.backlog.flow.lock();
        if let Some(holding) = &mut flow.holding {
            holding.reading_since.get_or_insert(started);
        }
        flow.stretch(self.key).into_iter().for_each(|stretch| stretch.is_connected = true);
        flow.update_inherited_stretches();
    }

    /// Notes that the reader has no connection.
    pub(crate) fn disconnected(&self) {
        self.backlog.flow.lock().stretch(self.key).into_iter().for_each(|stretch| stretch.is_connected = false);
    }

    /// Returns the offsets of the entries that are not committed yet, in bytes.
    pub(crate) fn uncommitted(&self) -> Option<Range<u64>> {
        self.backlog.flow.lock().stretch(self.key).map(|it| it.state.head.offset.bytes..it.state.end.bytes)
    }

    pub(crate) fn is_delayed(&self, now: Moment) -> bool {
        self.backlog.flow.lock().is_delayed(now)
    }

    /// True if the flow has a newer reader on this node.
    pub(crate) fn is_replaced(&self) -> bool {
        self.backlog.flow.lock().stretches.iter().any(|stretch| stretch.is_open && stretch.key > self.key)
    }

    pub(crate) fn must_pause(&self, now: Moment) -> bool {
        self.admission(&self.backlog.flow.lock(), now) == BacklogAdmission::Pause
    }

    fn admission(&self, flow: &FlowBacklog, now: Moment) -> BacklogAdmission {
        let (node, writer) = (&self.backlog.node, flow.writer.as_ref().filter(|_| !flow.has_failed_write));
        let pressure = BacklogPressure {
            has_room: has_room(flow.weighted_bytes(), node.free_bytes()),
            is_memory_full: node.memory_used() >= node.0.memory_limit,
            is_delayed: flow.is_delayed(now),
            writes_files: self.writes_files,
            is_limited: flow.is_limited(),
            when_full: self.when_full,
            since_commit: flow.last_commit.map(|at| now.since(at)),
            writing_for: writer.map(|writer| now.since(writer.writing_since.unwrap_or(now))),
        };
        pressure.admission()
    }

    /// Adds the entries, unless the result is [`BacklogAdmission::Drop`].
    pub(crate) fn append(&mut self, new: Appending, now: Moment) -> BacklogAdmission {
        self.add(new, now, true)
    }

    /// Adds entries that must not be dropped, because the writer may have them already.
    pub(crate) fn keep(&mut self, new: Appending, now: Moment) {
        self.add(new, now, false);
    }

    /// Notes the context and the position at the end of the stretch, and returns that end. If there is a `batch`, the end
    /// is that of its blocks, which are added next. They were submitted with this number and these counts.
    pub(crate) fn mark(
        &self,
        (grant, spec): (&Grant, &Spec),
        (context, position, arrived): (ConnectionContext, Option<&Position>, i64),
        batch: Option<(u64, BatchCounts, &[Appending])>,
    ) -> Option<Bookmark> {
        let mut flow = self.backlog.flow.lock();
        flow.is_bypassed = false;
        let state = flow.stretch(self.key)?.change();
        let position =
            ScopedPosition { scope: scope_of(grant.origin, spec), text: position.cloned().unwrap_or_default().0 };
        let offset = batch.iter().flat_map(|it| it.2).fold(state.end, |end, it| end.plus(it.entries.len(), it.records));
        let end = Bookmark { offset, arrived, context, position: Some(position) };
        if let Some((seq, counts, _)) = batch {
            let write = UnconfirmedWrite { token: grant.token, seq, database: database_of(spec).unwrap_or_default() };
            state.submitted = Some(Submitted { write, through: end.clone(), counts });
        } else {
            state.head = end.clone();
        }
        Some(end)
    }

    /// Returns the end of the stretch.
    pub(crate) fn end(&self) -> Option<Offset> {
        Some(self.backlog.flow.lock().stretch(self.key)?.state.end)
    }

    /// True if entries that were dropped must be made up for before the next ones.
    pub(crate) fn has_withheld(&self) -> bool {
        self.withheld.is_some()
    }

    fn add(&mut self, new: Appending, now: Moment, may_drop: bool) -> BacklogAdmission {
        if new.entries.is_empty() {
            return BacklogAdmission::Keep;
        }
        let mut flow = self.backlog.flow.lock();
        let admission = if may_drop { self.admission(&flow, now) } else { BacklogAdmission::Keep };
        let Some(stretch) = flow.stretch(self.key) else { return admission };
        match (stretch.state.overlap, now < self.validity.get()) {
            (ReaderOverlap::Unlikely, false) => stretch.change().overlap = possible_overlap(new.arrived),
            (ReaderOverlap::PossibleFrom(_), true) => stretch.change().overlap = ReaderOverlap::Unlikely,
            _ => (),
        }
        if admission != BacklogAdmission::Drop {
            if stretch.is_empty() {
                stretch.state.head.arrived = new.arrived;
            }
            if let Some(withheld) = self.withheld.take() {
                let Withheld { start, latest_header, .. } = *withheld;
                for kept in [start, latest_header].into_iter().filter(|kept| !kept.is_empty()) {
                    stretch.push(kept.entries, kept.records);
                }
            }
            stretch.push(new.entries, new.records);
        } else if let dropped @ 1.. = withhold(&mut self.withheld, &new, self.has_header) {
            stretch.change().dropped += dropped;
            if !flow.has_recent_drop(now) {
                warn!(flow = %flow.id, "the backlog is full; dropping new records until the sink accepts writes again");
            }
            self.backlog.node.count_drops(&mut flow, dropped);
        }
        admission
    }

    /// Ends the stretch. `is_only_reader` is false if another node may have taken over the flow.
    pub(crate) fn close(&self, is_only_reader: bool) {
        let node = &self.backlog.node.0;
        let (now, unix_micros) = (node.world.now(), node.world.unix_micros());
        let was_paused = node.pauses.lock().observe(now, unix_micros);
        // A stopping reader continues for a while, so the node may have been frozen since it decided to close the reader.
        let is_only_reader = is_only_reader && now < self.validity.get() && !was_paused;
        if let Some(stretch) = self.backlog.flow.lock().stretch(self.key) {
            (stretch.is_open, stretch.is_connected) = (false, false);
            stretch.change().overlap = match stretch.state.overlap {
                ReaderOverlap::Requested => ReaderOverlap::Requested,
                _ if is_only_reader => ReaderOverlap::Excluded,
                ReaderOverlap::Unlikely => possible_overlap(unix_micros),
                ReaderOverlap::Excluded if was_paused => possible_overlap(unix_micros),
                known @ (ReaderOverlap::Excluded | ReaderOverlap::PossibleFrom(_)) => known,
            };
        }
    }
}

fn possible_overlap(noticed: i64) -> ReaderOverlap {
    ReaderOverlap::PossibleFrom(noticed - TAKEOVER_MARGIN_MICROS)
}

/// Saves the start of a connection and its header rows from entries that are dropped. Returns the number of frames that
/// are lost.
fn withhold(withheld: &mut Option<Box<Withheld>>, new: &Appending, has_header: bool) -> u64 {
    let (mut dropped, mut header) = (new.records, None);
    for (entry, _) in FeedEntry::all(&new.entries) {
        match entry {
            FeedEntry::Opened(_) => withheld.insert(Box::default()).start.push(&entry, new.arrived),
            FeedEntry::Header(text) => header = Some(text),
            FeedEntry::Frame(_) => {
                if let Some(text) = header.take() {
                    let withheld = withheld.get_or_insert_default();
                    let kept = if std::mem::replace(&mut withheld.has_seen_header, true) {
                        dropped += std::mem::take(&mut withheld.latest_header).records;
                        &mut withheld.latest_header
                    } else {
                        &mut withheld.start
                    };
                    kept.push(&FeedEntry::Header(text), new.arrived);
                    kept.push(&entry, new.arrived);
                    dropped -= 1;
                } else if let Some(withheld) = withheld.as_mut().filter(|it| has_header && it.start.records == 0) {
                    // A corrected document may recognise the first line as the header.
                    withheld.start.push(&entry, new.arrived);
                    dropped -= 1;
                }
            }
            _ => (),
        }
    }
    dropped
}
