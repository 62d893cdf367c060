//! The task that drives the coordinator state machine. Every server runs one, and the store elects one of them as the
//! active coordinator.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tenure_connector::world::World;
use tenure_control::{
    admission::refused_coordinator,
    cluster_state::Fact,
    coordinator::{Coordinator, CoordinatorRole, Effect, Input, RecordChange, Settings, Write},
    mirror::WatchEvent,
    placement::measured::CounterSample,
    session::Standing,
};
use tenure_document::{
    id::{NodeName, SessionId},
    moment::Moment,
};
use tenure_store::{Committed, Store, Txn};
use tokio::sync::{mpsc, watch};
use tracing::{debug, info, warn};

use super::{
    critical_task::{self, Process},
    node::NodeHandle,
};
use crate::{read_model::ReadModel, records::plans};

/// Timeout for a commit. If it expires, the commit's outcome counts as unknown. This base value is scaled in proportion
/// to the configured RPC timeout.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Lower and upper bounds on how long the coordinator loop sleeps between timer checks.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(5);
const MAX_TICK_INTERVAL: Duration = Duration::from_millis(250);
/// How often to refresh the reasons why flows cannot be placed.
const UNPLACED_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often a server checks whether the coordinator's release is refused. A deposed coordinator may win the next
/// election too, so the check repeats.
const DEPOSE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the active coordinator looks up the flows that have a backlog. This is shorter than the time for which a new
/// coordinator defers rebalancing.
const BACKLOG_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Handle to a running coordinator task, whether it is active or on standby.
#[derive(Clone)]
pub struct CoordinatorHandle {
    world: Arc<dyn Process>,
    inputs: mpsc::UnboundedSender<Input>,
    role: watch::Receiver<CoordinatorRole>,
    resign_timeout: Duration,
}

impl CoordinatorHandle {
    /// Permanently gives up coordinator leadership, if this server has it. Returns once that is committed, or after a
    /// timeout.
    pub async fn resign(&self) {
        drop(self.inputs.send(Input::Resign));
        let mut role = self.role.clone();
        let retired = role.wait_for(|role| *role == CoordinatorRole::Retired);
        drop((&*self.world as &dyn World).timeout(self.resign_timeout, retired).await);
    }

    /// Returns the coordinator's current role.
    pub fn role(&self) -> CoordinatorRole {
        *self.role.borrow()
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
    events: mpsc::UnboundedReceiver<Vec<WatchEvent<Fact>>>,
) -> CoordinatorHandle {
    let (inputs, inputs_in) = mpsc::unbounded_channel();
    let (role_out, role) = watch::channel(CoordinatorRole::Standby);
    let resign_timeout = store.scale_timeout(COMMIT_TIMEOUT);
    let shell = Shell {
        world: Arc::clone(&world),
        swap_interval: settings.swap_interval,
        machine: Coordinator::new(me.clone(), settings),
        me,
        store,
        node,
        read_model,
        results: inputs.clone(),
        role: role_out,
        unplaced_refreshed_at: Moment(0),
        backlogs_refreshed_at: Moment(0),
        coordinator_checked_at: Moment(0),
        round: None,
    };
    critical_task::spawn(&world, "the coordinator task", shell.run(inputs_in, events));
    CoordinatorHandle { world, inputs, role, resign_timeout }
}

struct Shell {
    world: Arc<dyn Process>,
    machine: Coordinator,
    me: NodeName,
    store: Arc<dyn Store>,
    node: NodeHandle,
    read_model: ReadModel,
    results: mpsc::UnboundedSender<Input>,
    role: watch::Sender<CoordinatorRole>,
    unplaced_refreshed_at: Moment,
    backlogs_refreshed_at: Moment,
    coordinator_checked_at: Moment,
    swap_interval: Duration,
    /// When the current period of load measurement began, and the counter values at that time.
    round: Option<(Moment, CounterSample)>,
}

impl Shell {
    async fn run(
        mut self,
        mut inputs: mpsc::UnboundedReceiver<Input>,
        mut events: mpsc::UnboundedReceiver<Vec<WatchEvent<Fact>>>,
    ) {
        let mut status = self.node.status();
        loop {
            let wake = self
                .machine
                .wake_at()
                .map_or(MAX_TICK_INTERVAL, |at| at.since(self.world.now()))
                .clamp(MIN_TICK_INTERVAL, MAX_TICK_INTERVAL);
            let input = tokio::select! {
                biased;
                changed = status.changed() => match changed {
                    Ok(()) => None,
                    Err(_) => return, // The node has shut down, so the process is exiting.
                },
                Some(input) = inputs.recv() => Some(input),
                Some(batch) = events.recv() => {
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
            self.refresh_backlogs();
            if let Some(input) = input {
                self.step(input);
            }
            if let Some(session) = session {
                self.depose_refused_coordinator(session);
            }
            self.measure();
            self.publish_state();
        }
    }

    fn refresh_backlogs(&mut self) {
        let now = self.world.now();
        let is_due = now >= self.backlogs_refreshed_at.after(BACKLOG_REFRESH_INTERVAL);
        if is_due && self.machine.role() == CoordinatorRole::Active {
            self.backlogs_refreshed_at = now;
            self.step(Input::Backlogged(self.read_model.flows_with_backlog()));
        }
    }

    fn depose_refused_coordinator(&mut self, session: SessionId) {
        let now = self.world.now();
        if self.machine.role() != CoordinatorRole::Standby || now < self.coordinator_checked_at.after(DEPOSE_INTERVAL) {
            return;
        }
        self.coordinator_checked_at = now;
        let refused = self.machine.cluster_state().and_then(refused_coordinator);
        let Some((leadership, lease)) = refused.zip(self.node.lease()) else { return };
        let node = &leadership.value.node;
        warn!(%node, "the coordinator's release is too old for this cluster; electing another coordinator");
        // Send the campaign without waiting for the deletion. Otherwise the deposed server would win every election if
        // it is closer to the store.
        let txns = [plans::depose(leadership), plans::campaign(&self.me, session, lease)];
        let store = Arc::clone(&self.store);
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            let commits = join_all(txns.map(|txn| store.commit(txn)));
            drop(world.timeout(store.scale_timeout(COMMIT_TIMEOUT), commits).await);
        }));
    }

    /// Passes load measurements to the state machine once per `swap_interval`. The state machine uses them to swap
    /// flows between nodes. The first interval starts when this server becomes the coordinator, so an election cannot
    /// cause an early swap.
    fn measure(&mut self) {
        let now = self.world.now();
        if self.machine.role() != CoordinatorRole::Active {
            self.round = None;
        } else if self.round.as_ref().is_none_or(|(began, _)| now.since(*began) >= self.swap_interval) {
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
            Effect::Resign(leadership) => {
                let role = self.role.clone();
                self.commit(vec![plans::resign(&leadership)], move |committed| {
                    // Publish `Retired` only if the resignation was committed or rejected. Otherwise the state machine
                    // retries until this server is no longer the coordinator.
                    if let Committed::Done(_) | Committed::Refused(_) = committed {
                        role.send_replace(CoordinatorRole::Retired);
                    }
                    None
                });
            }
            Effect::Commit { batch, leadership, mut writes } => {
                writes.iter_mut().for_each(|write| self.add_left_backlog(write));
                self.commit(plans::commits(&leadership, &writes), move |committed| {
                    Some(Input::CommitResult(batch, plans::batch_result(committed)))
                });
            }
        }
    }

    /// If the write takes a flow from a lost holder, passes that holder's last reported backlog to the next one.
    fn add_left_backlog(&self, write: &mut Write) {
        if let (RecordChange::Assign { assignment, .. }, Some(before)) = (&mut write.change, &write.before)
            && before.is_active()
            && !assignment.token.same_owner(before.token)
        {
            let reported = self.read_model.snapshot().left_backlog(&before.node, &write.flow);
            let reported = reported.filter(|left| left.token.same_owner(before.token)).map(Box::new);
            // A holder may be lost before it has reported the backlog that it expects from its own predecessor.
            assignment.left_backlog = reported.or_else(|| before.left_backlog.clone());
        }
    }

    /// Commits the transactions in order and stops at the first one that fails. `then` receives the last result.
    fn commit(&self, txns: Vec<Txn>, then: impl FnOnce(Committed) -> Option<Input> + Send + 'static) {
        let (store, results) = (Arc::clone(&self.store), self.results.clone());
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            let mut last = Committed::Unknown("there was nothing to commit".to_owned());
            for txn in txns {
                let result = world.timeout(store.scale_timeout(COMMIT_TIMEOUT), store.commit(txn)).await;
                last = result.unwrap_or_else(|| Committed::Unknown("the commit timed out".to_owned()));
                if !matches!(last, Committed::Done(_)) {
                    debug!(committed = %last, "a commit by the coordinator did not succeed");
                    break;
                }
            }
            if let Some(input) = then(last) {
                drop(results.send(input));
            }
        }));
    }

    fn publish_state(&mut self) {
        let role = self.machine.role();
        let was = *self.role.borrow();
        // If this server is the coordinator, do not publish the `Retired` role until its resignation has been
        // committed.
        let resigning =
            role == CoordinatorRole::Retired && matches!(was, CoordinatorRole::Active | CoordinatorRole::CatchingUp);
        if role != was && was != CoordinatorRole::Retired && !resigning {
            info!(role = %role, "coordinator role changed");
            self.role.send_replace(role);
        }
        let now = self.world.now();
        if now >= self.unplaced_refreshed_at.after(UNPLACED_REFRESH_INTERVAL) {
            self.unplaced_refreshed_at = now;
            self.publish_unplaced(now);
        }
    }

    /// Publishes why each unplaced flow has no node. Every server can compute this, because the planner is a pure
    /// function of the cluster state.
    fn publish_unplaced(&mut self, now: Moment) {
        if let Some(reasons) = self.machine.refresh_unplaced() {
            self.read_model.set_unplaced(now, reasons);
        }
    }
}
