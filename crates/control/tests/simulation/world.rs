//! A simulated environment for one node. It has a store that checks the conditions of each commit, sinks with fences,
//! pipelines, a coordinator and other nodes. The test controls how these delay, lose and reorder messages.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use tenure_control::{
    node::{Closed, CommitResult, Effect, FenceReading, Input, NodeMachine, Setup, Stage},
    session::Timing,
    store_entry::{Assignment, Desired, Flow, InboxOrder, Phase, Purpose, Why},
};
use tenure_document::{
    flow::{Document, Reason, reason::Code},
    id::{FlowId, NodeName, Revision, SessionId},
    moment::{Moment, Rng},
    token::Token,
};
use tenure_flow_rules::{
    shutdown::{DEFAULT_SHUTDOWN_TIMEOUT, ShutdownDeadline},
    supervisor::Exit,
};

use super::rules::Rules;

const FLOWS: u8 = 4;
const STEP_MS: u64 = 100;
/// The length of the recovery phase, in milliseconds. It is long enough for the longest backoff and for a shutdown's
/// timeouts to pass.
const RECOVERY_MS: u64 = 60_000;

/// An event that the test can inflict on the node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChaosEvent {
    Pass(u64),
    Freeze(u64),
    /// The store watch delivers the given number of events to the node.
    Deliver(u8),
    BreakWatch,
    Respond {
        which: u8,
        how: u8,
    },
    Pipeline {
        which: u8,
        how: u8,
    },
    /// The coordinator changes its instruction to the node for one flow.
    Order {
        flow: u8,
        what: u8,
    },
    Expire,
    Store(bool),
    Sink(bool),
    /// Asks the node to shut down. The value is passed on as the `alone` field of `Input::Leave`. `None` does nothing.
    Leave(Option<bool>),
}

/// A request from the node that has not been responded to yet.
#[derive(Debug)]
enum Request {
    Open { sent: Moment },
    Renew { sent: Moment, session: SessionId },
    Close { flow: FlowId, token: Token },
    Commit { flow: FlowId, revision: Revision, kind: Kind },
    ReadFences { flows: Vec<FlowId> },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    HandOver,
    Release,
    Conclude(Token),
}

pub(crate) struct World {
    now: Moment,
    machine: NodeMachine,
    rules: Rules,
    revision: u64,
    /// The node's session according to the store.
    session: Option<SessionId>,
    orders: BTreeMap<FlowId, (Arc<InboxOrder>, Revision)>,
    epochs: BTreeMap<FlowId, u64>,
    /// The events that the watch has not delivered yet.
    inputs: VecDeque<Input>,
    fences: BTreeMap<FlowId, Token>,
    requests: Vec<Request>,
    target_gone: bool,
    store: bool,
    sink: bool,
    leaving: bool,
    recent_effects: u64,
}

impl World {
    pub(crate) fn new() -> World {
        World {
            now: Moment(0),
            machine: new_machine(),
            rules: Rules::default(),
            revision: 1,
            session: None,
            orders: BTreeMap::new(),
            epochs: BTreeMap::new(),
            inputs: VecDeque::new(),
            fences: BTreeMap::new(),
            requests: Vec::new(),
            target_gone: false,
            store: true,
            sink: true,
            leaving: false,
            recent_effects: 0,
        }
    }

    // --- chaos ---------------------------------------------------------------------------------

    pub(crate) fn inject(&mut self, event: ChaosEvent) {
        match event {
            ChaosEvent::Pass(ms) => self.pass(ms),
            ChaosEvent::Freeze(ms) => {
                self.now = self.now.after(Duration::from_millis(ms));
                self.send(Input::Tick);
            }
            ChaosEvent::Deliver(count) => self.deliver(usize::from(count)),
            ChaosEvent::BreakWatch => self.break_watch(),
            ChaosEvent::Respond { which, how } => self.respond(which, how),
            ChaosEvent::Pipeline { which, how } => self.pipeline(which, how),
            ChaosEvent::Order { flow, what } => self.order(&flow_id(flow % FLOWS), what),
            ChaosEvent::Expire => self.expire(),
            ChaosEvent::Store(up) => self.store = up,
            ChaosEvent::Sink(up) => self.sink = up,
            ChaosEvent::Leave(None) => (),
            ChaosEvent::Leave(Some(alone)) => {
                self.leaving = true;
                self.leave(alone);
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        let until = self.now.after(Duration::from_millis(ms));
        while self.now < until {
            self.now = self.now.after(Duration::from_millis(STEP_MS)).min(until);
            self.send(Input::Tick);
        }
    }

    fn deliver(&mut self, count: usize) {
        for _ in 0..count {
            let Some(event) = self.inputs.pop_front() else { return };
            self.send(event);
        }
    }

    /// Restarts the watch with a full listing. Undelivered events are lost.
    fn break_watch(&mut self) {
        self.inputs.clear();
        self.inputs.push_back(Input::InboxBegin);
        let list = self.orders.iter().map(|(flow, (order, at))| Input::InboxHas(flow.clone(), Arc::clone(order), *at));
        self.inputs.extend(list);
        self.inputs.push_back(Input::InboxReady(Revision(self.revision)));
    }

    fn expire(&mut self) {
        if self.session.take().is_some() {
            self.revision += 1;
        }
    }

    // --- the node ------------------------------------------------------------------------------

    fn send(&mut self, input: Input) {
        self.rules.time_is(self.now);
        let effects = self.machine.step(self.now, input);
        assert!(!self.rules.has_left || effects.is_empty(), "effects after shutdown: {effects:?}");
        for effect in effects {
            if let Effect::Abort(flow) = effect {
                return self.abort(&flow); // The simulated process has aborted, so its remaining effects are dropped.
            }
            self.perform(effect);
        }
        self.rules.hold();
    }

    fn perform(&mut self, effect: Effect) {
        self.recent_effects += u64::from(!matches!(effect, Effect::Renew(_) | Effect::Validity(_)));
        match effect {
            Effect::OpenSession => {
                self.rules.begins_or_ends();
                self.request_once(Request::Open { sent: self.now });
            }
            Effect::Renew(session) => self.request_once(Request::Renew { sent: self.now, session }),
            Effect::ReopenInbox => self.break_watch(),
            Effect::Start(flow, token, order, _) => self.rules.starts(self.now, &flow, token, &order),
            Effect::Halt { flow, token, by, .. } => self.rules.halts(&flow, token, by),
            Effect::CloseFence(flow, token, ..) => {
                self.rules.lets_go(&flow);
                self.rules.uses(&flow, token);
                self.requests.push(Request::Close { flow, token });
            }
            Effect::HandOver(flow, _, revision, _) => self.request_commit(flow, revision, Kind::HandOver),
            Effect::Release(flow, _, revision, _) | Effect::ReleaseAbove(flow, _, revision, ..) => {
                self.request_commit(flow, revision, Kind::Release)
            }
            Effect::Conclude { flow, token, revision, .. } => {
                self.request_commit(flow, revision, Kind::Conclude(token))
            }
            Effect::ReadFences(flows) => {
                let flows = flows.into_iter().map(|(flow, _)| flow).collect();
                self.requests.push(Request::ReadFences { flows });
            }
            Effect::CloseSession(_) => {
                self.rules.begins_or_ends();
                self.rules.has_left = true;
                self.session = None;
            }
            Effect::Validity(until) => self.rules.session = self.rules.session.map(|(id, _)| (id, until)),
            Effect::Abort(_)
            | Effect::CloseReader { .. }
            | Effect::WarmUp { .. }
            | Effect::CloseWarmReader(_)
            | Effect::WarnOfRenewalLoop(_)
            | Effect::ReplaceDocument(..)
            | Effect::WarnOfUpstream(..)
            | Effect::AdoptReader { .. }
            | Effect::UpdateAssignment { .. }
            | Effect::RecordFenced(..)
            | Effect::Complete(..)
            | Effect::MarkLeaving(_)
            | Effect::Report(_) => {}
        }
    }

    /// Simulates the process exiting and a new one starting.
    fn abort(&mut self, flow: &FlowId) {
        self.rules.aborts(self.now, flow);
        self.rules.starts_over();
        (self.session, self.machine) = (None, new_machine());
        self.inputs.clear();
        self.requests.clear();
        self.break_watch();
        if self.leaving {
            self.leave(true);
        }
    }

    fn leave(&mut self, alone: bool) {
        self.send(Input::Leave {
            alone,
            is_serving: false,
            deadline: ShutdownDeadline::new(self.now, DEFAULT_SHUTDOWN_TIMEOUT),
        });
    }

    fn request_once(&mut self, request: Request) {
        let same = |q: &Request| std::mem::discriminant(q) == std::mem::discriminant(&request);
        assert!(!self.requests.iter().any(same), "duplicate request: {request:?}");
        self.requests.push(request);
    }

    fn request_commit(&mut self, flow: FlowId, revision: Revision, kind: Kind) {
        self.rules.lets_go(&flow);
        self.requests.push(Request::Commit { flow, revision, kind });
    }

    // --- responses -----------------------------------------------------------------------------

    /// Responds to one pending request. A `how` of 0 means success, and higher values select worse outcomes.
    fn respond(&mut self, which: u8, how: u8) {
        if self.requests.is_empty() {
            return;
        }
        let request = self.requests.remove(usize::from(which) % self.requests.len());
        match request {
            Request::Open { sent } => self.respond_to_open(sent, how),
            Request::Renew { sent, session } => self.respond_to_renew(sent, session, how),
            Request::Close { flow, token } => self.respond_to_close(flow, token, how),
            Request::Commit { flow, revision, kind } => self.respond_to_commit(flow, revision, kind, how),
            Request::ReadFences { flows } => flows.into_iter().for_each(|flow| self.respond_to_fence_read(flow, how)),
        }
    }

    fn respond_to_open(&mut self, sent: Moment, how: u8) {
        if !self.store || how > 200 {
            return self.send(Input::SessionFailed);
        }
        self.revision += 1;
        let session = SessionId(self.revision);
        self.session = Some(session);
        self.inputs.push_back(Input::InboxAt(Revision(self.revision)));
        self.rules.session = Some((session, sent.after(Timing::default().valid)));
        self.send(Input::SessionOpened { session, sent });
    }

    fn respond_to_renew(&mut self, sent: Moment, session: SessionId, how: u8) {
        if !self.store || how > 200 {
            return self.send(Input::RenewFailed);
        }
        if self.session != Some(session) {
            self.rules.session = None;
            return self.send(Input::SessionGone);
        }
        if let Some((_, until)) = &mut self.rules.session {
            *until = (*until).max(sent.after(Timing::default().valid));
        }
        self.send(Input::Renewed { sent, committed: Revision(self.revision) });
    }

    fn respond_to_close(&mut self, flow: FlowId, token: Token, how: u8) {
        let fence = self.fences.get(&flow).copied();
        let happens = self.sink && how < 220 && fence <= Some(token);
        if happens {
            self.fences.insert(flow.clone(), token);
        }
        let closed = match fence {
            _ if !self.sink || how > 180 => Closed::Failed(reason(Code::SinkUnreachable)),
            Some(stored) if stored > token => Closed::Higher(stored),
            Some(_) | None => Closed::Done,
        };
        self.send(Input::FenceClosed(flow, token, closed));
    }

    fn respond_to_commit(&mut self, flow: FlowId, revision: Revision, kind: Kind, how: u8) {
        let order = self.orders.get(&flow).filter(|(_, at)| *at == revision).map(|(order, _)| Arc::clone(order));
        let stands = order.filter(|order| self.session == Some(order.assignment.session));
        let respond = match &stands {
            _ if !self.store || how > 220 => CommitResult::NotNow,
            None => CommitResult::Refused,
            Some(_) if kind == Kind::HandOver && self.target_gone => CommitResult::TargetGone,
            Some(_) => {
                self.commit(&flow, kind);
                if how > 180 { CommitResult::NotNow } else { CommitResult::Done }
            }
        };
        self.send(Input::Committed(flow, revision, respond));
    }

    fn commit(&mut self, flow: &FlowId, kind: Kind) {
        if let Kind::Conclude(token) = kind {
            // invariant: stopped_means_stopped. A stop record is only written once the fence has been raised.
            assert!(self.fences.get(flow) >= Some(&token), "{flow} concluded at {token}: {:?}", self.fences.get(flow));
        }
        if kind == Kind::HandOver {
            self.run_elsewhere(flow);
        }
        self.take(flow);
    }

    /// Simulates the next holder claiming the fence.
    fn run_elsewhere(&mut self, flow: &FlowId) {
        let token = Token::first(1, self.next_epoch(flow));
        self.fences.insert(flow.clone(), token);
    }

    fn respond_to_fence_read(&mut self, flow: FlowId, how: u8) {
        let reading = match how {
            ..160 if self.sink => FenceReading::Fence(self.fences.get(&flow).copied()),
            ..220 => FenceReading::NoResponse,
            _ => return,
        };
        self.send(Input::FenceRead(flow, reading));
    }

    // --- pipelines -----------------------------------------------------------------------------

    fn pipeline(&mut self, which: u8, how: u8) {
        let count = self.rules.pipelines.len();
        let Some(flow) = self.rules.pipelines.keys().nth(usize::from(which) % count.max(1)).cloned() else { return };
        let pipeline = self.rules.pipelines[&flow].clone();
        let fence = self.fences.get(&flow).copied();
        let fenced = fence.filter(|fence| *fence > pipeline.token);
        let exit = match (how, pipeline.halt_by, fenced) {
            (200.., ..) => Exit::Failed(reason(Code::SourceClosed)),
            (190.., None, _) if super::rules::is_strict(&pipeline.order) => Exit::Failed(reason(Code::LeaseDoubtful)),
            (_, Some(_), _) if how < 100 => Exit::Stopped,
            (_, _, Some(by)) if pipeline.open => Exit::Fenced { by },
            (_, _, Some(stored)) => Exit::Regressed { stored },
            (_, Some(_), None) => Exit::Stopped,
            (_, None, None) => return self.open(&flow, pipeline.token),
        };
        self.rules.pipelines.remove(&flow);
        self.send(Input::Exited(flow, pipeline.token, exit, None));
    }

    fn open(&mut self, flow: &FlowId, token: Token) {
        let pipeline = self.rules.pipelines.get_mut(flow).unwrap();
        if self.sink && !pipeline.open {
            pipeline.open = true;
            self.fences.insert(flow.clone(), token);
            self.send(Input::Running(flow.clone(), token));
        }
    }

    // --- the coordinator -----------------------------------------------------------------------

    fn order(&mut self, flow: &FlowId, what: u8) {
        let Some(session) = self.session else { return };
        let Some((order, _)) = self.orders.get(flow).cloned() else {
            let (purpose, strict) = (if what > 230 { Purpose::Close } else { Purpose::Run }, what % 2 == 1);
            return self.give(flow, session, purpose, record(flow, strict));
        };
        let assignment = &order.assignment;
        if assignment.session != session {
            return self.give_again(flow, session, &order);
        }
        let holds = assignment.purpose == Purpose::Run && assignment.phase == Phase::Held;
        match what {
            0..60 if holds => self.change(flow, |order| order.flow.restarts += 1),
            60..90 if holds => self.change(flow, |order| order.flow.requested_node = NodeName::new("n2").ok()),
            90..140 if holds => {
                self.target_gone = what > 120;
                self.change(flow, |order| order.assignment.phase = leaving());
            }
            140..200 if holds => self.change(flow, |order| {
                order.assignment.phase = Phase::Stopping;
                order.flow.desired = if what < 170 { Desired::Suspended } else { Desired::Terminated };
            }),
            // The coordinator cancels its request to move or stop the flow.
            0..100 if assignment.purpose == Purpose::Run => self.change(flow, |order| {
                order.assignment.phase = Phase::Held;
                order.flow.desired = Desired::Run;
            }),
            // The node did not hand the flow over in time, so the flow is reassigned, possibly to the same node.
            200.. => {
                self.run_elsewhere(flow);
                match what {
                    240.. => self.give(flow, session, Purpose::Run, order.flow.clone()),
                    _ => self.take(flow),
                }
            }
            _ => (),
        }
    }

    fn next_epoch(&mut self, flow: &FlowId) -> u64 {
        let epoch = self.epochs.entry(flow.clone()).or_default();
        *epoch += 1;
        *epoch
    }

    fn give(&mut self, flow: &FlowId, session: SessionId, purpose: Purpose, record: Flow) {
        let name = NodeName::new("n1").unwrap();
        let mut assignment = Assignment::first(name, session, 1, purpose, Revision(self.revision), Why::New);
        assignment.token.epoch = self.next_epoch(flow);
        self.put(flow, InboxOrder { assignment, flow: record });
    }

    fn give_again(&mut self, flow: &FlowId, session: SessionId, order: &InboxOrder) {
        let purpose = if order.flow.desired == Desired::Run { Purpose::Run } else { Purpose::Close };
        self.give(flow, session, purpose, order.flow.clone());
    }

    fn change(&mut self, flow: &FlowId, change: impl FnOnce(&mut InboxOrder)) {
        let mut order = InboxOrder::clone(&self.orders[flow].0);
        change(&mut order);
        self.put(flow, order);
    }

    fn put(&mut self, flow: &FlowId, order: InboxOrder) {
        self.revision += 1;
        let (order, at) = (Arc::new(order), Revision(self.revision));
        self.orders.insert(flow.clone(), (Arc::clone(&order), at));
        self.inputs.push_back(Input::InboxPut(flow.clone(), order, at));
        self.inputs.push_back(Input::InboxAt(at));
    }

    fn take(&mut self, flow: &FlowId) {
        if self.orders.remove(flow).is_some() {
            self.revision += 1;
            self.inputs.push_back(Input::InboxGone(flow.clone(), Revision(self.revision)));
            self.inputs.push_back(Input::InboxAt(Revision(self.revision)));
        }
    }

    // --- recovery ------------------------------------------------------------------------------

    /// Runs the recovery phase, in which nothing fails and every request gets an immediate response.
    pub(crate) fn recover(&mut self) {
        (self.store, self.sink) = (true, true);
        for _ in 0..RECOVERY_MS / STEP_MS {
            self.respond_to_all();
            self.pass(STEP_MS);
        }
    }

    /// Runs with the store and the sinks permanently down. Pipelines still exit when they are ordered to.
    pub(crate) fn fail_permanently(&mut self) {
        (self.store, self.sink) = (false, false);
        for _ in 0..RECOVERY_MS / STEP_MS {
            (0..self.requests.len()).for_each(|_| self.respond(0, 0));
            let all = u8::try_from(self.rules.pipelines.len()).unwrap_or(u8::MAX);
            (0..all).rev().for_each(|which| self.pipeline(which, 0));
            self.pass(STEP_MS);
        }
    }

    fn respond_to_all(&mut self) {
        for _ in 0..100 {
            self.renew_orders();
            self.deliver(usize::MAX);
            (0..self.requests.len()).for_each(|_| self.respond(0, 0));
            let busy = self.rules.pipelines.values().filter(|p| !p.open || p.halt_by.is_some()).count();
            let all = u8::try_from(self.rules.pipelines.len()).unwrap_or(u8::MAX);
            (0..all).for_each(|which| self.pipeline(which, 0));
            if busy == 0 && self.inputs.is_empty() && self.requests.is_empty() {
                return;
            }
        }
        panic!("the node does not become idle: {:?}", self.requests);
    }

    /// Simulates the coordinator reassigning the node's flows after the node has opened a new session.
    fn renew_orders(&mut self) {
        let Some(session) = self.session.filter(|_| !self.leaving) else { return };
        let old = self.orders.iter().filter(|(_, (order, _))| order.assignment.session != session);
        let old: Vec<(FlowId, Arc<InboxOrder>)> =
            old.map(|(flow, (order, _))| (flow.clone(), Arc::clone(order))).collect();
        for (flow, order) in old {
            self.give_again(&flow, session, &order);
        }
    }

    /// invariant: healing. After recovery, every flow that should run is running, and every flow that should stop or be
    /// handed over has done so. A node that was shutting down has exited. An idle node does nothing except renew its
    /// session.
    pub(crate) fn must_have_healed(&mut self) {
        if self.leaving {
            self.must_have_left();
            assert_eq!(self.session, None, "the node exited without closing its session");
            return;
        }
        let session = self.session.expect("the node has a session after recovery");
        for (flow, (order, _)) in &self.orders {
            let (flows, assignment) = (self.machine.flows(), &order.assignment);
            assert_eq!(
                (assignment.session, assignment.purpose, &assignment.phase),
                (session, Purpose::Run, &Phase::Held),
                "{flow} is stuck: {flows:?}"
            );
            let pipeline = self.rules.pipelines.get(flow).unwrap_or_else(|| panic!("{flow} does not run: {flows:?}"));
            assert!(pipeline.open && pipeline.halt_by.is_none(), "{flow}: {pipeline:?}");
            assert_eq!(pipeline.order.flow.restarts, order.flow.restarts, "{flow} was not restarted");
            assert!(
                matches!(flows[flow].stage, Stage::Running { open_since: Some(_), .. }),
                "{flow}: {:?}",
                flows[flow]
            );
        }
        assert_eq!(self.machine.flows().len(), self.orders.len(), "{:?}", self.machine.flows());
        self.recent_effects = 0;
        for _ in 0..50 {
            self.pass(STEP_MS);
            self.respond_to_all();
        }
        assert_eq!(self.recent_effects, 0, "an idle node only renews its session");
    }

    pub(crate) fn must_have_left(&self) {
        assert!(self.machine.has_left(), "the node has not shut down: {:?}", self.machine.flows());
    }

    // --- many flows ----------------------------------------------------------------------------

    pub(crate) fn run_many(&mut self, count: usize) {
        let timing = Timing::default();
        let name = NodeName::new("n1").unwrap();
        self.machine = NodeMachine::new(Setup { name, timing, starts_per_second: 100_000, rng: Rng::from_seed(3) });
        self.send(Input::Tick);
        self.respond(0, 0);
        let session = self.session.unwrap();
        for nr in 0..count {
            let flow = FlowId::new(&format!("f{nr}")).unwrap();
            self.give(&flow, session, Purpose::Run, record(&flow, false));
        }
        self.deliver(usize::MAX);
        self.pass(500);
        assert_eq!(self.rules.pipelines.len(), count);
    }

    /// Sends `ticks` ticks directly to the state machine of a live, idle node. The simulation does not track the
    /// resulting effects.
    pub(crate) fn rest(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now = self.now.after(Duration::from_millis(50));
            for effect in self.machine.step(self.now, Input::Tick) {
                match effect {
                    Effect::Renew(_) => {
                        let committed = Revision(self.revision);
                        self.machine.step(self.now, Input::Renewed { sent: self.now, committed });
                    }
                    Effect::Validity(_) => (),
                    other => panic!("unexpected effect from an idle node: {other:.60}"),
                }
            }
        }
    }

    /// Restarts the node's watch on the store, so that the node receives the same instructions for its flows again.
    /// Returns the number of effects that the node produces in response.
    pub(crate) fn list_again(&mut self) -> u64 {
        self.recent_effects = 0;
        self.rules.session = self.session.map(|session| (session, self.now.after(Duration::from_secs(1))));
        self.break_watch();
        self.deliver(usize::MAX);
        self.recent_effects
    }
}

fn new_machine() -> NodeMachine {
    let name = NodeName::new("n1").unwrap();
    let setup = Setup { name, timing: Timing::default(), starts_per_second: 50, rng: Rng::from_seed(3) };
    NodeMachine::new(setup)
}

fn flow_id(nr: u8) -> FlowId {
    FlowId::new(&format!("f{nr}")).unwrap()
}

fn record(flow: &FlowId, strict: bool) -> Flow {
    let sink = if strict { r#"{"stdout": {}}"# } else { r#"{"sqlite": {"path": "x.db", "table": "t"}}"# };
    let text = format!(
        r#"{{"id": "{flow}", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {{"lines": {{}}}}, "sink": {sink}}}"#
    );
    let document: Document = serde_json::from_str(&text).unwrap();
    Flow::new(document)
}

fn leaving() -> Phase {
    let node = |name| NodeName::new(name).unwrap();
    Phase::Leaving { to: node("n2"), to_session: SessionId(99), why: Why::Balance { node: node("n1"), busy: None } }
}

fn reason(code: Code) -> Reason {
    Reason::new(code, "as it happens")
}
