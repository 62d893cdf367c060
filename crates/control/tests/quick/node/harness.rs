//! A test harness that drives a node state machine and plays the part of the store, the pipelines and the sinks.

mod connections;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_control::{
    node::{Closed, CommitResult, Effect, FenceReading, Input, Local, NodeMachine, Setup, Stage},
    session::Timing,
    store_entry::{Assignment, Desired, Flow, FormerDocument, InboxOrder, Phase, Purpose, Why},
};
use tenure_document::{
    flow::{
        Document, Reason,
        reason::Code,
        spec::{Sink, Tcp},
    },
    id::{FlowId, NodeName, Revision, SessionId},
    moment::{Moment, Rng},
    token::Token,
};
use tenure_flow_rules::{
    continuity::ReaderId,
    shutdown::{DEFAULT_SHUTDOWN_TIMEOUT, ShutdownDeadline},
    supervisor::Exit,
};

/// Interval between ticks, which the harness sends just as the real runtime does.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// Determines how the harness responds to the node's session renewals.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renewals {
    /// The test script supplies the response to each renewal.
    ByHand,
    /// Each renewal is acknowledged immediately. Neither the request nor the response is printed.
    Acknowledged,
    /// Each renewal times out. Nothing is printed.
    TimedOut,
}

/// The test harness. See the module documentation.
pub(crate) struct Harness {
    now: Moment,
    machine: NodeMachine,
    revision: u64,
    /// The node's inbox in the store: one instruction per flow, such as to run it or to stop it.
    inbox: BTreeMap<FlowId, (InboxOrder, Revision)>,
    /// Whether the inbox watch is stalled and delivers no events.
    stalled: bool,
    renewals: Renewals,
    requested_at: Moment,
    renewal_fails_at: Option<Moment>,
    /// Whether the harness automatically reports success when the node starts a pipeline, updates a fence or commits.
    /// If false, the test script must supply each result.
    auto_respond: bool,
    /// The node's latest requests for each flow.
    requests: BTreeMap<FlowId, Requests>,
    output: Vec<String>,
}

#[derive(Clone, Copy, Default)]
struct Requests {
    runs: Option<Token>,
    closes: Option<Token>,
    commits: Option<Revision>,
    warm_reader: Option<ReaderId>,
}

impl Default for Harness {
    fn default() -> Harness {
        let setup =
            Setup { name: node("n1"), timing: Timing::default(), starts_per_second: 500, rng: Rng::from_seed(1) };
        Harness {
            now: Moment(0),
            machine: NodeMachine::new(setup),
            revision: 0,
            inbox: BTreeMap::new(),
            stalled: false,
            renewals: Renewals::ByHand,
            requested_at: Moment(0),
            renewal_fails_at: None,
            auto_respond: false,
            requests: BTreeMap::new(),
            output: Vec::new(),
        }
    }
}

impl Harness {
    pub(crate) fn take_output(&mut self) -> Vec<String> {
        shortened(std::mem::take(&mut self.output))
    }

    /// Executes one command of a test script. All available commands are listed in this function.
    pub(crate) fn execute(&mut self, command: &str) {
        match command.split_whitespace().collect::<Vec<_>>().as_slice() {
            // Commands that advance the clock.
            ["wait", span] => self.wait(self.now.after(parsed_span(span))),
            ["freeze", span] => self.freeze(parsed_span(span)),
            // Commands for the session.
            ["up"] => self.up(),
            ["opened"] => self.opened(),
            ["not", "opened"] => self.send(Input::SessionFailed),
            ["acked"] => self.acked(self.requested_at),
            ["acked", "as", "if", "sent", "at", moment] => self.acked(Moment(0).after(parsed_span(moment))),
            ["renewal", "fails"] => self.send(Input::RenewFailed),
            ["gone"] => self.send(Input::SessionGone),
            ["renewals", "by", "hand"] => self.renewals = Renewals::ByHand,
            ["renewals", "answered"] => self.renewals = Renewals::Acknowledged,
            ["renewals", "unanswered"] => self.renewals = Renewals::TimedOut,
            // Commands that change the entries in the node's inbox.
            ["give", flows, how @ ..] => each(flows).for_each(|flow| self.give(&flow, how)),
            // Tells this node to raise the fence of a flow that ran on another node.
            ["close", flow] => self.give(flow, &["closing", "epoch", "3"]),
            ["move", flow, "to", to] => self.change(flow, |order| order.assignment.phase = leaving_to(to)),
            ["keep", flow] => self.change(flow, |order| order.assignment.phase = Phase::Held),
            ["suspend", flow] => self.stop(flow, Desired::Suspended),
            ["re-sink", flow] => self.change(flow, re_sink),
            ["un-sink", flow] => self.change(flow, un_sink),
            ["force", flow] => self.change(flow, |order| order.flow.force = true),
            ["terminate", flow] => self.stop(flow, Desired::Terminated),
            ["resume", flow] => self.resume(flow),
            ["update", flows] => each(flows).for_each(|flow| self.change(&flow, update)),
            ["seal", flow] => self.change(flow, |order| seal(order, 0)),
            ["seal", flow, "after", "an", "unseen", "edit"] => self.change(flow, |order| seal(order, 1)),
            ["restart", flow] => self.change(flow, |order| order.flow.restarts += 1),
            ["wish", flow, to] => self.change(flow, |order| order.flow.requested_node = Some(node(to))),
            ["weigh", flow, weight] => self.change(flow, |order| weigh(order, weight.parse().unwrap())),
            ["revert", flow] => self.change(flow, revert),
            ["take", flows] => each(flows).for_each(|flow| self.take(&flow)),
            // Commands for the inbox watch.
            ["stalled"] => self.stalled = true,
            ["hear"] => self.reopen_watch(),
            ["begin"] => self.send(Input::InboxBegin),
            ["has", flow] => self.has(&id(flow)),
            ["ready"] => self.send(Input::InboxReady(Revision(self.revision))),
            ["ready", "at", revision] => self.send(Input::InboxReady(Revision(revision.parse().unwrap()))),
            ["elsewhere", "commits"] => self.revision += 1,
            // Commands for pipelines.
            ["obedient"] => self.auto_respond = true,
            ["by", "hand"] => self.auto_respond = false,
            ["running", flows] => each(flows).for_each(|flow| self.running(&id(&flow))),
            ["exit", flows, how @ ..] => each(flows).for_each(|flow| self.exit(&id(&flow), exit(how))),
            ["late", "exit", flow, token] => {
                self.send(Input::Exited(id(flow), parsed_token(token), Exit::Stopped, None))
            }
            // Commands for flows with `continuity`.
            ["overlap", flow, "to", to, why] => self.begin_overlap(flow, to, why),
            ["second", flow, "on", node] => self.place_second(flow, node),
            ["second", flow, state] => self.set_second(flow, state),
            ["blame", node, "for", flow] => self.blame(node, flow),
            ["inherit", flow, how] => self.inherit(flow, how),
            ["reader", flow, events @ ..] => self.report(&id(flow), self.machine.reader_id(&id(flow)), events),
            ["warm", flow, events @ ..] => self.report(&id(flow), self.requests_of(&id(flow)).warm_reader, events),
            // Commands for sinks.
            ["left", "fenced", flow] => self.left_fenced(&id(flow)),
            ["closed", flow, how @ ..] => self.closed(&id(flow), how),
            ["looked", flow, "silence"] => self.send(Input::FenceRead(id(flow), FenceReading::NoResponse)),
            ["looked", flow, "none"] => self.send(Input::FenceRead(id(flow), FenceReading::Fence(None))),
            ["looked", flow, token] => {
                self.send(Input::FenceRead(id(flow), FenceReading::Fence(Some(parsed_token(token)))))
            }
            // Commands that deliver commit results.
            ["committed", flow, "done"] => self.done(&id(flow)),
            ["committed", flow, "and", "forgotten"] => self.done_without_response(&id(flow)),
            ["committed", flow, result] => self.committed(&id(flow), parsed_result(result)),
            ["late", "commit", flow, revision, result] => {
                let at = Revision(revision.trim_start_matches('r').parse().unwrap());
                self.send(Input::Committed(id(flow), at, parsed_result(result)));
            }
            // Commands for shutdown.
            ["leave"] => self.leave(false, false, DEFAULT_SHUTDOWN_TIMEOUT),
            ["leave", "within", timeout] => self.leave(false, false, parsed_span(timeout)),
            ["abort", flow] => self.send(Input::AbortStop(id(flow))),
            ["leave", "alone"] => self.leave(true, false, DEFAULT_SHUTDOWN_TIMEOUT),
            ["leave", "alone", "serving"] => self.leave(true, true, DEFAULT_SHUTDOWN_TIMEOUT),
            // Prints the node's state.
            ["show"] => self.show(),
            _ => panic!("unknown command {command:?}"),
        }
    }

    fn leave(&mut self, alone: bool, is_serving: bool, timeout: Duration) {
        self.send(Input::Leave { alone, is_serving, deadline: ShutdownDeadline::new(self.now, timeout) });
    }

    // --- the state machine ---------------------------------------------------------------------

    fn send(&mut self, input: Input) {
        for effect in self.machine.step(self.now, input) {
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: Effect) {
        self.note(&effect);
        match &effect {
            Effect::Report(_) => return,
            Effect::Renew(_) | Effect::Validity(_) if self.renewals != Renewals::ByHand => (),
            Effect::OpenSession
            | Effect::Renew(_)
            | Effect::ReopenInbox
            | Effect::Validity(_)
            | Effect::Start(..)
            | Effect::Halt { .. }
            | Effect::CloseReader { .. }
            | Effect::WarmUp { .. }
            | Effect::CloseWarmReader(_)
            | Effect::WarnOfRenewalLoop(_)
            | Effect::ReplaceDocument(..)
            | Effect::WarnOfUpstream(..)
            | Effect::AdoptReader { .. }
            | Effect::UpdateAssignment { .. }
            | Effect::Abort(_)
            | Effect::CloseFence(..)
            | Effect::HandOver(..)
            | Effect::Release(..)
            | Effect::ReleaseAbove(..)
            | Effect::RecordFenced(..)
            | Effect::Complete(..)
            | Effect::Conclude { .. }
            | Effect::ReadFences(_)
            | Effect::MarkLeaving(_)
            | Effect::CloseSession(_) => self.output.push(format!("{} {effect}", self.now)),
        }
        if let Effect::Renew(_) = effect {
            self.respond_to_renewal();
        }
        if self.auto_respond {
            self.respond(effect);
        }
    }

    fn note(&mut self, effect: &Effect) {
        match effect {
            Effect::OpenSession | Effect::Renew(_) => self.requested_at = self.now,
            Effect::Start(flow, token, ..) => self.requests_mut(flow).runs = Some(*token),
            Effect::CloseFence(flow, token, ..) => self.requests_mut(flow).closes = Some(*token),
            Effect::HandOver(flow, _, at, _)
            | Effect::Release(flow, _, at, _)
            | Effect::ReleaseAbove(flow, _, at, ..) => self.requests_mut(flow).commits = Some(*at),
            Effect::WarmUp { flow, reader, .. } => self.requests_mut(flow).warm_reader = Some(*reader),
            Effect::Conclude { flow, revision, .. } => self.requests_mut(flow).commits = Some(*revision),
            Effect::ReopenInbox
            | Effect::Validity(_)
            | Effect::Halt { .. }
            | Effect::CloseReader { .. }
            | Effect::CloseWarmReader(_)
            | Effect::WarnOfRenewalLoop(_)
            | Effect::ReplaceDocument(..)
            | Effect::WarnOfUpstream(..)
            | Effect::AdoptReader { .. }
            | Effect::UpdateAssignment { .. }
            | Effect::Abort(_)
            | Effect::RecordFenced(..)
            | Effect::Complete(..)
            | Effect::ReadFences(_)
            | Effect::MarkLeaving(_)
            | Effect::CloseSession(_)
            | Effect::Report(_) => (),
        }
    }

    fn requests_mut(&mut self, flow: &FlowId) -> &mut Requests {
        self.requests.entry(flow.clone()).or_default()
    }

    fn requests_of(&self, flow: &FlowId) -> Requests {
        self.requests.get(flow).copied().unwrap_or_default()
    }

    fn respond_to_renewal(&mut self) {
        match self.renewals {
            Renewals::ByHand => (),
            Renewals::Acknowledged => self.acked(self.now),
            Renewals::TimedOut => self.renewal_fails_at = Some(self.now.after(Timing::default().rpc_timeout)),
        }
    }

    fn respond(&mut self, effect: Effect) {
        match effect {
            Effect::Start(flow, token, ..) => self.send(Input::Running(flow, token)),
            Effect::Halt { flow, token, .. } => self.send(Input::Exited(flow, token, Exit::Stopped, None)),
            Effect::CloseFence(flow, token, ..) => self.send(Input::FenceClosed(flow, token, Closed::Done)),
            Effect::HandOver(flow, ..)
            | Effect::Release(flow, ..)
            | Effect::ReleaseAbove(flow, ..)
            | Effect::Conclude { flow, .. } => self.done(&flow),
            Effect::UpdateAssignment { flow, revision, assignment, .. } => self.apply(&flow, revision, *assignment),
            Effect::OpenSession
            | Effect::Renew(_)
            | Effect::ReopenInbox
            | Effect::Validity(_)
            | Effect::CloseReader { .. }
            | Effect::WarmUp { .. }
            | Effect::CloseWarmReader(_)
            | Effect::WarnOfRenewalLoop(_)
            | Effect::ReplaceDocument(..)
            | Effect::WarnOfUpstream(..)
            | Effect::AdoptReader { .. }
            | Effect::Abort(_)
            | Effect::RecordFenced(..)
            | Effect::Complete(..)
            | Effect::ReadFences(_)
            | Effect::MarkLeaving(_)
            | Effect::CloseSession(_)
            | Effect::Report(_) => (),
        }
    }

    // --- time and the session ------------------------------------------------------------------

    fn wait(&mut self, until: Moment) {
        while self.now < until {
            self.now = self.now.after(TICK_INTERVAL).min(until);
            if self.renewal_fails_at.is_some_and(|at| at <= self.now) {
                self.renewal_fails_at = None;
                self.send(Input::RenewFailed);
            }
            self.send(Input::Tick);
        }
    }

    /// Simulates a process that is frozen for `span` and then receives a tick.
    fn freeze(&mut self, span: Duration) {
        self.now = self.now.after(span);
        self.send(Input::Tick);
    }

    /// Opens a session and acknowledges its renewals from now on, without printing anything.
    fn up(&mut self) {
        self.renewals = Renewals::Acknowledged;
        self.send(Input::Tick);
        self.opened();
        self.output.clear();
    }

    fn opened(&mut self) {
        self.revision += 1;
        let sent = self.requested_at;
        self.send(Input::SessionOpened { session: SessionId(self.revision), sent });
        self.deliver(Input::InboxAt(Revision(self.revision)));
    }

    fn acked(&mut self, sent: Moment) {
        self.send(Input::Renewed { sent, committed: Revision(self.revision) });
    }

    // --- inbox entries -------------------------------------------------------------------------

    fn deliver(&mut self, input: Input) {
        if !self.stalled {
            self.send(input);
        }
    }

    fn put(&mut self, flow: &FlowId, order: InboxOrder) {
        let order = InboxOrder { assignment: order.assignment.for_flow(&order.flow), ..order };
        self.revision += 1;
        let at = Revision(self.revision);
        self.inbox.insert(flow.clone(), (order.clone(), at));
        self.deliver(Input::InboxPut(flow.clone(), Arc::new(order), at));
        self.deliver(Input::InboxAt(at));
    }

    fn take(&mut self, flow: &str) {
        let flow = id(flow);
        self.revision += 1;
        self.inbox.remove(&flow);
        self.deliver(Input::InboxGone(flow, Revision(self.revision)));
        self.deliver(Input::InboxAt(Revision(self.revision)));
    }

    /// Handles the command `give FLOW [strict|closing] [epoch N] [for SESSION]`.
    fn give(&mut self, flow: &str, how: &[&str]) {
        let before = self.inbox.get(&id(flow)).map_or(0, |(order, _)| order.assignment.token.epoch);
        let (mut epoch, mut session, mut strict) = (before + 1, self.machine.session(), false);
        let (mut purpose, mut desired) = (Purpose::Run, Desired::Run);
        let mut how = how.iter();
        while let Some(word) = how.next() {
            let mut number = || how.next().unwrap().trim_start_matches('s').parse::<u64>().unwrap();
            match *word {
                "strict" => strict = true,
                "closing" => (purpose, desired) = (Purpose::Close, Desired::Terminated),
                "epoch" => epoch = number(),
                "for" => session = Some(SessionId(number())),
                other => panic!("give: {other}"),
            }
        }
        let session = session.expect("the node has a session");
        let mut assignment = Assignment::first(node("n1"), session, 1, purpose, Revision(self.revision), Why::New);
        assignment.token.epoch = epoch;
        assignment.fenced_before.alone = epoch == 1;
        self.put(&id(flow), InboxOrder { assignment, flow: Flow { desired, ..record(flow, strict) } });
    }

    fn change(&mut self, flow: &str, change: impl FnOnce(&mut InboxOrder)) {
        let (mut order, _) = self.inbox.get(&id(flow)).expect("the flow has an order").clone();
        change(&mut order);
        self.put(&id(flow), order);
    }

    fn stop(&mut self, flow: &str, desired: Desired) {
        self.change(flow, |order| {
            order.assignment.phase = Phase::Stopping;
            order.flow.desired = desired;
        });
    }

    fn resume(&mut self, flow: &str) {
        self.change(flow, |order| {
            order.assignment.phase = Phase::Held;
            order.flow.desired = Desired::Run;
        });
    }

    fn has(&mut self, flow: &FlowId) {
        let (order, at) = self.inbox.get(flow).expect("the flow has an order").clone();
        self.send(Input::InboxHas(flow.clone(), Arc::new(order), at));
    }

    /// Reopens the node's watch on its inbox. The watch then delivers every entry that is in the inbox.
    fn reopen_watch(&mut self) {
        self.stalled = false;
        self.send(Input::InboxBegin);
        let flows: Vec<FlowId> = self.inbox.keys().cloned().collect();
        flows.iter().for_each(|flow| self.has(flow));
        self.send(Input::InboxReady(Revision(self.revision)));
    }

    // --- responses -----------------------------------------------------------------------------

    fn running(&mut self, flow: &FlowId) {
        let Some(token) = self.requests_of(flow).runs else { return self.print_no_request() };
        self.send(Input::Running(flow.clone(), token));
    }

    fn exit(&mut self, flow: &FlowId, exit: Exit) {
        let Some(token) = self.requests_of(flow).runs else { return self.print_no_request() };
        self.send(Input::Exited(flow.clone(), token, exit, None));
    }

    fn left_fenced(&mut self, flow: &FlowId) {
        let Some(token) = self.requests_of(flow).runs else { return self.print_no_request() };
        self.send(Input::FormerSinksFenced(flow.clone(), token));
    }

    fn closed(&mut self, flow: &FlowId, how: &[&str]) {
        let Some(token) = self.requests_of(flow).closes else { return self.print_no_request() };
        let closed = match how {
            [] => Closed::Done,
            ["higher", token] => Closed::Higher(parsed_token(token)),
            ["failed"] => Closed::Failed(reason("sink_unreachable")),
            other => panic!("closed: {other:?}"),
        };
        self.send(Input::FenceClosed(flow.clone(), token, closed));
    }

    fn committed(&mut self, flow: &FlowId, result: CommitResult) {
        let Some(at) = self.requests_of(flow).commits else { return self.print_no_request() };
        self.send(Input::Committed(flow.clone(), at, result));
    }

    /// Completes the node's commit for this flow, and removes the flow's entry from the node's inbox.
    fn done(&mut self, flow: &FlowId) {
        self.committed(flow, CommitResult::Done);
        self.take(flow.as_str());
    }

    /// Applies the node's commit for this flow, but simulates a lost response. The node learns of the commit only by
    /// watching its inbox.
    fn done_without_response(&mut self, flow: &FlowId) {
        self.committed(flow, CommitResult::NotNow);
        self.take(flow.as_str());
    }

    fn print_no_request(&mut self) {
        self.output.push("(nobody asked)".to_owned());
    }

    // --- output --------------------------------------------------------------------------------

    fn show(&mut self) {
        let session = self.machine.session().map_or("no session".to_owned(), |session| session.to_string());
        let stalled = if self.machine.is_stalled() { ", stalled" } else { "" };
        let left = if self.machine.has_left() { ", has left" } else { "" };
        self.output.push(format!("{}, {session}{stalled}{left}", self.machine.standing()));
        let mut flows: Vec<_> = self.machine.flows().iter().collect();
        flows.sort_by_key(|(flow, _)| (flow.as_str().len(), *flow));
        self.output.extend(flows.into_iter().map(|(flow, local)| shown(flow, local)));
    }
}

/// Collapses a long run of similar lines into the first, the last, and a count of those in between.
fn shortened(output: Vec<String>) -> Vec<String> {
    let kind = |line: &String| line.replace(|c: char| c.is_ascii_digit(), "");
    let mut short = Vec::new();
    for alike in output.chunk_by(|a, b| kind(a) == kind(b)) {
        match alike {
            [first, .., last] if alike.len() > 4 => {
                short.extend([first.clone(), format!("... {} more ...", alike.len() - 2), last.clone()]);
            }
            few => short.extend_from_slice(few),
        }
    }
    short
}

fn shown(flow: &FlowId, local: &Local) -> String {
    let stage = match &local.stage {
        Stage::Idle => "idle".to_owned(),
        Stage::Queued => "queued".to_owned(),
        Stage::Running { token, open_since: Some(since), .. } => format!("runs under {token}, open since {since}"),
        Stage::Running { token, open_since: None, .. } => format!("starts under {token}"),
        Stage::Halting { token, by, .. } => format!("halts under {token} by {by}"),
        Stage::Backoff { until, retry_of: None, .. } => format!("waits until {until}"),
        Stage::Backoff { until, retry_of: Some(at), .. } => format!("tries {at} again at {until}"),
        Stage::Closing { token, .. } => format!("raises its fence to {token}"),
        Stage::Committing { at } => format!("commits, standing on {at}"),
        Stage::Resting { parked: Some(_), .. } => "is parked".to_owned(),
        Stage::Resting { parked: None, at } => format!("rests at {at}"),
    };
    let failures = if local.failures > 0 { format!(", failures {}", local.failures) } else { String::new() };
    let reason = local.reason.as_ref().map(|reason| format!(" ({})", reason.code.as_str())).unwrap_or_default();
    format!("{flow} {stage}{failures}{reason}")
}

// --- parsing and test data ---------------------------------------------------------------------

pub(super) fn id(name: &str) -> FlowId {
    FlowId::new(name).unwrap()
}

pub(super) fn node(name: &str) -> NodeName {
    NodeName::new(name).unwrap()
}

/// Expands a flow name such as `a`, or a range such as `a1..a20`.
fn each(flows: &str) -> impl Iterator<Item = String> + use<> {
    let (name, numbers) = match flows.split_once("..") {
        None => (flows.to_owned(), Vec::new()),
        Some((first, last)) => {
            let digits = first.find(|c: char| c.is_ascii_digit()).unwrap();
            let last = last.trim_start_matches(|c: char| c.is_ascii_alphabetic());
            (first[..digits].to_owned(), (first[digits..].parse().unwrap()..=last.parse::<u32>().unwrap()).collect())
        }
    };
    let alone = numbers.is_empty().then(|| name.clone());
    alone.into_iter().chain(numbers.into_iter().map(move |nr: u32| format!("{name}{nr}")))
}

/// Builds a flow that writes to a database. If `strict` is true, the flow writes to standard output instead, which has
/// no fence. The feed is finite and has no backlog, unless the flow's name starts with `live`, or with a mode of
/// `continuity`.
pub(super) fn record(flow: &str, strict: bool) -> Flow {
    let key = if flow.contains("keyed") { r#", "on_conflict": "skip""# } else { "" };
    let table = format!(r#"{{"sqlite": {{"path": "x.db", "table": "t"{key}}}}}"#);
    let sink = if strict { r#"{"stdout": {}}"# } else { &table };
    let mode = ["overlap", "standby"].into_iter().find(|mode| flow.starts_with(mode));
    let renewal = if flow.ends_with("renewed") { r#", "renew_every": "20s""# } else { "" };
    let continuity = mode.map(|mode| format!(r#", "continuity": {{"mode": "{mode}"{renewal}}}"#)).unwrap_or_default();
    let finite = !flow.starts_with("live") && mode.is_none();
    let hello = if finite { "FROM {position}" } else { "SUBSCRIBE" };
    let text = format!(
        r#"{{"id": "{flow}", "source": {{"tcp": {{"address": "h:1", "hello": "{hello}"}}, "finite": {finite}}},
             "codec": {{"ndjson": {{"position": "/seq"}}}}, "sink": {sink}{continuity}}}"#
    );
    let document: Document = serde_json::from_str(&text).unwrap();
    Flow::new(document)
}

fn update(order: &mut InboxOrder) {
    order.flow.document.source.get_mut::<Tcp>().unwrap().address += "1";
}

/// Replaces the flow's key with a sealed one, after `unseen` revisions of the flow's record that the node has missed.
fn seal(order: &mut InboxOrder, unseen: u64) {
    let revision = order.assignment.generation.0 + unseen;
    order.flow.document.params.insert("key".to_owned(), serde_json::from_str(r#"{"sealed": "k.n.c"}"#).unwrap());
    (order.flow.sealed_from, order.assignment.generation) = (Some(Revision(revision)), Revision(revision + 1));
}

fn revert(order: &mut InboxOrder) {
    order.flow.document.source.get_mut::<Tcp>().unwrap().address.pop();
}

/// Changes the flow's sink, as a user would. The previous flow document is added to `former_documents`, and marked as
/// having applied until the assignment's current generation.
fn re_sink(order: &mut InboxOrder) {
    let document = order.flow.document.clone();
    let until = order.assignment.generation;
    order.flow.former_documents.push(FormerDocument { document, until });
    order.assignment.generation = Revision(until.0 + 1);
    if let Sink::Sqlite(sink) = &mut order.flow.document.sink {
        sink.path += "1";
    }
}

/// Changes the flow's sink back to the original one.
fn un_sink(order: &mut InboxOrder) {
    let first = order.flow.former_documents[0].document.clone();
    re_sink(order);
    order.flow.document = first;
    order.flow.former_documents.remove(0);
}

fn weigh(order: &mut InboxOrder, weight: u32) {
    let mut placement = serde_json::to_value(&order.flow.document.placement).unwrap();
    placement["weight"] = weight.into();
    order.flow.document.placement = serde_json::from_value(placement).unwrap();
}

fn leaving_to(to: &str) -> Phase {
    Phase::Leaving { to: node(to), to_session: SessionId(99), why: Why::Balance { node: node("n1"), busy: None } }
}

fn exit(how: &[&str]) -> Exit {
    match how {
        ["stopped"] => Exit::Stopped,
        ["failed", code] => Exit::Failed(reason(code)),
        ["fenced", "by", token] => Exit::Fenced { by: parsed_token(token) },
        ["regressed", "to", token] => Exit::Regressed { stored: parsed_token(token) },
        other => panic!("exit: {other:?}"),
    }
}

fn reason(code: &str) -> Reason {
    Reason::new(serde_json::from_value::<Code>(code.into()).unwrap(), "as told")
}

fn parsed_result(result: &str) -> CommitResult {
    match result {
        "refused" => CommitResult::Refused,
        "target-gone" => CommitResult::TargetGone,
        "not-now" => CommitResult::NotNow,
        other => panic!("committed: {other}"),
    }
}

fn parsed_token(token: &str) -> Token {
    let parts: Vec<u64> = token.split('.').map(|part| part.parse().unwrap()).collect();
    Token { lineage: parts[0], epoch: parts[1], attempt: parts[2] as u32 }
}

fn parsed_span(span: &str) -> Duration {
    let (number, unit) = span.split_at(span.find(|c: char| c.is_ascii_alphabetic()).unwrap());
    let number: f64 = number.parse().unwrap();
    match unit {
        "ms" => Duration::from_millis(number as u64),
        "s" => Duration::from_millis((number * 1000.0) as u64),
        other => panic!("unknown time unit: {other}"),
    }
}
