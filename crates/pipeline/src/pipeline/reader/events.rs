//! Reports the state of a connection to the node, for a flow with `continuity`.

use std::{sync::Arc, task::Context, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::{
    decoder::{Arrival, FrameDecoder},
    record::{
        Batch, Cell, Row,
        routing::{RoutedTable, Routing},
    },
};
use tenure_document::{
    flow::{Reason, Spec, reason::Code, spec::Column},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::continuity::{DELIVERY_ALLOWANCE, ReaderEvent, ReaderId, SNAPSHOT_PERIOD, established_at};

use super::{renewal::RenewalMatcher, silence::SilenceWatch};
use crate::{backlog::Appending, world::World};

/// How long a holder leaves the feed to its standby before it reconnects. If the holder stored a record after the
/// interruption, the standby's records of the interruption would count as repeats.
const STANDBY_TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// Receives the events of a node's readers. It must neither block nor call into [`LiveFeeds`](super::LiveFeeds).
pub type ReaderHook = Arc<dyn Fn(&FlowId, ReaderId, ReaderEvent) + Send + Sync>;
pub(super) type SharedHook = Arc<Mutex<Option<ReaderHook>>>;

/// Sends the events of one reader.
#[derive(Clone)]
pub(super) struct EventSender {
    pub(super) hook: SharedHook,
    pub(super) flow: FlowId,
    pub(super) reader: ReaderId,
}

impl EventSender {
    pub(super) fn send(&self, event: ReaderEvent) {
        let Some(hook) = self.hook.lock().clone() else { return };
        hook(&self.flow, self.reader, event);
    }
}

/// Follows a reader's connections, and decides when each [`ReaderEvent`] is due.
pub(super) struct EventTracker {
    pub(super) sender: EventSender,
    renewal: Option<RenewalMatcher>,
    is_standby_mode: bool,
    pub(super) silence: SilenceWatch,
    /// See [`key_cells`].
    key_cells: Vec<usize>,
    connection: Option<ConnectionProgress>,
    /// Fires when the next event is due.
    timer: Option<BoxFuture<'static, ()>>,
    /// The reader must not connect before this time.
    pub(super) not_before: Moment,
}

struct ConnectionProgress {
    opened: Moment,
    first_frame: Option<Moment>,
    is_established: bool,
    is_renewal_announced: bool,
    row: RowSearch,
    /// Present while the node is asking whether the feed is quiet.
    silence_decoder: Option<Box<FrameDecoder>>,
}

/// The progress towards [`ReaderEvent::HasRecords`].
enum RowSearch {
    Off,
    Decoding(Box<FrameDecoder>),
    /// A row arrived at this time.
    Found(Moment),
    Reported,
}

/// Returns the cells of which a row needs at least one for the table's unique key to recognise it. Only the sink knows an
/// existing table's key, so these are all fields unless the document declares one.
fn key_cells(spec: &Spec) -> Vec<usize> {
    if !spec.sink.skips_conflicts() {
        return Vec::new();
    }
    let Some(routing) = Routing::of(&spec.sink) else { return key_columns(spec) };
    let of_table = |(flow, table): (&Spec, &RoutedTable)| match key_columns(flow).as_slice() {
        [] => Vec::from_iter(table.columns()),
        columns => columns.iter().map(|column| table.cells().index(*column)).collect(),
    };
    spec.each_table().iter().zip(&routing.tables).flat_map(of_table).collect()
}

/// Like [`key_cells`], for a flow with one table.
fn key_columns(spec: &Spec) -> Vec<usize> {
    let Some(table) = spec.sink.table() else { return Vec::new() };
    let declared = spec.declared_keys().concat();
    let is_wanted = |name: &str, column: &Column| match declared.as_slice() {
        [] => column.pointer().is_some_and(|at| !at.is_empty()),
        // A parameter has a value in every row.
        names => names.contains(&name) && column.param().is_none(),
    };
    table.columns.iter().enumerate().filter(|(_, (name, it))| is_wanted(name, it)).map(|(cell, _)| cell).collect()
}

/// Decodes the frames, and returns whether one has a row with a position or a key. Any other row, such as a heartbeat,
/// can never be a repeat, and does not show that the subscription has started.
fn has_row(decoder: &mut FrameDecoder, new: &Appending, key_cells: &[usize]) -> bool {
    decoder.arrive(Arrival { unix_micros: new.arrived(), metadata: None });
    let has_key = |row: Row<'_>| key_cells.is_empty() || key_cells.iter().any(|cell| row.cell(*cell) != Cell::Null);
    let (mut batch, mut is_found) = (Batch::default(), false);
    for frame in new.frames() {
        let (start, decoded) = (batch.rows.len(), decoder.decode(&frame, &mut batch).unwrap_or_default());
        is_found |= !decoded.lacks_position && (start..batch.rows.len()).any(|index| has_key(batch.rows.row(index)));
    }
    is_found
}

impl ConnectionProgress {
    fn next_event(&self) -> Option<(Moment, ReaderEvent)> {
        match self.row {
            _ if !self.is_established => {
                Some((established_at(self.opened, self.first_frame), ReaderEvent::Established))
            }
            RowSearch::Found(arrival) => Some((arrival.after(DELIVERY_ALLOWANCE), ReaderEvent::HasRecords)),
            RowSearch::Off | RowSearch::Decoding(_) | RowSearch::Reported => None,
        }
    }
}

impl EventTracker {
    pub(super) fn new(sender: EventSender) -> EventTracker {
        EventTracker {
            sender,
            renewal: None,
            is_standby_mode: false,
            silence: SilenceWatch::default(),
            key_cells: Vec::new(),
            connection: None,
            timer: None,
            not_before: Moment(0),
        }
    }

    pub(super) fn use_document(&mut self, spec: &Spec) {
        let settings = spec.continuity.as_deref();
        let condition = settings.and_then(|settings| settings.renew_on.as_ref());
        self.renewal = condition.map(|condition| RenewalMatcher::new(condition, &spec.codec));
        self.is_standby_mode = spec.is_standby_mode();
        self.key_cells = key_cells(spec);
    }

    /// Reports the state of the connection again if the reader has got a new ID.
    pub(super) fn use_sender(&mut self, sender: EventSender) {
        let is_new = sender.reader != self.sender.reader;
        self.sender = sender;
        let Some(connection) = self.connection.as_ref().filter(|_| is_new) else { return };
        self.sender.send(ReaderEvent::Opened);
        if connection.is_established {
            self.sender.send(ReaderEvent::Established);
        }
        if connection.is_renewal_announced {
            self.sender.send(ReaderEvent::RenewalAnnounced);
        }
    }

    pub(super) fn is_established(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.is_established)
    }

    /// Returns when the current connection opened.
    pub(super) fn opened_at(&self) -> Option<Moment> {
        self.connection.as_ref().map(|connection| connection.opened)
    }

    pub(super) fn opened(&mut self, opened: Moment, first_frame: Option<Moment>) {
        self.connection = Some(ConnectionProgress {
            opened,
            first_frame,
            is_established: false,
            is_renewal_announced: false,
            row: RowSearch::Off,
            silence_decoder: None,
        });
        self.sender.send(ReaderEvent::Opened);
    }

    /// Notes that the connection has ended, or that an attempt to connect has failed.
    pub(super) fn ended(&mut self, reason: &Reason, is_warm: bool, now: Moment) {
        if self.is_standby_mode && self.is_established() && !is_warm {
            self.not_before = now.after(STANDBY_TAKEOVER_DELAY);
        }
        self.timer = None;
        if self.connection.take().is_some() || reason.code != Code::Paced {
            self.sender.send(ReaderEvent::Ended(reason.clone()));
        }
    }

    /// Looks for a row among the connection's next frames, or stops doing so if there is no decoder.
    pub(super) fn search_rows(&mut self, decoder: Option<Box<FrameDecoder>>) {
        let Some(ConnectionProgress { row, .. }) = &mut self.connection else { return };
        match decoder {
            Some(decoder) if matches!(row, RowSearch::Off | RowSearch::Decoding(_)) => {
                *row = RowSearch::Decoding(decoder);
            }
            None if !matches!(row, RowSearch::Reported) => *row = RowSearch::Off,
            Some(_) | None => (),
        }
    }

    /// Tests a line or message against `renew_on`.
    pub(super) fn check_renewal(&mut self, message: &[u8]) {
        if let (Some(renewal), Some(connection)) = (&mut self.renewal, &mut self.connection)
            && !connection.is_renewal_announced
            && renewal.matches(message)
        {
            connection.is_renewal_announced = true;
            self.sender.send(ReaderEvent::RenewalAnnounced);
        }
    }

    /// Notes entries that have just arrived and that include a frame.
    pub(super) fn received(&mut self, new: &Appending, now: Moment) {
        if self.renewal.is_some() {
            new.frames().for_each(|frame| self.check_renewal(&frame.bytes));
        }
        let Some(connection) = &mut self.connection else { return };
        if connection.first_frame.is_none() {
            (connection.first_frame, self.timer) = (Some(now), None);
        }
        // A snapshot is decoded too, because it may have a header, or records that the upstream repeats later.
        if let RowSearch::Decoding(decoder) = &mut connection.row
            && has_row(decoder, new, &self.key_cells)
            && now.since(connection.opened) >= SNAPSHOT_PERIOD
        {
            connection.row = RowSearch::Found(now);
        }
    }

    /// Looks for a row among entries that have just arrived, if the node is asking whether the feed is quiet.
    pub(super) fn watch_silence(&mut self, new: &Appending, now: Moment, decoder: impl FnOnce() -> FrameDecoder) {
        let Some(ConnectionProgress { silence_decoder, .. }) = &mut self.connection else { return };
        if !self.silence.is_active(now) {
            *silence_decoder = None;
        } else if has_row(silence_decoder.get_or_insert_with(|| Box::new(decoder())), new, &self.key_cells) {
            self.silence.note_record(now);
        }
    }

    /// Reports the events that are due, and wakes the task of `cx` for the next one.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, world: &dyn World) {
        let Some(connection) = &mut self.connection else { return };
        while let Some((due, event)) = connection.next_event() {
            let wait = due.since(world.now());
            if wait.is_zero() {
                if std::mem::replace(&mut connection.is_established, true) {
                    connection.row = RowSearch::Reported;
                }
                self.sender.send(event);
            } else if self.timer.get_or_insert_with(|| world.sleep(wait)).as_mut().poll(cx).is_pending() {
                return;
            }
            self.timer = None;
        }
    }
}
