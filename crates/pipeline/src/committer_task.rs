//! The task that drives the group committer, a state machine that combines the batches of several flows into one
//! transaction. The task passes submitted batches and the writers' results to the state machine, and passes its
//! commands to the writers.
//!
//! All flows with the same sink address share one task. The task and its writers exit when the last handle to that sink
//! is dropped.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::{Moment, Rng},
};
use tenure_flow_rules::grant::Permit;
use tokio::sync::{mpsc, oneshot};

use crate::{
    committer::{BatchId, Committer, Effect, HashMap, Input, Payload, Submission, Target, Ticket, Work, WorkResult},
    sink::Written,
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

/// Sends a command to one writer without blocking.
pub type ToWriter<P> = Box<dyn Fn(WriterCommand<P>) + Send + Sync>;

/// The channel on which writers send their results. It can be used from any thread.
pub type ResultSender = mpsc::UnboundedSender<(BatchId, WorkResult)>;

/// The handle through which flows submit batches to the committer task. A flow has at most one write in flight, so the
/// queue is never longer than the number of flows.
pub struct Group<P> {
    requests: mpsc::UnboundedSender<HandleRequest<P>>,
    /// Wakes the task for an urgent request. While batches are waiting for the next transaction, other requests stay in
    /// the queue, so that thousands of low-traffic flows do not each wake the task.
    urgent: mpsc::Sender<()>,
    tickets: AtomicU64,
    /// The latest value of [`Committer::table_allowance`], in milliseconds.
    table_allowance: Arc<AtomicU64>,
}

/// A request from a flow's handle to the committer task.
enum HandleRequest<P> {
    Submit(Arc<Submission<P>>, oneshot::Sender<Written>),
    Withdraw(FlowId, Ticket),
    Hurry(FlowId),
}

/// A guard that withdraws the submission if the caller stops waiting for the result.
struct Waiting<'w, P> {
    requests: &'w mpsc::UnboundedSender<HandleRequest<P>>,
    flow: &'w FlowId,
    ticket: Ticket,
    replied: bool,
}

impl<P> Drop for Waiting<'_, P> {
    fn drop(&mut self) {
        if !self.replied {
            // If the task has exited, there is nothing to withdraw.
            drop(self.requests.send(HandleRequest::Withdraw(self.flow.clone(), self.ticket)));
        }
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
        let (urgent, wake_ups) = mpsc::channel(1);
        let table_allowance = Arc::<AtomicU64>::default();
        let task = CommitterTask {
            machine: Committer::new(writers.len(), rng),
            world: Arc::clone(&world),
            writers,
            waiting: HashMap::default(),
            table_allowance: Arc::clone(&table_allowance),
        };
        world.spawn(Box::pin(task.run(incoming, wake_ups, results)));
        Group { requests, urgent, tickets: AtomicU64::new(0), table_allowance }
    }

    /// Makes the flow's submitted batch urgent. See [`Pacing::hurry`](crate::sink::Pacing::hurry).
    pub fn hurry(&self, flow: &FlowId) {
        // If the task has exited, the flow's write fails at once.
        drop(self.requests.send(HandleRequest::Hurry(flow.clone())));
        self.wake_task();
    }

    /// See [`Committer::table_allowance`].
    pub fn table_allowance(&self) -> Duration {
        Duration::from_millis(self.table_allowance.load(Ordering::Relaxed))
    }

    fn wake_task(&self) {
        // If the channel is full, the task is about to wake up anyway.
        let _full = self.urgent.try_send(());
    }

    /// Submits one flow's batch and waits for the result.
    pub async fn write(&self, permit: Permit<'_>, seq: u64, target: Target, load: impl Into<Arc<P>>) -> Written {
        let ticket = Ticket(self.tickets.fetch_add(1, Ordering::Relaxed));
        let grant = permit.grant;
        let submission = Submission {
            ticket,
            flow: grant.flow.clone(),
            token: grant.token,
            holder: grant.holder,
            seq,
            target,
            until: permit.until.cloned(),
            load: load.into(),
        };
        // The task must see a strict flow's deadline at once, even if the batch itself may wait.
        let is_urgent = !submission.load.may_wait() || submission.until.is_some();
        let (reply, receiver) = oneshot::channel();
        if self.requests.send(HandleRequest::Submit(Arc::new(submission), reply)).is_err() {
            return gone();
        }
        if is_urgent {
            self.wake_task();
        }
        let mut waiting = Waiting { requests: &self.requests, flow: &grant.flow, ticket, replied: false };
        let written = receiver.await.unwrap_or_else(|_| gone());
        waiting.replied = true;
        written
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
    waiting: HashMap<Ticket, oneshot::Sender<Written>>,
    table_allowance: Arc<AtomicU64>,
}

impl<P: Payload> CommitterTask<P> {
    async fn run(
        mut self,
        mut incoming: mpsc::UnboundedReceiver<HandleRequest<P>>,
        mut wake_ups: mpsc::Receiver<()>,
        mut results: mpsc::UnboundedReceiver<(BatchId, WorkResult)>,
    ) {
        let mut stepped = self.world.now();
        loop {
            let first = tokio::select! {
                biased;
                Some((batch, result)) = results.recv() => Input::WorkResult(batch, result),
                wake_up = wake_ups.recv() => match wake_up {
                    Some(()) => Input::Tick,
                    None => return,
                },
                Some(request) = incoming.recv(), if !self.machine.is_gathering() => input(&mut self.waiting, request),
                () = self.wake(stepped) => Input::Tick,
            };
            stepped = self.world.now();
            let queued = std::iter::from_fn(|| Some(input(&mut self.waiting, incoming.try_recv().ok()?)));
            let effects = self.machine.step_all(stepped, std::iter::once(first).chain(queued));
            self.table_allowance.store(self.machine.table_allowance().as_millis() as u64, Ordering::Relaxed);
            for effect in effects {
                self.carry_out(effect);
            }
        }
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

    fn carry_out(&mut self, effect: Effect<P>) {
        match effect {
            Effect::Do { batch, writer, work } => (self.writers[writer])(WriterCommand::Do(batch, work)),
            Effect::Cancel { batch, writer } => (self.writers[writer])(WriterCommand::Cancel(batch)),
            Effect::Reply(ticket, written) => {
                // The caller may have dropped its future, in which case the result is discarded.
                if let Some(reply) = self.waiting.remove(&ticket) {
                    drop(reply.send(written));
                }
            }
        }
    }
}

/// Converts a flow's request into an input for the state machine, and records which callers are waiting for a result.
fn input<P>(waiting: &mut HashMap<Ticket, oneshot::Sender<Written>>, request: HandleRequest<P>) -> Input<P> {
    match request {
        HandleRequest::Submit(submission, reply) => {
            waiting.insert(submission.ticket, reply);
            Input::Submit(submission)
        }
        HandleRequest::Withdraw(flow, ticket) => {
            waiting.remove(&ticket);
            Input::Withdraw(flow, ticket)
        }
        HandleRequest::Hurry(flow) => Input::Hurry(flow),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use tenure_document::{
        flow::OnLeaseLoss,
        token::{Holder, Token},
    };
    use tenure_flow_rules::grant::{Grant, Validity};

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

    #[tokio::test]
    async fn the_committer_timer_fires_even_if_its_deadline_passes_during_processing() {
        let (result, results) = mpsc::unbounded_channel();
        let writer = move |order| match order {
            WriterCommand::Do(batch, _) => drop(result.send((batch, WorkResult::Done { rejected_rows: Vec::new() }))),
            WriterCommand::Cancel(_) => {}
        };
        let group = Group::start(Arc::new(Busy::default()), Rng::from_seed(1), vec![Box::new(writer)], results);
        let grant = Grant {
            flow: FlowId::new("f").expect("an id"),
            token: Token::first(1, 1),
            holder: Holder(1),
            origin: 0,
            context: None,
            validity: Validity::until(Moment(u64::MAX)),
            on_lease_loss: OnLeaseLoss::RideThrough,
        };
        for seq in 1..100 {
            let permit = grant.permit(Moment(0)).expect("it is valid");
            let written = group.write(permit, seq, "t".into(), OneRow);
            // This wait times out if the committer task misses its own timer, because no other event wakes the task.
            let written = tokio::time::timeout(Duration::from_secs(10), written).await;
            assert_eq!(written, Ok(Written::Committed { rows: 1, rejected: 0 }), "batch {seq}");
        }
    }
}
