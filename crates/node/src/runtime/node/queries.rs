//! Queries about a node's own flows, which the node can handle without contacting a server. They run between two
//! iterations of the node's event loop.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_connector::gauge::{Gauge, PipelinePhase};
use tenure_control::{
    cluster_state::{Fact, Stored},
    fitness::{FeedState, may_be_local},
    mirror::WatchEvent,
    node::{Local, Stage},
    store_entry::InboxOrder,
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tokio::sync::oneshot;

use super::{NodeHandle, Shell};
use crate::read_model::ReadModel;

/// A feed or a sink is checked once it has been silent for this long.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(2);

/// The state of a node's flows, as far as it can show a fault of the node.
#[derive(Default)]
pub(in crate::runtime) struct Symptoms {
    /// The flows that lack a resource, or that wait for their sink.
    pub(in crate::runtime) failing: Vec<Arc<InboxOrder>>,
    pub(in crate::runtime) feeds: Vec<(Arc<InboxOrder>, Option<FeedState>)>,
}

fn waits_for_sink(now: Moment, gauge: &Gauge) -> bool {
    gauge.writing.elapsed(now).is_some_and(|took| took >= SILENCE_THRESHOLD)
}

fn feed_state(now: Moment, local: &Local, gauge: Option<&Gauge>) -> Option<FeedState> {
    let is_of_source =
        |it: &&Reason| matches!(it.code, Code::SourceUnreachable | Code::SourceClosed | Code::SourceFailed);
    let failing = |error: &Reason| FeedState::Failing(Box::new(error.clone()), local.failures);
    let Some(gauge) = gauge.filter(|gauge| gauge.phase() == PipelinePhase::Running) else {
        let is_opening = gauge.is_some_and(|gauge| gauge.phase() == PipelinePhase::Opening);
        return local.reason.as_ref().filter(is_of_source).map(failing).or(is_opening.then_some(FeedState::Connecting));
    };
    let last_record = gauge.last_record.load(Ordering::Relaxed);
    if last_record > 0 && now.since(Moment(last_record)) < SILENCE_THRESHOLD {
        return Some(FeedState::Delivering);
    }
    // An upstream can refuse a node by closing each connection that it has just accepted.
    let is_new =
        matches!(local.stage, Stage::Running { open_since: Some(at), .. } if now.since(at) < SILENCE_THRESHOLD);
    match local.last_error.as_ref().filter(is_of_source) {
        Some(error) if is_new && local.failures > 0 => Some(failing(error)),
        _ if gauge.is_between_requests.load(Ordering::Relaxed) => Some(FeedState::Idle),
        _ => Some(FeedState::Silent),
    }
}

pub(super) type Query = Box<dyn FnOnce(&mut Shell) + Send>;

impl NodeHandle {
    /// Returns the flows that the node holds, with their fencing tokens. The tokens omit the attempt number, so the
    /// result does not change each time a failing flow retries.
    pub async fn held_flows(&self) -> BTreeMap<FlowId, Token> {
        let held = self.query(|Shell { machine, .. }| {
            machine
                .flows()
                .keys()
                .filter_map(|flow| Some((flow.clone(), machine.held(flow)?.assignment.token)))
                .collect()
        });
        held.await.unwrap_or_default()
    }

    /// Returns what the self-checks must know about this node's flows. Silence counts only if `has_witnesses` is true,
    /// because nothing can be concluded from it without another node.
    pub(in crate::runtime) async fn symptoms(&self, has_witnesses: bool) -> Symptoms {
        self.query(move |shell| shell.symptoms(has_witnesses)).await.unwrap_or_default()
    }

    /// Returns a read model that contains only the given flow, if the node holds it.
    pub fn own_flow(&self, flow: FlowId) -> impl Future<Output = Option<(Moment, ReadModel)>> + use<> {
        let known = self.query(move |shell| shell.read_model_of(flow));
        async { known.await.ok()? }
    }

    pub(super) fn query<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Shell) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        drop(self.queries.send(Box::new(move |shell| drop(sender.send(run(shell))))));
        receiver
    }
}

impl Shell {
    fn symptoms(&self, has_witnesses: bool) -> Symptoms {
        let (now, mut symptoms) = (self.world.now(), Symptoms::default());
        for (flow, local) in self.machine.flows() {
            let has_failed = local.reason.as_ref().is_some_and(|it| may_be_local(it.code));
            let Some(order) = (has_failed || has_witnesses).then(|| self.machine.held(flow)).flatten() else {
                continue;
            };
            let gauge = self.pipelines.gauge(flow).map(|(_, gauge)| gauge);
            if has_failed || gauge.as_ref().is_some_and(|gauge| waits_for_sink(now, gauge)) {
                symptoms.failing.push(Arc::clone(&order));
            }
            if has_witnesses {
                symptoms.feeds.push((order, feed_state(now, local, gauge.as_deref())));
            }
        }
        let seconds = self.machine.unconnected_seconds();
        symptoms.feeds.extend(seconds.map(|order| (Arc::clone(order), Some(FeedState::Connecting))));
        symptoms
    }

    fn read_model_of(&mut self, id: FlowId) -> Option<(Moment, ReadModel)> {
        let InboxOrder { assignment, flow } = Arc::unwrap_or_clone(self.machine.held(&id)?);
        let (now, at, session) = (self.world.now(), assignment.generation, assignment.session);
        let live = |name: &NodeName, session: SessionId| {
            Fact::Node(name.clone(), Some(Stored::fresh(Arc::new(self.record.clone()), Revision(session.0))))
        };
        // Only the servers know whether the second node is alive. It counts as alive while the order names it.
        let second = assignment.second().map(|second| live(&second.node, second.session));
        let facts = [
            live(&self.name, session),
            Fact::Flow(id.clone(), Some(Stored::fresh(Arc::new(flow), at))),
            Fact::Assignment(id.clone(), Some(Stored::fresh(Arc::new(assignment), at))),
        ];
        let (known, facts) = (ReadModel::default(), facts.into_iter().chain(second).map(WatchEvent::Has));
        known.watched(now, [WatchEvent::Begin].into_iter().chain(facts).chain([WatchEvent::Ready(at)]).collect());
        known.reported(now, self.with_reporter(|reporter, node| reporter.flow_report(now, &id, session, node)));
        Some((now, known))
    }
}
