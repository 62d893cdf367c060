//! The task that drives the group committer, a state machine that combines the batches of several flows into one
//! transaction. The task passes submitted batches and the writers' results to the state machine, and passes its
//! commands to the writers.
//!
//! All flows with the same sink address share one task. The task and its writers exit when the last handle to that sink
//! is dropped.

use std::{
    cell::RefCell,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::{Moment, Rng},
};
use tenure_flow_rules::grant::{Grant, Permit};
use tokio::{
    sync::mpsc,
    task::coop::{consume_budget, unconstrained},
};

use crate::{
    committer::{
        BatchId, Committer, Effect, Input, OpenBatches, Payload, SharedBatch, Submission, Target, Ticket, Work,
        WorkResult,
    },
    sink::{
        PendingWrite, Written,
        queued_part::{AnyBatch, HandleRequest, QueuedPart},
    },
    world::World,
};

/// A command for a writer task. Each writer is given at most one [`WriterCommand::Do`] at a time, so its command queue
/// stays short.
#[derive(Debug)]
pub enum WriterCommand<P> {
    /// Do this work and send back the result.
    Do(BatchId, Work<P>),
    /// Cancel this work as soon as possible, even if the sink has not responded.
    Cancel(BatchId),
}

/// Completes when the committer cancels `batch`.
pub async fn cancelled<P>(commands: &mut mpsc::UnboundedReceiver<WriterCommand<P>>, batch: BatchId) {
    loop {
        match commands.recv().await {
            Some(WriterCommand::Cancel(which)) if which == batch => return,
            // A writer works on one batch at a time, so any other command refers to an earlier batch and can be
            // ignored.
            Some(_) => {}
            // The channel closes when the last flow stops using this sink. No caller is waiting then, so the work can
            // be cancelled.
            None => return,
        }
    }
}

/// The batches that flows have submitted during [`in_one_round`].
#[derive(Default)]
pub struct SubmittedRound {
    /// Each committer that has received any, with the flow of its first one.
    committers: Vec<(mpsc::UnboundedSender<HandleRequest>, FlowId)>,
    batches: Vec<Arc<dyn AnyBatch>>,
}

impl SubmittedRound {
    /// True if no [queued](PendingWrite::is_queued) write of the round is still in flight, has failed or had a rejected
    /// record.
    pub fn is_committed(&self) -> bool {
        self.batches.iter().all(|batch| batch.is_committed())
    }
}

thread_local! {
    /// Present during [`in_one_round`].
    static ROUND: RefCell<Option<SubmittedRound>> = const { RefCell::new(None) };
}

/// Runs `work`, which polls many flows. Their batches reach each committer together, and are then written at once.
pub async fn in_one_round(work: impl FnOnce()) -> SubmittedRound {
    // Tokio's timers and channels would otherwise pretend not to be ready once the task has used up its budget.
    unconstrained(async {
        ROUND.set(Some(SubmittedRound::default()));
        work();
        let mut round = ROUND.take().unwrap_or_default();
        round.committers.drain(..).for_each(|(requests, flow)| drop(requests.send(HandleRequest::Hurry(flow))));
        round
    })
    .await
}

/// Sends a command to one writer without blocking.
pub type ToWriter<P> = Box<dyn Fn(WriterCommand<P>) + Send + Sync>;

/// The channel on which writers send their results. It can be used from any thread.
pub type ResultSender = mpsc::UnboundedSender<(BatchId, WorkResult)>;

/// The handle through which flows submit batches to the committer task. A flow has at most one write in flight, so the
/// queue is never longer than the number of flows.
pub struct Group<P> {
    queue: Arc<Queue<P>>,
    requests: mpsc::UnboundedSender<HandleRequest>,
}

struct Queue<P> {
    state: Mutex<QueueState<P>>,
    /// The latest value of [`Committer::table_allowance`], in milliseconds.
    table_allowance: AtomicU64,
}

struct QueueState<P> {
    batches: OpenBatches<P>,
    next_ticket: u64,
    task: TaskState,
}

/// Which submissions must wake the task.
#[derive(Clone, Copy, PartialEq)]
enum TaskState {
    Idle,
    /// Batches are waiting for the next transaction, and only an urgent one wakes the task. Thousands of slow feeds
    /// therefore reach it together.
    Gathering,
    Woken,
    /// An urgent batch has arrived since the task was woken.
    Urged,
    Exited,
}

impl<P: Payload> AnyBatch for SharedBatch<P> {
    fn poll(&self, index: usize, cx: &Context<'_>) -> Poll<PendingWrite> {
        let (written, at) = ready!(self.poll_reply(index, cx));
        Poll::Ready(P::conclude(self.part(index).expect("only a sealed batch gets results"), written).with_end(at))
    }

    fn is_committed(&self) -> bool {
        self.has_only_commits()
    }

    fn identify(&self, index: usize) -> Option<(FlowId, u64)> {
        self.part(index).map(|part| (part.flow.clone(), part.ticket.0))
    }
}

impl<P: Payload> Group<P> {
    /// Starts the committer task. `rng` generates the nonces, so its seed must be different in every process.
    pub fn start(
        world: Arc<dyn World>,
        rng: Rng,
        writers: Vec<ToWriter<P>>,
        results: mpsc::UnboundedReceiver<(BatchId, WorkResult)>,
    ) -> Group<P> {
        let (requests, incoming) = mpsc::unbounded_channel();
        let state = QueueState { batches: OpenBatches::default(), next_ticket: 0, task: TaskState::Idle };
        let queue = Arc::new(Queue { state: Mutex::new(state), table_allowance: AtomicU64::new(0) });
        let task = CommitterTask {
            machine: Committer::new(writers.len(), rng),
            world: Arc::clone(&world),
            writers,
            queue: Arc::clone(&queue),
            taken: Vec::new(),
        };
        world.spawn(Box::pin(task.run(incoming, results)));
        Group { queue, requests }
    }

    /// Makes the flow's submitted batch urgent. See [`Pacing::hurry`](crate::sink::Pacing::hurry).
    pub fn hurry(&self, flow: &FlowId) {
        // If the task has exited, the flow's write fails at once.
        drop(self.requests.send(HandleRequest::Hurry(flow.clone())));
    }

    /// See [`Committer::table_allowance`].
    pub fn table_allowance(&self) -> Duration {
        Duration::from_millis(self.queue.table_allowance.load(Ordering::Relaxed))
    }

    /// Submits one flow's batch at once.
    pub fn write(&self, permit: Permit<'_>, seq: u64, target: Target, load: P) -> PendingWrite {
        let (&Grant { ref flow, token, holder, origin, .. }, until) = (permit.grant, permit.until.cloned());
        // The task must see a strict flow's deadline without delay, even if the batch itself may wait.
        let is_urgent = !load.may_wait() || until.is_some();
        let is_in_round = ROUND.with_borrow(Option::is_some);
        let mut queue = self.queue.state.lock();
        let wakes = match queue.task {
            TaskState::Exited => return PendingWrite::done(gone()),
            _ if is_in_round => false,
            TaskState::Idle => true,
            TaskState::Gathering => is_urgent,
            TaskState::Woken if is_urgent => {
                queue.task = TaskState::Urged;
                false
            }
            TaskState::Woken | TaskState::Urged => false,
        };
        let ticket = Ticket(queue.next_ticket);
        queue.next_ticket += 1;
        let part = Submission { ticket, flow: flow.clone(), token, holder, origin, seq, target, until, load };
        let (batch, index) = queue.batches.add(part);
        ROUND.with_borrow_mut(|round| {
            let Some(SubmittedRound { committers, batches }) = round else { return };
            if batches.last().is_none_or(|last| !std::ptr::addr_eq(Arc::as_ptr(last), Arc::as_ptr(&batch))) {
                batches.push(batch.clone());
                if !committers.iter().any(|(requests, _)| requests.same_channel(&self.requests)) {
                    committers.push((self.requests.clone(), flow.clone()));
                }
            }
        });
        if wakes {
            queue.task = TaskState::Woken;
            drop(queue);
            // A task that exits now fails the batch.
            drop(self.requests.send(HandleRequest::TakeBatches));
        }
        PendingWrite::queued(QueuedPart { batch: Some(batch), index, requests: self.requests.clone() })
    }
}

fn gone() -> Written {
    Written::Failed(Reason::new(
        Code::SinkUnreachable,
        "the sink's background task has exited; the sink is reopened when the flow restarts",
    ))
}

struct CommitterTask<P> {
    machine: Committer<P>,
    world: Arc<dyn World>,
    writers: Vec<ToWriter<P>>,
    queue: Arc<Queue<P>>,
    /// The batches whose flows may still be waiting for results.
    taken: Vec<Weak<SharedBatch<P>>>,
}

impl<P> Drop for CommitterTask<P> {
    fn drop(&mut self) {
        let mut queue = self.queue.state.lock();
        queue.task = TaskState::Exited;
        let open = queue.batches.take();
        drop(queue);
        for batch in self.taken.iter().filter_map(Weak::upgrade).chain(open) {
            batch.parts().for_each(|part| part.reply(gone(), self.world.now()));
        }
    }
}

impl<P: Payload> CommitterTask<P> {
    async fn run(
        mut self,
        mut incoming: mpsc::UnboundedReceiver<HandleRequest>,
        mut results: mpsc::UnboundedReceiver<(BatchId, WorkResult)>,
    ) {
        let (mut stepped, mut requests, mut has_batches) = (self.world.now(), Vec::new(), false);
        loop {
            let first = tokio::select! {
                biased;
                Some((batch, result)) = results.recv() => Input::WorkResult(batch, result),
                received = incoming.recv_many(&mut requests, usize::MAX) => match received {
                    0 => return,
                    _ => Input::Tick,
                },
                () = consume_budget(), if has_batches => Input::Tick,
                () = self.wake(stepped) => Input::Tick,
            };
            requests.extend(std::iter::from_fn(|| incoming.try_recv().ok()));
            stepped = self.world.now();
            self.step(stepped, first, &mut requests);
            has_batches = self.has_batches_to_take();
        }
    }

    /// Passes `first`, the new batches and then the `requests` to the state machine, so that a withdrawal follows its batch.
    fn step(&mut self, now: Moment, first: Input<P>, requests: &mut Vec<HandleRequest>) {
        let mut queue = self.queue.state.lock();
        queue.task = TaskState::Woken;
        let batches = queue.batches.take();
        drop(queue);
        self.taken.retain(|batch| batch.strong_count() > 0);
        self.taken.extend(batches.iter().map(Arc::downgrade));
        let parts = batches.iter().flat_map(SharedBatch::parts).map(Input::Submit);
        let requests = requests.drain(..).filter_map(|request| match request {
            HandleRequest::TakeBatches => None,
            HandleRequest::Withdraw(batch, index) => {
                batch.identify(index).map(|(flow, it)| Input::Withdraw(flow, Ticket(it)))
            }
            HandleRequest::Hurry(flow) => Some(Input::Hurry(flow)),
        });
        let effects = self.machine.step_all(now, std::iter::once(first).chain(parts).chain(requests));
        self.queue.table_allowance.store(self.machine.table_allowance().as_millis() as u64, Ordering::Relaxed);
        for effect in effects {
            self.carry_out(effect, now);
        }
    }

    /// Returns true if batches that cannot wait have arrived during the last step. Otherwise, lets the next ones wake the
    /// task.
    fn has_batches_to_take(&self) -> bool {
        let mut queue = self.queue.state.lock();
        queue.task = match queue.task {
            TaskState::Urged => TaskState::Woken,
            _ if self.machine.is_gathering() => TaskState::Gathering,
            _ if queue.batches.is_empty() => TaskState::Idle,
            _ => TaskState::Woken,
        };
        queue.task == TaskState::Woken
    }

    /// Sleeps until the committer's next timer is due. `stepped` is the time at which the state machine last ran. A
    /// timer that has expired since then wakes the task immediately. Looking up the timer with the current time would
    /// miss it.
    async fn wake(&self, stepped: Moment) {
        match self.machine.wake(stepped) {
            Some(moment) => self.world.sleep(moment.since(self.world.now())).await,
            None => std::future::pending().await,
        }
    }

    fn carry_out(&mut self, effect: Effect<P>, now: Moment) {
        match effect {
            Effect::Do { batch, writer, work } => (self.writers[writer])(WriterCommand::Do(batch, work)),
            Effect::Cancel { batch, writer } => (self.writers[writer])(WriterCommand::Cancel(batch)),
            Effect::Reply(part, written) => part.reply(written, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use tenure_document::{
        flow::OnLeaseLoss,
        token::{Holder, Token},
    };
    use tenure_flow_rules::grant::Validity;

    use super::*;

    /// A clock that advances by a millisecond each time it is read, to simulate work taking time.
    #[derive(Default)]
    struct Busy(Arc<AtomicU64>);

    impl World for Busy {
        fn now(&self) -> Moment {
            Moment(self.0.fetch_add(1, Ordering::Relaxed))
        }

        fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
            let clock = Arc::clone(&self.0);
            Box::pin(async move {
                let _before = clock.fetch_add(span.as_millis() as u64, Ordering::Relaxed);
            })
        }

        fn spawn(&self, task: BoxFuture<'static, ()>) {
            drop(tokio::spawn(task));
        }
    }

    struct OneRow;

    impl Payload for OneRow {
        fn rows(&self) -> usize {
            1
        }

        fn rejected(&self) -> usize {
            0
        }

        fn weight(&self) -> usize {
            1
        }
    }

    fn grant() -> Grant {
        Grant {
            flow: FlowId::new("f").expect("an id"),
            token: Token::first(1, 1),
            holder: Holder(1),
            origin: 0,
            context: None,
            validity: Validity::until(Moment(u64::MAX)),
            on_lease_loss: OnLeaseLoss::RideThrough,
        }
    }

    #[tokio::test]
    async fn a_round_is_committed_only_once_its_writes_have_succeeded_and_they_keep_their_time() {
        let failure = WorkResult::TableUnusable { target: None, reason: Reason::new(Code::SinkRefuses, "dropped") };
        for (outcome, is_success) in [(WorkResult::Done { rejected_rows: Vec::new() }, true), (failure, false)] {
            let ((command, mut commands), (result, results)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
            let (world, writer) = (Arc::new(Busy::default()), move |order| drop(command.send(order)));
            let group = Group::start(world.clone(), Rng::from_seed(1), vec![Box::new(writer)], results);
            let (grant, mut write) = (grant(), None);
            let permit = grant.permit(Moment(0)).unwrap();
            let round = in_one_round(|| write = Some(group.write(permit, 1, "t".into(), OneRow))).await;
            let Some(WriterCommand::Do(batch, _)) = commands.recv().await else { panic!("nothing is written") };
            assert!(!round.is_committed());

            result.send((batch, outcome)).unwrap();
            // The next write starts only after the result of the first one.
            let _next = group.write(grant.permit(Moment(0)).unwrap(), 2, "t".into(), OneRow);
            commands.recv().await.unwrap();
            assert_eq!(round.is_committed(), is_success);
            let (mut write, before) = (write.unwrap(), world.now());
            assert_eq!(matches!((&mut write).await, Written::Committed { .. }), is_success);
            assert!(write.ended_at().unwrap() < before);
        }
    }

    #[tokio::test]
    async fn the_committer_timer_fires_even_if_its_deadline_passes_during_processing() {
        let (result, results) = mpsc::unbounded_channel();
        let writer = move |order| match order {
            WriterCommand::Do(batch, _) => drop(result.send((batch, WorkResult::Done { rejected_rows: Vec::new() }))),
            WriterCommand::Cancel(_) => {}
        };
        let group = Group::start(Arc::new(Busy::default()), Rng::from_seed(1), vec![Box::new(writer)], results);
        let grant = grant();
        for seq in 1..100 {
            let permit = grant.permit(Moment(0)).expect("it is valid");
            let written = group.write(permit, seq, "t".into(), OneRow);
            // This wait times out if the committer task misses its own timer, because no other event wakes the task.
            let written = tokio::time::timeout(Duration::from_secs(10), written).await;
            assert_eq!(written, Ok(Written::Committed { rows: 1, rejected: 0 }), "batch {seq}");
        }
    }
}
