//! The reader that applies back pressure: it opens its source after the claim, and reads only as fast as the sink writes.

mod reopening;

use std::task::{Context, Poll, ready};

use tenure_codec::prefetch::prefetch;
use tenure_connector::{gauge::PipelinePhase, source::Source};
use tenure_document::flow::Reason;
use tenure_flow_rules::{
    attempts::{Attempts, NextRequest},
    reads::{MAX_READ_PAUSE, MIN_OVERLAPPED_BYTES, pauses_reads},
    supervisor::Exit,
};

use self::reopening::Reopening;
use super::{
    FeedReader,
    connection::{Connection, Step},
    inlet::Inlet,
    journal::Journal,
    messages::MessageProgress,
    replies::ReplyProgress,
};
use crate::{
    entries::EntryQueue,
    pipeline::{
        Parts,
        writer::{ReaderState, Start, Writer},
    },
};

/// Maximum number of bytes to read and buffer while the next batch is full. A flow reads ahead like this only if its
/// upstream expects keepalives or replies. The upstream's pings are mixed in with the data, so the flow must keep
/// reading to see them.
const MAX_READ_AHEAD_BYTES: usize = 8 * 1024 * 1024;

pub(in crate::pipeline) struct PacedReader {
    connection: Box<Connection>,
    /// The entries that did not fit into the next batch.
    ahead: EntryQueue,
    /// Whether the upstream waits for acknowledgements.
    acknowledges: bool,
    /// Present if the source delivers messages.
    messages: Option<Box<MessageProgress>>,
    /// Present if the source replies to messages once they are stored.
    replies: Option<Box<ReplyProgress>>,
    /// Present if the flow has a backlog.
    pub(super) journal: Option<Box<Journal>>,
    reopening: Reopening,
    /// See [`ReaderState::is_catching_up`].
    is_catching_up: bool,
    /// The number of bytes read since the last batch was submitted.
    read_bytes: u32,
}

impl PacedReader {
    pub(in crate::pipeline) fn new(parts: &Parts, started: &Start, next: NextRequest) -> PacedReader {
        let Parts { spec, grant, .. } = parts;
        let attempts = Attempts::new(&spec.id, grant.holder, next, started.at);
        let reopening = Reopening::of(parts);
        let position = started.position.clone().filter(|_| reopening != Reopening::Never);
        PacedReader {
            connection: Box::new(Connection::new(spec, position, attempts)),
            ahead: EntryQueue::default(),
            acknowledges: spec.source.capabilities().acknowledges,
            messages: None,
            replies: spec.source.control_messages().acknowledges().then(Box::default),
            journal: None,
            reopening,
            is_catching_up: false,
            read_bytes: 0,
        }
    }

    /// Starts to read a source that was just opened.
    pub(in crate::pipeline) fn read_from(&mut self, mut source: Box<dyn Source>, writer: &mut Writer, parts: &Parts) {
        writer.use_secrets(&source.secrets());
        self.messages = MessageProgress::of(&mut *source, writer.position(), parts);
        self.replies.iter_mut().for_each(|progress| **progress = ReplyProgress::default());
        let first = self.connection.open(source);
        self.journal.iter_mut().for_each(|journal| journal.push(&first));
        writer.decode(&first, parts);
    }

    /// Continues a connection whose earlier entries the writer has committed.
    pub(super) fn continuing(mut connection: Connection, parts: &Parts) -> PacedReader {
        // A live reader would check its backlog after a pause.
        connection.step = Step::Reading;
        let started = Start { at: connection.attempts.since, position: None };
        PacedReader { connection: Box::new(connection), ..PacedReader::new(parts, &started, NextRequest::default()) }
    }

    /// Leaves the connection and the uncommitted entries to the backlog, if the flow has one. `is_refused` is true if
    /// the sink is reachable, but has rejected the write.
    fn spool(&mut self, is_refused: bool, writer: &Writer, parts: &Parts) {
        let is_needed = (!writer.is_idle() || writer.has_discarded()) && !std::thread::panicking();
        // A live reader would acknowledge messages before they are committed.
        if let Some(journal) = self.journal.take().filter(|_| is_needed && self.messages.is_none()) {
            let attempts = Attempts::new(&parts.spec.id, parts.grant.holder, NextRequest::default(), parts.world.now());
            let connection = std::mem::replace(&mut *self.connection, Connection::new(&parts.spec, None, attempts));
            journal.spool(connection, self.ahead.as_bytes(), is_refused, writer, parts);
        }
    }

    /// While the next batch is full, the source is not polled. The exception is a source that must respond to pings: it
    /// is still read, and its data is buffered up to a limit.
    fn poll_bytes(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>> {
        let Connection { source: Some(source), splitter, attempts, .. } = &mut *self.connection else {
            return Poll::Pending;
        };
        let has_room_ahead = || self.ahead.as_bytes().len() < MAX_READ_AHEAD_BYTES && writer.may_read_ahead();
        if writer.is_full() && !(source.needs_polling() && has_room_ahead()) {
            return Poll::Pending;
        }
        let mut inlet = Inlet { splitter, ahead: &mut self.ahead, journal: self.journal.as_deref_mut(), writer, parts };
        let polled = source.poll_next(cx, &mut |chunk| {
            self.read_bytes = self.read_bytes.saturating_add(chunk.bytes.len().try_into().unwrap_or(u32::MAX));
            inlet.take_bytes(chunk);
        });
        source.take_report().add_to(&parts.gauge);
        let result = ready!(polled);
        if result.is_err() {
            let ending = source.ending();
            if ending.is_unchanged && attempts.request().had_records {
                inlet.writer.confirm_records(parts);
            }
            inlet.reject_unfinished();
            self.connection.note_ending(ending);
        }
        Poll::Ready(result)
    }

    fn poll_source(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>> {
        let polled = self.poll_connection(cx, writer, parts);
        if matches!(&polled, Poll::Ready(Err(reason)) if !reason.is_announced) {
            writer.note_last_data(parts);
        }
        polled
    }

    #[inline]
    fn poll_connection(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Poll<Result<(), Reason>> {
        ready!(self.connection.poll_turn(cx));
        if let Some(reason) = self.connection.poll_idle(cx, &*parts.world, |now| writer.last_activity(now)) {
            return Poll::Ready(Err(reason));
        }
        let Some(progress) = &mut self.messages else {
            let polled = self.poll_bytes(cx, writer, parts);
            if self.is_catching_up
                && (polled.is_pending() || writer.is_full() || self.read_bytes >= MIN_OVERLAPPED_BYTES)
            {
                self.is_catching_up = false;
                // The batch can be written now, so the pipeline must take another step.
                return if polled.is_ready() { polled } else { Poll::Ready(Ok(())) };
            }
            return polled;
        };
        let Connection { source, splitter, .. } = &mut *self.connection;
        let Some(messages) = source.as_mut().and_then(|source| source.messages()) else { return Poll::Pending };
        let polled = progress.poll_read(
            cx,
            messages,
            &mut Inlet { splitter, ahead: &mut self.ahead, journal: self.journal.as_deref_mut(), writer, parts },
        );
        source.iter_mut().for_each(|source| source.take_report().add_to(&parts.gauge));
        polled
    }

    fn close(&mut self, writer: &mut Writer, parts: &Parts) {
        self.connection.step = Step::Ended;
        if self.connection.splitter.holds_lines() {
            Inlet {
                splitter: &mut self.connection.splitter,
                ahead: &mut self.ahead,
                journal: self.journal.as_deref_mut(),
                writer,
                parts,
            }
            .reject_unfinished();
        }
    }

    fn release_replies(&mut self, writer: &Writer) {
        let Connection { source: Some(source), splitter, .. } = &mut *self.connection else { return };
        let Some(progress) = &mut self.replies else { return };
        let Some(replies) = source.held_replies() else { return };
        if splitter.unfinished() == 0 {
            progress.note_read(replies.total(), self.ahead.as_bytes().len());
        }
        progress.release(replies, writer);
    }

    fn is_response_complete(&self) -> bool {
        self.connection.attempts.is_complete
    }
}

impl FeedReader for PacedReader {
    fn state(&self) -> ReaderState {
        ReaderState {
            is_open: self.connection.is_open(),
            is_response_complete: self.is_response_complete(),
            awaits_commit: self.acknowledges,
            has_losses: self.messages.as_ref().is_some_and(|progress| progress.has_losses()),
            is_catching_up: self.is_catching_up && self.connection.is_open(),
        }
    }

    fn may_delay_reads(&self) -> bool {
        self.connection.may_delay_reads()
    }

    fn prefetch(&self) {
        prefetch(&*self.connection);
        self.journal.as_deref().into_iter().for_each(prefetch);
        self.connection.source.as_deref().into_iter().for_each(prefetch);
    }

    fn pass_queued(&mut self, _: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> bool {
        if self.ahead.is_empty() || writer.is_full() {
            return false;
        }
        let mut decoded = Default::default();
        while let Some((entry, length)) = self.ahead.peek().filter(|_| !writer.is_full()) {
            self.journal.iter_mut().for_each(|journal| journal.push(&entry));
            decoded += writer.decode(&entry, parts);
            self.ahead.consume(length);
            self.replies.iter_mut().for_each(|progress| progress.note_dequeued(length));
        }
        writer.note_direct(decoded, self.ahead.as_bytes().len(), parts);
        true
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>> {
        if !self.connection.is_open() {
            let is_due = !self.connection.has_ended() && self.ahead.is_empty();
            return if is_due { self.poll_reopen(cx, writer, parts) } else { Poll::Pending };
        }
        match ready!(self.poll_source(cx, writer, parts)) {
            Err(reason) if self.reopening == Reopening::BeforeCommit => {
                self.close(writer, parts);
                self.connection.step = Step::Lost(Box::new(reason));
                Poll::Ready(Ok(()))
            }
            result => Poll::Ready(result),
        }
    }

    fn submitting(&mut self, writer: &mut Writer, parts: &Parts) {
        let read_bytes = std::mem::take(&mut self.read_bytes);
        if pauses_reads(writer.unstored(false), writer.is_full(), read_bytes) && self.may_delay_reads() {
            self.connection.step = Step::Paused(parts.world.sleep(MAX_READ_PAUSE));
        }
        self.journal.iter_mut().for_each(|journal| journal.submit(writer));
        self.messages.iter_mut().for_each(|progress| progress.note_submitted(&self.ahead));
        self.replies.iter_mut().for_each(|progress| progress.note_submitted());
    }

    fn committed(&mut self, writer: &mut Writer, parts: &Parts) {
        self.journal.iter_mut().for_each(|journal| journal.committed());
        self.is_catching_up = matches!(self.connection.step, Step::Paused(_));
        if self.is_catching_up {
            self.connection.step = Step::Reading;
        }
        if let Some(source) = self.connection.source.as_mut().filter(|source| source.needs_polling()) {
            source.position_committed(writer.position());
        }
        for loss in self.messages.iter_mut().flat_map(|progress| progress.take_committed_losses()) {
            parts.loss_report(writer.seq).send(loss.into());
        }
    }

    /// A write that does not commit ends the pipeline, so the submitted messages are committed whenever no write is in
    /// flight.
    fn acknowledge(&mut self, writer: &mut Writer, _: &Parts) {
        self.journal.iter_mut().for_each(|journal| journal.release(writer));
        self.release_replies(writer);
        let Some(progress) = &mut self.messages else { return };
        if writer.has_submitted_all() {
            progress.note_submitted(&self.ahead);
        }
        let source = self.connection.source.as_mut().and_then(|source| source.messages());
        if let Some(source) = source.filter(|_| !writer.is_writing()) {
            progress.acknowledge(source);
        }
    }

    fn stop(&mut self, writer: &mut Writer, parts: &Parts) {
        self.release_replies(writer);
        if self.connection.has_ended() {
            return;
        }
        self.close(writer, parts);
        if !self.is_response_complete() {
            parts.enter(PipelinePhase::Stopping);
        }
    }

    fn abandon(&mut self, writer: &mut Writer, is_urgent: bool, parts: &Parts) {
        writer.warn_of_dropped_records(writer.unstored(false), parts);
        if let Some(progress) = self.messages.as_mut().filter(|_| !writer.has_submitted_all() || !self.ahead.is_empty())
        {
            progress.forget_unsubmitted();
        }
        self.ahead = EntryQueue::default();
        (self.replies, self.journal) = (None, None);
        self.connection.source.take_if(|_| is_urgent);
    }

    fn poll_stopped(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let source = self.connection.source.as_mut().and_then(|source| source.messages());
        if let Some((progress, source)) = self.messages.as_mut().zip(source) {
            ready!(progress.poll_acknowledged(cx, source));
        }
        if self.connection.source.is_some() && self.replies.as_ref().is_some_and(|progress| progress.awaits_commit) {
            return Poll::Pending;
        }
        self.connection.poll_close(cx)
    }

    async fn finish(&mut self, mut exit: Exit, writer: &mut Writer, parts: &Parts) -> Option<Exit> {
        if parts.spec.source.capabilities().repeats_requests {
            let Err(last) = self.request_after_commit(exit, writer, parts).await else { return None };
            exit = last;
        }
        let request =
            parts.spec.source.capabilities().repeats_requests.then(|| self.connection.attempts.request().clone());
        // After the fence has rejected a write, the entries no longer follow the sink's position.
        self.journal.take_if(|_| matches!(exit, Exit::Fenced { .. }));
        self.spool(exit.is_refused_by_sink(), writer, parts);
        self.connection.source = None;
        writer.finish(request, parts).await;
        if exit == Exit::Finished {
            writer.count_left_rejected(parts).await;
        }
        Some(exit)
    }

    fn leave(&mut self, writer: &mut Writer, parts: &Parts) {
        self.spool(false, writer, parts);
        writer.warn_of_dropped_records(writer.unstored(true), parts);
    }

    fn unfinished(&self) -> &[u8] {
        self.connection.splitter.head()
    }
}
