//! Queries about a node's own flows, which the node can handle without contacting a server. They run between two
//! iterations of the node's event loop.

use std::{collections::BTreeMap, sync::Arc};

use tenure_control::{
    cluster_state::{Fact, Stored},
    fitness::may_be_local,
    mirror::WatchEvent,
    store_entry::InboxOrder,
};
use tenure_document::{
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::backlog::is_live;
use tokio::sync::oneshot;

use super::{NodeHandle, Shell};
use crate::read_model::ReadModel;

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

    /// Returns this node's instructions to run flows (`InboxOrder`s), but only for the flows whose current error may be
    /// this node's fault.
    pub async fn failing_orders(&self) -> Vec<Arc<InboxOrder>> {
        let failing = self.query(|Shell { machine, .. }| {
            let flows = machine.flows().iter();
            let failing = flows.filter(|(_, local)| local.reason.as_ref().is_some_and(|it| may_be_local(it.code)));
            failing.filter_map(|(flow, _)| machine.held(flow)).collect()
        });
        failing.await.unwrap_or_default()
    }

    /// Returns true if this node holds a flow whose feed cannot resume.
    pub async fn has_live_feeds(&self) -> bool {
        let found = self.query(|Shell { machine, .. }| {
            machine.flows().keys().filter_map(|flow| machine.held(flow)).any(|order| is_live(&order.flow.document))
        });
        found.await.unwrap_or_default()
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
