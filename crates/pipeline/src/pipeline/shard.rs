//! The shard, which runs all slow feeds of a node in rounds.
//!
//! Waking up for each small message costs more than handling the message, so the shard lets messages collect. A round
//! checks all sockets with one system call, gives each flow that has work one turn, and submits the rows of all of them
//! together. If the next round finds them all committed, each flow takes its result with its next record.
//! Otherwise they get a turn at once.
//!
//! A flow remains only while it does nothing but read a slow feed and write its rows. Its own task takes it back for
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
use tenure_connector::{
    committer_task::{SubmittedRound, in_one_round},
    world::World,
};
use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::{
    reads::{MAX_RESULT_DELAY, MAX_ROUND_DURATION, ROUND_INTERVAL, ThreadChoice},
    supervisor::Exit,
};
use tenure_net::socket::{FeedSocket, Poller, SocketState};
use tracing::warn;

use super::running::{Pipeline, Running, TurnEnd};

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
    joined: Vec<(FlowId, Arc<ShardMember>)>,
    woken: Vec<usize>,
    /// The indexes that no flow uses, and the number of all indexes.
    free: Vec<usize>,
    indexes: usize,
    /// Wakes a shard that has no flows.
    waker: Option<Waker>,
}

/// Holds a flow from when it joins the shard until it leaves, and is its waker there.
struct ShardMember {
    shard: Weak<ShardState>,
    index: usize,
    is_woken: AtomicBool,
    membership: Mutex<Membership>,
}

enum Membership {
    Present {
        flow: Running,
        choice: ThreadChoice,
        task: Waker,
    },
    /// The flow waits for its task, with its result if it has ended or panicked.
    Left(Running, ThreadChoice, thread::Result<Option<Box<Exit>>>),
    Taken,
}

/// What the shard knows about a member without touching its memory.
struct MemberSchedule {
    flow: FlowId,
    member: Arc<ShardMember>,
    waker: Waker,
    /// When the flow needs its next turn.
    due: Moment,
    /// Present if the socket has changed, or anything else has woken the flow.
    input: Option<SocketState>,
}

/// A running flow that may join the shard.
pub(super) struct Candidate {
    shard: Shard,
    choice: ThreadChoice,
}

/// Removes a flow from the shard when its task is dropped.
struct MembershipGuard(Arc<ShardMember>);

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

    pub(super) fn candidate(self) -> Box<Candidate> {
        self.0.candidates.fetch_add(1, Ordering::Relaxed);
        Box::new(Candidate { shard: self, choice: ThreadChoice::default() })
    }
}

impl ShardState {
    async fn run(&self, world: &dyn World) {
        let (mut schedules, mut turns) = (Vec::new(), Vec::new());
        loop {
            let mut submitted = SubmittedRound::default();
            let mut began = poll_fn(|cx| self.poll_flows(cx).map(|()| world.now())).await;
            while self.has_flows() {
                let rest = began.after(ROUND_INTERVAL).since(world.now());
                world.sleep(rest.max(ROUND_INTERVAL - MAX_ROUND_DURATION)).await;
                began = world.now();
                if mem::take(&mut submitted).is_committed() {
                    turns.clear();
                }
                self.find_turns(began, &mut schedules, &mut turns);
                submitted = in_one_round(|| self.take_turns(world, began, &mut schedules, &mut turns)).await;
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

    /// Lists the indexes of the flows that have work. Those that are in `turns` already get another turn.
    fn find_turns(&self, now: Moment, schedules: &mut Vec<Option<MemberSchedule>>, turns: &mut Vec<usize>) {
        // A flow is in the inbox before its socket is watched, so the sockets must be checked first.
        let mut changed = Vec::new();
        self.poller.iter().for_each(|poller| poller.check(|index, readiness| changed.push((index, readiness))));
        let mut inbox = self.inbox.lock();
        schedules.resize_with(inbox.indexes, || None);
        for (flow, member) in inbox.joined.drain(..) {
            let (index, waker) = (member.index, Waker::from(Arc::clone(&member)));
            schedules[index] = Some(MemberSchedule { flow, member, waker, due: now, input: None });
        }
        for (index, readiness) in inbox.woken.drain(..).map(|index| (index, SocketState::Empty)).chain(changed) {
            schedules[index]
                .iter_mut()
                .for_each(|schedule| (schedule.due, schedule.input) = (now, schedule.input.max(Some(readiness))));
        }
        drop(inbox);
        turns.drain(..).for_each(|index| schedules[index].iter_mut().for_each(|schedule| schedule.due = now));
        turns.extend((0..schedules.len()).filter(|index| schedules[*index].as_ref().is_some_and(|it| it.due <= now)));
        // A transaction has its flows in this order, so the sink then reads the batches from start to end.
        turns.sort_by_key(|index| schedules[*index].as_ref().map(|schedule| &schedule.flow));
    }

    /// Leaves in `turns` the flows that have submitted a batch, and will not check on it in the next round.
    fn take_turns(
        &self,
        world: &dyn World,
        began: Moment,
        schedules: &mut [Option<MemberSchedule>],
        turns: &mut Vec<usize>,
    ) {
        let mut unchecked = Vec::with_capacity(turns.len());
        for (turn, index) in turns.iter().enumerate() {
            // Each step needs the addresses that the previous one has loaded.
            let later = |turns_ahead: usize| Some(&*schedules[*turns.get(turn + turns_ahead)?].as_ref()?.member);
            later(4).into_iter().for_each(prefetch);
            later(3).into_iter().for_each(|member| member.peek(prefetch));
            later(2).into_iter().for_each(|member| member.peek(Pipeline::prefetch));
            later(1).into_iter().for_each(|member| member.peek(Pipeline::prefetch_rest));
            let (Some(MemberSchedule { member, waker, due, input, .. }), now) = (&mut schedules[*index], world.now())
            else {
                continue;
            };
            match member.take_turn(waker, input.take(), now, now.since(began) >= MAX_ROUND_DURATION) {
                TurnEnd::Waiting(next) => *due = next,
                TurnEnd::Submitted => {
                    *due = now.after(MAX_RESULT_DELAY);
                    unchecked.push(*index);
                }
                TurnEnd::Busy | TurnEnd::Interrupted => {
                    schedules[*index] = None;
                    self.inbox.lock().free.push(*index);
                }
            }
        }
        *turns = unchecked;
    }
}

impl ShardMember {
    #[inline]
    fn peek(&self, look: impl FnOnce(&Pipeline)) {
        if let Some(Membership::Present { flow, .. }) = self.membership.try_lock().as_deref() {
            look(&flow.0);
        }
    }

    /// Returns [`TurnEnd::Interrupted`] if the flow has left the shard, for whatever reason.
    fn take_turn(&self, waker: &Waker, input: Option<SocketState>, now: Moment, is_too_late: bool) -> TurnEnd {
        // A swap, unlike a store, makes the writes of every earlier waker visible to the turn.
        let has_input = self.is_woken.swap(false, Ordering::AcqRel) || input.is_some();
        let mut membership = self.membership.lock();
        let Membership::Present { flow: Running(pipeline), choice, .. } = &mut *membership else {
            return TurnEnd::Interrupted;
        };
        let turn = || {
            if let Some(readiness) = input {
                pipeline.feed.socket().into_iter().for_each(|socket| socket.note(readiness));
            }
            if is_too_late { Ok(TurnEnd::Busy) } else { pipeline.take_turn(&mut Context::from_waker(waker), has_input) }
        };
        let end = catch_unwind(AssertUnwindSafe(turn));
        match end {
            Ok(Ok(end @ (TurnEnd::Waiting(_) | TurnEnd::Submitted))) if is_slow(choice, pipeline, now) => return end,
            Ok(Ok(TurnEnd::Busy)) => choice.leave(now),
            _ => (),
        }
        if let Membership::Present { flow, choice, task } = mem::replace(&mut *membership, Membership::Taken) {
            *membership = Membership::Left(flow, choice, end.map(|end| end.err().map(Box::new)));
            task.wake();
        }
        TurnEnd::Interrupted
    }
}

fn is_slow(choice: &mut ThreadChoice, pipeline: &Pipeline, now: Moment) -> bool {
    choice.may_share(now, pipeline.parts.gauge.bytes.load(Ordering::Relaxed))
}

impl Wake for ShardMember {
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
    pub(super) async fn run(&mut self, flow: Running) -> (Running, Option<Box<Exit>>) {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let guard = self.join(flow, task);
        let mut is_woken = false;
        poll_fn(|_| if mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        let membership = mem::replace(&mut *guard.0.membership.lock(), Membership::Taken);
        let (mut flow, choice, end) = match membership {
            Membership::Present { flow, choice, .. } => (flow, choice, Ok(None)),
            Membership::Left(flow, choice, end) => (flow, choice, end),
            Membership::Taken => unreachable!("only its own task takes a flow out of the shard"),
        };
        self.choice = choice;
        flow.0.feed.socket().into_iter().for_each(FeedSocket::unwatch);
        // The feed is dropped during the panic, as if its own task had polled it.
        let exit = end.unwrap_or_else(|panic| resume_unwind(panic));
        // A write whose result has been waiting must not look late.
        let exit = exit.or_else(|| flow.0.poll_commit(&mut Context::from_waker(Waker::noop())).err().map(Box::new));
        (flow, exit)
    }

    fn join(&mut self, flow: Running, task: Waker) -> MembershipGuard {
        let (shard, id, now) = (&self.shard.0, flow.0.parts.grant.flow.clone(), flow.0.parts.world.now());
        let mut inbox = shard.inbox.lock();
        let index = inbox.free.pop().unwrap_or(inbox.indexes);
        inbox.indexes = inbox.indexes.max(index + 1);
        let membership = Mutex::new(Membership::Present { flow, choice: mem::take(&mut self.choice), task });
        let member =
            Arc::new(ShardMember { shard: Arc::downgrade(shard), index, is_woken: AtomicBool::new(false), membership });
        inbox.joined.push((id, Arc::clone(&member)));
        inbox.waker.take().into_iter().for_each(Waker::wake);
        drop(inbox);
        if let (Membership::Present { flow, .. }, Some(poller)) = (&mut *member.membership.lock(), &shard.poller) {
            flow.0.feed.socket().into_iter().for_each(|socket| socket.watch_with(poller, index));
        }
        // Until its first turn, everything that the flow waits for would wake its task.
        member.take_turn(&Waker::from(Arc::clone(&member)), Some(SocketState::Empty), now, false);
        MembershipGuard(member)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        self.shard.0.candidates.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for MembershipGuard {
    fn drop(&mut self) {
        let membership = mem::replace(&mut *self.0.membership.lock(), Membership::Taken);
        drop(membership);
        // The shard frees the index in the member's next turn.
        self.0.wake_by_ref();
    }
}
