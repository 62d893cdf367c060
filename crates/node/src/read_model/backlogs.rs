//! Keeps the backlogs that the nodes have reported.

use std::collections::BTreeMap;

use tenure_core::{
    flow::backlog::BacklogStatus,
    id::{FlowId, NodeName},
};

use crate::status::{BacklogReport, SpoolProblems};

/// The backlogs on the nodes that have a session, as of each node's latest report. It is empty in a healthy cluster.
#[derive(Debug, Default)]
pub struct ClusterBacklogs(BTreeMap<NodeName, BacklogsOnNode>);

/// What one node has reported about its backlogs.
#[derive(PartialEq, Debug, Default)]
pub struct BacklogsOnNode {
    /// The flows that have a backlog on the node or have dropped records there, whether or not the node holds them.
    pub flows: BTreeMap<FlowId, BacklogStatus>,
    /// The problems of the node's spool.
    pub spool: SpoolProblems,
}

impl BacklogsOnNode {
    /// Returns the sum of the node's backlogs, if it has any.
    pub fn total(&self) -> Option<BacklogStatus> {
        self.flows.values().copied().reduce(BacklogStatus::plus)
    }
}

impl ClusterBacklogs {
    /// Returns the nodes that have a backlog or a problem with their spool.
    pub fn nodes(&self) -> &BTreeMap<NodeName, BacklogsOnNode> {
        &self.0
    }

    /// Iterates over the backlogs of one flow.
    pub fn of_flow(&self, flow: &FlowId) -> impl Iterator<Item = (&NodeName, BacklogStatus)> {
        self.0.iter().filter_map(move |(name, node)| Some((name, *node.flows.get(flow)?)))
    }

    /// Returns the sum of a flow's backlogs. Its `records` is 0 if the flow has only dropped records.
    pub fn total_of_flow(&self, flow: &FlowId) -> Option<BacklogStatus> {
        self.of_flow(flow).map(|(_, backlog)| backlog).reduce(BacklogStatus::plus)
    }

    /// Stores a report, and returns the flows whose backlog or whose warning about drops has appeared or ended.
    pub(super) fn receive(&mut self, name: &NodeName, report: BacklogReport) -> Vec<FlowId> {
        let BacklogReport { from, until, flows, spool } = report;
        let mut node = BacklogsOnNode { spool, ..self.0.remove(name).unwrap_or_default() };
        let rest = from.map_or_else(|| node.flows.range::<FlowId, _>(..), |from| node.flows.range(from..));
        let covered = rest.map(|(id, _)| id).take_while(|id| until.as_ref().is_none_or(|until| *id < until));
        let mut changed = Vec::from_iter(covered.filter(|id| !flows.contains_key(*id)).cloned());
        for id in &changed {
            node.flows.remove(id);
        }
        for (id, reported) in flows {
            let new = BacklogStatus::from(reported);
            if node.flows.insert(id.clone(), new).is_none_or(|old| old.has_recent_drop() != new.has_recent_drop()) {
                changed.push(id);
            }
        }
        if node != BacklogsOnNode::default() {
            self.0.insert(name.clone(), node);
        }
        changed
    }

    /// Forgets the nodes that have no session, and returns the flows that had a backlog on them.
    pub(super) fn retain_nodes(&mut self, has_session: impl Fn(&NodeName) -> bool) -> Vec<FlowId> {
        let gone = self.0.iter().filter(|(name, _)| !has_session(name));
        let flows = gone.flat_map(|(_, node)| node.flows.keys().cloned()).collect();
        self.0.retain(|name, _| has_session(name));
        flows
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_report_replaces_only_its_own_range_on_its_own_node() {
        let mut backlogs = ClusterBacklogs::default();
        let mut receive = |node: &str, report: Value| {
            backlogs.receive(&NodeName::new(node).unwrap(), serde_json::from_value(report).unwrap());
            ["a", "b", "c"].map(|id| backlogs.total_of_flow(&FlowId::new(id).unwrap()).map_or(0, |it| it.records))
        };
        let one = json!({ "records": 1 });
        assert_eq!(receive("n1", json!({ "flows": { "a": one, "b": one, "c": one } })), [1, 1, 1]);
        assert_eq!(receive("n2", json!({ "flows": { "a": one } })), [2, 1, 1]);
        assert_eq!(receive("n1", json!({ "from": "b", "until": "c" })), [2, 0, 1]);
        assert_eq!(receive("n1", json!({})), [1, 0, 0]);
        assert_eq!(backlogs.retain_nodes(|_| false), [FlowId::new("a").unwrap()]);
        assert!(backlogs.nodes().is_empty());
    }
}
