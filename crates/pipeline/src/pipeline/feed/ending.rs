//! Ends a feed: stops its reader, or leaves the reader and the uncommitted entries to the flow's next pipeline.

use std::{
    task::{Context, Poll, ready},
    time::Duration,
};

use tenure_connector::gauge::PipelinePhase;
use tenure_flow_rules::supervisor::{Exit, FLUSH_TIMEOUT};

use super::{Feed, FlowLog, feeder::Feeding};
use crate::pipeline::{Parts, reader::connection::Step, writer::Writer};

/// A stopping pipeline takes no more entries this long before it would be aborted, so that its last write can finish.
const LAST_WRITE_ALLOWANCE: Duration = Duration::from_millis(1500);
/// How long a stopping pipeline waits for a moment at which all messages have been read and have had their replies.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

impl Feed {
    /// See [`LiveFeed::closed`](crate::pipeline::LiveFeed::closed).
    fn closed(&self) -> Option<bool> {
        self.live_feed.as_ref()?.closed()
    }

    /// True if a stop waits for a lagging connection to deliver the last stored record. The search's timeout limits this.
    pub(super) fn awaits_search(&self) -> bool {
        matches!(&self.log, FlowLog::Backlog(it) if matches!(it.feeding, Feeding::Until(_)) && it.needs_position())
            && self.reader.as_ref().is_some_and(|reader| reader.is_working())
    }

    /// Notes that the pipeline is ending. This is called repeatedly.
    pub(in crate::pipeline) fn stop(&mut self, writer: &mut Writer, parts: &Parts) {
        self.use_backlog(writer, parts);
        if let FlowLog::Backlog(_) = self.log {
            return self.stop_backlog(writer, parts);
        }
        self.release_replies(writer);
        if self.connection().is_some_and(|connection| !connection.has_ended()) {
            self.close(Step::Ended, writer, parts);
            if !self.is_response_complete() {
                parts.enter(PipelinePhase::Stopping);
            }
        }
    }

    fn stop_backlog(&mut self, writer: &Writer, parts: &Parts) {
        let (now, closed) = (parts.world.now(), self.closed());
        let FlowLog::Backlog(feeder) = &mut self.log else { return };
        let allowed = FLUSH_TIMEOUT + parts.spec.sink.extra_flush_time() - LAST_WRITE_ALLOWANCE;
        if feeder.feeding == Feeding::Yes {
            parts.enter(PipelinePhase::Stopping);
            feeder.feeding = if closed.is_some() { Feeding::Until(now.after(allowed)) } else { Feeding::Stopped };
        }
        if matches!(feeder.feeding, Feeding::Until(end) if end <= now) {
            feeder.feeding = Feeding::Stopped;
        }
        let is_early = matches!(feeder.feeding, Feeding::Until(end) if end.since(now) + LAST_REPLY_TIMEOUT > allowed);
        let Some(is_only_reader) = closed else { return };
        let owes_replies = self.connection().is_some_and(|it| it.is_open()) && self.release_replies(writer);
        let awaits_search = self.awaits_search();
        let Some(reader) = &mut self.reader else { return };
        // While the sink delays the stop, no other node can read the feed, so the reader continues until the end.
        let is_needed = awaits_search || reader.appender().is_some_and(|appender| appender.is_delayed(now));
        let is_only_reader = is_only_reader && reader.appender().is_some_and(|appender| !appender.is_replaced());
        // A record after a reconnect would move the position past those that only the second connection has.
        let may_continue = is_only_reader && (parts.spec.continuity.is_none() || reader.is_working());
        if !(may_continue && is_needed || owes_replies && (is_early || is_needed)) {
            reader.read_rest_and_close();
        }
    }

    /// Passes no further entries to the writer, which is about to discard its next batch. If `is_urgent` is true, does
    /// not wait for the upstream either.
    pub(in crate::pipeline) fn abandon(&mut self, writer: &mut Writer, is_urgent: bool, parts: &Parts) {
        self.use_backlog(writer, parts);
        let is_closed = self.closed().is_some();
        match &mut self.log {
            FlowLog::Direct(log) => {
                writer.warn_of_dropped_records(writer.unstored(false), parts);
                if !writer.has_submitted_all() || !log.is_decoded() {
                    self.messages.iter_mut().for_each(|progress| progress.forget_unsubmitted());
                }
                log.abandon();
            }
            FlowLog::Backlog(feeder) => {
                feeder.feeding = Feeding::Abandoned;
                let Some(reader) = self.reader.as_mut().filter(|_| is_urgent && is_closed) else { return };
                reader.close();
            }
        }
        self.connection().filter(|_| is_urgent).into_iter().for_each(|connection| connection.source = None);
    }

    /// Is ready once a stopped feed has nothing more to do.
    pub(in crate::pipeline) fn poll_stopped(&mut self, cx: &mut Context<'_>, writer: &Writer) -> Poll<()> {
        let is_busy = match &self.log {
            FlowLog::Direct(_) => !writer.is_idle() && self.source().is_some_and(|it| it.held_replies().is_some()),
            FlowLog::Backlog(feeder) => feeder.is_feeding() && !feeder.is_at_end || self.awaits_search(),
        };
        if is_busy {
            return Poll::Pending;
        }
        let Some(connection) = self.reader.as_mut().map(|reader| &mut reader.connection) else {
            return Poll::Ready(());
        };
        if let Some((progress, source)) =
            self.messages.as_mut().zip(connection.source.as_mut().and_then(|it| it.messages()))
        {
            ready!(progress.poll_acknowledged(cx, source));
        }
        if connection.is_open() { Poll::Ready(()) } else { connection.poll_close(cx) }
    }

    /// Decides how the pipeline continues after `exit`. Returns the final result, or `None` if there is more to read.
    pub(in crate::pipeline) async fn finish(
        &mut self,
        mut exit: Exit,
        writer: &mut Writer,
        parts: &Parts,
    ) -> Option<Exit> {
        self.use_backlog(writer, parts);
        let (is_closed, mut request) = (self.closed().is_some(), None);
        let is_direct = matches!(self.log, FlowLog::Direct(_));
        if is_direct && parts.spec.source.capabilities().repeats_requests {
            let Err(last) = self.request_after_commit(exit, writer, parts).await else { return None };
            (exit, request) = (last, self.connection().map(|connection| connection.attempts.request().clone()));
        }
        match &mut self.log {
            // After the fence has rejected a write, the entries no longer follow the sink's position.
            FlowLog::Direct(log) if matches!(exit, Exit::Fenced { .. }) => log.abandon(),
            FlowLog::Direct(_) => self.keep_uncommitted(writer, parts),
            FlowLog::Backlog(feeder) => {
                if !feeder.is_in_own_stretch() {
                    writer.forget_repeats();
                }
                if is_closed {
                    feeder.abandon_takeover();
                    feeder.report_earlier_backlogs(false, true, writer, parts);
                }
                self.reader.iter().for_each(|reader| reader.report_end(parts));
            }
        }
        self.reader.iter_mut().for_each(|reader| reader.set_refused(exit.is_refused_by_sink()));
        self.put_back(writer);
        writer.finish(request, parts).await;
        if is_direct && exit == Exit::Finished {
            writer.count_left_rejected(parts).await;
        }
        Some(exit)
    }

    /// Notes that the writer has ended, even if the pipeline was aborted.
    pub(in crate::pipeline) fn leave(&mut self, writer: &Writer, parts: &Parts) {
        self.use_backlog(writer, parts);
        if let FlowLog::Direct(_) = self.log {
            self.keep_uncommitted(writer, parts);
            writer.warn_of_dropped_records(writer.unstored(true), parts);
        }
        self.put_back(writer);
    }

    /// Lets a feed that resumes continue in its backlog, if its writer leaves any entries.
    fn keep_uncommitted(&mut self, writer: &Writer, parts: &Parts) {
        let (FlowLog::Direct(log), Some(reader), Some(live_feed)) =
            (&mut self.log, &mut self.reader, &mut self.live_feed)
        else {
            return;
        };
        let is_needed = (!writer.is_idle() || writer.has_discarded()) && !std::thread::panicking();
        if is_needed && log.is_complete() {
            reader.use_backlog(live_feed.end_direct(), writer, parts);
            std::mem::take(log).move_to_backlog(reader, writer, parts);
        }
    }

    fn put_back(&mut self, writer: &Writer) {
        if let (FlowLog::Backlog(feeder), Some(reader)) = (&self.log, &mut self.reader) {
            reader.leave_writer(writer.follows_break() || !feeder.is_in_open_stretch());
        }
        self.release_reader();
    }

    fn release_reader(&mut self) {
        if let Some((reader, live_feed)) = self.reader.take().zip(self.live_feed.as_ref()) {
            live_feed.put_back(reader, self.is_polling);
        }
    }

    /// Returns the start of the record that has not arrived completely.
    pub(in crate::pipeline) fn unfinished(&self) -> &[u8] {
        let closed = self.reader.as_ref().map(|reader| &reader.connection).filter(|it| !it.is_open());
        closed.map_or(&[], |connection| connection.splitter.head())
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.release_reader();
    }
}
