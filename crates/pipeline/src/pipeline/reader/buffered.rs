//! Supplies a writer from a backlog, while the flow's live reader adds to that backlog.

use std::{
    future::poll_fn,
    pin::pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::prefetch::prefetch;
use tenure_connector::{
    gauge::PipelinePhase,
    sink::{Claimed, driver::lease_unconfirmed},
    world::validity_ended,
};
use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{
    gap::TakeoverEvidence,
    grant::Grant,
    supervisor::{Exit, FLUSH_TIMEOUT},
};

use super::{
    FeedReader, PacedReader,
    feeder::Feeder,
    journal::Journal,
    live::{Consumer, LiveReader, Seam},
    slots::{LiveFeed, TakenReader},
};
use crate::{
    backlog::{DirectRead, Drain, HeldBacklog},
    pipeline::{
        Parts,
        writer::{ReaderState, Writer},
    },
};

/// A stopping pipeline takes no more entries this long before it would be aborted, so that its last write can finish.
const LAST_WRITE_ALLOWANCE: Duration = Duration::from_millis(1500);
/// How long a stopping pipeline waits for a moment at which all messages have been read and have had their replies.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A flow's reader, if it has one, while its pipeline has not claimed the fence yet.
pub(in crate::pipeline) struct UnclaimedReader(TakenReader, LiveFeed);

impl UnclaimedReader {
    pub(in crate::pipeline) fn new(feed: LiveFeed, parts: &Parts) -> UnclaimedReader {
        UnclaimedReader(feed.take_reader(parts), feed)
    }

    /// Returns the flow's backlog, unless the feed resumes and has nothing in it. A leftover may have just arrived.
    pub(in crate::pipeline) fn backlog(&self, grant: &Grant) -> Option<HeldBacklog> {
        let LiveFeed { backlogs, backlog, .. } = &self.1;
        let is_used = || self.0.reader.is_some() || backlogs.waiting(&grant.flow).is_some();
        backlog.clone().or_else(|| is_used().then(|| backlogs.hold(grant)))
    }

    /// Lets a feed that resumes return to its backlog if a write fails.
    pub(in crate::pipeline) fn attach_to(self, reader: &mut PacedReader, writer: &Writer, parts: &Parts) {
        let UnclaimedReader(slot, feed) = self;
        let direct = || DirectRead::new(feed.backlogs.clone(), &parts.grant.flow);
        reader.journal = feed.has_slot().then(|| Journal::new(slot, direct(), writer));
    }

    /// Keeps reading until `work` is done. Fails if the flow is strict and the node's session may have expired.
    pub(in crate::pipeline) async fn during<T>(
        &mut self,
        work: impl Future<Output = Result<T, Exit>>,
    ) -> Result<T, Exit> {
        let mut work = pin!(work);
        self.read_until(|cx, _| work.as_mut().poll(cx)).await
    }

    async fn read_until<T>(
        &mut self,
        mut done: impl FnMut(&mut Context<'_>, &mut Self) -> Poll<Result<T, Exit>>,
    ) -> Result<T, Exit> {
        let strict = self.0.reader.as_ref().filter(|it| it.is_strict).map(|it| (it.world.clone(), it.validity.clone()));
        let mut expired = pin!(async {
            let Some((world, validity)) = strict else { return std::future::pending().await };
            validity_ended(&*world, Some(&validity)).await;
        });
        poll_fn(|cx| {
            if expired.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(lease_unconfirmed()));
            }
            let result = done(cx, self);
            if result.is_pending() && self.0.poll(cx, None).is_ready() {
                cx.waker().wake_by_ref();
            }
            result
        })
        .await
    }

    /// Waits until there is a connection or a backlog. Also returns the reason if the reader has failed instead.
    pub(in crate::pipeline) async fn open(
        mut self,
        drain: Drain,
        claimed: &Claimed,
        parts: &Parts,
    ) -> Result<(BufferedReader, Option<Reason>), Exit> {
        let continues =
            |reader: &LiveReader| reader.is_working() && drain.continuation(claimed.position.as_ref()).is_some();
        if !self.1.is_live() && !self.0.reader.as_deref().is_some_and(continues) {
            self.0.take_connection();
        }
        self.0.reader.iter_mut().for_each(|reader| reader.claimed(claimed.position.clone()));
        let opened = self.read_until(|cx, this| match &mut this.0.reader {
            _ if parts.stop.watch(cx).is_some() => Poll::Ready(Err(Exit::Stopped)),
            Some(reader) if !reader.is_working() && drain.is_empty() => {
                reader.report_failure().map_or(Poll::Pending, |reason| Poll::Ready(Ok(Some(reason))))
            }
            _ => Poll::Ready(Ok(None)),
        });
        let failure = opened.await?;
        let mut feeder = Feeder::new(drain);
        if failure.is_some() {
            feeder.abandon_takeover();
        }
        let feeding = if failure.is_some() { Feeding::Stopped } else { Feeding::Yes };
        Ok((
            BufferedReader {
                feeder,
                live: self.0,
                feed: self.1,
                feeding,
                is_crowded: false,
                waits_for_other_write: false,
                is_limited: false,
                awaits_leftover: true,
                is_reading_rest: false,
                acknowledges: parts.spec.source.control_messages().acknowledges(),
            },
            failure,
        ))
    }
}

pub(in crate::pipeline) struct BufferedReader {
    feeder: Feeder,
    live: TakenReader,
    feed: LiveFeed,
    feeding: Feeding,
    /// See [`Drain::is_crowded`].
    is_crowded: bool,
    /// Whether a replay's write is recorded in the backlog.
    waits_for_other_write: bool,
    /// Whether the backlog knows that its entries wait for `supervision.max_rate`.
    is_limited: bool,
    /// Whether the previous holder's backlog may still be expected.
    awaits_leftover: bool,
    /// Whether the source replies to messages once they are stored.
    acknowledges: bool,
    /// Whether a stop waits for data that was left in the socket to save reads.
    is_reading_rest: bool,
}

/// Whether the writer gets further entries.
#[derive(Clone, Copy, PartialEq)]
enum Feeding {
    Yes,
    /// The flow is stopping, and stores as much of its backlog as it can until this time.
    Until(Moment),
    /// The remaining entries are left to the next writer.
    Stopped,
    /// So are the entries of the writer's next batch.
    Abandoned,
}

impl BufferedReader {
    /// Returns `None` if the flow has no reader.
    pub(in crate::pipeline) fn seam(&self) -> Option<Seam> {
        self.live.reader.as_ref().map(|reader| reader.seam())
    }

    /// See [`Feeder::takeover_evidence`].
    pub(in crate::pipeline) fn takeover_evidence(&self) -> Option<TakeoverEvidence> {
        self.feeder.takeover_evidence()
    }

    /// True if a source has opened and has provided the flow's secrets.
    pub(in crate::pipeline) fn has_secrets(&self) -> bool {
        self.live.reader.as_ref().is_some_and(|reader| reader.secrets.is_some())
    }

    /// True if the backlog has only records from before the current gap, which therefore lasts until the feed resumes.
    pub(in crate::pipeline) fn precedes_gap(&self) -> bool {
        !self.feed.is_live() && self.live.reader.is_none() && self.feeder.drain.is_all_requested()
    }

    /// Returns why a feed that resumes, and has stored its backlog, cannot continue the connection that it has had.
    pub(in crate::pipeline) fn interruption(&mut self, writer: &Writer, parts: &Parts) -> Option<Reason> {
        let (reader, drain) = (self.live.reader.as_mut()?, &self.feeder.drain);
        let is_intact = drain.is_empty() && drain.continuation(writer.position()).is_some();
        let damaged = || Reason::new(Code::SourceClosed, "the spool has lost records; requesting them again");
        let reason = reader.report_failure().or_else(|| (!is_intact).then(damaged))?;
        reader.last_data().into_iter().for_each(|at| parts.gauge.set_last_data(at));
        self.live.take_connection();
        Some(reason)
    }

    /// Returns to direct reading once the backlog is stored. The paced reader is absent if there is no connection.
    pub(in crate::pipeline) fn into_direct(
        mut self,
        writer: &mut Writer,
        parts: &Parts,
    ) -> (UnclaimedReader, Option<PacedReader>) {
        if !self.feeder.is_in_open_stretch() {
            writer.replace_decoder(&parts.spec, writer.position().cloned(), parts);
        }
        let is_new = !self.feeder.has_begun() || !self.feeder.is_in_open_stretch();
        if let Some(context) = self.feeder.drain.continuation(writer.position()).filter(|_| is_new) {
            writer.resume(&context);
        }
        let paced = self.live.take_connection().map(|connection| PacedReader::continuing(connection, parts));
        (UnclaimedReader(self.live, self.feed), paced)
    }

    fn is_feeding(&self) -> bool {
        matches!(self.feeding, Feeding::Yes | Feeding::Until(_))
    }

    /// True if a stop waits for a lagging connection to deliver the last stored record. The search's timeout limits
    /// this.
    fn is_catching_up(&self) -> bool {
        matches!(self.feeding, Feeding::Until(_))
            && self.feeder.needs_position()
            && self.live.reader.as_ref().is_some_and(|reader| reader.is_working())
    }

    /// Reports the records of earlier holders that have been stored, and those that have not arrived in time.
    fn report_earlier_backlogs(&mut self, is_leaving: bool, writer: &mut Writer, parts: &Parts) {
        let (late, is_awaited) = self.feeder.drain.take_late_records();
        self.awaits_leftover = is_awaited;
        late.into_iter().for_each(|late| Writer::report_late_records(late, parts));
        // The loss is added to the gap before this run, which must have its verdict first.
        if is_awaited
            && writer.has_recovered()
            && (is_leaving || self.state().is_open)
            && let Some(left) = self.feeder.drain.take_overdue(parts.world.now(), is_leaving)
        {
            writer.report_overdue_backlog(left, parts);
        }
    }

    fn poll_live(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<()> {
        let polled = self.live.poll(cx, Some(Consumer { writer, parts, is_at_end: self.feeder.is_at_end }));
        if self.live.reader.as_mut().is_some_and(|reader| reader.report_to(polled.is_ready(), parts)) {
            self.feeder.is_at_end = false;
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl FeedReader for BufferedReader {
    fn state(&self) -> ReaderState {
        let is_open = self.feeding == Feeding::Yes && self.live.reader.as_ref().is_some_and(|it| it.is_working());
        let reconnects =
            self.feeding == Feeding::Yes && self.live.reader.as_ref().is_some_and(|it| it.is_briefly_interrupted());
        ReaderState {
            is_open,
            awaits_commit: !(is_open || reconnects)
                || self.feeder.awaits_commit
                || self.is_crowded
                || self.acknowledges
                || self.feeder.is_comparing(),
            ..ReaderState::default()
        }
    }

    fn may_delay_reads(&self) -> bool {
        self.live.reader.as_ref().is_some_and(|reader| reader.connection.may_delay_reads())
    }

    fn prefetch(&self) {
        let Some(reader) = self.live.reader.as_deref() else { return };
        prefetch(reader);
        self.feeder.drain.prefetch();
        reader.connection.source.as_deref().into_iter().for_each(prefetch);
    }

    fn pass_queued(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> bool {
        if let Some(reader) = self.live.reader.as_ref().filter(|reader| reader.secrets.is_some()) {
            writer.use_secrets(&reader.secrets);
        }
        let has_fed = self.is_feeding() && self.feeder.feed(cx, writer, parts);
        if has_fed {
            self.is_crowded = writer.may_linger(parts) && self.feeder.drain.is_crowded();
        } else if self.feeder.is_searching() && self.feeder.is_at_end && !self.state().is_open && !self.is_catching_up()
        {
            // The last stored record cannot arrive any more.
            self.feeder.end_search();
            return true;
        }
        has_fed
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>> {
        // A feed that resumes is read directly again as soon as the writer has committed the rest.
        if !self.feed.is_live() && self.feeder.is_at_end {
            return Poll::Pending;
        }
        // A failure of the feed ends the pipeline only once everything is stored. Until then the reader retries.
        if self.feeding == Feeding::Yes
            && self.feeder.is_at_end
            && writer.is_idle()
            && let Some(reason) = self.live.reader.as_mut().and_then(|reader| reader.report_failure())
        {
            self.feeder.abandon_takeover();
            writer.note_break();
            return Poll::Ready(Err(reason));
        }
        let polled = self.poll_live(cx, writer, parts);
        // The connection is read first, because this node may be the one that was slow.
        if polled.is_pending() && self.feeder.has_search_timed_out(cx) {
            self.feeder.end_search();
            return Poll::Ready(Ok(()));
        }
        polled.map(Ok)
    }

    fn submitting(&mut self, writer: &mut Writer, parts: &Parts) {
        self.feeder.submit(writer, parts);
    }

    fn before_write(&self) -> Option<BoxFuture<'static, ()>> {
        self.feeder.before_write()
    }

    fn committed(&mut self, writer: &mut Writer, parts: &Parts) {
        self.feeder.committed(writer, parts);
        if let Some(reader) = &mut self.live.reader {
            reader.set_position(writer.position().cloned());
            reader.set_refused(false);
        }
    }

    fn acknowledge(&mut self, writer: &mut Writer, parts: &Parts) {
        if self.waits_for_other_write != writer.is_writing_beside_feed() {
            self.waits_for_other_write = writer.is_writing_beside_feed();
            self.feeder.drain.set_other_write(self.waits_for_other_write.then(|| parts.world.now()));
        }
        if self.is_limited != writer.is_limited() {
            self.is_limited = writer.is_limited();
            self.feeder.drain.set_limited(self.is_limited);
        }
        if self.feeding != Feeding::Abandoned {
            self.feeder.release(writer, parts);
        }
        if self.acknowledges
            && self.live.reader.as_mut().is_some_and(|reader| !reader.release_replies())
            && writer.is_stopping()
        {
            // The pipeline would otherwise end without closing the connection gracefully, which sends the replies.
            self.stop(writer, parts);
        }
        if self.awaits_leftover || !self.feeder.is_in_own_stretch() {
            self.report_earlier_backlogs(false, writer, parts);
        }
    }

    fn stop(&mut self, _: &mut Writer, parts: &Parts) {
        let (now, closed) = (parts.world.now(), self.live.closed());
        let allowed = FLUSH_TIMEOUT + parts.spec.sink.extra_flush_time() - LAST_WRITE_ALLOWANCE;
        if self.feeding == Feeding::Yes {
            parts.enter(PipelinePhase::Stopping);
            self.feeding = if closed.is_some() { Feeding::Until(now.after(allowed)) } else { Feeding::Stopped };
        }
        if matches!(self.feeding, Feeding::Until(end) if end <= now) {
            self.feeding = Feeding::Stopped;
        }
        let is_catching_up = self.is_catching_up();
        // While the sink delays the stop, no other node can read the feed, so the reader continues until the end.
        if let Some((reader, is_only_reader)) = self.live.reader.as_mut().zip(closed) {
            // A record after a reconnect would move the position past those that only the second connection has.
            let may_continue = parts.spec.continuity.is_none() || reader.is_working();
            let is_needed = is_catching_up || reader.appender.is_delayed(now);
            let is_early = matches!(self.feeding, Feeding::Until(end) if end.since(now) + LAST_REPLY_TIMEOUT > allowed);
            let owes_replies = self.acknowledges && reader.connection.is_open() && reader.release_replies();
            let stays_open = may_continue && is_only_reader && is_needed && !reader.appender.is_replaced();
            self.is_reading_rest = is_early && self.feed.is_live() && reader.connection.has_delayed_data();
            if !(stays_open || self.is_reading_rest || owes_replies && (is_early || is_needed)) {
                reader.read_rest_and_close();
            }
        }
    }

    fn abandon(&mut self, _: &mut Writer, is_urgent: bool, _: &Parts) {
        (self.feeding, self.is_reading_rest) = (Feeding::Abandoned, false);
        let is_closed = self.live.closed().is_some();
        if let Some(reader) = self.live.reader.as_mut().filter(|_| is_urgent && is_closed) {
            reader.close();
            reader.connection.source = None;
        }
    }

    fn poll_stopped(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_catching_up() || self.is_reading_rest {
            return Poll::Pending;
        }
        match &mut self.live.reader {
            _ if matches!(self.feeding, Feeding::Yes | Feeding::Until(_)) && !self.feeder.is_at_end => Poll::Pending,
            Some(reader) if !reader.connection.is_open() => reader.connection.poll_close(cx),
            _ => Poll::Ready(()),
        }
    }

    async fn finish(&mut self, exit: Exit, writer: &mut Writer, parts: &Parts) -> Option<Exit> {
        if !self.feeder.is_in_own_stretch() {
            writer.forget_repeats();
        }
        if self.live.closed().is_some() {
            self.feeder.abandon_takeover();
            self.report_earlier_backlogs(true, writer, parts);
        }
        if let Some(at) = self.live.reader.as_ref().and_then(|reader| reader.last_data()) {
            parts.gauge.set_last_data(at);
        }
        self.live.reader.iter_mut().for_each(|reader| reader.set_refused(exit.is_refused_by_sink()));
        self.leave(writer, parts);
        writer.finish(None, parts).await;
        Some(exit)
    }

    fn leave(&mut self, writer: &mut Writer, _: &Parts) {
        if let Some(reader) = &mut self.live.reader {
            reader.leave_writer(writer.follows_break() || !self.feeder.is_in_open_stretch());
        }
        self.live.put_back();
    }

    fn unfinished(&self) -> &[u8] {
        let closed = self.live.reader.as_ref().map(|reader| &reader.connection).filter(|it| !it.is_open());
        closed.map_or(&[], |connection| connection.splitter.head())
    }
}
