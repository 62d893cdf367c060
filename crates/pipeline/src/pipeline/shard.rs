//! The shard, which runs all slow feeds of a node in rounds.
//!
//! Waking up for each small message costs more than handling the message, so the shard lets messages collect. A round
//! checks all sockets with one system call, gives each flow that has work one turn, and submits the rows of all of them
//! together. The next round passes on the result.
//!
//! A flow stays only while it does nothing but read a slow feed and write its rows. Its own task takes it back for
//! anything else, so a flood, a reconnect, a stop or a panic does not hold up the others. If the shard cannot keep up,
//! the surplus flows return to their tasks too. [`tenure_flow_rules::reads`] has the rules.

use std::{
    future::poll_fn,
    mem,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread,
};

use parking_lot::Mutex;
use tenure_codec::prefetch::prefetch;
use tenure_connector::{committer_task::in_one_round, world::World};
use tenure_document::moment::Moment;
use tenure_flow_rules::{
    reads::{MAX_ROUND_DURATION, ROUND_INTERVAL, ThreadChoice},
    supervisor::Exit,
};
use tenure_net::socket::{FeedSocket, Poller, Readiness};
use tracing::warn;

use super::running::{Pipeline, Running, TurnEnd};

const NEVER: Moment = Moment(u64::MAX);

/// A node's shard. Clones share the same state.
#[derive(Clone)]
pub struct Shard(Arc<ShardState>);

struct ShardState {
    /// The number of running flows that may join, and the number of them that the node reads without a delay.
    candidates: AtomicUsize,
    max_prompt_flows: usize,
    /// Without a poller, the runtime goes on watching the sockets.
    poller: Option<Poller>,
    inbox: Mutex<Inbox>,
}

/// What has happened since the last round.
#[derive(Default)]
struct Inbox {
    joined: Vec<Arc<Seat>>,
    woken: Vec<usize>,
    /// The indexes that no flow uses, and the number of all indexes.
    free: Vec<usize>,
    indexes: usize,
    /// Wakes a shard that has no flows.
    waker: Option<Waker>,
}

/// Holds a flow for one stay in the shard, and is its waker there.
struct Seat {
    shard: Weak<ShardState>,
    index: usize,
    is_woken: AtomicBool,
    stay: Mutex<Stay>,
}

enum Stay {
    Present {
        flow: Running,
        choice: ThreadChoice,
        task: Waker,
    },
    /// The flow waits for its task, with its result if it has ended or panicked.
    Over(Running, ThreadChoice, thread::Result<Option<Box<Exit>>>),
    Vacant,
}

/// What the shard knows about a seat without touching it.
struct Place {
    seat: Arc<Seat>,
    waker: Waker,
    /// When the flow needs its next turn.
    due: Moment,
    /// Present if the socket has changed, or anything else has woken the flow.
    news: Option<Readiness>,
}

/// A running flow that may join the shard.
pub(super) struct Candidate {
    shard: Shard,
    choice: ThreadChoice,
}

/// Ends a stay when the flow's task is dropped.
struct Reservation(Arc<Seat>);

impl Shard {
    /// Creates a shard, and returns the task that must run for as long as it is used. That task works for many
    /// milliseconds at a time. Flows join only while more than `max_prompt_flows` could do so.
    pub fn new(world: Arc<dyn World>, max_prompt_flows: usize) -> (Shard, impl Future<Output = ()> + Send + use<>) {
        let poller =
            Poller::new().inspect_err(|error| warn!(%error, "cannot watch the sockets of slow feeds together"));
        let (candidates, inbox) = Default::default();
        let shard = Arc::new(ShardState { candidates, max_prompt_flows, poller: poller.ok(), inbox });
        (Shard(Arc::clone(&shard)), async move { shard.run(&*world).await })
    }

    pub(super) fn candidate(self) -> Candidate {
        self.0.candidates.fetch_add(1, Ordering::Relaxed);
        Candidate { shard: self, choice: ThreadChoice::default() }
    }
}

impl ShardState {
    async fn run(&self, world: &dyn World) {
        let (mut places, mut turns) = (Vec::new(), Vec::new());
        loop {
            let mut began = poll_fn(|cx| self.poll_flows(cx).map(|()| world.now())).await;
            while self.has_flows() {
                let rest = began.after(ROUND_INTERVAL).since(world.now());
                world.sleep(rest.max(ROUND_INTERVAL - MAX_ROUND_DURATION)).await;
                began = world.now();
                self.find_turns(began, &mut places, &mut turns);
                in_one_round(|| self.take_turns(world, began, &mut places, &turns)).await;
            }
        }
    }

    fn has_flows(&self) -> bool {
        let inbox = self.inbox.lock();
        inbox.free.len() < inbox.indexes
    }

    fn poll_flows(&self, cx: &Context<'_>) -> Poll<()> {
        self.inbox.lock().waker = Some(cx.waker().clone());
        if self.has_flows() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Lists the places whose flows have work.
    fn find_turns(&self, now: Moment, places: &mut Vec<Option<Place>>, turns: &mut Vec<usize>) {
        // A flow is in the inbox before its socket is watched, so the sockets must be checked first.
        let mut changed = Vec::new();
        self.poller.iter().for_each(|poller| poller.check(|index, readiness| changed.push((index, readiness))));
        let mut inbox = self.inbox.lock();
        places.resize_with(inbox.indexes, || None);
        for seat in inbox.joined.drain(..) {
            let (index, waker) = (seat.index, Waker::from(Arc::clone(&seat)));
            places[index] = Some(Place { seat, waker, due: now, news: None });
        }
        for (index, readiness) in inbox.woken.drain(..).map(|index| (index, Readiness::Empty)).chain(changed) {
            places[index].iter_mut().for_each(|place| (place.due, place.news) = (now, place.news.max(Some(readiness))));
        }
        drop(inbox);
        turns.clear();
        turns.extend((0..places.len()).filter(|index| places[*index].as_ref().is_some_and(|place| place.due <= now)));
    }

    fn take_turns(&self, world: &dyn World, began: Moment, places: &mut [Option<Place>], turns: &[usize]) {
        for (turn, index) in turns.iter().enumerate() {
            // Each step needs the addresses that the previous one has loaded.
            let later = |turns_ahead: usize| places[*turns.get(turn + turns_ahead)?].as_ref();
            later(4).into_iter().for_each(|place| prefetch(&*place.seat));
            later(3).into_iter().for_each(|place| place.seat.peek(prefetch));
            later(2).into_iter().for_each(|place| place.seat.peek(Pipeline::prefetch));
            later(1).into_iter().for_each(|place| place.seat.peek(|flow| flow.prefetch_rest(place.news.is_some())));
            let (Some(place), now) = (&mut places[*index], world.now()) else { continue };
            let news = place.news.take();
            if let Some(due) = place.seat.take_turn(&place.waker, news, now, now.since(began) >= MAX_ROUND_DURATION) {
                place.due = due;
            } else {
                places[*index] = None;
                self.inbox.lock().free.push(*index);
            }
        }
    }
}

impl Seat {
    #[inline]
    fn peek(&self, look: impl FnOnce(&Pipeline)) {
        if let Some(Stay::Present { flow, .. }) = self.stay.try_lock().as_deref() {
            look(&flow.0);
        }
    }

    /// Returns when the flow needs its next turn, or `None` if it has left.
    fn take_turn(&self, waker: &Waker, news: Option<Readiness>, now: Moment, is_too_late: bool) -> Option<Moment> {
        // A swap, unlike a store, makes the writes of every earlier waker visible to the turn.
        let has_news = self.is_woken.swap(false, Ordering::AcqRel) || news.is_some();
        let mut stay = self.stay.lock();
        let Stay::Present { flow: Running(pipeline), choice, .. } = &mut *stay else { return None };
        let turn = || {
            if let Some(readiness) = news {
                pipeline.feed.socket().into_iter().for_each(|socket| socket.note(readiness));
            }
            if is_too_late { Ok(TurnEnd::Busy) } else { pipeline.take_turn(&mut Context::from_waker(waker), has_news) }
        };
        let end = catch_unwind(AssertUnwindSafe(turn));
        match end {
            Ok(Ok(TurnEnd::Waiting(due))) if is_slow(choice, pipeline, now) => return Some(due.unwrap_or(NEVER)),
            Ok(Ok(TurnEnd::Busy)) => choice.leave(now),
            _ => (),
        }
        if let Stay::Present { flow, choice, task } = mem::replace(&mut *stay, Stay::Vacant) {
            *stay = Stay::Over(flow, choice, end.map(|end| end.err().map(Box::new)));
            task.wake();
        }
        None
    }
}

fn is_slow(choice: &mut ThreadChoice, pipeline: &Pipeline, now: Moment) -> bool {
    choice.may_share(now, pipeline.parts.gauge.bytes.load(Ordering::Relaxed))
}

impl Wake for Seat {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.shard.upgrade().into_iter().for_each(|shard| shard.inbox.lock().woken.push(self.index));
        }
    }
}

impl Candidate {
    pub(super) fn may_join(&mut self, pipeline: &Pipeline) -> bool {
        self.shard.0.candidates.load(Ordering::Relaxed) > self.shard.0.max_prompt_flows
            && pipeline.is_steady()
            && is_slow(&mut self.choice, pipeline, pipeline.parts.world.now())
    }

    /// Leaves a flow to the shard until it has to return, or until anything wakes the calling task. Also returns the
    /// pipeline's result if it has ended.
    pub(super) async fn stay(&mut self, flow: Running) -> (Running, Option<Box<Exit>>) {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let reservation = self.join(flow, task);
        let mut is_woken = false;
        poll_fn(|_| if mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        let stay = mem::replace(&mut *reservation.0.stay.lock(), Stay::Vacant);
        let (mut flow, choice, end) = match stay {
            Stay::Present { flow, choice, .. } => (flow, choice, Ok(None)),
            Stay::Over(flow, choice, end) => (flow, choice, end),
            Stay::Vacant => unreachable!("only its own task takes a flow from its seat"),
        };
        self.choice = choice;
        flow.0.feed.socket().into_iter().for_each(FeedSocket::leave_poller);
        // The feed is dropped during the panic, as if its own task had polled it.
        let exit = end.unwrap_or_else(|panic| resume_unwind(panic));
        (flow, exit)
    }

    fn join(&mut self, flow: Running, task: Waker) -> Reservation {
        let (shard, now) = (&self.shard.0, flow.0.parts.world.now());
        let mut inbox = shard.inbox.lock();
        let index = inbox.free.pop().unwrap_or(inbox.indexes);
        inbox.indexes = inbox.indexes.max(index + 1);
        let stay = Mutex::new(Stay::Present { flow, choice: mem::take(&mut self.choice), task });
        let seat = Arc::new(Seat { shard: Arc::downgrade(shard), index, is_woken: AtomicBool::new(false), stay });
        inbox.joined.push(Arc::clone(&seat));
        inbox.waker.take().into_iter().for_each(Waker::wake);
        drop(inbox);
        if let (Stay::Present { flow, .. }, Some(poller)) = (&mut *seat.stay.lock(), &shard.poller) {
            flow.0.feed.socket().into_iter().for_each(|socket| socket.watch_with(poller, index));
        }
        // Until its first turn, everything that the flow waits for would wake its task.
        seat.take_turn(&Waker::from(Arc::clone(&seat)), Some(Readiness::Empty), now, false);
        Reservation(seat)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        self.shard.0.candidates.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let stay = mem::replace(&mut *self.0.stay.lock(), Stay::Vacant);
        drop(stay);
        // The shard frees the index in the seat's next turn.
        self.0.wake_by_ref();
    }
}
