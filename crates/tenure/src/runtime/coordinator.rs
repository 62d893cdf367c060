//! The task that drives the coordinator state machine. Every server runs one, and the store elects one of them as the
//! active coordinator.

use std::{sync::Arc, time::Duration};

use tenure_connect::world::World;
use tenure_core::{
    cluster_state::Fact,
    coordinator::{Coordinator, Effect, Input, OfficeRole, Settings},
    id::NodeName,
    mirror::WatchEvent,
    moment::Moment,
    placement::{Policy, measured::CounterSample},
    session::Standing,
};
use tenure_store::{Committed, Store, Txn};
use tokio::sync::{mpsc, watch};
use tracing::{debug, info};

use super::{
    critical_task::{self, Process},
    node::NodeHandle,
    preview,
};
use crate::{read_model::ReadModel, records::plans};

/// Timeout for a commit, after which its outcome counts as unknown. Scaled with the RPC timeout.
const COMMIT_PATIENCE: Duration = Duration::from_secs(3);
/// Lower and upper bounds on how long the coordinator loop sleeps between timer checks.
const TICK_MIN: Duration = Duration::from_millis(5);
const TICK_MAX: Duration = Duration::from_millis(250);
/// How often to refresh the reasons why flows cannot be placed.
const SAY_EVERY: Duration = Duration::from_secs(1);

/// Handle to a running coordinator task, whether it is active or on standby.
#[derive(Clone)]
pub struct CoordinatorHandle {
    world: Arc<dyn Process>,
    inputs: mpsc::UnboundedSender<Input>,
    post: watch::Receiver<OfficeRole>,
    resign_timeout: Duration,
}

impl CoordinatorHandle {
    /// Permanently gives up coordinator leadership, if this server has it. Returns once that is committed, or after a
    /// timeout.
    pub async fn resign(&self) {
        drop(self.inputs.send(Input::Resign));
        let mut post = self.post.clone();
        let retired = post.wait_for(|post| *post == OfficeRole::Retired);
        drop((&*self.world as &dyn World).within(self.resign_timeout, retired).await);
    }

    /// Returns the coordinator's current role.
    pub fn post(&self) -> OfficeRole {
        *self.post.borrow()
    }
}

/// Starts the coordinator task. `events` delivers the changes from the read model's watch.
pub fn start(
    world: Arc<dyn Process>,
    me: NodeName,
    settings: Settings,
    store: Arc<dyn Store>,
    node: NodeHandle,
    read_model: ReadModel,
    told: mpsc::UnboundedReceiver<Vec<WatchEvent<Fact>>>,
) -> CoordinatorHandle {
    let (inputs, inputs_in) = mpsc::unbounded_channel();
    let (post_out, post) = watch::channel(OfficeRole::Standby);
    let resign_timeout = store.scale_timeout(COMMIT_PATIENCE);
    let shell = Shell {
        world: Arc::clone(&world),
        policy: settings.policy.clone(),
        trade_every: settings.trade_every,
        machine: Coordinator::new(me.clone(), settings),
        me,
        store,
        node,
        read_model,
        answers: inputs.clone(),
        post: post_out,
        said: Moment(0),
        round: None,
    };
    critical_task::spawn(&world, "the coordinator task", shell.run(inputs_in, told));
    CoordinatorHandle { world, inputs, post, resign_timeout }
}

struct Shell {
    world: Arc<dyn Process>,
    machine: Coordinator,
    policy: Policy,
    me: NodeName,
    store: Arc<dyn Store>,
    node: NodeHandle,
    read_model: ReadModel,
    answers: mpsc::UnboundedSender<Input>,
    post: watch::Sender<OfficeRole>,
    said: Moment,
    trade_every: Duration,
    /// When the current measurement round began, and the counter values at that time.
    round: Option<(Moment, CounterSample)>,
}

impl Shell {
    async fn run(
        mut self,
        mut inputs: mpsc::UnboundedReceiver<Input>,
        mut told: mpsc::UnboundedReceiver<Vec<WatchEvent<Fact>>>,
    ) {
        let mut status = self.node.status();
        loop {
            let wake =
                self.machine.wake_at().map_or(TICK_MAX, |at| at.since(self.world.now())).clamp(TICK_MIN, TICK_MAX);
            let input = tokio::select! {
                biased;
                changed = status.changed() => match changed {
                    Ok(()) => None,
                    Err(_) => return, // The node has shut down, so the process is exiting.
                },
                Some(input) = inputs.recv() => Some(input),
                Some(batch) = told.recv() => {
                    for event in batch {
                        self.step(Input::Watched(event));
                    }
                    None
                }
                () = self.world.sleep(wake) => None,
            };
            let now = *status.borrow_and_update();
            let session = now.session.filter(|_| now.standing == Standing::Live);
            self.step(Input::Session(session));
            if let Some(input) = input {
                self.step(input);
            }
            self.measure();
            self.show();
        }
    }

    /// Feeds load measurements to the state machine once per round. The first round starts when this server becomes
    /// coordinator, so an election never makes a swap happen earlier.
    fn measure(&mut self) {
        let now = self.world.now();
        if self.machine.post() != OfficeRole::Active {
            self.round = None;
        } else if self.round.as_ref().is_none_or(|(began, _)| now.since(*began) >= self.trade_every) {
            let sample = self.read_model.snapshot().statuses().sample(now);
            let measured = self.round.as_ref().map(|(_, before)| sample.since(before));
            self.round = Some((now, sample));
            if let Some(measured) = measured.filter(|measured| !measured.nodes.is_empty()) {
                self.step(Input::Measured(measured));
            }
        }
    }

    fn step(&mut self, input: Input) {
        for effect in self.machine.step(self.world.now(), input) {
            self.perform(effect);
        }
    }

    fn perform(&self, effect: Effect) {
        match &effect {
            Effect::Commit { writes, .. } => {
                writes.iter().for_each(|write| debug!(%write, "coordinator is committing a write"))
            }
            Effect::Campaign(_) | Effect::Resign(_) => {
                debug!(%effect, "coordinator is claiming or resigning leadership")
            }
        }
        match effect {
            Effect::Campaign(session) => {
                if let Some(lease) = self.node.lease() {
                    self.commit(vec![plans::campaign(&self.me, session, lease)], |_| None);
                }
            }
            Effect::Resign(office) => {
                let post = self.post.clone();
                self.commit(vec![plans::resign(&office)], move |committed| {
                    // On any other outcome, the state machine retries until this server is no longer the coordinator.
                    if let Committed::Done(_) | Committed::Refused(_) = committed {
                        post.send_replace(OfficeRole::Retired);
                    }
                    None
                });
            }
            Effect::Commit { batch, office, writes } => {
                self.commit(plans::commits(&office, &writes), move |committed| {
                    Some(Input::Answer(batch, plans::answer(committed)))
                });
            }
        }
    }

    /// Commits the transactions in order and stops at the first one that fails. `then` receives the last result.
    fn commit(&self, txns: Vec<Txn>, then: impl FnOnce(Committed) -> Option<Input> + Send + 'static) {
        let (store, answers) = (Arc::clone(&self.store), self.answers.clone());
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            let mut last = Committed::Unknown("there was nothing to commit".to_owned());
            for txn in txns {
                let answered = world.within(store.scale_timeout(COMMIT_PATIENCE), store.commit(txn)).await;
                last = answered.unwrap_or_else(|| Committed::Unknown("the commit timed out".to_owned()));
                if !matches!(last, Committed::Done(_)) {
                    debug!(committed = %last, "a commit by the coordinator did not succeed");
                    break;
                }
            }
            if let Some(input) = then(last) {
                drop(answers.send(input));
            }
        }));
    }

    fn show(&mut self) {
        let post = self.machine.post();
        let was = *self.post.borrow();
        // If this server has leadership to give up, report it as retired only once the resignation is committed.
        let resigning = post == OfficeRole::Retired && matches!(was, OfficeRole::Active | OfficeRole::CatchingUp);
        if post != was && was != OfficeRole::Retired && !resigning {
            info!(role = %post, "coordinator role changed");
            self.post.send_replace(post);
        }
        let now = self.world.now();
        if now >= self.said.after(SAY_EVERY) {
            self.said = now;
            self.say_what_has_no_place();
        }
    }

    /// Publishes why each unplaced flow has no node. Every server can compute this, because the planner is a pure
    /// function of the cluster state.
    fn say_what_has_no_place(&self) {
        if let Some(cluster_state) = self.machine.cluster_state() {
            self.read_model.set_unplaced(preview::why_homeless(cluster_state, &self.policy));
        }
    }
}
