//! Keeps the backlogs that the nodes have reported.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    id::{FlowId, NodeName},
    moment::Moment,
};
use tenure_flow_rules::{backlog::BacklogStatus, gap::LeftBacklog};

use crate::status::{BacklogReport, SpoolProblems};

/// The time in which a node that has returned reads its spool and reports its backlogs.
const RECOVERY_PERIOD: Duration = Duration::from_secs(15);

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

/// The backlogs that the nodes had when they died. They may still be in those nodes' spools.
#[derive(Debug, Default)]
pub(super) struct StrandedBacklogs(BTreeMap<NodeName, (Moment, BTreeMap<FlowId, BacklogStatus>)>);

impl StrandedBacklogs {
    /// Remembers a dead node's last report until the given time.
    pub(super) fn node_died(&mut self, now: Moment, name: &NodeName, last: Option<&BacklogsOnNode>, until: Moment) {
        self.0.retain(|_, (until, _)| now < *until);
        let (_, mut flows) = self.0.remove(name).unwrap_or_default();
        let waiting = last.into_iter().flat_map(|node| &node.flows).filter(|(_, backlog)| backlog.records > 0);
        flows.extend(waiting.map(|(flow, backlog)| (flow.clone(), *backlog)));
        if !flows.is_empty() {
            self.0.insert(name.clone(), (until, flows));
        }
    }

    pub(super) fn node_returned(&mut self, now: Moment, name: &NodeName) {
        if let Some((until, _)) = self.0.get_mut(name) {
            *until = now.after(RECOVERY_PERIOD).min(*until);
        }
    }

    pub(super) fn forget(&mut self, flow: &FlowId) {
        for (_, flows) in self.0.values_mut() {
            flows.remove(flow);
        }
    }

    pub(super) fn of_flow(&self, now: Moment, flow: &FlowId) -> Option<(&NodeName, u64)> {
        let mut recent = self.0.iter().filter(|(_, (until, _))| now < *until);
        recent.find_map(|(name, (_, flows))| Some((name, flows.get(flow)?.records)))
    }

    pub(super) fn left_by(&self, name: &NodeName, flow: &FlowId) -> Option<LeftBacklog> {
        self.0.get(name)?.1.get(flow)?.left
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_backlog_of_a_dead_node_stays_listed_for_a_limited_time() {
        let (name, flow) = (NodeName::new("n1").unwrap(), FlowId::new("a").unwrap());
        let flows = BTreeMap::from([(flow.clone(), BacklogStatus { records: 7, ..BacklogStatus::default() })]);
        let mut stranded = StrandedBacklogs::default();
        stranded.node_died(Moment(0), &name, Some(&BacklogsOnNode { flows, ..Default::default() }), Moment(100_000));
        assert_eq!([99_999, 100_000].map(|now| stranded.of_flow(Moment(now), &flow)), [Some((&name, 7)), None]);
        stranded.node_returned(Moment(1_000), &name);
        stranded.node_died(Moment(2_000), &name, None, Moment(102_000));
        stranded.node_returned(Moment(50_000), &name);
        assert_eq!([64_999, 65_000].map(|now| stranded.of_flow(Moment(now), &flow)), [Some((&name, 7)), None]);
    }

    #[test]
    fn a_backlog_report_replaces_only_the_entries_that_it_covers() {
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
