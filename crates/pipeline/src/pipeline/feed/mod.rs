//! A pipeline's feed: its reader, and the log that holds the reader's entries until they are committed.
//!
//! While the sink keeps up, the log is [direct](DirectLog). A flow that has a backlog uses it in any other case:
//!
//! | Flow | Moves to its backlog | Returns |
//! | --- | --- | --- |
//! | Without a backlog | Never. It is read only as fast as it is written. | |
//! | Resumes | When a write has failed | When the next writer has stored the backlog |
//! | Live | When a write is late, or anything happens but a slow feed's reads and commits | When the backlog is empty |

mod direct;
mod ending;
mod feeder;
mod messages;
mod opening;
mod requests;

use std::{
    sync::atomic::Ordering,
    task::{Context, Poll, ready},
};

use futures_util::future::BoxFuture;
use tenure_codec::prefetch::prefetch;
use tenure_connector::source::{Chunk, End, Ending, Source};
use tenure_document::{
    flow::{Reason, guarantees::sends_position, spec::Sink},
    moment::Moment,
};
use tenure_flow_rules::gap::ConnectionEnd;
use tenure_net::socket::FeedSocket;

use self::{
    direct::DirectLog,
    feeder::{Feeder, Feeding},
    messages::MessageProgress,
    requests::Reopening,
};
use super::{
    Parts,
    reader::{
        Consumer, LiveFeed, Reader,
        connection::{Connection, Step},
    },
    writer::{FeedStage, Writer},
};

/// Maximum number of bytes to read and buffer while the next batch is full. A flow reads ahead like this only if its
/// upstream expects keepalives or replies. The upstream's pings are mixed in with the data, so the flow must keep
/// reading to see them.
const MAX_READ_AHEAD_BYTES: usize = 8 * 1024 * 1024;

/// Dropping a feed parks a reader that has a backlog.
#[derive(Default)]
pub(super) struct Feed {
    /// `None` until a feed that resumes is opened, unless it has stayed connected.
    reader: Option<Box<Reader>>,
    log: FlowLog,
    /// Present if the flow has a backlog.
    live_feed: Option<Box<LiveFeed>>,
    /// Present if a source of messages is read directly.
    messages: Option<Box<MessageProgress>>,
    /// Whether the upstream waits for each commit.
    acknowledges: bool,
    /// Remains true if the source panics, so that it is not polled again.
    is_polling: bool,
    /// Whether the latest read has left the source alone, so that the source will not wake the flow.
    is_held_back: bool,
}

/// Why a connection has ended, and how, if a source of bytes has ended by itself.
type Disconnect = Box<(Reason, Option<Ending>)>;

enum FlowLog {
    Direct(DirectLog),
    /// The reader adds to the backlog, from which the feeder supplies the writer.
    Backlog(Box<Feeder>),
}

impl Default for FlowLog {
    fn default() -> FlowLog {
        FlowLog::Direct(DirectLog::default())
    }
}

impl Feed {
    fn connection(&mut self) -> Option<&mut Connection> {
        Some(&mut self.reader.as_mut()?.connection)
    }

    fn source(&mut self) -> Option<&mut Box<dyn Source>> {
        self.connection()?.source.as_mut()
    }

    fn is_live(&self) -> bool {
        self.live_feed.as_ref().is_some_and(|live_feed| live_feed.is_live())
    }

    fn is_response_complete(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.connection.attempts.is_complete)
    }

    /// Returns what the writer needs to know to schedule its batches.
    #[inline]
    pub(super) fn stage(&self) -> FeedStage {
        let reader = self.reader.as_deref();
        let (is_open, awaits_commit) = match &self.log {
            FlowLog::Direct(_) => (reader.is_some_and(|reader| reader.connection.is_open()), false),
            FlowLog::Backlog(feeder) => {
                let reader = reader.filter(|_| feeder.feeding == Feeding::Yes);
                let is_open = reader.is_some_and(Reader::is_working);
                let is_connecting = is_open || reader.is_some_and(Reader::is_briefly_interrupted);
                (is_open, !is_connecting || feeder.awaits_commit || feeder.is_crowded || feeder.is_comparing())
            }
        };
        match self.log {
            _ if awaits_commit || self.acknowledges => FeedStage::AwaitingCommit { is_open },
            _ if is_open => FeedStage::Open,
            FlowLog::Direct(_) if self.is_response_complete() => FeedStage::ResponseComplete,
            FlowLog::Direct(_) | FlowLog::Backlog(_) => FeedStage::Closed,
        }
    }

    /// Returns the socket of the current source, if a poller can watch it.
    #[inline]
    pub(super) fn socket(&mut self) -> Option<&mut FeedSocket> {
        self.source()?.socket()
    }

    /// True if the feed is read directly, the writer has all of its entries, and the source will announce any more.
    #[inline]
    pub(super) fn is_caught_up(&self) -> bool {
        matches!(&self.log, FlowLog::Direct(log) if log.is_decoded()) && !self.is_held_back
    }

    /// Starts to load the feed's state into the processor's caches.
    #[inline]
    pub(super) fn prefetch(&self) {
        self.reader.as_deref().into_iter().for_each(prefetch);
        match &self.log {
            FlowLog::Direct(log) => log.prefetch(),
            FlowLog::Backlog(feeder) => prefetch(&**feeder),
        }
    }

    /// Loads the state whose address [`Feed::prefetch`] has loaded.
    #[inline]
    pub(super) fn prefetch_rest(&self) {
        self.reader.iter().filter_map(|reader| reader.connection.source.as_deref()).for_each(prefetch);
    }

    /// Returns when the pipeline must take a step, even if nothing wakes it.
    pub(super) fn deadline(&self, writer: &Writer) -> Option<Moment> {
        if let FlowLog::Direct(log) = &self.log { log.due_in_backlog(writer) } else { None }
    }

    /// Moves a live feed's entries to its backlog, unless they are there.
    fn use_backlog(&mut self, writer: &Writer, parts: &Parts) {
        let (FlowLog::Direct(log), Some(reader)) = (&mut self.log, self.reader.as_deref_mut()) else { return };
        if log.feeder().is_some() {
            reader.note_recovery(writer);
            reader.connection.set_position(writer.position().cloned());
            let feeder = std::mem::take(log).move_to_backlog(reader, writer, parts);
            self.log = FlowLog::Backlog(feeder.expect("a live feed keeps all its entries, and has a backlog"));
        }
    }

    /// Lets a live feed bypass its backlog, if nothing depends on that any more.
    fn bypass_backlog(&mut self, writer: &Writer, parts: &Parts) {
        let (FlowLog::Backlog(feeder), Some(reader)) = (&self.log, &self.reader) else { return };
        let is_ready = feeder.may_bypass
            && feeder.is_at_end
            && writer.is_idle()
            && writer.ending.is_none()
            && matches!(reader.connection.step, Step::Reading)
            && reader.appender().is_some_and(|appender| !appender.has_withheld());
        if is_ready
            && let Some(evidence) = feeder.evidence_for_direct()
            && let FlowLog::Backlog(feeder) = std::mem::take(&mut self.log)
        {
            feeder.drain.begin_bypass();
            self.log = FlowLog::Direct(DirectLog::keeping(Some((feeder, evidence)), writer, parts));
        }
    }

    /// Returns to the backlog if another holder's entries have arrived there.
    pub(super) fn check_backlog(&mut self, writer: &Writer, parts: &Parts) {
        if matches!(&self.log, FlowLog::Direct(log) if log.feeder().is_some_and(|feeder| !feeder.is_unused())) {
            self.use_backlog(writer, parts);
        }
    }

    /// Passes waiting entries to the writer. Returns true if there were any.
    #[inline]
    pub(super) fn pass_queued(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> bool {
        let feeder = match &mut self.log {
            FlowLog::Direct(log) if log.is_decoded() || writer.is_full() => return false,
            FlowLog::Direct(log) => {
                log.decode(true, writer, parts);
                return true;
            }
            FlowLog::Backlog(feeder) => feeder,
        };
        if let Some(reader) = self.reader.as_ref().filter(|reader| reader.secrets.is_some()) {
            writer.use_secrets(&reader.secrets);
        }
        if feeder.is_feeding() && feeder.feed(cx, writer, parts) {
            feeder.is_crowded = writer.may_linger(parts) && feeder.drain.is_crowded();
            return true;
        }
        let may_end_search =
            feeder.is_searching() && feeder.is_at_end && !self.stage().is_open() && !self.awaits_search();
        if let (true, FlowLog::Backlog(feeder)) = (may_end_search, &mut self.log) {
            // The last stored record cannot arrive any more.
            feeder.end_search();
        }
        self.bypass_backlog(writer, parts);
        may_end_search
    }

    /// Reads from the upstream. An error means that the feed has ended or failed.
    #[inline]
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Poll<Result<(), Reason>> {
        match (&self.log, &self.reader) {
            (FlowLog::Backlog(_), _) => self.poll_backlog(cx, writer, parts),
            (FlowLog::Direct(_), Some(reader)) if reader.connection.is_open() => {
                let Err(end) = ready!(self.poll_direct(cx, writer, parts)) else { return Poll::Ready(Ok(())) };
                Poll::Ready(self.ended(end.0, end.1, writer, parts))
            }
            (FlowLog::Direct(log), Some(reader)) if log.is_decoded() && !reader.connection.has_ended() => {
                self.poll_reopen(cx, writer, parts)
            }
            (FlowLog::Direct(_), _) => Poll::Pending,
        }
    }

    /// Reads an open source, unless the next batch is full. The exception is a source that must respond to pings, whose
    /// data is buffered up to a limit.
    #[inline]
    fn poll_direct(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Poll<Result<(), Disconnect>> {
        self.is_held_back = true;
        let reader = self.reader.as_deref_mut().filter(|reader| reader.may_read());
        let (FlowLog::Direct(log), Some(reader)) = (&mut self.log, reader) else { return Poll::Pending };
        if let Some(reason) = reader.poll_idle(cx, Some(writer)) {
            return Poll::Ready(Err(Box::new((reason, None))));
        }
        let Connection { source: Some(source), splitter, .. } = &mut reader.connection else { return Poll::Pending };
        if let Some((progress, messages)) = self.messages.as_mut().and_then(|it| Some((it, source.messages()?))) {
            let polled = progress.poll_read(cx, messages, (splitter, log), writer, parts);
            source.take_report().add_to(&parts.gauge);
            return polled.map_err(|reason| Box::new((reason, None)));
        }
        let is_live = log.feeder().is_some();
        let may_read_ahead = || source.needs_polling() && log.queued_bytes() < MAX_READ_AHEAD_BYTES;
        if !is_live && writer.is_full() && !(may_read_ahead() && writer.may_read_ahead()) {
            return Poll::Pending;
        }
        let (queued, may_run) = (log.queued_bytes(), log.is_decoded() && !self.acknowledges);
        (self.is_held_back, self.is_polling) = (false, true);
        let polled = reader.poll_chunks(cx, |splitter, _, chunk, arrived| {
            let has_time = !chunk.bytes.is_empty() && (is_live || writer.wants_arrival());
            let may_run = may_run && writer.accepts_run(chunk.bytes.len(), parts);
            log.append(splitter, chunk, has_time.then_some(arrived), may_run)
        });
        self.is_polling = false;
        if reader.report_to(polled.is_ready(), parts) || log.queued_bytes() > queued {
            log.decode(true, writer, parts);
        }
        polled.map_err(|reason| Box::new((reason, Some(reader.connection.ending()))))
    }

    /// Handles the end of a connection that was read directly. Fails if the pipeline must end.
    #[cold]
    fn ended(
        &mut self,
        reason: Reason,
        ending: Option<Ending>,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Result<(), Reason> {
        self.use_backlog(writer, parts);
        let Some(reader) = self.reader.as_deref_mut() else { return Err(reason) };
        if let FlowLog::Backlog(_) = self.log {
            reader.ended(reason, ending.unwrap_or_default(), Some(Consumer { writer, parts, is_at_end: false }));
            reader.report_to(true, parts);
            return Ok(());
        }
        if let Some(ending) = ending {
            if ending.is_unchanged && reader.connection.attempts.request().had_records {
                writer.confirm_records(parts);
            }
            reader.connection.note_ending(ending);
            self.reject_unfinished(writer, parts);
        }
        if !reason.is_announced {
            writer.note_last_data(parts);
        } else if !self.is_response_complete() {
            *parts.gauge.connection_end.lock() = Some(ConnectionEnd::Announced(parts.world.now()));
        }
        if Reopening::of(parts) != Reopening::BeforeCommit {
            return Err(reason);
        }
        self.close(Step::Lost(Box::new(reason)), writer, parts);
        Ok(())
    }

    /// Stops reading directly from the current source.
    fn close(&mut self, next: Step, writer: &mut Writer, parts: &Parts) {
        let Some(connection) = self.connection() else { return };
        connection.step = next;
        if connection.splitter.holds_lines() {
            self.reject_unfinished(writer, parts);
        }
    }

    /// Rejects a truncated last record, unless the upstream will send it again. A feed that resumes from a position does
    /// so. So does a finite feed that is served, when its reader requests it again.
    fn reject_unfinished(&mut self, writer: &mut Writer, parts: &Parts) {
        let (FlowLog::Direct(log), Some(reader), spec) = (&mut self.log, &mut self.reader, &parts.spec) else { return };
        let resumes =
            sends_position(spec) && (spec.codec.position().is_some() || spec.source.capabilities().follows_links);
        if !(resumes || spec.source.finite && matches!(spec.sink, Sink::Serve(_))) {
            log.append(&mut reader.connection.splitter, Chunk { bytes: &[], end: End::Broken }, None, false);
            log.decode(true, writer, parts);
            parts.note_incomplete_record(false);
        }
    }

    fn poll_backlog(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>> {
        let is_live = self.is_live();
        let FlowLog::Backlog(feeder) = &mut self.log else { return Poll::Pending };
        // A feed that resumes is read directly again as soon as the writer has committed the rest.
        if !is_live && feeder.is_at_end {
            return Poll::Pending;
        }
        if let Some(reader) = self.reader.as_deref_mut() {
            // A failure of the feed ends the pipeline only once everything is stored. Until then the reader retries.
            if feeder.feeding == Feeding::Yes
                && feeder.is_at_end
                && writer.is_idle()
                && let Some(reason) = reader.report_failure()
            {
                feeder.abandon_takeover();
                writer.note_break();
                return Poll::Ready(Err(reason));
            }
            self.is_polling = true;
            let polled = reader.poll(cx, Some(Consumer { writer, parts, is_at_end: feeder.is_at_end }));
            self.is_polling = false;
            let is_between_requests = reader.connection.is_waiting() && reader.is_working();
            parts.gauge.is_between_requests.store(is_between_requests, Ordering::Relaxed);
            if reader.report_to(polled.is_ready(), parts) {
                feeder.is_at_end = false;
                return Poll::Ready(Ok(()));
            }
        }
        // The connection is read first, because this node may be the one that was slow.
        if !feeder.has_search_timed_out(cx) {
            return Poll::Pending;
        }
        feeder.end_search();
        Poll::Ready(Ok(()))
    }

    /// Notes that the writer is about to write all the entries that it has received.
    pub(super) fn submitting(&mut self, writer: &mut Writer, parts: &Parts) {
        match &mut self.log {
            FlowLog::Direct(log) => {
                log.submit(writer);
                self.messages.iter_mut().for_each(|progress| progress.note_submitted(log));
            }
            FlowLog::Backlog(feeder) => feeder.submit(writer, parts),
        }
    }

    /// Returns what must be done before the next batch may reach the sink.
    pub(super) fn before_write(&self) -> Option<BoxFuture<'static, ()>> {
        if let FlowLog::Backlog(feeder) = &self.log { feeder.before_write() } else { None }
    }

    /// Notes that the write after the last call of [`Feed::submitting`] is committed.
    pub(super) fn committed(&mut self, writer: &mut Writer, parts: &Parts) {
        match &mut self.log {
            FlowLog::Direct(log) => {
                log.committed(writer, parts);
                self.source().into_iter().for_each(|source| source.position_committed(writer.position()));
            }
            FlowLog::Backlog(feeder) => {
                feeder.committed(writer, parts);
                if let Some(reader) = &mut self.reader {
                    reader.set_position(writer.position().cloned());
                    reader.set_refused(false);
                }
            }
        }
    }

    /// Releases the entries that the writer has finished with, including those that needed no write. A write that does
    /// not commit ends the pipeline, so the submitted entries are committed whenever no write is in flight.
    #[inline]
    pub(super) fn acknowledge(&mut self, writer: &mut Writer, parts: &Parts) {
        if self.deadline(writer).is_some_and(|due| due <= parts.world.now()) {
            self.use_backlog(writer, parts);
        }
        let FlowLog::Direct(log) = &mut self.log else { return self.release_backlog(writer, parts) };
        log.release(writer, parts);
        if let Some(progress) = &mut self.messages {
            if writer.has_submitted_all() {
                progress.note_submitted(log);
            }
            let source = self.reader.as_mut().and_then(|reader| reader.connection.source.as_mut()?.messages());
            source.filter(|_| !writer.is_writing()).into_iter().for_each(|source| progress.acknowledge(source));
        }
        self.release_replies(writer);
    }

    fn release_backlog(&mut self, writer: &mut Writer, parts: &Parts) {
        let FlowLog::Backlog(feeder) = &mut self.log else { return };
        feeder.note_delays(writer, parts);
        if feeder.feeding != Feeding::Abandoned {
            feeder.release(writer, parts);
        }
        if self.acknowledges && self.reader.is_some() && !self.release_replies(writer) && writer.is_stopping() {
            // The pipeline would otherwise end without closing the connection gracefully, which sends the replies.
            self.stop(writer, parts);
        }
        let is_open = self.stage().is_open();
        if let FlowLog::Backlog(feeder) = &mut self.log {
            feeder.report_earlier_backlogs(is_open, false, writer, parts);
        }
    }

    /// Releases the replies to the committed messages, and returns true if others remain.
    #[inline]
    fn release_replies(&mut self, writer: &Writer) -> bool {
        let Some(reader) = self.reader.as_deref_mut().filter(|_| self.acknowledges) else { return false };
        reader.release_replies(match &self.log {
            FlowLog::Direct(log) => Some(log.uncommitted(writer)),
            FlowLog::Backlog(_) => reader.appender().and_then(|appender| appender.uncommitted()),
        })
    }
}
