//! The driver of a flow's connections, which opens, reads and closes one source after another.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::{decoder::FrameSplitter, record::Position};
use tenure_connector::{
    source::{Ending, Opener, Source, SourceSecrets},
    world::World,
};
use tenure_document::{
    flow::{Reason, Spec},
    moment::Moment,
};
use tenure_flow_rules::{attempts::Attempts, vitals::quiet_reconnect};

use crate::entries::FeedEntry;

pub(in crate::pipeline) struct Connection {
    /// The current source. It is being closed unless the step is `Reading` or `Paused`.
    pub(in crate::pipeline) source: Option<Box<dyn Source>>,
    pub(in crate::pipeline) splitter: FrameSplitter,
    /// The position with which the source is opened.
    pub(in crate::pipeline) position: Option<Box<Position>>,
    pub(in crate::pipeline) attempts: Attempts,
    pub(in crate::pipeline) step: Step,
    /// See [`Document::reconnects_after`](tenure_document::flow::Document::reconnects_after).
    idle: Option<Box<IdleWatch>>,
}

struct IdleWatch {
    timeout: Duration,
    timer: Option<BoxFuture<'static, ()>>,
}

impl IdleWatch {
    fn of(spec: &Spec) -> Option<Box<IdleWatch>> {
        spec.reconnects_after().map(|timeout| Box::new(IdleWatch { timeout, timer: None }))
    }
}

pub(in crate::pipeline) enum Step {
    /// The next attempt is due when the timer fires.
    Waiting(BoxFuture<'static, ()>),
    /// The source is opening. The result is a [`Turn::Open`].
    Opening(BoxFuture<'static, Turn>),
    Reading,
    /// The source is open, but is not read until the timer fires.
    Paused(BoxFuture<'static, ()>),
    /// The source has ended for this reason, and the next attempt is planned once it is closed.
    Lost(Box<Reason>),
    /// No attempt is planned.
    Ended,
}

/// What the reader must do next. Unless the source is open, the step is `Ended` until the reader chooses another.
pub(in crate::pipeline) enum Turn {
    Read,
    /// A pause is over.
    Resume,
    /// Plan the attempt after a source that has ended for this reason.
    Plan(Reason),
    Connect,
    /// Handle the result of the attempt that was started at this wall-clock time.
    Open(i64, Result<Box<dyn Source>, Reason>),
}

impl Connection {
    pub(in crate::pipeline) fn new(spec: &Spec, position: Option<Position>, attempts: Attempts) -> Connection {
        let (splitter, position, idle) = (FrameSplitter::new(spec), position.map(Box::new), IdleWatch::of(spec));
        Connection { source: None, splitter, position, attempts, step: Step::Ended, idle }
    }

    pub(in crate::pipeline) fn set_position(&mut self, position: Option<Position>) {
        match (&mut self.position, position) {
            (Some(known), Some(position)) => **known = position,
            (known, position) => *known = position.map(Box::new),
        }
    }

    /// Drops a source that has panicked, together with its incomplete record.
    pub(in crate::pipeline) fn drop_source(&mut self, spec: &Spec) {
        (self.source, self.splitter) = (None, FrameSplitter::new(spec));
    }

    /// Waits for the current step. No attempt begins until the previous source is closed.
    #[inline]
    pub(in crate::pipeline) fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<Turn> {
        if !matches!(self.step, Step::Reading | Step::Paused(_)) {
            ready!(self.poll_close(cx));
        }
        let (turn, next) = match &mut self.step {
            Step::Reading => return Poll::Ready(Turn::Read),
            Step::Ended => return Poll::Pending,
            Step::Paused(timer) => ready!(timer.as_mut().poll(cx).map(|()| (Turn::Resume, Step::Reading))),
            Step::Lost(reason) => (Turn::Plan(Reason::clone(reason)), Step::Ended),
            Step::Waiting(timer) => ready!(timer.as_mut().poll(cx).map(|()| (Turn::Connect, Step::Ended))),
            Step::Opening(opening) => (ready!(opening.as_mut().poll(cx)), Step::Ended),
        };
        self.step = next;
        Poll::Ready(turn)
    }

    /// Starts to open the source, once `before` has succeeded.
    pub(in crate::pipeline) fn connect(
        &mut self,
        (spec, opener): (&Arc<Spec>, &Arc<dyn Opener>),
        world: &dyn World,
        before: impl Future<Output = Result<(), Reason>> + Send + 'static,
    ) {
        let (spec, opener) = (Arc::clone(spec), Arc::clone(opener));
        let (position, etag) = (self.position.clone(), self.attempts.request().etag.clone());
        let opening = async move {
            before.await?;
            opener.open_if_changed(&spec, position.as_deref(), etag.as_deref()).await
        };
        let started = world.unix_micros();
        self.step = Step::Opening(Box::pin(opening.map(move |opened| Turn::Open(started, opened))));
    }

    /// Starts to read a source that was just opened. Returns the first entry of the connection.
    pub(in crate::pipeline) fn open(&mut self, source: Box<dyn Source>) -> FeedEntry<'static> {
        let charset = source.charset();
        self.splitter.reconnect(charset);
        self.splitter.convert_with(source.converter());
        if let Some(key) = source.secrets().as_ref().and_then(SourceSecrets::redaction_key) {
            self.splitter.hash_with(key);
        }
        (self.source, self.step) = (Some(source), Step::Reading);
        FeedEntry::Opened(charset)
    }

    /// Returns how the source has ended.
    pub(in crate::pipeline) fn ending(&self) -> Ending {
        self.source.as_ref().map(|source| source.ending()).unwrap_or_default()
    }

    /// Notes how the source has ended.
    pub(in crate::pipeline) fn note_ending(
        &mut self,
        Ending { is_complete, has_started_over, retry, etag, .. }: Ending,
    ) {
        let attempts = &mut self.attempts;
        attempts.is_complete = is_complete;
        attempts.request_mut().retry = retry.unwrap_or(attempts.request().retry);
        attempts.request_mut().etag = etag;
        if has_started_over {
            attempts.request_mut().visited.start_over();
        }
    }

    pub(in crate::pipeline) fn set_idle_timeout(&mut self, spec: &Spec) {
        self.idle = IdleWatch::of(spec);
    }

    pub(in crate::pipeline) fn is_open(&self) -> bool {
        self.source.is_some() && matches!(self.step, Step::Reading | Step::Paused(_))
    }

    pub(in crate::pipeline) fn is_waiting(&self) -> bool {
        matches!(self.step, Step::Waiting(_))
    }

    pub(in crate::pipeline) fn has_ended(&self) -> bool {
        matches!(self.step, Step::Ended)
    }

    /// Closes the source gracefully, unless it is open. Is ready once there is no source any more.
    pub(in crate::pipeline) fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_closing = !self.is_open();
        self.source.take_if(|source| is_closing && source.poll_close(cx).is_ready());
        if self.source.is_none() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns the reason to reconnect if the feed has been idle for too long. `last_activity` receives the current time.
    pub(in crate::pipeline) fn poll_idle(
        &mut self,
        cx: &mut Context<'_>,
        world: &dyn World,
        last_activity: impl Fn(Moment) -> Moment,
    ) -> Option<Reason> {
        let is_open = self.is_open();
        let IdleWatch { timeout, timer } = self.idle.as_deref_mut().filter(|_| is_open)?;
        loop {
            let now = world.now();
            let idle: Duration = now.since(last_activity(now));
            if idle >= *timeout {
                return Some(quiet_reconnect(idle));
            }
            if timer.get_or_insert_with(|| world.sleep(timeout.saturating_sub(idle))).as_mut().poll(cx).is_pending() {
                return None;
            }
            *timer = None;
        }
    }
}
