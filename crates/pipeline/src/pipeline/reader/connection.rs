//! A flow's connection to its upstream, which turns the source's bytes into entries.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::decoder::{Frame, FrameDefect, FrameSplitter};
use tenure_document::{
    flow::{Reason, Spec},
    moment::Moment,
};
use tenure_flow_rules::vitals::quiet_reconnect;

use crate::{
    entries::FeedEntry,
    pipeline::parts::CompactSpan,
    source::{Chunk, End, Source},
    world::World,
};

/// The current source of a flow. It is open, closing or absent.
pub(super) struct Connection {
    pub(super) source: Option<Box<dyn Source>>,
    pub(super) splitter: FrameSplitter,
    is_closing: bool,
    /// See [`Document::reconnects_after`](tenure_document::flow::Document::reconnects_after).
    idle_timeout: CompactSpan,
    idle_timer: Option<BoxFuture<'static, ()>>,
}

impl Connection {
    pub(super) fn new(spec: &Spec) -> Connection {
        let (splitter, idle_timeout) = (FrameSplitter::new(spec), CompactSpan::of(spec.reconnects_after()));
        Connection { source: None, splitter, is_closing: false, idle_timeout, idle_timer: None }
    }

    /// Starts to read a source that was just opened. Returns the first entry of the connection.
    pub(super) fn open(&mut self, source: Box<dyn Source>) -> FeedEntry<'static> {
        let charset = source.charset();
        self.splitter.reconnect(charset);
        self.splitter.convert_with(source.converter());
        (self.source, self.is_closing) = (Some(source), false);
        FeedEntry::Opened(charset)
    }

    pub(super) fn set_idle_timeout(&mut self, spec: &Spec) {
        (self.idle_timeout, self.idle_timer) = (CompactSpan::of(spec.reconnects_after()), None);
    }

    pub(super) fn is_open(&self) -> bool {
        self.source.is_some() && !self.is_closing
    }

    /// Stops reading. [`Connection::poll_close`] then closes the source gracefully.
    pub(super) fn begin_close(&mut self) {
        self.is_closing = true;
    }

    /// Is ready once there is no source any more.
    pub(super) fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.take_if(|source| self.is_closing && source.poll_close(cx).is_ready());
        if self.source.is_none() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns the reason to reconnect if the feed has been idle for too long. `last_activity` receives the current time.
    pub(super) fn poll_idle(
        &mut self,
        cx: &mut Context<'_>,
        world: &dyn World,
        last_activity: impl Fn(Moment) -> Moment,
    ) -> Option<Reason> {
        let timeout = self.idle_timeout.get().filter(|_| self.is_open())?;
        loop {
            let now = world.now();
            let idle: Duration = now.since(last_activity(now));
            if idle >= timeout {
                return Some(quiet_reconnect(idle));
            }
            if self.idle_timer.get_or_insert_with(|| world.sleep(timeout - idle)).as_mut().poll(cx).is_pending() {
                return None;
            }
            self.idle_timer = None;
        }
    }
}

/// Passes the entries that a chunk completes to `take`.
pub(super) fn split(
    splitter: &mut FrameSplitter,
    Chunk { mut bytes, end }: Chunk<'_>,
    mut take: impl FnMut(FeedEntry<'_>),
) {
    let defective = |defect| Some(Frame { bytes: bytes.into(), defect: Some(defect) });
    let single = match end {
        End::Position => return take(FeedEntry::Position(bytes)),
        End::Oversized(length) => defective(FrameDefect::Oversized(length)),
        End::Undecodable(error) => defective(FrameDefect::Undecodable(error.to_string().into())),
        End::Record => splitter.message(bytes),
        End::Open | End::Closed | End::Broken => None,
    };
    let mut take = |frame: Frame<'_>| take(FeedEntry::Frame(frame));
    if let Some(frame) = single {
        return take(frame);
    }
    splitter.look_ahead(bytes);
    while let Some(frame) = splitter.next(&mut bytes) {
        take(frame);
    }
    match end {
        End::Open | End::Oversized(_) | End::Undecodable(_) | End::Position => (),
        End::Broken => splitter.cut_off().into_iter().for_each(take),
        End::Record => splitter.end_message(take),
        End::Closed => splitter.close(take),
    }
}
