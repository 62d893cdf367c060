//! Keeps the readers of live feeds running between their flows' pipelines.
//!
//! A pipeline takes its flow's reader from a slot, and polls it together with the writer. When the pipeline ends, the
//! reader returns to the slot, where a task of its own polls it until the next pipeline starts or the node closes it.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::future::select;
use parking_lot::Mutex;
use tenure_core::{
    flow::{Spec, backlog::is_live},
    grant::Grant,
    id::FlowId,
    moment::Moment,
    token::Token,
};

use super::live::LiveReader;
use crate::{
    backlog::{Backlogs, HeldBacklog},
    pipeline::Parts,
    world::validity_ended,
};

/// How long a new reader waits for the claim. A successful claim shows that the previous holder has stopped writing.
const CLAIM_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// The readers and backlogs of a node's live feeds. Clones share the same state.
#[derive(Clone)]
pub struct LiveFeeds {
    backlogs: Backlogs,
    slots: Arc<Mutex<BTreeMap<FlowId, SharedSlot>>>,
}

type SharedSlot = Arc<Mutex<ReaderSlot>>;

#[derive(Default)]
struct ReaderSlot {
    reader: Option<Box<LiveReader>>,
    /// Wakes the task that polls `reader`.
    waker: Option<Waker>,
    /// The latest pipeline that has taken or created the reader.
    user: Option<Token>,
    /// Set once the node has closed the reader. The value is whether it was certainly the feed's only reader.
    closed: Option<bool>,
}

/// A pipeline's access to its flow's backlog, and to its reader if the feed is live.
pub struct LiveFeed {
    pub(in crate::pipeline) backlog: HeldBacklog,
    slot: Option<SharedSlot>,
}

impl LiveFeeds {
    /// Creates a node's table of live feeds.
    pub fn new(backlogs: Backlogs) -> LiveFeeds {
        LiveFeeds { backlogs, slots: Arc::default() }
    }

    /// Returns the node's backlogs.
    pub fn backlogs(&self) -> &Backlogs {
        &self.backlogs
    }

    /// Prepares a pipeline of a flow that is live, or that still has a backlog from the time when it was.
    pub fn prepare(&self, grant: &Grant, spec: &Spec) -> Option<LiveFeed> {
        let slot = is_live(spec).then(|| Arc::clone(self.slots.lock().entry(grant.flow.clone()).or_default()));
        let is_needed = slot.is_some() || self.backlogs.waiting(&grant.flow).is_some();
        is_needed.then(|| LiveFeed { backlog: self.backlogs.hold(grant), slot })
    }

    /// Closes a flow's reader: at once if the flow has no pipeline, and otherwise when that pipeline stops.
    pub fn close_reader(&self, flow: &FlowId, is_only_reader: bool) {
        let Some(slot) = self.slots.lock().remove(flow) else { return };
        let mut slot = slot.lock();
        slot.closed = Some(is_only_reader);
        slot.take().into_iter().for_each(|reader| retire(reader, is_only_reader));
    }
}

fn retire(mut reader: Box<LiveReader>, is_only_reader: bool) {
    reader.close();
    reader.appender.close(is_only_reader);
}

impl ReaderSlot {
    fn take(&mut self) -> Option<Box<LiveReader>> {
        self.waker.take().into_iter().for_each(Waker::wake);
        self.reader.take()
    }

    /// Is ready once the reader that `user` has returned is gone or has panicked.
    fn poll(&mut self, cx: &mut Context<'_>, user: Token) -> Poll<()> {
        let Some(reader) = self.reader.as_mut().filter(|_| self.user == Some(user)) else { return Poll::Ready(()) };
        self.waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        // The second step usually finds that there is no more data, which saves a wake-up.
        match catch_unwind(AssertUnwindSafe(|| (0..2).all(|_| reader.poll(cx, |_| None).is_ready()))) {
            Ok(true) => cx.waker().wake_by_ref(),
            Ok(false) => (),
            Err(_) => return Poll::Ready(()),
        }
        Poll::Pending
    }
}

/// A reader that a pipeline has taken from its slot. Dropping it returns the reader.
pub(super) struct TakenReader {
    /// `None` if the feed is not live.
    pub(super) reader: Option<Box<LiveReader>>,
    slot: SharedSlot,
    user: Token,
    /// Remains true if the source panics, so that it is not polled again.
    is_polling: bool,
}

impl LiveFeed {
    pub(in crate::pipeline) fn is_live(&self) -> bool {
        self.slot.is_some()
    }

    pub(super) fn take_reader(&self, parts: &Parts) -> TakenReader {
        let (slot, user) = (self.slot.clone().unwrap_or_default(), parts.grant.token);
        let mut state = slot.lock();
        let reader = (self.is_live() && state.closed.is_none() && state.user <= Some(user)).then(|| {
            state.user = Some(user);
            let new = || Box::new(LiveReader::new(self.backlog.clone(), parts, CLAIM_GRACE_PERIOD));
            let mut reader = state.take().unwrap_or_else(new);
            reader.resume(&parts.spec);
            reader
        });
        drop(state);
        TakenReader { reader, slot, user, is_polling: false }
    }
}

impl TakenReader {
    /// See [`LiveReader::poll`].
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, activity: impl Fn(Moment) -> Option<Moment>) -> Poll<()> {
        let Some(reader) = &mut self.reader else { return Poll::Pending };
        self.is_polling = true;
        let polled = reader.poll(cx, activity);
        self.is_polling = false;
        polled
    }

    /// Returns `None` while the node wants to keep the reader, and then whether it was certainly the only one.
    pub(super) fn closed(&self) -> Option<bool> {
        self.slot.lock().closed
    }

    /// Returns the reader to its slot, or closes it if it must not continue.
    pub(super) fn put_back(&mut self) {
        let Some(reader) = self.reader.take() else { return };
        let (shared, user, mut slot) = (Arc::clone(&self.slot), self.user, self.slot.lock());
        let (world, until) = (Arc::clone(&reader.world), reader.is_strict.then(|| reader.validity.clone()));
        let has_expired = until.as_ref().is_some_and(|until| until.get() <= world.now());
        if slot.closed.is_some() || slot.user != Some(user) || self.is_polling || has_expired {
            return retire(reader, slot.closed.unwrap_or(false));
        }
        slot.reader = Some(reader);
        drop(slot);
        Arc::clone(&world).spawn(Box::pin(async move {
            select(pin!(validity_ended(&*world, until.as_ref())), poll_fn(|cx| shared.lock().poll(cx, user))).await;
            let mut slot = shared.lock();
            if slot.user == Some(user) {
                slot.take().into_iter().for_each(|reader| retire(reader, false));
            }
        }));
    }
}

impl Drop for TakenReader {
    fn drop(&mut self) {
        self.put_back();
    }
}
