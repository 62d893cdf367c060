//! The task that sends the identities of committed records to the second connections of this node's flows, and passes the
//! results of their comparisons to the node's state machine.
//!
//! Each other node has at most one request under way, which carries the announcements of all its flows.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_control::node::SecondOfFlow;
use tenure_document::id::{FlowId, NodeName};
use tenure_flow_rules::continuity::{ANNOUNCEMENT_INTERVAL, Compared, Comparison};
use tenure_pipeline::pipeline::LiveFeeds;
use tracing::warn;

use super::{courier::KnownNodes, node::NodeHandle};
use crate::parcels::{AnnounceError, ParcelTransport};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two requests to a node, so that the writes of many flows share one.
const REQUEST_SPACING: Duration = Duration::from_millis(20);
/// A node counts as unreachable after this many requests to it have failed in a row.
const MAX_FAILURES: u32 = 10;

pub(crate) struct Announcer {
    pub(crate) world: Arc<dyn World>,
    pub(crate) node: NodeHandle,
    pub(crate) feeds: LiveFeeds,
    pub(crate) members: KnownNodes,
    pub(crate) transport: Arc<dyn ParcelTransport>,
    pub(crate) state: Mutex<AnnouncerState>,
}

#[derive(Default)]
pub(crate) struct AnnouncerState {
    seconds: BTreeMap<FlowId, SecondOfFlow>,
    /// The nodes that have a sending task, each with the flows of its next request.
    due: BTreeMap<NodeName, BTreeSet<FlowId>>,
    failures: BTreeMap<NodeName, u32>,
}

impl Announcer {
    /// Runs until the process exits. It has no timer while the node holds no flow with `continuity`.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.schedule(self.feeds.backlogs().announcements_needed().await);
            while self.announce_all().await {
                let until = self.world.now().after(ANNOUNCEMENT_INTERVAL);
                while let Some(wait) = Some(until.since(self.world.now())).filter(|wait| !wait.is_zero())
                    && let Some(flows) = self.world.timeout(wait, self.feeds.backlogs().announcements_needed()).await
                {
                    self.schedule(flows);
                }
            }
        }
    }

    /// Returns false if the node holds no flow with `continuity`.
    async fn announce_all(self: &Arc<Self>) -> bool {
        let held = self.node.continuity_flows().await;
        held.iter().for_each(|(flow, _)| self.feeds.announce_locally(flow));
        let seconds = held.iter().filter_map(|(flow, second)| Some((flow.clone(), second.clone()?)));
        self.state.lock().seconds = seconds.collect();
        self.schedule(held.iter().map(|(flow, _)| flow.clone()));
        !held.is_empty()
    }

    fn schedule(self: &Arc<Self>, flows: impl IntoIterator<Item = FlowId>) {
        let AnnouncerState { seconds, due, .. } = &mut *self.state.lock();
        for flow in flows {
            let Some(SecondOfFlow { node, .. }) = seconds.get(&flow) else {
                self.feeds.backlogs().set_second(&flow, None);
                continue;
            };
            let start_task = || {
                self.world.spawn(Box::pin(Arc::clone(self).send_due(node.clone())));
                BTreeSet::new()
            };
            due.entry(node.clone()).or_insert_with(start_task).insert(flow);
        }
    }

    async fn send_due(self: Arc<Self>, to: NodeName) {
        while let Some(flows) = self.take_due(&to) {
            let sent = self.feeds.announce(flows);
            let response = self.request(&to, sent.request()).await;
            let is_unreachable = self.count_failure(&to, response.as_ref().err());
            for (flow, compared) in self.feeds.announced(sent, response.as_deref().ok()) {
                let compared = match response {
                    Ok(_) => compared,
                    Err(_) if is_unreachable => Compared { state: Comparison::Unreachable, ..compared },
                    // The previous result still applies.
                    Err(_) => continue,
                };
                let mut state = self.state.lock();
                if let Some(second) = state.seconds.get_mut(&flow).filter(|it| it.node == to && it.compared != compared)
                {
                    second.compared = compared;
                    self.node.report_comparison(flow, second);
                }
            }
            self.world.sleep(REQUEST_SPACING).await;
        }
    }

    /// Returns the flows of the next request, or ends the node's task if there are none.
    fn take_due(&self, to: &NodeName) -> Option<BTreeSet<FlowId>> {
        let due = &mut self.state.lock().due;
        let flows = due.remove(to).filter(|flows| !flows.is_empty())?;
        due.insert(to.clone(), BTreeSet::new());
        Some(flows)
    }

    async fn request(&self, to: &NodeName, request: Vec<u8>) -> Result<Vec<u8>, AnnounceError> {
        let node = self.members.borrow().latest().nodes.get(to).map(|node| Arc::clone(&node.value));
        let no_session = || AnnounceError("the node has no session".to_owned());
        let sending = self.transport.announce(to, &*node.ok_or_else(no_session)?, request);
        let response = self.world.timeout(REQUEST_TIMEOUT, sending).await;
        response.unwrap_or_else(|| Err(AnnounceError(format!("no response within {REQUEST_TIMEOUT:?}"))))
    }

    /// Returns true if the node counts as unreachable.
    fn count_failure(&self, to: &NodeName, error: Option<&AnnounceError>) -> bool {
        let failures = &mut self.state.lock().failures;
        let Some(AnnounceError(error)) = error else {
            failures.remove(to);
            return false;
        };
        let count = failures.entry(to.clone()).or_default();
        *count = count.saturating_add(1);
        if *count == MAX_FAILURES {
            warn!(
                node = %to,
                error,
                "cannot send committed records to the other node's --api address, so its second connections are not \
                 compared with this node's; retrying"
            );
        }
        *count >= MAX_FAILURES
    }
}
