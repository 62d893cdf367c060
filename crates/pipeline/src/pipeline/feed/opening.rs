//! Starts a feed: keeps its reader running during the claim, and then connects the feed to a writer.

use std::{
    future::poll_fn,
    pin::pin,
    task::{Context, Poll},
};

use tenure_connector::{
    sink::{Claimed, driver::lease_unconfirmed},
    source::Source,
    world::validity_ended,
};
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::{
    attempts::{Attempts, NextRequest},
    gap::TakeoverEvidence,
    grant::Grant,
    supervisor::Exit,
};

use super::{
    Feed, FlowLog,
    direct::DirectLog,
    feeder::{Feeder, Feeding},
    messages::MessageProgress,
    requests::Reopening,
};
use crate::{
    backlog::{Drain, HeldBacklog},
    pipeline::{
        Parts,
        reader::{LiveFeed, Reader, Seam},
        writer::{Start, Writer},
    },
};

impl Feed {
    /// Takes the flow's reader, if it has one.
    pub(in crate::pipeline) fn new(live_feed: Option<LiveFeed>, parts: &Parts) -> Feed {
        let mut feed = Feed::default();
        (feed.reader, feed.live_feed) =
            (live_feed.as_ref().and_then(|live_feed| live_feed.take_reader(parts)), live_feed.map(Box::new));
        feed
    }

    /// See [`LiveFeed::backlog`].
    pub(in crate::pipeline) fn backlog(&self, grant: &Grant) -> Option<HeldBacklog> {
        self.live_feed.as_ref()?.backlog(self.reader.is_some(), grant)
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
        mut done: impl FnMut(&mut Context<'_>, Option<&mut Reader>) -> Poll<Result<T, Exit>>,
    ) -> Result<T, Exit> {
        let strict = self.reader.as_ref().filter(|it| it.is_strict).map(|it| (it.world.clone(), it.validity.clone()));
        let mut expired = pin!(async {
            let Some((world, validity)) = strict else { return std::future::pending().await };
            validity_ended(&*world, Some(&validity)).await;
        });
        poll_fn(|cx| {
            if expired.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(lease_unconfirmed()));
            }
            let result = done(cx, self.reader.as_deref_mut());
            self.is_polling = true;
            if result.is_pending() && self.reader.as_mut().is_some_and(|reader| reader.poll(cx, None).is_ready()) {
                cx.waker().wake_by_ref();
            }
            self.is_polling = false;
            result
        })
        .await
    }

    /// Waits until there is a connection or a backlog. Returns the reason if the reader has failed instead.
    pub(in crate::pipeline) async fn open_backlog(
        &mut self,
        drain: Drain,
        claimed: &Claimed,
        parts: &Parts,
    ) -> Result<Option<Reason>, Exit> {
        let continues =
            |reader: &Reader| reader.is_working() && drain.continuation(claimed.position.as_ref()).is_some();
        if !self.is_live() && !self.reader.as_deref().is_some_and(continues) {
            self.disconnect();
        }
        self.reader.iter_mut().for_each(|reader| reader.claimed(claimed.position.clone()));
        let opened = self.read_until(|cx, reader| match reader {
            _ if parts.stop.watch(cx).is_some() => Poll::Ready(Err(Exit::Stopped)),
            Some(reader) if !reader.is_working() && drain.is_empty() => {
                reader.report_failure().map_or(Poll::Pending, |reason| Poll::Ready(Ok(Some(reason))))
            }
            _ => Poll::Ready(Ok(None)),
        });
        let (failure, mut feeder) = (opened.await?, Box::new(Feeder::new(drain, parts)));
        if failure.is_some() {
            feeder.abandon_takeover();
            feeder.feeding = Feeding::Stopped;
        }
        (self.log, self.acknowledges) = (FlowLog::Backlog(feeder), parts.spec.source.control_messages().acknowledges());
        Ok(failure)
    }

    /// Closes the reader of a feed that resumes.
    fn disconnect(&mut self) {
        self.reader.take().into_iter().for_each(|mut reader| reader.leave_backlog());
    }

    fn feeder(&self) -> Option<&Feeder> {
        if let FlowLog::Backlog(feeder) = &self.log { Some(feeder) } else { None }
    }

    /// Returns `None` if the flow has no reader.
    pub(in crate::pipeline) fn seam(&self) -> Option<Seam> {
        self.reader.as_ref().map(|reader| reader.seam())
    }

    /// See [`Feeder::takeover_evidence`].
    pub(in crate::pipeline) fn takeover_evidence(&self) -> Option<TakeoverEvidence> {
        self.feeder()?.takeover_evidence()
    }

    /// True if a source has opened and has provided the flow's secrets.
    pub(in crate::pipeline) fn has_secrets(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.secrets.is_some())
    }

    /// True if the backlog has only records from before the current gap, which therefore lasts until the feed resumes.
    pub(in crate::pipeline) fn precedes_gap(&self) -> bool {
        !self.is_live() && self.reader.is_none() && self.feeder().is_some_and(|feeder| feeder.drain.is_all_requested())
    }

    /// Returns why a feed that resumes, and has stored its backlog, cannot continue the connection that it has had.
    pub(in crate::pipeline) fn interruption(&mut self, writer: &Writer, parts: &Parts) -> Option<Reason> {
        let drain = &self.feeder()?.drain;
        let is_intact = drain.is_empty() && drain.continuation(writer.position()).is_some();
        let damaged = || Reason::new(Code::SourceClosed, "the spool has lost records; requesting them again");
        let reader = self.reader.as_mut()?;
        let reason = reader.report_failure().or_else(|| (!is_intact).then(damaged))?;
        reader.report_end(parts);
        self.disconnect();
        Some(reason)
    }

    /// Returns to direct reading once a feed that resumes has stored its backlog. Returns false if it has no connection.
    pub(in crate::pipeline) fn continue_directly(&mut self, writer: &mut Writer, parts: &Parts) -> bool {
        let FlowLog::Backlog(feeder) = std::mem::take(&mut self.log) else { return false };
        if !feeder.is_in_open_stretch() {
            writer.replace_decoder(&parts.spec, writer.position().cloned(), parts);
        }
        let is_new = !feeder.has_begun() || !feeder.is_in_open_stretch();
        if let Some(context) = feeder.drain.continuation(writer.position()).filter(|_| is_new) {
            writer.resume(&context);
        }
        let Some(reader) = &mut self.reader else { return false };
        reader.leave_backlog();
        self.begin_direct(true, writer, parts);
        true
    }

    /// Starts to read directly. `source` is `None` if it has failed to open.
    pub(in crate::pipeline) fn open_direct(
        &mut self,
        mut source: Option<Box<dyn Source>>,
        (started, request): (Start, NextRequest),
        writer: &mut Writer,
        parts: &Parts,
    ) {
        let attempts = Attempts::new(&parts.spec.id, parts.grant.holder, request, started.at);
        let reader = self.reader.insert(Box::new(Reader::direct(parts, attempts)));
        reader.connection.set_position(started.position.filter(|_| Reopening::of(parts) != Reopening::Never));
        // A reader with a backlog would acknowledge messages before they are committed.
        self.begin_direct(source.as_mut().is_some_and(|source| source.messages().is_none()), writer, parts);
        source.into_iter().for_each(|source| self.read_from(source, writer, parts));
    }

    fn begin_direct(&mut self, may_keep: bool, writer: &Writer, parts: &Parts) {
        self.acknowledges = parts.spec.source.capabilities().acknowledges;
        if self.live_feed.as_mut().is_some_and(|live_feed| live_feed.begin_direct()) && may_keep {
            self.log = FlowLog::Direct(DirectLog::keeping(None, writer, parts));
        }
    }

    /// Starts to read a source that was just opened.
    pub(super) fn read_from(&mut self, mut source: Box<dyn Source>, writer: &mut Writer, parts: &Parts) {
        let (FlowLog::Direct(log), Some(reader)) = (&mut self.log, &mut self.reader) else { return };
        writer.use_secrets(&source.secrets());
        self.messages = MessageProgress::of(&mut *source, writer.position(), parts);
        log.open(&reader.open(source), writer, parts);
    }
}
