//! The task that drives the node state machine. It performs the machine's effects and feeds the results back as inputs.

mod backlogs;
mod connections;
mod fences;
mod queries;
mod requests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_control::{
    fitness::{Needs, SelfCheck, TrackRecord},
    leftovers::discards_backlog,
    node::{CommitResult, Effect, Input, NodeMachine, STRICT_STUCK_TIMEOUT, Setup},
    session::{ABORT_TIMEOUT, Standing, Timing},
    store_entry::{FencedBefore, InboxOrder, Node},
};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    grant::{ClaimContext, Grant, Validity},
    shutdown::ShutdownDeadline,
};
use tenure_store::{Committed, LeaseId, Renewal, Store, Unavailable};
use tenure_system::stderr;
use tokio::sync::{Notify, mpsc, watch};
use tracing::{debug, error, info, warn};

use super::{
    critical_task,
    critical_task::Process,
    inbox, outbox,
    outbox::FlowWrite,
    pipelines::Pipelines,
    reporter::{ReportInput, Reporter},
    watchdog::{Beat, HEARTBEAT_TIMEOUT, Watchdog},
};
use crate::records::{core_revision, decode_watch::UnreadableOrders, handover, keys, lineage, sessions};

/// How often the node checks its timers. `STARTING_TICK_INTERVAL` applies instead while flows are queued to start.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
const STARTING_TICK_INTERVAL: Duration = Duration::from_millis(10);
/// Checks that a node with a stuck strict flow can exit within `ABORT_TIMEOUT`. That time must cover
/// `STRICT_STUCK_TIMEOUT`, the final log flush and three ticks. The first tick sees that the session is unconfirmed,
/// the second sees that the pipeline is still running, and the third declares the pipeline stuck.
const _: () = assert!(
    STRICT_STUCK_TIMEOUT.as_millis() + 3 * TICK_INTERVAL.as_millis() + stderr::FLUSH_TIMEOUT.as_millis()
        <= ABORT_TIMEOUT.as_millis()
);
/// Maximum number of inputs handled in one iteration of the node loop.
const MAX_INPUTS_PER_TICK: usize = 1024;
/// Timeout for one attempt to raise the cluster's lineage, which is the first component of its fencing tokens.
const RAISE_LINEAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The current status of a node, as published to other tasks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeStatus {
    /// The node's session, if it has one.
    pub session: Option<SessionId>,
    /// Whether the session is live, unconfirmed or lost. This decides whether the node may start flows.
    pub standing: Standing,
    /// Whether the node has handed everything over and closed its session.
    pub left: bool,
}

/// The components needed to start a node.
pub struct NodeParts {
    /// Provides the clock and the threads for control tasks, such as renewing the session. Pipelines run on other
    /// threads.
    pub world: Arc<dyn Process>,
    /// The node's name.
    pub name: NodeName,
    /// The entry that describes this node in the store.
    pub record: Node,
    /// The timing parameters of the session protocol.
    pub timing: Timing,
    /// The configuration of the node state machine.
    pub setup: Setup,
    /// The coordination store.
    pub store: Arc<dyn Store>,
    /// Runs the node's pipelines.
    pub pipelines: Pipelines,
    /// The channel on which the node's state machine receives its inputs. `pipelines` already has a sender for this
    /// channel.
    pub inputs: mpsc::UnboundedReceiver<Input>,
    /// The sending half of `inputs`.
    pub to_node: mpsc::UnboundedSender<Input>,
    /// Sends status reports to the servers.
    pub reporter: Reporter,
    /// The results of the node's self-checks, if it runs any. The node opens no session until the first results arrive.
    pub self_check: Option<watch::Receiver<Option<SelfCheck>>>,
}

/// Handle to a running node.
#[derive(Clone)]
pub struct NodeHandle {
    to_node: mpsc::UnboundedSender<Input>,
    status: watch::Receiver<NodeStatus>,
    lease: watch::Receiver<Option<LeaseId>>,
    session: watch::Receiver<Option<(SessionId, Validity)>>,
    committed: watch::Receiver<Revision>,
    queries: mpsc::UnboundedSender<queries::Query>,
    released: Arc<Notify>,
    reason_to_stay_out: watch::Receiver<Option<String>>,
    unreadable_orders: Arc<Mutex<UnreadableOrders>>,
    pub(super) track_record: Arc<Mutex<TrackRecord>>,
}

impl NodeHandle {
    /// Returns why the node does not open its first session, if the cause is a node of a release that is too old.
    pub fn reason_to_stay_out(&self) -> Option<String> {
        self.reason_to_stay_out.borrow().clone()
    }

    /// Describes the first order in the inbox of this node, which is called `me`, that the node cannot decode.
    pub fn unreadable_order(&self, me: &NodeName) -> Option<String> {
        let orders = self.unreadable_orders.lock();
        let (flow, error) = orders.first_key_value()?;
        let key = keys::order(me, flow);
        Some(format!(
            "cannot read the record {key} in the store: {error}; run `tenure flow restart {flow}` to rewrite it"
        ))
    }

    /// Returns the lease of the node's current or most recent session.
    pub fn lease(&self) -> Option<LeaseId> {
        *self.lease.borrow()
    }

    /// Returns the node's session, if it is known to be valid at `now`. Unlike [`NodeHandle::status`], this is correct
    /// even if the node's task has been delayed.
    pub fn valid_session(&self, now: Moment) -> Option<SessionId> {
        self.session.borrow().as_ref().filter(|(_, validity)| now < validity.get()).map(|(session, _)| *session)
    }

    /// Returns a watch on the latest store revision that is known to be committed. Responses to lease renewals update
    /// it.
    pub fn committed(&self) -> watch::Receiver<Revision> {
        self.committed.clone()
    }

    /// Makes the node hand over its flows and shut down. See [`Input::Leave`] for the arguments.
    pub fn leave(&self, alone: bool, is_serving: bool, deadline: ShutdownDeadline) {
        // The send only fails if the node has already shut down, so the error can be ignored.
        drop(self.to_node.send(Input::Leave { alone, is_serving, deadline }));
    }

    /// See [`Input::FaultyNodes`].
    pub(super) fn set_faulty_nodes(&self, sessions: BTreeSet<(SessionId, Needs)>) {
        drop(self.to_node.send(Input::FaultyNodes(sessions)));
    }

    /// Returns a watch on the node's status.
    pub fn status(&self) -> watch::Receiver<NodeStatus> {
        self.status.clone()
    }
}

/// Starts the node.
pub fn start(parts: NodeParts) -> NodeHandle {
    let world = Arc::clone(&parts.world);
    let (status_out, status) = watch::channel(NodeStatus { session: None, standing: Standing::Lost, left: false });
    let (writes, writes_in) = mpsc::unbounded_channel();
    let results = parts.to_node.clone();
    let outbox = outbox::run(
        Arc::clone(&world) as Arc<dyn World>,
        Arc::clone(&parts.store),
        writes_in,
        move |flow, revision, result| {
            drop(results.send(Input::Committed(flow, revision, result)));
        },
    );
    critical_task::spawn(&world, "the outbox task", outbox);
    let inbox = inbox::start(&world, Arc::clone(&parts.store), &parts.name, parts.to_node.clone());
    let (committed_out, committed) = watch::channel(Revision(0));
    let (session_out, session) = watch::channel(None);
    let (queries, queries_in) = mpsc::unbounded_channel();
    let (stay_out, reason_to_stay_out) = watch::channel(None);
    let handle = NodeHandle {
        to_node: parts.to_node.clone(),
        status,
        lease: inbox.lease.subscribe(),
        session,
        committed,
        queries,
        released: Arc::default(),
        reason_to_stay_out,
        unreadable_orders: Arc::clone(&inbox.unreadable),
        track_record: Arc::default(),
    };
    let watchdog = Watchdog::start(parts.pipelines.data());
    let shell = Shell {
        world: Arc::clone(&world),
        machine: NodeMachine::new(parts.setup),
        name: parts.name,
        record: parts.record,
        timing: parts.timing,
        store: parts.store,
        pipelines: parts.pipelines,
        to_node: parts.to_node,
        writes,
        inbox,
        reporter: parts.reporter,
        self_check: parts.self_check,
        track_record: Arc::clone(&handle.track_record),
        validity: Validity::default(),
        watchdog,
        lease: None,
        changed_flows: BTreeSet::new(),
        status: status_out,
        session: session_out,
        committed: committed_out,
        released: Arc::clone(&handle.released),
        stay_out,
    };
    shell.listen_to_readers();
    critical_task::spawn(&world, "the node task", shell.run(parts.inputs, queries_in));
    handle
}

struct Shell {
    world: Arc<dyn Process>,
    machine: NodeMachine,
    name: NodeName,
    record: Node,
    timing: Timing,
    store: Arc<dyn Store>,
    pipelines: Pipelines,
    to_node: mpsc::UnboundedSender<Input>,
    writes: mpsc::UnboundedSender<FlowWrite>,
    inbox: inbox::Handle,
    reporter: Reporter,
    self_check: Option<watch::Receiver<Option<SelfCheck>>>,
    track_record: Arc<Mutex<TrackRecord>>,
    validity: Validity,
    watchdog: Watchdog,
    lease: Option<LeaseId>,
    changed_flows: BTreeSet<FlowId>,
    status: watch::Sender<NodeStatus>,
    /// The latest session, until the node closes it.
    session: watch::Sender<Option<(SessionId, Validity)>>,
    committed: watch::Sender<Revision>,
    /// See [`NodeHandle::backlog_released`].
    released: Arc<Notify>,
    /// See [`NodeHandle::reason_to_stay_out`].
    stay_out: watch::Sender<Option<String>>,
}

impl Shell {
    async fn run(
        mut self,
        mut inputs: mpsc::UnboundedReceiver<Input>,
        mut queries_in: mpsc::UnboundedReceiver<queries::Query>,
    ) {
        let mut batch = Vec::new();
        loop {
            let tick = if self.machine.is_starting() { STARTING_TICK_INTERVAL } else { TICK_INTERVAL };
            // The rest of the loop is the same whether inputs arrived or the timeout expired.
            let _either = self.world().timeout(tick, inputs.recv_many(&mut batch, MAX_INPUTS_PER_TICK)).await;
            for input in batch.drain(..) {
                self.step(input);
            }
            self.step(Input::Tick);
            let (now, changed) = (self.world.now(), std::mem::take(&mut self.changed_flows));
            self.with_reporter(|reporter, node| reporter.push_due(now, node, changed));
            self.publish_status();
            while let Ok(query) = queries_in.try_recv() {
                query(&mut self);
            }
        }
    }

    fn step(&mut self, input: Input) {
        match &input {
            Input::SessionOpened { session, .. } => {
                self.track_record.lock().session_opened(self.world.now());
                self.validity = Validity::default();
                self.session.send_replace(Some((*session, self.validity.clone())));
            }
            Input::SessionGone => self.track_record.lock().session_lost(self.world.now()),
            Input::Renewed { committed, .. } => drop(self.committed.send_replace(*committed)),
            _ => (),
        }
        for effect in self.machine.step(self.world.now(), input) {
            if !matches!(effect, Effect::Report(_) | Effect::Validity(_) | Effect::Renew(_)) {
                debug!("next action of this node: {effect}");
            }
            self.perform(effect);
        }
    }

    /// Calls `report` with the reporter and the current state of the node.
    fn with_reporter<T>(&mut self, report: impl FnOnce(&mut Reporter, &ReportInput<'_>) -> T) -> T {
        let Shell { machine, pipelines, reporter, .. } = self;
        let node = ReportInput {
            session: machine.session(),
            is_live: machine.standing() == Standing::Live,
            is_starting: machine.is_starting(),
            flows: machine.flows(),
            gauge: &|flow| pipelines.gauge(flow).map(|(_, gauge)| gauge),
            take_ended: &|| pipelines.take_ended(),
            blocker: &|document| pipelines.connectors().blocker(document),
            totals: &|| pipelines.totals(),
            backlogs: &|| Some(pipelines.connectors().live_feeds()?.backlogs().status()),
            warm_totals: &|| Some(pipelines.connectors().live_feeds()?.warm_totals()),
        };
        report(reporter, &node)
    }

    fn publish_status(&self) {
        let now = NodeStatus {
            session: self.machine.session(),
            standing: self.machine.standing(),
            left: *self.inbox.ended.borrow() && self.machine.has_left(),
        };
        self.status.send_if_modified(|status| {
            let changed = *status != now;
            if changed && status.standing != now.standing && !now.left {
                info!(standing = %now.standing, session = ?now.session.map(|s| s.0), "session state changed");
            }
            *status = now;
            changed
        });
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::OpenSession => self.open_session(),
            Effect::Renew(_) => self.renew(),
            Effect::ReopenInbox => {
                warn!("the watch on this node's inbox has fallen behind the store; reopening it");
                self.inbox.reopen();
            }
            Effect::Validity(until) => self.validity.set(until),
            Effect::Start(flow, token, order, fenced_before) => self.start_flow(flow, token, &order, fenced_before),
            Effect::ReplaceDocument(flow, order) => self
                .pipelines
                .connectors()
                .replace_document(&flow, order.flow.document.clone().check().ok().map(Arc::new)),
            Effect::Halt { flow, token, flush, by } => self.pipelines.halt(flow, token, flush, by),
            Effect::CloseReader { flow, is_only_reader } => {
                if let Some(feeds) = self.pipelines.connectors().live_feeds() {
                    feeds.close_reader(&flow, is_only_reader);
                }
            }
            Effect::WarmUp { flow, reader, order } => self.warm_up(flow, reader, &order),
            Effect::CloseWarmReader(flow) => self.close_warm_reader(&flow),
            Effect::WarnOfRenewalLoop(flow) => connections::warn_of_renewal_loop(&flow),
            Effect::WarnOfUpstream(flow, finding) => connections::warn_of_upstream(&flow, finding),
            Effect::AdoptReader { flow, token, order, coverage, .. } => {
                self.adopt_reader(flow, token, &order, coverage)
            }
            Effect::UpdateAssignment { flow, order, revision, assignment } => {
                self.update_assignment(flow, &order, revision, &assignment)
            }
            Effect::Abort(flow) => self.world.end(&format!(
                "the pipeline of {flow} is blocking its thread and cannot be stopped, which keeps every \
                 other node from running that flow"
            )),
            Effect::CloseFence(flow, token, order, fenced_before) => {
                self.close_fence(flow, token, &order, fenced_before)
            }
            Effect::HandOver(flow, order, revision, fenced_before) => {
                let (now, wall_clock) = (self.world.now(), self.world.unix_micros() / 1000);
                let local = self.machine.flows().get(&flow);
                let unread_since = local.and_then(|local| local.interruptions.unread_since(now, wall_clock, &order));
                let order = self.giving_up(&flow, &order);
                let txn = handover::hand_over(&flow, &order, revision, fenced_before, unread_since);
                let txn = txn.unwrap_or_else(|| handover::release(&flow, &order, revision, fenced_before));
                self.queue_write(FlowWrite { flow, revision, txn, target: handover::target_key(&order) });
            }
            Effect::Release(flow, order, revision, fenced_before) => {
                let txn = handover::release(&flow, &self.giving_up(&flow, &order), revision, fenced_before);
                self.queue_write(FlowWrite { flow, revision, txn, target: None });
            }
            Effect::ReleaseAbove(flow, order, revision, fenced_before, stored) => {
                let txn = handover::release(
                    &flow,
                    &self.with_left_backlog(&flow, order.with_last_commit(None)),
                    revision,
                    fenced_before,
                );
                self.raise_lineage_and_release(FlowWrite { flow, revision, txn, target: None }, stored);
            }
            Effect::RecordFenced(flow, order, revision, fenced_before) => {
                let txn = handover::put_fenced_before(&flow, &order, revision, fenced_before);
                self.queue_write(FlowWrite { flow, revision, txn, target: None });
            }
            Effect::Complete(flow, order, revision) => {
                let txn = handover::complete(&flow, &order, revision, self.pipelines.leftovers(&flow));
                self.queue_write(FlowWrite { flow, revision, txn, target: None });
            }
            Effect::Conclude { flow, order, revision, .. } if self.cancels_removal(&flow, &order.flow) => {
                warn!(%flow, "the flow has a backlog, so it is terminated but not removed; resume it, or remove it with --force");
                let txn = handover::cancel_removal(&flow, &order, revision);
                self.queue_write(FlowWrite { flow, revision, txn, target: None });
            }
            Effect::Conclude { flow, outcome, token, forced, order, revision } => {
                if discards_backlog(&order.flow) {
                    self.discard_backlog(&flow, Some(&order.flow), token);
                }
                self.pipelines.forget_leftovers(&flow);
                let order = self.giving_up(&flow, &order);
                let txn = handover::record_stop(&flow, &order, revision, outcome, token, forced);
                self.queue_write(FlowWrite { flow, revision, txn, target: None });
            }
            Effect::ReadFences(flows) => self.query_fences(flows),
            Effect::MarkLeaving(session) => self.mark_leaving(session),
            Effect::CloseSession(session) => self.close_session(session),
            Effect::Report(flow) => {
                if !self.machine.flows().contains_key(&flow) {
                    self.release_backlog(&flow);
                    self.pipelines.forget_notices(&flow);
                    self.pipelines.connectors().replace_document(&flow, None);
                }
                self.changed_flows.insert(flow);
            }
        }
    }

    /// Returns the order with what the next holder must know about this holder's commits and backlog.
    fn giving_up(&self, flow: &FlowId, order: &InboxOrder) -> InboxOrder {
        let last_commit = self.pipelines.connectors().last_commit(flow, order.assignment.token);
        self.with_left_backlog(flow, order.with_last_commit(last_commit))
    }

    fn world(&self) -> &dyn World {
        &*self.world
    }

    fn send_input(&self, input: Input) {
        // The receiving loop runs until the process exits, so a failed send can be ignored.
        drop(self.to_node.send(input));
    }

    fn queue_write(&self, write: FlowWrite) {
        drop(self.writes.send(write));
    }

    // --- the session ---------------------------------------------------------------------------

    fn is_data_path_alive(&mut self) -> bool {
        let beat = self.watchdog.check(self.world.now());
        if beat == Beat::Stopped {
            error!(
                "pipelines have blocked all data threads for {} s; letting this node's session expire, so \
                 that other nodes take over its flows",
                HEARTBEAT_TIMEOUT.as_secs()
            );
        }
        beat == Beat::Alive
    }

    fn open_session(&mut self) {
        if !self.is_data_path_alive() {
            return self.send_input(Input::SessionFailed);
        }
        let (store, name, mut record, ttl) =
            (Arc::clone(&self.store), self.name.clone(), self.record.clone(), self.timing.ttl);
        let (to_node, timeout) = (self.to_node.clone(), self.timing.ttl);
        let (lease_slot, self_check) = (self.inbox.lease.clone(), self.self_check.clone());
        let track_record = Arc::clone(&self.track_record);
        let (stay_out, is_first) = (self.stay_out.clone(), lease_slot.borrow().is_none());
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            if let Some(mut results) = self_check {
                drop(world.timeout(timeout, results.wait_for(Option::is_some)).await);
                record.self_check = results.borrow().clone().map(|it| track_record.lock().added_to(it, world.now()));
                if record.self_check.is_none() {
                    return drop(to_node.send(Input::SessionFailed));
                }
            }
            let sent = world.now();
            let opened = world.timeout(timeout, sessions::open(&*store, &name, &record, ttl, is_first)).await;
            let input = match opened {
                Some(sessions::Opened::Open { session, lease }) => {
                    stay_out.send_replace(None);
                    lease_slot.send_replace(Some(lease));
                    Input::SessionOpened { session, sent }
                }
                Some(sessions::Opened::InUse { by }) => {
                    error!(
                        node = %name, api = %by.api,
                        "another process is using this node name; waiting for its session to end. If both \
                         processes should run, give one of them a different --name"
                    );
                    Input::SessionFailed
                }
                Some(sessions::Opened::StaysOut(why)) => {
                    if stay_out.send_replace(Some(why.clone())).is_none() {
                        warn!("{why}");
                    }
                    Input::SessionFailed
                }
                Some(sessions::Opened::Unavailable(why)) => {
                    debug!(why, "cannot open a session yet; retrying");
                    Input::SessionFailed
                }
                None => Input::SessionFailed,
            };
            drop(to_node.send(input));
        }));
    }

    fn renew(&mut self) {
        self.lease = *self.inbox.lease.borrow();
        let Some(lease) = self.lease else { return self.send_input(Input::RenewFailed) };
        if !self.is_data_path_alive() {
            return self.send_input(Input::RenewFailed);
        }
        let (store, to_node, timeout) = (Arc::clone(&self.store), self.to_node.clone(), self.timing.rpc_timeout);
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            let sent = world.now();
            let input = match world.timeout(timeout, store.keep_alive(lease)).await {
                Some(Ok(Renewal::Alive { committed })) => Input::Renewed { sent, committed: core_revision(committed) },
                Some(Ok(Renewal::Gone)) => {
                    warn!(
                        "the store reports that this node's session has ended; stopping its flows and \
                         opening a new session"
                    );
                    Input::SessionGone
                }
                Some(Err(_)) | None => Input::RenewFailed,
            };
            drop(to_node.send(input));
        }));
    }

    fn mark_leaving(&self, session: SessionId) {
        let self_check = self.self_check.as_ref().and_then(|results| results.borrow().clone());
        let (store, name) = (Arc::clone(&self.store), self.name.clone());
        let record = Node { self_check, ..self.record.clone() };
        let Some(lease) = *self.inbox.lease.borrow() else { return };
        let status = self.status.subscribe();
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            while status.borrow().session == Some(session) {
                let marking = sessions::mark_leaving(&*store, &name, session, &record, lease);
                let marked = world.timeout(store.scale_timeout(Duration::from_secs(3)), marking).await;
                if let Some(Committed::Done(_) | Committed::Refused(_)) = marked {
                    return;
                }
                world.sleep(Duration::from_millis(200)).await;
            }
        }));
    }

    fn close_session(&self, session: Option<SessionId>) {
        self.session.send_replace(None);
        let (store, ended) = (Arc::clone(&self.store), self.inbox.ended.clone());
        let lease = session.and(*self.inbox.lease.borrow());
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            if let Some(lease) = lease {
                match world.timeout(store.scale_timeout(Duration::from_secs(2)), store.revoke(lease)).await {
                    Some(Committed::Done(_) | Committed::Refused(_)) => (),
                    Some(Committed::Unavailable(_) | Committed::Unknown(_)) | None => {
                        warn!("cannot close this node's session in the store; it will expire automatically");
                    }
                }
            }
            ended.send_replace(true);
        }));
    }

    // --- flows ---------------------------------------------------------------------------------

    /// Releases a flow whose sink holds the fencing token `stored`, after making sure that new tokens will be higher.
    /// To do so, it raises the cluster's lineage, which is the first component of every token. The lineage must be
    /// raised first, because the next holder gets its token as soon as the flow is released.
    fn raise_lineage_and_release(&self, write: FlowWrite, stored: Token) {
        let (store, writes, to_node) = (Arc::clone(&self.store), self.writes.clone(), self.to_node.clone());
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            let timeout = store.scale_timeout(RAISE_LINEAGE_TIMEOUT);
            let raised = world.timeout(timeout, lineage::raise_above(&*store, stored.lineage)).await;
            match raised.unwrap_or_else(|| Err(Unavailable { why: "timed out waiting for the store".to_owned() })) {
                Ok(()) => drop(writes.send(write)),
                Err(Unavailable { why }) => {
                    warn!(flow = %write.flow, %stored, why, "cannot get a fencing token from the store that is higher than the sink's token; retrying");
                    drop(to_node.send(Input::Committed(write.flow, write.revision, CommitResult::NotNow)));
                }
            }
        }));
    }

    fn start_flow(&self, flow: FlowId, token: Token, order: &InboxOrder, fenced_before: FencedBefore) {
        match order.flow.document.clone().check() {
            Ok(spec) => {
                self.fence_off_former_sinks(&flow, token, order, fenced_before);
                self.pipelines.start(
                    self.grant(flow.clone(), token, order, &spec),
                    Arc::new(spec),
                    order.flow.restarts,
                );
                self.clear_requests_when_done(flow, token, &order.flow);
            }
            Err(problems) => {
                let detail = problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
                let reason = Reason::new(
                    Code::SinkRefuses,
                    format!(
                        "this release of Tenure cannot run the stored flow document: {detail}; apply a \
                         corrected document"
                    ),
                );
                self.send_input(Input::Exited(flow, token, tenure_flow_rules::supervisor::Exit::Failed(reason), None));
            }
        }
    }

    fn grant(&self, flow: FlowId, token: Token, order: &InboxOrder, spec: &Spec) -> Grant {
        let local = self.machine.flows().get(&flow);
        let context = ClaimContext {
            interruptions: local.map(|local| local.interruptions.before_start(order)).unwrap_or_default(),
            seek: order.flow.seek.clone(),
            replay: order.flow.replay.as_deref().copied(),
            backfill: order.flow.backfill.clone(),
            carried: order.flow.carried().to_vec(),
            has_other_field: order.flow.scopes.as_ref().is_some_and(|scopes| scopes.has_other_field(spec)),
            rivals_last_write: order.assignment.why.leaves_a_rival(&self.name).then(Default::default),
            left_backlog: order.assignment.left_backlog.as_deref().copied(),
            found_fence: Default::default(),
            reader: self.machine.reader_id(&flow),
            last_commit: order.last_commit(token),
        };
        Grant {
            flow,
            token,
            holder: self.record.holder,
            origin: order.flow.origin,
            on_lease_loss: spec.on_lease_loss(),
            validity: self.validity.clone(),
            context: Some(Arc::new(context)),
        }
    }
}
