//! What a reader does for a flow with `continuity`, as a warm reader and as the flow's ordinary reader.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    task::{Poll, ready},
};

use tenure_connector::{
    source::{Ending, Opener},
    world::{World, run_until_stalled},
};
use tenure_document::{
    flow::{OnLeaseLoss, Reason, Spec, reason::Code},
    token::Holder,
};
use tenure_flow_rules::{
    continuity::{Coverage, ReaderId},
    grant::{Grant, Validity},
};
use tenure_net::socket::FeedSocket;
use tracing::warn;

use super::{
    Reader,
    events::{EventSender, EventTracker},
    headers::HeaderMarker,
    window::Window,
};
use crate::backlog::{Appender, HeldBacklog};

/// Maximum number of bytes that a reader takes from its connection when it is closed. By default, Linux buffers up to
/// 6 MiB for a socket.
const MAX_FINAL_READ_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum number of reads at that time. A read may return a single message, or none.
const MAX_FINAL_READS: u32 = 100_000;

/// The request for a warm reader: a second connection that keeps its records in memory, and writes nothing.
pub struct WarmUp {
    /// The ID under which the reader reports its events.
    pub reader: ReaderId,
    /// The flow's document.
    pub spec: Arc<Spec>,
    /// Whether the upstream is known to send every record to the holder too, so that old records may be discarded
    /// even if the holder announces no commits.
    pub may_discard: bool,
    /// The time until which the node's session is known to be valid.
    pub validity: Validity,
    /// This process.
    pub holder: Holder,
}

impl Reader {
    /// Creates a warm reader, which connects at once.
    pub(super) fn warm(
        WarmUp { spec, may_discard, validity, holder, .. }: &WarmUp,
        window: Box<Window>,
        sender: EventSender,
        opener: &Arc<dyn Opener>,
        world: &Arc<dyn World>,
    ) -> Reader {
        let mut reader = Reader::unstarted(None, spec, opener, world, validity, *holder);
        (reader.window, reader.events) = (Some(window), Some(Box::new(EventTracker::new(sender))));
        reader.headers = HeaderMarker::new(spec, true);
        reader.update_warm(spec, *may_discard);
        reader.connect();
        reader
    }

    /// Applies a later order to a warm reader.
    pub(super) fn update_warm(&mut self, spec: &Arc<Spec>, may_discard: bool) {
        if let Some(window) = &mut self.window {
            window.use_document(spec);
            window.may_discard = may_discard;
        }
        self.resume(spec, None);
    }

    /// Replaces the connection of a warm reader, because it misses records.
    pub(super) fn reconnect(&mut self) {
        if self.connection.is_open() {
            let detail = "the new connection is open, but misses records that the flow's connection receives";
            warn!(flow = %self.spec.id, "{detail}; reconnecting it");
            self.ended(Reason::new(Code::Quiet, detail), Ending::default(), None);
        }
    }

    /// Makes a warm reader the flow's ordinary reader, and its entries the flow's backlog.
    pub(super) fn adopt(&mut self, backlog: &HeldBacklog, grant: &Grant, coverage: Coverage) {
        let (Some(window), Some(events)) = (self.window.take(), &self.events) else { return };
        // The node may not have received the end of the connection that `coverage` describes.
        let coverage = if events.is_established() { coverage } else { Coverage::Unknown };
        let (may_discard, kept) = (window.may_discard, window.take(coverage, self.world.unix_micros()));
        // The holder has counted the bytes and the answered messages of the time before the window.
        self.bytes = self.bytes.min(kept.entries.iter().map(|entries| entries.as_bytes().len() as u64).sum());
        if let Some(report) = self.report.as_mut().filter(|_| may_discard) {
            (report.filtered, report.filtered_bytes) = (0, 0);
        }
        let appender = Appender::new(backlog.clone(), grant, &self.spec);
        if let Some(since) = kept.since {
            appender.connected(since);
            appender.insert(kept.entries, since);
        }
        if !self.connection.is_open() {
            appender.disconnected();
        }
        backlog.note_takeover(appender.key(), kept.handover, kept.is_unbroken, self.world.unix_micros() / 1000);
        self.appender = Some(Box::new(appender));
        (self.validity, self.is_strict) = (grant.validity.clone(), grant.on_lease_loss == OnLeaseLoss::Stop);
        if self.connection.is_waiting() || self.connection.has_ended() {
            self.connect();
        }
    }

    pub(super) fn is_warm(&self) -> bool {
        self.window.is_some()
    }

    /// Starts, continues or stops to report events, as the current document requires.
    pub(super) fn review_events(&mut self, sender: Option<EventSender>) {
        if self.spec.continuity.is_none() && !self.is_warm() {
            self.events = None;
        } else if let Some(sender) = sender {
            if let Some(events) = &mut self.events {
                events.use_sender(sender);
            } else {
                let events = self.events.insert(Box::new(EventTracker::new(sender)));
                if self.connection.is_open() {
                    events.opened(self.connection.attempts.since, (self.frames > 0).then_some(self.last_frame));
                }
            }
        }
        if let Some(events) = &mut self.events {
            events.use_document(&self.spec);
        }
    }

    pub(super) fn note_end(&mut self, reason: &Reason) {
        self.appender.iter().for_each(|appender| appender.disconnected());
        self.window.iter_mut().for_each(|window| window.disconnected(&reason.detail));
        if let Some(events) = &mut self.events {
            events.ended(reason, self.window.is_some(), self.world.now());
        }
    }

    /// Reads what has already arrived. The reader may be behind, and the next connection may have started later.
    pub(super) fn read_remaining(&mut self) {
        self.connection.source.iter_mut().filter_map(|source| source.socket()).for_each(FeedSocket::unwatch);
        let (max_bytes, mut reads) = (self.bytes + MAX_FINAL_READ_BYTES, 0);
        let reading = poll_fn(|cx| {
            while self.connection.is_open() && self.bytes < max_bytes && reads < MAX_FINAL_READS {
                reads += 1;
                ready!(self.poll_source(cx, None));
            }
            Poll::Ready(())
        });
        // The caller may be the node's main loop.
        if catch_unwind(AssertUnwindSafe(|| run_until_stalled(reading))).is_err() {
            self.connection.drop_source(&self.spec);
        }
    }

    /// Treats a panic of the source as the end of its connection, because the node relies on the reader's events.
    /// Returns false if the flow has no `continuity`, and the reader must not be polled again.
    pub(super) fn survive_panic(&mut self) -> bool {
        if self.events.is_some() {
            self.connection.drop_source(&self.spec);
            self.ended(Reason::new(Code::Panicked, "the source panicked"), Ending::default(), None);
        }
        self.events.is_some()
    }
}
