//! A pipeline that either its own task or the reader thread polls.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::prefetch::prefetch;
use tenure_connector::{gauge::Gauge, source::PipelineView, world::World};
use tenure_document::moment::Moment;
use tenure_flow_rules::{
    reads::{ThreadChoice, allowed_polls},
    supervisor::Exit,
};
use tokio::runtime::Handle;

use super::ReaderThread;

const IDLE: u8 = 0;
/// The reader thread is polling the pipeline, which has not been woken since that poll began.
const POLLING: u8 = 1;
/// The pipeline is in the thread's list for the next round, or the thread must repeat its current poll.
const WOKEN: u8 = 2;

/// The future that the flow's own task polls. It owns the pipeline, so dropping it ends the pipeline at once.
pub(super) struct OwnedPipeline {
    shared: Arc<SharedPipeline>,
    thread: Arc<ReaderThread>,
}

/// Holds a pipeline, and is its waker on the reader thread.
pub(super) struct SharedPipeline {
    thread: Weak<ReaderThread>,
    /// [`IDLE`], [`POLLING`] or [`WOKEN`].
    activity: AtomicU8,
    gauge: Arc<Gauge>,
    world: Arc<dyn World>,
    state: Mutex<SharedState>,
}

struct SharedState {
    /// `None` once the pipeline has been dropped.
    pipeline: Option<BoxFuture<'static, Exit>>,
    choice: ThreadChoice,
    poller: Poller,
}

enum Poller {
    OwnTask,
    /// The reader thread polls the pipeline, while its task waits. New timers and tasks belong to that task's runtime.
    ReaderThread {
        task: Waker,
        runtime: Handle,
    },
    /// The pipeline has ended or panicked on the reader thread.
    Ended(Box<thread::Result<Exit>>),
}

impl OwnedPipeline {
    pub(super) fn new(thread: Arc<ReaderThread>, pipeline: BoxFuture<'static, Exit>, view: &PipelineView<'_>) -> Self {
        let state = SharedState { pipeline: Some(pipeline), choice: ThreadChoice::default(), poller: Poller::OwnTask };
        let shared = SharedPipeline {
            thread: Arc::downgrade(&thread),
            activity: AtomicU8::new(IDLE),
            gauge: Arc::clone(view.gauge),
            world: Arc::clone(view.world),
            state: Mutex::new(state),
        };
        OwnedPipeline { shared: Arc::new(shared), thread }
    }
}

impl Future for OwnedPipeline {
    type Output = Exit;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Exit> {
        let SharedState { pipeline, choice, poller } = &mut *self.shared.state.lock();
        match std::mem::replace(poller, Poller::OwnTask) {
            Poller::Ended(result) => return Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic))),
            Poller::ReaderThread { .. } => (),
            Poller::OwnTask => {
                let polled = pipeline.as_mut().map_or(Poll::Pending, |pipeline| pipeline.as_mut().poll(cx));
                if polled.is_ready()
                    || !self.shared.may_share(choice, self.shared.world.now())
                    || self.thread.runtime().is_none()
                {
                    return polled;
                }
            }
        }
        *poller = Poller::ReaderThread { task: cx.waker().clone(), runtime: Handle::current() };
        // The pipeline must be polled there once, because everything that it waits for may still wake this task.
        self.shared.wake_by_ref();
        Poll::Pending
    }
}

impl Drop for OwnedPipeline {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        (state.poller, state.pipeline) = (Poller::OwnTask, None);
    }
}

impl SharedPipeline {
    fn may_share(&self, choice: &mut ThreadChoice, now: Moment) -> bool {
        let Gauge { bytes, may_run_late, .. } = &*self.gauge;
        may_run_late.load(Ordering::Relaxed) && choice.may_share(now, bytes.load(Ordering::Relaxed))
    }

    pub(super) fn prefetch(&self) {
        prefetch(&*self.gauge);
        self.state.try_lock().iter().flat_map(|state| state.pipeline.as_deref()).for_each(prefetch);
    }

    /// Polls the pipeline on the reader thread, unless it has to return to its task.
    pub(super) fn take_turn(self: &Arc<Self>, round_start: &mut Option<Moment>) {
        // The flow's task holds the lock while it polls or drops the pipeline, which can take long.
        let Some(mut state) = self.state.try_lock() else { return Arc::clone(self).queue() };
        let SharedState { pipeline, choice, poller } = &mut *state;
        let next = match (pipeline, &*poller) {
            (Some(pipeline), Poller::ReaderThread { runtime, .. }) => {
                let _context = runtime.enter();
                let Some(next) = self.poll_until_idle(pipeline, choice, round_start) else { return };
                Some(next)
            }
            _ => None,
        };
        // The task polls the pipeline next, or has done so already, so this wake-up is not needed any more.
        self.activity.store(IDLE, Ordering::Release);
        if let Some(Poller::ReaderThread { task, .. }) = next.map(|next| std::mem::replace(poller, next)) {
            drop(state);
            task.wake();
        }
    }

    /// Returns the pipeline's next poller, unless it stays on the thread.
    fn poll_until_idle(
        self: &Arc<Self>,
        pipeline: &mut BoxFuture<'static, Exit>,
        choice: &mut ThreadChoice,
        round_start: &mut Option<Moment>,
    ) -> Option<Poller> {
        let (waker, now) = (Waker::from(Arc::clone(self)), self.world.now());
        for _ in 0..allowed_polls(now.since(*round_start.get_or_insert(now))) {
            // A swap, unlike a store, makes the writes of every earlier waker visible to the poll.
            self.activity.swap(POLLING, Ordering::AcqRel);
            match catch_unwind(AssertUnwindSafe(|| pipeline.as_mut().poll(&mut Context::from_waker(&waker)))) {
                Ok(Poll::Pending) if self.may_share(choice, now) => (),
                Ok(Poll::Pending) => return Some(Poller::OwnTask),
                Ok(Poll::Ready(exit)) => return Some(Poller::Ended(Box::new(Ok(exit)))),
                Err(panic) => return Some(Poller::Ended(Box::new(Err(panic)))),
            }
            if self.activity.compare_exchange(POLLING, IDLE, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return None;
            }
        }
        choice.leave(now);
        Some(Poller::OwnTask)
    }

    fn queue(self: Arc<Self>) {
        if let Some(thread) = self.thread.upgrade() {
            thread.woken.lock().push(self);
        }
    }
}

impl Wake for SharedPipeline {
    fn wake(self: Arc<Self>) {
        if self.activity.swap(WOKEN, Ordering::AcqRel) == IDLE {
            self.queue();
        }
    }
}
