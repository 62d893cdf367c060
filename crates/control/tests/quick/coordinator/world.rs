//! A small simulated cluster for the transcript tests. It runs the real coordinator state machines against a simulated
//! store, which checks the conditions of each commit. Simulated nodes start and stop flows as the coordinator orders,
//! unless they are frozen.

mod connections;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use tenure_control::{
    cluster_state::{ClusterState, CoordinatorRecord, Fact, Stored},
    coordinator::{
        BatchResult, Coordinator, Effect, Input, Leadership, MAX_OPS_PER_COMMIT, Precondition, RecordChange, Settings,
        Write,
    },
    fitness::{Failure, Needs, SelfCheck},
    mirror::{Absorb, WatchEvent},
    placement::{Policy, preview, unplaced_reasons},
    store_entry::{
        Assignment, ClusterRecord, Cordon, Desired, Flow, FormerDocument, Node, Outcome, Phase, Purpose, StopRecord,
        Why,
    },
};
use tenure_document::{
    flow::{
        OnLeaseLoss, Reason,
        guarantees::{Fencing, guarantees},
        reason::Code,
    },
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::{Holder, Token},
};

/// The simulated clock advances in steps of this length.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
/// After each command, the simulation runs until nothing has happened for this many steps.
const IDLE_STEPS: usize = 3;
/// Maximum number of steps after a command. With a lagging watch, the simulation may never become idle.
const MAX_STEPS_PER_COMMAND: usize = 400;

/// The simulated cluster. See the module documentation.
pub(crate) struct World {
    settings: Settings,
    now: Moment,
    revision: u64,
    store: ClusterState,
    coordinators: BTreeMap<NodeName, Watcher>,
    frozen: BTreeSet<NodeName>,
    /// The inputs that are waiting to be delivered to the coordinators.
    inputs: VecDeque<(NodeName, Input)>,
    /// The faults to inject into the next commits.
    faults: VecDeque<CommitFault>,
    /// The commits that have not reached the store yet, while the test is holding commits back.
    held: Option<VecDeque<(NodeName, Effect)>>,
    /// Whether this test lets two nodes swap flows. A node may exceed its capacity during a swap.
    allows_swaps: bool,
    output: Vec<String>,
}

struct Watcher {
    machine: Coordinator,
    /// The undelivered events, while this coordinator's watch is lagging.
    behind: Option<Vec<WatchEvent<Fact>>>,
    /// The reasons that this coordinator last published for unplaced flows.
    unplaced: BTreeMap<FlowId, Reason>,
}

#[derive(Clone, Copy)]
enum CommitFault {
    /// The commit is applied, but its response is lost.
    ResponseLost,
    /// The commit is not applied, and the coordinator is not told whether it was.
    CommitLost,
    /// The store responds that it is not accepting writes.
    Unavailable,
}

impl World {
    /// Creates an empty cluster, whose coordinators check each decision against one that is computed from all flows.
    pub(crate) fn new() -> World {
        World::with(Settings { cross_check: true, ..Settings::default() })
    }

    /// Creates an empty cluster whose limits are so low that a few flows cause backlogs of writes and moves.
    pub(crate) fn with_low_limits() -> World {
        let settings = Settings { cross_check: true, commits_in_flight: 1, ..Settings::default() };
        World::with(Settings {
            moves_from_node: 1,
            moves_to_node: 2,
            overlapping_moves_factor: 2,
            max_replanned_writes: 0,
            ..settings
        })
    }

    /// Creates an empty cluster whose coordinators have these settings.
    pub(crate) fn with(settings: Settings) -> World {
        let cluster = ClusterRecord { id: "story".to_owned(), lineage: 1, loss: None, began_sealed: true };
        let mut store = ClusterState::default();
        store.absorb(Fact::Cluster(Some(Stored::fresh(cluster, Revision(1)))));
        World {
            settings,
            now: Moment(0),
            revision: 1,
            store,
            coordinators: BTreeMap::new(),
            frozen: BTreeSet::new(),
            inputs: VecDeque::new(),
            faults: VecDeque::new(),
            held: None,
            allows_swaps: false,
            output: Vec::new(),
        }
    }

    /// Executes one command and returns the lines of output that it produced.
    pub(crate) fn command(&mut self, command: &str) -> Vec<String> {
        if let Some(command) = command.strip_prefix("quietly ") {
            let mut output = self.command(command);
            output.retain(|line| !line.starts_with("  ") && !line.contains(": hands "));
            return output;
        }
        let words: Vec<&str> = command.split_whitespace().collect();
        let needs_time = match words.as_slice() {
            ["node", name, options @ ..] => self.node(&node(name), options),
            ["coordinator", name] => self.coordinator(node(name)),
            ["flow", names, options @ ..] => self.flows(names, options),
            ["suspend", names] => self.update_flows(names, |flow| flow.desired = Desired::Suspended),
            ["resume", names] => self.update_flows(names, |flow| flow.desired = Desired::Run),
            ["terminate", names] => self.update_flows(names, |flow| flow.desired = Desired::Terminated),
            ["restart", names] => self.update_flows(names, |flow| flow.restarts += 1),
            ["force", names] => self.update_flows(names, |flow| flow.force = true),
            ["changes-sink", name, options @ ..] => {
                let id = FlowId::new(name).unwrap();
                let (next, until) = (document(&id, options).document, self.store.flows[&id].modified);
                self.update_flows(name, |flow| {
                    let document = std::mem::replace(&mut flow.document, next.clone());
                    flow.former_documents.push(FormerDocument { document, until });
                })
            }
            ["forget", names] => self.update_flows(names, |flow| {
                flow.desired = Desired::Terminated;
                flow.forget = true;
            }),
            ["move", names, to] => {
                let to = node(to);
                self.update_flows(names, move |flow| flow.requested_node = Some(to.clone()))
            }
            ["drain", name] => self.cordon(name, Some(Cordon::Draining)),
            ["cordon", name] => self.cordon(name, Some(Cordon::Cordoned)),
            ["uncordon", name] => self.cordon(name, None),
            ["leave", name] => self.leave(&node(name)),
            ["fail", name] => self.fail(&node(name)),
            ["backlog", names, "seen", "by", name] => {
                self.send(&node(name), Input::Backlogged(each(names).into_iter().collect()))
            }
            ["suspect", name] => self.suspect(&node(name), true),
            ["hear", name] => self.suspect(&node(name), false),
            ["die", name] => {
                self.coordinators.remove(&node(name));
                self.expire(&node(name))
            }
            ["expire", name] => self.expire(&node(name)),
            ["believe", name, session] => {
                let session = SessionId(session.trim_start_matches('s').parse().unwrap());
                self.send(&node(name), Input::Session(Some(session)))
            }
            ["freeze", name] => self.freeze(node(name)),
            ["thaw", name] => self.thaw(&node(name)),
            ["doubt", name] => self.send(&node(name), Input::Session(None)),
            ["trust", name] => self.trust(&node(name)),
            ["resign", name] => self.send(&node(name), Input::Resign),
            ["lag", name] => self.lag(&node(name)),
            ["catch-up", name] => self.catch_up(&node(name)),
            ["reread", name] => self.reread(&node(name)),
            ["next-commit", "answer-lost"] => self.inject_fault(CommitFault::ResponseLost),
            ["next-commit", "lost"] => self.inject_fault(CommitFault::CommitLost),
            ["next-commit", "unavailable"] => self.inject_fault(CommitFault::Unavailable),
            ["hold-commits"] => self.hold_commits(),
            ["pass-commit"] => self.pass_commit(),
            ["release-commits"] => self.release_commits(),
            ["flows-trade-places"] => self.allow_swaps(),
            ["holders"] => self.holders(),
            ["connect"] => self.connect(),
            ["report", names, what] => self.report(names, what),
            ["hang-up", names] => self.hang_up(names),
            ["let-go", names] => self.let_all_go(names),
            ["wait", ms] => self.wait(ms.parse().unwrap()),
            ["show"] => self.show(),
            ["loads"] => self.loads(),
            ["plan"] => self.plan(),
            ["posts"] => self.roles(),
            _ => panic!("unknown command: {command}"),
        };
        self.deliver();
        if needs_time {
            self.run_until_idle();
        }
        self.refresh_unplaced();
        std::mem::take(&mut self.output)
    }

    /// Invariant: the reasons that a coordinator has published are those that follow from its cluster state.
    fn refresh_unplaced(&mut self) {
        for Watcher { machine, unplaced, .. } in self.coordinators.values_mut() {
            if let Some(reasons) = machine.refresh_unplaced() {
                *unplaced = reasons;
            } else if let Some(state) = machine.cluster_state().filter(|_| self.settings.cross_check) {
                assert_eq!(*unplaced, unplaced_reasons(state, &self.settings.policy));
            }
        }
    }

    /// Returns how many times the coordinators have examined a flow.
    pub(crate) fn flows_examined(&self) -> usize {
        self.coordinators.values().map(|watcher| watcher.machine.flows_examined()).sum()
    }

    fn print(&mut self, line: impl Into<String>) {
        self.output.push(line.into());
    }

    /// Returns the contents of the store.
    pub(crate) fn store(&self) -> &ClusterState {
        &self.store
    }

    /// Returns the number of flows that are being handed over.
    pub(crate) fn leaving(&self) -> usize {
        self.store.assignments.values().filter(|a| matches!(a.value.phase, Phase::Leaving { .. })).count()
    }

    /// Returns true if the node's watch is behind, because it is lagging or the node is frozen.
    pub(crate) fn is_behind(&self, name: &str) -> bool {
        self.coordinators.get(&node(name)).is_some_and(|watcher| watcher.behind.is_some())
    }

    // --- the store ---------------------------------------------------------------------------

    /// Applies one commit. All of its changes share one revision, and are sent to every watch.
    fn put(&mut self, facts: Vec<Unstamped>) -> Revision {
        self.revision += 1;
        let at = Revision(self.revision);
        let facts: Vec<Fact> = facts.into_iter().map(|fact| fact.stamp(&self.store, at)).collect();
        facts.iter().for_each(|fact| self.check_epochs(fact));
        facts.iter().for_each(|fact| self.store.absorb(fact.clone()));
        facts.iter().for_each(|fact| self.check_room(fact));
        let events: Vec<WatchEvent<Fact>> =
            facts.into_iter().map(WatchEvent::Changed).chain([WatchEvent::At(at)]).collect();
        let names: Vec<NodeName> = self.coordinators.keys().cloned().collect();
        for name in names {
            match &mut self.coordinators.get_mut(&name).unwrap().behind {
                Some(behind) => behind.extend(events.iter().cloned()),
                None => {
                    events.iter().for_each(|event| self.inputs.push_back((name.clone(), Input::Watched(event.clone()))))
                }
            }
        }
        at
    }

    /// Invariant: a node never exceeds its capacity, counting its standbys and every flow that it has not released yet.
    /// The only exception is a test in which flows swap places.
    fn check_room(&self, fact: &Fact) {
        let Fact::Assignment(_, Some(now)) = fact else { return };
        let (node, session) = (&now.value.node, now.value.session);
        let Some(capacity) = self.store.nodes.get(node).and_then(|node| node.value.capacity) else { return };
        let gets = now.value.phase == Phase::Held && now.value.purpose == Purpose::Run;
        let has = |(id, a): (&FlowId, &Stored<Arc<Assignment>>)| {
            let is_holder = a.value.is_active() && (&a.value.node, a.value.session) == (node, session);
            let is_second = a.value.second().is_some_and(|second| (&second.node, second.session) == (node, session));
            let there = a.value.purpose == Purpose::Run && (is_holder || is_second);
            self.store.flows.get(id).filter(|_| there).map(|flow| flow.value.weight())
        };
        let weight: u64 = self.store.assignments.iter().filter_map(has).sum();
        assert!(
            !gets || weight <= capacity || self.allows_swaps,
            "{node} has capacity {capacity} but holds {weight}: {}",
            now.value
        );
    }

    /// Invariant: a flow's epoch never decreases, and it increases whenever the flow gets a new holder.
    fn check_epochs(&self, fact: &Fact) {
        let Fact::Assignment(id, now) = fact else { return };
        let now = &now.as_ref().expect("assignments outlive their flows").value;
        let Some(before) = self.store.assignments.get(id).map(|before| &before.value) else { return };
        let same_owner = (&before.node, before.session) == (&now.node, now.session);
        assert!(now.token.epoch >= before.token.epoch, "{id}: {before} then {now}");
        assert!(same_owner || now.token.epoch == before.token.epoch + 1, "{id}: {before} then {now}");
    }

    /// Checks two invariants:
    ///
    /// - A strict flow is never reassigned while its holder has a live session and may still be reading the feed.
    /// - A flow is never recorded as stopped while a node may be running it, or before its fence has been raised.
    fn check_write(&self, write: &Write) {
        let Some(before) = self.store.assignments.get(&write.flow).map(|before| &before.value) else { return };
        let held = before.is_active() && self.store.is_live(&before.node, before.session);
        let Some(promise) = self.store.flows.get(&write.flow).map(|f| guarantees(&f.value.document)) else { return };
        let strict = promise.on_lease_loss == OnLeaseLoss::Stop;
        let stop_record = self.store.stop_records.get(&write.flow);
        let raised = !before.is_active() && stop_record.is_some_and(|v| v.value.token.same_owner(before.token));
        match &write.change {
            RecordChange::Assign { assignment, .. } => {
                let taken = (&assignment.node, assignment.session) != (&before.node, before.session);
                let reads = before.purpose == Purpose::Run;
                assert!(!(held && strict && reads && taken), "{write}, but {before}");
            }
            RecordChange::RecordStop { .. } if promise.fencing == Fencing::Enforced => {
                assert!(raised, "{write}, but {before}, and the fence is not raised");
            }
            RecordChange::RecordStop { .. } => assert!(!held, "{write}, but {before}"),
            RecordChange::Forget => assert!(!before.is_active(), "{write}, but {before}"),
        }
    }

    fn holds(&self, flow: &FlowId, precondition: &Precondition) -> bool {
        match precondition {
            Precondition::FlowAt(at) => self.store.flows.get(flow).is_some_and(|f| f.modified == *at),
            Precondition::AssignmentAt(at) => self.store.assignments.get(flow).is_some_and(|a| a.modified == *at),
            Precondition::NoAssignment => !self.store.assignments.contains_key(flow),
            Precondition::Live(node, session) => self.store.is_live(node, *session),
            Precondition::Ended(node, session) => !self.store.is_live(node, *session),
        }
    }

    fn commit(&mut self, leadership: Leadership, writes: &[Write]) -> BatchResult {
        if self.store.leadership.as_ref().is_none_or(|record| record.created != leadership.created()) {
            return BatchResult::Deposed;
        }
        for write in writes {
            if write.preconditions.iter().any(|precondition| !self.holds(&write.flow, precondition)) {
                return BatchResult::Refused { by: Some(write.flow.clone()) };
            }
        }
        assert!(writes.iter().map(Write::operations).sum::<usize>() <= MAX_OPS_PER_COMMIT);
        writes.iter().for_each(|write| self.check_write(write));
        writes.iter().for_each(|write| self.check_second(write));
        let facts = writes.iter().flat_map(|write| match &write.change {
            RecordChange::Assign { assignment, .. } => {
                vec![Unstamped::Assignment(write.flow.clone(), assignment.clone())]
            }
            RecordChange::RecordStop { stop_record, released } => {
                let released = released.iter().map(|a| Unstamped::Assignment(write.flow.clone(), a.clone()));
                released.chain([Unstamped::StopRecord(write.flow.clone(), stop_record.clone())]).collect()
            }
            RecordChange::Forget => vec![Unstamped::FlowGone(write.flow.clone())],
        });
        let facts = facts.collect();
        BatchResult::Done(self.put(facts))
    }

    // --- the machines ------------------------------------------------------------------------

    fn send(&mut self, name: &NodeName, input: Input) -> bool {
        self.inputs.push_back((name.clone(), input));
        true
    }

    /// Delivers all queued inputs in order.
    fn deliver(&mut self) {
        while let Some((name, input)) = self.inputs.pop_front() {
            self.step(&name, input);
        }
    }

    fn step(&mut self, name: &NodeName, input: Input) {
        let Some(watcher) = self.coordinators.get_mut(name) else { return };
        for effect in watcher.machine.step(self.now, input) {
            match (&mut self.held, &effect) {
                (Some(held), Effect::Commit { .. }) => held.push_back((name.clone(), effect)),
                _ => self.perform(name, effect),
            }
        }
    }

    fn hold_commits(&mut self) -> bool {
        self.held.get_or_insert_default();
        false
    }

    /// Lets the oldest held commit reach the store.
    fn pass_commit(&mut self) -> bool {
        if let Some((name, commit)) = self.held.as_mut().and_then(VecDeque::pop_front) {
            self.perform(&name, commit);
        }
        true
    }

    fn release_commits(&mut self) -> bool {
        self.held.take().into_iter().flatten().for_each(|(name, commit)| self.perform(&name, commit));
        true
    }

    fn perform(&mut self, name: &NodeName, effect: Effect) {
        self.print(format!("{name}: {effect}"));
        match effect {
            Effect::Campaign(session) => {
                if self.store.leadership.is_none() && self.store.is_live(name, session) {
                    self.put(vec![Unstamped::Leadership(Some(CoordinatorRecord { node: name.clone(), session }))]);
                }
            }
            Effect::Resign(leadership) => {
                if self.store.leadership.as_ref().is_some_and(|record| record.created == leadership.created()) {
                    self.put(vec![Unstamped::Leadership(None)]);
                }
            }
            Effect::Commit { batch, leadership, writes } => {
                if writes.len() > 1 {
                    writes.iter().for_each(|write| self.print(format!("    {write}")));
                }
                let result = match self.faults.pop_front() {
                    None => self.commit(leadership, &writes),
                    Some(CommitFault::Unavailable) => BatchResult::Unavailable,
                    Some(CommitFault::CommitLost) => BatchResult::Unknown,
                    Some(CommitFault::ResponseLost) => {
                        let _happened = self.commit(leadership, &writes);
                        BatchResult::Unknown
                    }
                };
                self.print(match &result {
                    BatchResult::Done(at) => format!("    done at {at}"),
                    BatchResult::Deposed => "    refused: not in office".to_owned(),
                    BatchResult::Refused { by } => {
                        format!("    refused: {} has changed", by.as_ref().map_or("something", |by| by.as_str()))
                    }
                    BatchResult::Unknown => "    nobody knows whether it happened".to_owned(),
                    BatchResult::Unavailable => "    the store takes no writes".to_owned(),
                });
                self.inputs.push_back((name.clone(), Input::CommitResult(batch, result)));
            }
        }
    }

    fn pass(&mut self, span: Duration) {
        self.now = self.now.after(span);
        let names: Vec<NodeName> = self.coordinators.keys().cloned().collect();
        for name in names.into_iter().filter(|name| !self.frozen.contains(name)) {
            self.inputs.push_back((name, Input::Tick));
        }
        self.deliver();
    }

    fn run_until_idle(&mut self) {
        let mut quiet = 0;
        for _ in 0..MAX_STEPS_PER_COMMAND {
            if quiet == IDLE_STEPS {
                return;
            }
            let before = (self.output.len(), self.revision);
            self.pass(STEP_INTERVAL);
            quiet = if before == (self.output.len(), self.revision) { quiet + 1 } else { 0 };
        }
    }

    fn wait(&mut self, ms: u64) -> bool {
        let until = self.now.after(Duration::from_millis(ms));
        while self.now < until {
            let before = self.output.len();
            let at = self.now.after(STEP_INTERVAL);
            self.pass(STEP_INTERVAL);
            if self.output.len() > before {
                self.output.insert(before, format!("at {at}"));
            }
        }
        false
    }

    // --- commands ----------------------------------------------------------------------------

    fn node(&mut self, name: &NodeName, options: &[&str]) -> bool {
        let mut record = Node {
            holder: Holder(0),
            boot: String::new(),
            data_dir_id: String::new(),
            api: String::new(),
            peer: None,
            runs_flows: true,
            labels: BTreeMap::new(),
            capacity: None,
            leaving: false,
            suspected: false,
            self_check: None,
            features: Default::default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            lease: 0,
        };
        for (key, value) in options.iter().map(|option| option.split_once('=').unwrap()) {
            match key {
                "capacity" => record.capacity = Some(value.parse().unwrap()),
                "version" => record.version = value.to_owned(),
                "unfit" => record.self_check = Some(failed_check(value != "from-start", value == "minor")),
                _ => drop(record.labels.insert(key.to_owned(), value.to_owned())),
            }
        }
        self.print(format!("{name} is there as {}", SessionId(self.revision + 1)));
        self.put(vec![Unstamped::Node(name.clone(), Some(record))]);
        self.trust(name)
    }

    fn allow_swaps(&mut self) -> bool {
        self.allows_swaps = true;
        false
    }

    fn coordinator(&mut self, name: NodeName) -> bool {
        let mut machine = Coordinator::new(name.clone(), self.settings.clone());
        let session = self.store.session(&name);
        let effects = machine.step(self.now, Input::Session(session));
        assert!(effects.is_empty(), "without a cluster state there is nothing to do");
        self.coordinators.insert(name.clone(), Watcher { machine, behind: None, unplaced: BTreeMap::new() });
        self.reread(&name)
    }

    /// Restarts the node's watch with a full listing, discarding any undelivered events.
    fn reread(&mut self, name: &NodeName) -> bool {
        let list = all(&self.store).into_iter().map(WatchEvent::Has);
        let events = [WatchEvent::Begin].into_iter().chain(list).chain([WatchEvent::Ready(Revision(self.revision))]);
        self.inputs.extend(events.map(|event| (name.clone(), Input::Watched(event))));
        self.coordinators.get_mut(name).unwrap().behind = None;
        true
    }

    fn trust(&mut self, name: &NodeName) -> bool {
        let session = self.store.session(name);
        self.send(name, Input::Session(session))
    }

    /// Creates or updates flows. `names` is a range such as `f1..f9`, or a comma-separated list.
    fn flows(&mut self, names: &str, options: &[&str]) -> bool {
        let facts = each(names).into_iter().map(|id| {
            let flow = document(&id, options);
            let there = self.store.flows.get(&id).map(|there| Flow::clone(&there.value));
            let flow = there.map_or(flow.clone(), |there| Flow { document: flow.document, ..there });
            Unstamped::Flow(id, Arc::new(flow))
        });
        let facts = facts.collect();
        self.put(facts);
        true
    }

    fn update_flows(&mut self, names: &str, change: impl Fn(&mut Flow)) -> bool {
        let facts = each(names).into_iter().map(|id| {
            // As in the API, any later change to the flow clears an earlier move request.
            let mut flow = Flow { requested_node: None, ..Flow::clone(&self.store.flows[&id].value) };
            change(&mut flow);
            Unstamped::Flow(id, Arc::new(flow))
        });
        let facts = facts.collect();
        self.put(facts);
        true
    }

    fn cordon(&mut self, name: &str, cordon: Option<Cordon>) -> bool {
        self.put(vec![Unstamped::Cordon(node(name), cordon)]);
        true
    }

    fn leave(&mut self, name: &NodeName) -> bool {
        let record = Node { leaving: true, ..Node::clone(&self.store.nodes[name].value) };
        self.put(vec![Unstamped::Node(name.clone(), Some(record))]);
        true
    }

    /// Makes a node unfit without ending its session.
    fn fail(&mut self, name: &NodeName) -> bool {
        let record = Node { self_check: Some(failed_check(true, false)), ..Node::clone(&self.store.nodes[name].value) };
        self.put(vec![Unstamped::Node(name.clone(), Some(record))]);
        true
    }

    /// Marks a node as suspected, or clears the mark. A suspected node loses coordinator leadership.
    fn suspect(&mut self, name: &NodeName, suspected: bool) -> bool {
        let record = Node { suspected, ..Node::clone(&self.store.nodes[name].value) };
        let mut facts = vec![Unstamped::Node(name.clone(), Some(record))];
        if suspected && self.store.leadership.as_ref().is_some_and(|leadership| leadership.value.node == *name) {
            facts.push(Unstamped::Leadership(None));
        }
        self.put(facts);
        true
    }

    /// Ends the node's session, and deletes the records that are attached to its lease.
    fn expire(&mut self, name: &NodeName) -> bool {
        let mut facts = vec![Unstamped::Node(name.clone(), None)];
        if self.store.leadership.as_ref().is_some_and(|leadership| leadership.value.node == *name) {
            facts.push(Unstamped::Leadership(None));
        }
        self.put(facts);
        true
    }

    fn lag(&mut self, name: &NodeName) -> bool {
        self.coordinators.get_mut(name).unwrap().behind = Some(Vec::new());
        false
    }

    fn catch_up(&mut self, name: &NodeName) -> bool {
        let behind = self.coordinators.get_mut(name).unwrap().behind.take().unwrap();
        self.inputs.extend(behind.into_iter().map(|event| (name.clone(), Input::Watched(event))));
        true
    }

    /// Freezes the node's entire process, including its coordinator.
    fn freeze(&mut self, name: NodeName) -> bool {
        if let Some(watcher) = self.coordinators.get_mut(&name) {
            watcher.behind.get_or_insert_default();
        }
        self.frozen.insert(name)
    }

    fn thaw(&mut self, name: &NodeName) -> bool {
        self.frozen.remove(name);
        self.coordinators.get(name).is_none_or(|watcher| watcher.behind.is_none()) || self.catch_up(name)
    }

    fn inject_fault(&mut self, inject_fault: CommitFault) -> bool {
        self.faults.push_back(inject_fault);
        false
    }

    /// Makes every node that is not frozen carry out the coordinator's orders, one flow at a time.
    fn holders(&mut self) -> bool {
        let flows: Vec<FlowId> = self.store.assignments.keys().cloned().collect();
        for id in flows {
            let assignment = Assignment::clone(&self.store.assignments[&id].value);
            let acts = self.store.is_live(&assignment.node, assignment.session)
                && !self.frozen.contains(&assignment.node)
                && assignment.is_active();
            if acts && !self.act_on_second(&id, &assignment) {
                self.act(&id, &assignment);
            }
        }
        true
    }

    fn act(&mut self, id: &FlowId, assignment: &Assignment) {
        let node = assignment.node.clone();
        match (&assignment.phase, assignment.purpose) {
            (Phase::Leaving { to, to_session, why }, _) if self.store.is_live(to, *to_session) => {
                let next =
                    assignment.next(to.clone(), *to_session, 1, Purpose::Run, assignment.generation, why.clone());
                self.print(format!("{node}: hands {id} over to {to}"));
                self.put(vec![Unstamped::Assignment(id.clone(), next)]);
            }
            (Phase::Leaving { .. }, _) => self.let_go(id, assignment),
            (Phase::Stopping, _) | (Phase::Held, Purpose::Close) => {
                let desired = self.store.flows[id].value.desired;
                let stop_record = StopRecord {
                    outcome: desired.outcome().unwrap_or(Outcome::Suspended),
                    generation: assignment.generation,
                    token: assignment.token,
                    forced: false,
                };
                let sinks = self.store.flows[id].value.active_documents(assignment.fenced_before).count();
                let places = if sinks > 1 { format!(" in {sinks} sinks") } else { String::new() };
                self.print(format!("{node}: raised the fence of {id}{places}, {:?}", stop_record.outcome));
                let released = assignment.lost().for_stop_record();
                self.put(vec![
                    Unstamped::Assignment(id.clone(), released),
                    Unstamped::StopRecord(id.clone(), stop_record),
                ]);
            }
            (Phase::Held, Purpose::Run) | (Phase::Released, _) => (),
        }
    }

    fn let_go(&mut self, id: &FlowId, assignment: &Assignment) {
        self.print(format!("{}: lets {id} go", assignment.node));
        let released = assignment.lost();
        self.put(vec![Unstamped::Assignment(id.clone(), released)]);
    }

    /// Makes the holders release these flows, as they do at the end of a shutdown if no other node took over.
    fn let_all_go(&mut self, names: &str) -> bool {
        for id in each(names) {
            let assignment = Assignment::clone(&self.store.assignments[&id].value);
            self.let_go(&id, &assignment);
        }
        true
    }

    fn show(&mut self) -> bool {
        for (id, assignment) in self.store.assignments.clone() {
            let a = &assignment.value;
            let stop_record =
                self.store.stop_records.get(&id).map(|v| format!(", {:?} for {}", v.value.outcome, v.value.generation));
            let session = if self.store.is_live(&a.node, a.session) { "" } else { ", session gone" };
            let flow = if self.store.flows.contains_key(&id) { "" } else { ", flow forgotten" };
            self.print(format!(
                "{id}: {a} for {} ({}){session}{}{flow}",
                a.generation,
                a.why,
                stop_record.unwrap_or_default()
            ));
        }
        false
    }

    fn loads(&mut self) -> bool {
        let loads = preview(&self.store, &Policy::default()).loads;
        self.print(loads.iter().map(|load| format!("{} {}", load.node, load.before)).collect::<Vec<_>>().join(", "));
        false
    }

    fn plan(&mut self) -> bool {
        let plan = preview(&self.store, &Policy::default());
        plan.moves.iter().for_each(|m| self.print(m.to_string()));
        plan.unplaced.iter().for_each(|u| self.print(u.to_string()));
        self.print(plan.to_string());
        false
    }

    fn roles(&mut self) -> bool {
        let roles: Vec<String> =
            self.coordinators.iter().map(|(name, w)| format!("{name} {}", w.machine.role())).collect();
        self.print(roles.join(", "));
        false
    }
}

/// A change to the store that has not been given a revision yet.
enum Unstamped {
    Flow(FlowId, Arc<Flow>),
    FlowGone(FlowId),
    Node(NodeName, Option<Node>),
    Cordon(NodeName, Option<Cordon>),
    Assignment(FlowId, Assignment),
    StopRecord(FlowId, StopRecord),
    Leadership(Option<CoordinatorRecord>),
}

impl Unstamped {
    fn stamp(self, store: &ClusterState, at: Revision) -> Fact {
        match self {
            Unstamped::Flow(id, flow) => {
                let stored = stamp(flow, store.flows.get(&id), at);
                Fact::Flow(id, Some(stored))
            }
            Unstamped::FlowGone(id) => Fact::Flow(id, None),
            Unstamped::Node(name, node) => {
                let stored = node.map(|node| stamp(Arc::new(node), store.nodes.get(&name), at));
                Fact::Node(name, stored)
            }
            Unstamped::Cordon(name, cordon) => {
                let stored = cordon.map(|cordon| stamp(cordon, store.cordons.get(&name), at));
                Fact::Cordon(name, stored)
            }
            Unstamped::Assignment(id, assignment) => {
                let stored = stamp(Arc::new(assignment), store.assignments.get(&id), at);
                Fact::Assignment(id, Some(stored))
            }
            Unstamped::StopRecord(id, stop_record) => {
                let stored = stamp(stop_record, store.stop_records.get(&id), at);
                Fact::StopRecord(id, Some(stored))
            }
            Unstamped::Leadership(incumbent) => Fact::Leadership(incumbent.map(|i| Stored::fresh(i, at))),
        }
    }
}

fn stamp<T>(value: T, before: Option<&Stored<T>>, at: Revision) -> Stored<T> {
    Stored { value, created: before.map_or(at, |before| before.created), modified: at }
}

fn all(store: &ClusterState) -> Vec<Fact> {
    let flows = store.flows.iter().map(|(id, v)| Fact::Flow(id.clone(), Some(v.clone())));
    let nodes = store.nodes.iter().map(|(name, v)| Fact::Node(name.clone(), Some(v.clone())));
    let cordons = store.cordons.iter().map(|(name, v)| Fact::Cordon(name.clone(), Some(v.clone())));
    let assignments = store.assignments.iter().map(|(id, v)| Fact::Assignment(id.clone(), Some(v.clone())));
    let stop_records = store.stop_records.iter().map(|(id, v)| Fact::StopRecord(id.clone(), Some(v.clone())));
    let own = [Fact::Leadership(store.leadership.clone()), Fact::Cluster(store.cluster.clone())];
    flows.chain(nodes).chain(cordons).chain(assignments).chain(stop_records).chain(own).collect()
}

fn node(name: &str) -> NodeName {
    NodeName::new(name).unwrap()
}

fn each(names: &str) -> Vec<FlowId> {
    let names = match names.split_once("..") {
        Some((first, last)) => {
            let number = |name: &str| name.trim_start_matches(|c: char| !c.is_ascii_digit()).parse::<u32>().unwrap();
            let stem = first.trim_end_matches(|c: char| c.is_ascii_digit());
            let width = first.len() - stem.len();
            (number(first)..=number(last)).map(|n| format!("{stem}{n:0width$}")).collect()
        }
        None => names.split(',').map(str::to_owned).collect::<Vec<_>>(),
    };
    names.iter().map(|name| FlowId::new(name).unwrap()).collect()
}

/// Returns the self-check of a node on which the default sink fails. A node that is at fault gives back the flows that
/// use this sink.
fn failed_check(is_own_fault: bool, is_minor: bool) -> SelfCheck {
    let flow = FlowId::new("checked").unwrap();
    let (needs, reason) =
        (Needs::of(&document(&flow, &[]).document), Reason::new(Code::SinkUnreachable, "no such file"));
    let failure = Failure {
        flow,
        kind: Default::default(),
        needs,
        reason,
        witnesses: Vec::new(),
        is_from_start: true,
        is_own_fault,
        is_minor,
    };
    SelfCheck { failures: vec![failure], ..SelfCheck::default() }
}

/// Builds a flow. By default, its sink has a fence. The option `strict` selects a sink without a fence. The option
/// `one-reader` keeps the fence, but declares that the upstream allows only one connection. With the option `resumes`,
/// the flow sends its position to the upstream.
fn document(id: &FlowId, options: &[&str]) -> Flow {
    let mut json = serde_json::json!({
        "id": id.as_str(),
        "source": {"tcp": {"address": "feeds:9001"}},
        "codec": {"ndjson": {"position": "/seq"}},
        "sink": {"sqlite": {"path": "feeds.db", "table": "feeds"}},
        "placement": {},
    });
    for option in options {
        match option.split_once('=') {
            None if *option == "one-reader" => json["source"]["readers"] = "one".into(),
            None if *option == "resumes" => json["source"]["tcp"]["hello"] = "FROM {position|0}".into(),
            None => json["sink"] = serde_json::json!({"stdout": {}}),
            Some(("weight", weight)) => json["placement"]["weight"] = weight.parse::<u64>().unwrap().into(),
            Some(("continuity", mode)) => json["continuity"]["mode"] = mode.into(),
            Some(("address", address)) => json["source"]["tcp"]["address"] = address.into(),
            Some(("spread", customer)) => {
                json["labels"]["customer"] = customer.into();
                json["placement"]["spread"] = "customer".into();
            }
            Some((label, value)) => json["placement"]["require"][label] = value.into(),
        }
    }
    Flow::new(serde_json::from_value(json).unwrap())
}

/// Checks the name ranges and formats that the transcripts rely on.
#[test]
fn the_test_harness_formats_flow_names_and_tokens_as_the_golden_transcripts_expect() {
    assert_eq!(each("f08..f10").iter().map(ToString::to_string).collect::<Vec<_>>(), ["f08", "f09", "f10"]);
    assert_eq!(Token::first(1, 2).to_string(), "1.2.0");
    assert_eq!(Why::New.to_string(), "new");
}
