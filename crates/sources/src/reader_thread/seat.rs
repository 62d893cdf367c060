//! A pipeline that either its own task or the reader thread polls.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::prefetch::prefetch;
use tenure_document::moment::Moment;
use tenure_flow_rules::{
    reads::{MAX_ROUND_DURATION, ThreadChoice},
    supervisor::Exit,
};
use tenure_pipeline::{gauge::Gauge, source::PipelineView, world::World};
use tokio::runtime::Handle;

use super::ReaderThread;

/// The future that the flow's own task polls. It owns the pipeline, so dropping it ends the pipeline at once.
pub(super) struct SeatedPipeline {
    seat: Arc<Seat>,
    thread: Arc<ReaderThread>,
}

/// Holds a pipeline, and is its waker on the reader thread.
pub(super) struct Seat {
    thread: Weak<ReaderThread>,
    /// Whether the seat is in the thread's list for the next round.
    is_woken: AtomicBool,
    gauge: Arc<Gauge>,
    world: Arc<dyn World>,
    state: Mutex<SeatState>,
}

struct SeatState {
    /// `None` once the pipeline has been dropped.
    pipeline: Option<BoxFuture<'static, Exit>>,
    choice: ThreadChoice,
    place: Place,
}

enum Place {
    OwnTask,
    /// The reader thread polls the pipeline, while its task waits. New timers and tasks belong to that task's runtime.
    ReaderThread {
        task: Waker,
        runtime: Handle,
    },
    /// The pipeline has ended or panicked on the reader thread.
    Ended(Box<thread::Result<Exit>>),
}

impl SeatedPipeline {
    pub(super) fn new(thread: Arc<ReaderThread>, pipeline: BoxFuture<'static, Exit>, view: &PipelineView<'_>) -> Self {
        let state = SeatState { pipeline: Some(pipeline), choice: ThreadChoice::default(), place: Place::OwnTask };
        let seat = Seat {
            thread: Arc::downgrade(&thread),
            is_woken: AtomicBool::new(false),
            gauge: Arc::clone(view.gauge),
            world: Arc::clone(view.world),
            state: Mutex::new(state),
        };
        SeatedPipeline { seat: Arc::new(seat), thread }
    }
}

impl Future for SeatedPipeline {
    type Output = Exit;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Exit> {
        let SeatState { pipeline, choice, place } = &mut *self.seat.state.lock();
        match std::mem::replace(place, Place::OwnTask) {
            Place::Ended(result) => return Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic))),
            Place::ReaderThread { .. } => (),
            Place::OwnTask => {
                let polled = pipeline.as_mut().map_or(Poll::Pending, |pipeline| pipeline.as_mut().poll(cx));
                if polled.is_ready()
                    || !self.seat.may_share(choice, self.seat.world.now())
                    || self.thread.runtime().is_none()
                {
                    return polled;
                }
            }
        }
        *place = Place::ReaderThread { task: cx.waker().clone(), runtime: Handle::current() };
        // The pipeline must be polled there once, because everything that it waits for may still wake this task.
        self.seat.wake_by_ref();
        Poll::Pending
    }
}

impl Drop for SeatedPipeline {
    fn drop(&mut self) {
        let mut state = self.seat.state.lock();
        (state.place, state.pipeline) = (Place::OwnTask, None);
    }
}

impl Seat {
    fn may_share(&self, choice: &mut ThreadChoice, now: Moment) -> bool {
        let Gauge { bytes, may_run_late, .. } = &*self.gauge;
        may_run_late.load(Ordering::Relaxed) && choice.may_share(now, bytes.load(Ordering::Relaxed))
    }

    pub(super) fn prefetch(&self) {
        prefetch(&*self.gauge);
        self.state.try_lock().iter().flat_map(|state| state.pipeline.as_deref()).for_each(prefetch);
    }

    /// Polls the pipeline on the reader thread. If the round has already taken too long, returns it to its task instead.
    pub(super) fn take_turn(self: &Arc<Self>, round_start: &mut Option<Moment>) {
        // A swap, unlike a store, makes the writes of every earlier waker visible to the poll.
        self.is_woken.swap(false, Ordering::AcqRel);
        // The flow's task holds the lock while it polls or drops the pipeline, which can take long.
        let Some(mut state) = self.state.try_lock() else { return self.wake_by_ref() };
        let SeatState { pipeline: Some(pipeline), choice, place } = &mut *state else { return };
        let Place::ReaderThread { runtime, .. } = place else { return };
        let now = self.world.now();
        let next = if now.since(*round_start.get_or_insert(now)) >= MAX_ROUND_DURATION {
            choice.leave(now);
            Place::OwnTask
        } else {
            let (_context, waker) = (runtime.enter(), Waker::from(Arc::clone(self)));
            match catch_unwind(AssertUnwindSafe(|| pipeline.as_mut().poll(&mut Context::from_waker(&waker)))) {
                Ok(Poll::Pending) if self.may_share(choice, now) => return,
                Ok(Poll::Pending) => Place::OwnTask,
                Ok(Poll::Ready(exit)) => Place::Ended(Box::new(Ok(exit))),
                Err(panic) => Place::Ended(Box::new(Err(panic))),
            }
        };
        if let Place::ReaderThread { task, .. } = std::mem::replace(place, next) {
            drop(state);
            task.wake();
        }
    }
}

impl Wake for Seat {
    fn wake(self: Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::AcqRel)
            && let Some(thread) = self.thread.upgrade()
        {
            thread.woken.lock().push(self);
        }
    }
}
