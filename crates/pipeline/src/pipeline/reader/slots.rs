//! Keeps the readers of live feeds running between their flows' pipelines.
//!
//! A pipeline takes its flow's reader from a slot, and polls it together with the writer. When the pipeline ends, the
//! reader returns to the slot, where a task of its own polls it until the next pipeline starts or the node closes it.
//! A warm reader waits in a slot too, which no pipeline can reach until the node adopts the reader.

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
use parking_lot::{Mutex, MutexGuard};
use tenure_connector::{
    source::Opener,
    world::{World, validity_ended},
};
use tenure_document::{flow::Spec, id::FlowId, token::Token};
use tenure_flow_rules::{
    backlog::{has_backlog, is_live},
    continuity::{Coverage, ReaderId},
    grant::Grant,
    reads::may_delay_reads,
};

use super::{
    Reader, WarmUp,
    events::{EventSender, ReaderHook, SharedHook},
    window::Window,
    window_pool::{MAX_WARM_MEMORY_BYTES, PooledWindow, WarmTotals, WindowPool},
};
use crate::{
    backlog::{Backlogs, HeldBacklog},
    pipeline::{Parts, Shard},
};

/// How long a new reader waits for the claim. A successful claim shows that the previous holder has stopped writing.
const CLAIM_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// The readers and backlogs of a node's live feeds. Clones share the same state.
#[derive(Clone)]
pub struct LiveFeeds {
    backlogs: Backlogs,
    slots: Arc<Mutex<BTreeMap<FlowId, SharedSlot>>>,
    warm: Arc<Mutex<BTreeMap<FlowId, WarmSlot>>>,
    pub(super) windows: Arc<WindowPool>,
    hook: SharedHook,
    shard: Option<Shard>,
}

struct WarmSlot {
    reader: ReaderId,
    slot: SharedSlot,
}

type SharedSlot = Arc<Mutex<ReaderSlot>>;

#[derive(Default)]
struct ReaderSlot {
    reader: Option<Box<Reader>>,
    /// Wakes the task that polls `reader`.
    waker: Option<Waker>,
    /// The latest pipeline that has taken or created the reader.
    user: Option<Token>,
    /// Set once the node has closed the reader. The value is whether it was certainly the feed's only reader.
    closed: Option<bool>,
}

/// A pipeline's access to its flow's backlog and reader.
pub struct LiveFeed {
    backlogs: Backlogs,
    /// Absent while a feed that resumes has no use for its backlog.
    backlog: Option<HeldBacklog>,
    /// Absent if the flow only has a backlog from before an edit.
    slot: Option<SharedSlot>,
    is_live: bool,
    hook: SharedHook,
    flow: FlowId,
    user: Token,
    /// See [`Backlogs::set_direct`].
    is_direct: bool,
    /// Present if the flow may run in this shard.
    pub(in crate::pipeline) shard: Option<Shard>,
}

impl LiveFeeds {
    /// Creates a node's table of live feeds.
    pub fn new(backlogs: Backlogs) -> LiveFeeds {
        let windows = WindowPool::new(MAX_WARM_MEMORY_BYTES);
        LiveFeeds { backlogs, slots: Arc::default(), warm: Arc::default(), windows, hook: Arc::default(), shard: None }
    }

    /// Lets the flows whose feeds are slow run in `shard`.
    #[must_use]
    pub fn with_shard(self, shard: Shard) -> LiveFeeds {
        LiveFeeds { shard: Some(shard), ..self }
    }

    /// Sets the receiver of the events of all warm readers, and of the ordinary readers of flows with `continuity`.
    pub fn report_to(&self, hook: ReaderHook) {
        *self.hook.lock() = Some(hook);
    }

    /// Returns the node's backlogs.
    pub fn backlogs(&self) -> &Backlogs {
        &self.backlogs
    }

    /// Prepares a pipeline of a flow that has a backlog, or that still has one from before an edit.
    pub fn prepare(&self, grant: &Grant, spec: &Spec) -> Option<LiveFeed> {
        let slot = has_backlog(spec).then(|| Arc::clone(self.slots.lock().entry(grant.flow.clone()).or_default()));
        let (backlogs, is_live) = (self.backlogs.clone(), is_live(spec));
        let backlog = (is_live || backlogs.waiting(&grant.flow).is_some()).then(|| backlogs.hold(grant));
        let is_needed = slot.is_some() || backlog.is_some();
        let (hook, flow) = (Arc::clone(&self.hook), grant.flow.clone());
        let shard = self.shard.clone().filter(|_| may_delay_reads(spec));
        is_needed.then(|| LiveFeed {
            backlogs,
            backlog,
            slot,
            is_live,
            hook,
            flow,
            user: grant.token,
            is_direct: false,
            shard,
        })
    }

    /// Closes a flow's reader: at once if the flow has no pipeline, and otherwise when that pipeline stops.
    pub fn close_reader(&self, flow: &FlowId, is_only_reader: bool) {
        let Some(slot) = self.slots.lock().remove(flow) else { return };
        let mut slot = slot.lock();
        slot.closed = Some(is_only_reader);
        slot.take().into_iter().for_each(|reader| retire(reader, is_only_reader));
    }

    /// See [`Connectors::warm_up`](crate::connectors::Connectors::warm_up).
    pub(crate) fn warm_up(&self, request: &WarmUp, opener: &Arc<dyn Opener>, world: &Arc<dyn World>) {
        let (flow, reader) = (&request.spec.id, request.reader);
        if let Some(known) = self.warm.lock().get(flow).filter(|known| known.reader == reader) {
            let mut slot = known.slot.lock();
            slot.reader.iter_mut().for_each(|reader| reader.update_warm(&request.spec, request.may_discard));
            // The reader must set its timers again.
            return slot.waker.iter().for_each(Waker::wake_by_ref);
        }
        let sender = EventSender { hook: Arc::clone(&self.hook), flow: flow.clone(), reader };
        let inherited = self.disconnect_warm_reader(flow);
        inherited.iter().for_each(|window| window.change(|window| window.pass_to(sender.clone())));
        let window = inherited.unwrap_or_else(|| {
            self.windows.add(flow, Window::new(&request.spec, request.validity.clone(), sender.clone(), world.now()))
        });
        let slot = new_slot(Box::new(Reader::warm(request, window, sender, opener, world)));
        self.warm.lock().insert(flow.clone(), WarmSlot { reader, slot });
        self.windows.start_timer(world);
    }

    /// Closes a flow's warm reader, if it has one, and discards that reader's records.
    pub fn close_warm_reader(&self, flow: &FlowId) {
        drop(self.disconnect_warm_reader(flow));
    }

    /// Closes a flow's warm reader, if it has one, and returns that reader's records.
    fn disconnect_warm_reader(&self, flow: &FlowId) -> Option<PooledWindow> {
        let mut reader = self.take_warm_reader(flow)?;
        if let Some(mut source) = reader.connection.source.take() {
            reader.world.spawn(Box::pin(poll_fn(move |cx| source.poll_close(cx))));
        }
        reader.into_window()
    }

    /// Makes a flow's warm reader its ordinary reader, and everything that it has kept the flow's backlog. No earlier
    /// reader may have had `grant.token`, and the flow's next pipeline must have that token or a later one.
    pub fn adopt(&self, grant: &Grant, coverage: Coverage) {
        let Some(mut reader) = self.take_warm_reader(&grant.flow) else { return };
        self.close_reader(&grant.flow, false);
        reader.adopt(&self.backlogs.hold(grant), grant, coverage);
        let slot = new_slot(reader);
        self.slots.lock().insert(grant.flow.clone(), slot);
    }

    pub(super) fn reconnect_warm_reader(&self, flow: &FlowId) {
        let Some(slot) = self.warm.lock().get(flow).map(|warm| Arc::clone(&warm.slot)) else { return };
        let mut slot = slot.lock();
        slot.reader.iter_mut().for_each(|reader| reader.reconnect());
        slot.waker.iter().for_each(Waker::wake_by_ref);
    }

    /// Returns the current state of the node's warm readers.
    pub fn warm_totals(&self) -> WarmTotals {
        self.windows.totals()
    }

    fn take_warm_reader(&self, flow: &FlowId) -> Option<Box<Reader>> {
        let warm = self.warm.lock().remove(flow)?;
        warm.slot.lock().take()
    }
}

/// Returns a slot with a reader that no pipeline has used yet.
fn new_slot(reader: Box<Reader>) -> SharedSlot {
    let shared = SharedSlot::default();
    park(&shared, shared.lock(), reader);
    shared
}

/// Puts a reader into its locked slot, and polls it there until it is taken or its strict flow's session has expired.
fn park(shared: &SharedSlot, mut slot: MutexGuard<'_, ReaderSlot>, reader: Box<Reader>) {
    let (world, until) = (Arc::clone(&reader.world), reader.is_strict.then(|| reader.validity.clone()));
    let (shared, user) = (Arc::clone(shared), slot.user);
    slot.reader = Some(reader);
    drop(slot);
    Arc::clone(&world).spawn(Box::pin(async move {
        select(pin!(validity_ended(&*world, until.as_ref())), poll_fn(|cx| shared.lock().poll(cx, user))).await;
        let mut slot = shared.lock();
        if slot.user == user {
            slot.take().into_iter().for_each(|reader| retire(reader, false));
        }
    }));
}

fn retire(mut reader: Box<Reader>, is_only_reader: bool) {
    reader.close();
    reader.appender.close(is_only_reader);
}

impl ReaderSlot {
    fn take(&mut self) -> Option<Box<Reader>> {
        self.waker.take().into_iter().for_each(Waker::wake);
        self.reader.take()
    }

    /// Is ready once the reader that `user` has returned is gone or has panicked.
    fn poll(&mut self, cx: &mut Context<'_>, user: Option<Token>) -> Poll<()> {
        let Some(reader) = self.reader.as_mut().filter(|_| self.user == user) else { return Poll::Ready(()) };
        self.waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        // The second step usually finds that there is no more data, which saves a wake-up.
        match catch_unwind(AssertUnwindSafe(|| (0..2).all(|_| reader.poll(cx, None).is_ready()))) {
            Ok(true) => cx.waker().wake_by_ref(),
            Ok(false) => (),
            Err(_) if reader.survive_panic() => cx.waker().wake_by_ref(),
            Err(_) => return Poll::Ready(()),
        }
        Poll::Pending
    }
}

impl LiveFeed {
    pub(in crate::pipeline) fn is_live(&self) -> bool {
        self.is_live
    }

    /// Returns the flow's backlog, unless the feed resumes and does not use it. A leftover may have just arrived.
    pub(in crate::pipeline) fn backlog(&self, has_reader: bool, grant: &Grant) -> Option<HeldBacklog> {
        let is_used = || has_reader || self.backlogs.waiting(&self.flow).is_some();
        self.backlog.clone().or_else(|| is_used().then(|| self.backlogs.hold(grant)))
    }

    /// Notes that a feed that resumes is read directly from now on. Returns false if it cannot return to its backlog.
    pub(in crate::pipeline) fn begin_direct(&mut self) -> bool {
        self.backlog = None;
        self.set_direct(self.slot.is_some());
        self.is_direct
    }

    fn set_direct(&mut self, is_direct: bool) {
        if std::mem::replace(&mut self.is_direct, is_direct) != is_direct {
            self.backlogs.set_direct(&self.flow, is_direct);
        }
    }

    /// Returns the backlog for the entries that such a feed has not committed.
    pub(in crate::pipeline) fn end_direct(&mut self) -> HeldBacklog {
        self.set_direct(false);
        self.backlogs.for_next_pipeline(&self.flow)
    }

    /// Takes the flow's reader from its slot. Returns `None` if the feed resumes, and has not stayed connected.
    pub(in crate::pipeline) fn take_reader(&self, parts: &Parts) -> Option<Box<Reader>> {
        let mut slot = self.slot.as_ref()?.lock();
        if slot.closed.is_some() || slot.user > Some(self.user) {
            return None;
        }
        slot.user = Some(self.user);
        let new = |backlog| Box::new(Reader::new(backlog, parts, CLAIM_GRACE_PERIOD));
        let mut reader = slot.take().or_else(|| self.backlog.clone().filter(|_| self.is_live).map(new))?;
        let id = parts.grant.context.as_ref().and_then(|context| context.reader);
        let sender = |reader| EventSender { hook: Arc::clone(&self.hook), flow: self.flow.clone(), reader };
        reader.resume(&parts.spec, id.map(sender));
        Some(reader)
    }

    /// Returns `None` while the node wants to keep the reader, and then whether it was certainly the only one.
    pub(in crate::pipeline) fn closed(&self) -> Option<bool> {
        self.slot.as_ref()?.lock().closed
    }

    /// Returns a reader with a backlog to its slot, or closes the reader if it must not continue.
    pub(in crate::pipeline) fn put_back(&self, mut reader: Box<Reader>, has_panicked: bool) {
        let Some(shared) = self.slot.as_ref().filter(|_| reader.appender().is_some()) else { return };
        let is_broken = has_panicked && !reader.survive_panic();
        let slot = shared.lock();
        if slot.closed.is_some() || slot.user != Some(self.user) || is_broken || !reader.may_read() {
            return retire(reader, slot.closed.unwrap_or(false));
        }
        park(shared, slot, reader);
    }
}

impl Drop for LiveFeed {
    fn drop(&mut self) {
        self.set_direct(false);
    }
}
