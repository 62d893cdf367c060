//! Decides which releases may be part of a cluster.
//!
//! A node is refused if it is older than [`Release::PREVIOUS`], or if it cannot read a stored flow, catalog or
//! revocation. Such a node cannot know that it is too old, so the newer nodes enforce the rule:
//!
//! - A server rejects the node's connections. The node then gets no session, so it is never ready and runs no flows.
//! - A node can still have a session, for example because it was there first. It is then reported, and the other
//!   servers [depose](refused_coordinator) it if it is the coordinator.
//! - The planner drains a node that is older than the previous release, if such a node has a session.
//! - A new node [stays out](reason_to_stay_out) of a cluster that has nodes older than the previous release.

use std::{collections::BTreeMap, fmt, time::Duration};

use tenure_document::{id::NodeName, moment::Moment, release::Release};

pub use crate::store_entry::self_check::RefusedNode;
use crate::{
    cluster_state::{ClusterState, CoordinatorRecord, Stored},
    store_entry::revocations,
};

/// How long a refused node is reported after its last connection attempt. A refused node retries about once a second.
const REPORT_PERIOD: Duration = Duration::from_secs(15);
/// Maximum number of refused nodes that a server reports, which limits the size of its record.
const MAX_REPORTED_NODES: usize = 8;

/// The reason why the cluster refuses the nodes of a release. It is displayed together with the fix, as a
/// phrase to follow the node's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The release is older than [`Release::PREVIOUS`].
    TooOld,
    /// The release would accept the API tokens that have been revoked.
    Revocations,
    /// The release cannot read stored documents.
    Documents {
        /// Names a document that needs the newest release, such as `flow acme`.
        example: String,
        /// The release that this document needs.
        needs: Release,
        /// The number of other documents that the release cannot read.
        others: usize,
    },
}

/// Returns why the cluster refuses the nodes of `release`, or `None` if it accepts them.
///
/// A node never refuses its own release or a newer one, which reads at least as much as it does. Nor does it refuse a
/// version that it cannot parse, because such a version is no evidence.
pub fn refusal(state: &ClusterState, release: Release) -> Option<Refusal> {
    if release >= Release::current() {
        return None;
    }
    if release < Release::PREVIOUS {
        return is_too_old(release).then_some(Refusal::TooOld);
    }
    if state.revocations.is_some() && release < revocations::compat::SINCE {
        return Some(Refusal::Revocations);
    }
    let flows = state.flows.iter().map(|(id, it)| (it.value.needs_release, "flow", id.as_str()));
    let catalogs = state.catalogs.iter().map(|(name, it)| (it.value.needs_release, "catalog", name.as_str()));
    let unread = flows.chain(catalogs).filter(|(needs, ..)| *needs > Some(release));
    let (needs, kind, name) = unread.clone().min_by_key(|(needs, ..)| std::cmp::Reverse(*needs))?;
    Some(Refusal::Documents { example: format!("{kind} {name}"), needs: needs?, others: unread.count() - 1 })
}

/// Returns true if `release` is known to be older than [`Release::PREVIOUS`].
pub(crate) fn is_too_old(release: Release) -> bool {
    release < Release::PREVIOUS && release != Release::default()
}

/// Returns the coordinator's record, if the coordinator is refused. It would ignore the flows that it cannot read.
pub fn refused_coordinator(state: &ClusterState) -> Option<&Stored<CoordinatorRecord>> {
    let leadership = state.leadership.as_ref()?;
    let node = state.nodes.get(&leadership.value.node)?;
    refusal(state, Release::of(&node.value.version)).map(|_| leadership)
}

/// Describes each refused node with the cause and the fix: first those that have a session, and then those whose
/// connections the servers have rejected.
pub fn describe_refused(state: &ClusterState) -> Vec<String> {
    let live = state.versions().map(|(name, version)| (format!("node {name}"), Release::of(version)));
    let checks = state.nodes.values().filter_map(|node| node.value.self_check.as_ref());
    let mut rejected: Vec<&RefusedNode> = checks.flat_map(|check| &check.refused).collect();
    rejected.sort();
    rejected.dedup();
    let rejected = rejected.into_iter().map(|node| (format!("the node at {}", node.address), node.release));
    // Finding a refusal examines every flow, so do it once for each release.
    let mut refusals = BTreeMap::new();
    let describe = |(node, release): (String, Release)| {
        let refusal = refusals.entry(release).or_insert_with(|| refusal(state, release)).as_ref()?;
        Some(format!("{node} (release {release}) {refusal}"))
    };
    live.chain(rejected).filter_map(describe).collect()
}

/// Returns why a new node must not open its first session, given the other nodes that have one. The sessions of stopped
/// nodes expire, so a cluster of any release can be upgraded once all its nodes are stopped.
pub fn reason_to_stay_out<'n>(mut nodes: impl Iterator<Item = (&'n NodeName, &'n str)>) -> Option<String> {
    let (name, version) = nodes.find(|(_, version)| is_too_old(Release::of(version)))?;
    Some(format!("this node stays out of the cluster, because node {name} runs release {version}; {}", upgrade_path()))
}

fn upgrade_path() -> String {
    format!(
        "upgrade all nodes one release at a time up to {} first, or stop all older nodes and wait until their sessions \
         have expired",
        Release::PREVIOUS
    )
}

/// The nodes whose connections a server has recently rejected.
#[derive(Default, Debug)]
pub struct RejectedConnections(BTreeMap<RefusedNode, Moment>);

impl RejectedConnections {
    /// Notes a rejected connection. Returns true if the node is reported from now on, and was not reported before.
    pub fn note(&mut self, now: Moment, node: RefusedNode) -> bool {
        self.expire(now);
        (self.0.len() < MAX_REPORTED_NODES || self.0.contains_key(&node)) && self.0.insert(node, now).is_none()
    }

    /// Returns the nodes to report.
    pub fn recent(&mut self, now: Moment) -> Vec<RefusedNode> {
        self.expire(now);
        self.0.keys().cloned().collect()
    }

    fn expire(&mut self, now: Moment) {
        self.0.retain(|_, at| now.since(*at) < REPORT_PERIOD);
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::TooOld => {
                write!(f, "cannot share a cluster with release {}; {}", Release::current(), upgrade_path())
            }
            Refusal::Revocations => write!(
                f,
                "is refused: it would accept revoked API tokens; run release {} on that node, or first rotate the \
                 cluster secret and run `tenure token NAME --reinstate` for each name in `tenure token --revoked`",
                Release::current()
            ),
            Refusal::Documents { example, needs, others } => {
                write!(f, "is refused: {example} needs release {needs}")?;
                if *others > 0 {
                    write!(f, ", and the node cannot read {others} more of the documents")?;
                }
                write!(f, "; run release {needs} on that node, or first remove the newer features from the documents")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use tenure_document::id::{CatalogName, FlowId, Revision, SessionId};

    use super::*;
    use crate::{
        cluster_state::{Fact, UnreadableCause, UnreadableRecord},
        mirror::Absorb as _,
        store_entry::{Flow, Node},
    };

    fn name(node: &str) -> NodeName {
        NodeName::new(node).unwrap()
    }

    fn node(node: &str, release: Release, refused: &[RefusedNode]) -> Fact {
        let record = json!({
            "holder": tenure_document::token::Holder(1), "boot": "", "home": "", "api": "", "runs_flows": true,
            "version": release, "lease": 1, "self_check": { "refused": refused },
        });
        let record: Node = serde_json::from_value(record).unwrap();
        Fact::Node(name(node), Some(Stored::fresh(Arc::new(record), Revision(1))))
    }

    fn flow(id: &str, needs_release: Option<Release>) -> Fact {
        let document = json!({
            "id": id, "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} },
        });
        let flow = Flow { needs_release, ..Flow::new(serde_json::from_value(document).unwrap()) };
        Fact::Flow(FlowId::new(id).unwrap(), Some(Stored::fresh(Arc::new(flow), Revision(1))))
    }

    fn state(facts: impl IntoIterator<Item = Fact>) -> ClusterState {
        let mut state = ClusterState::default();
        facts.into_iter().for_each(|fact| state.absorb(fact));
        state
    }

    fn previous_at(address: &str) -> RefusedNode {
        RefusedNode { address: address.to_owned(), release: Release::PREVIOUS }
    }

    #[test]
    fn the_previous_release_is_refused_only_while_a_document_needs_this_one() {
        let needs = Release::current();
        let refused = |example: &str, others| Some(Refusal::Documents { example: example.to_owned(), needs, others });
        let document = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": {} });
        let catalog = serde_json::from_value(json!({ "document": document, "needs_release": needs })).unwrap();
        let c = CatalogName::new("c").unwrap();
        let mut state = state([flow("a", None)]);
        for (fact, expected) in [
            (flow("b", None), None),
            (flow("b", Some(needs)), refused("flow b", 0)),
            (Fact::Catalog(c.clone(), Some(Stored::fresh(Arc::new(catalog), Revision(2)))), refused("flow b", 1)),
            (flow("b", None), refused("catalog c", 0)),
            (Fact::Catalog(c, None), None),
        ] {
            state.absorb(fact);
            assert_eq!(refusal(&state, Release::PREVIOUS), expected);
            assert_eq!(refusal(&state, Release::current()), None);
            assert_eq!(refusal(&state, Release(0, 4, 0)), Some(Refusal::TooOld));
        }
    }

    #[test]
    fn a_coordinator_is_deposed_only_if_it_is_refused() {
        for (coordinator, needs, is_deposed) in
            [("old", None, false), ("old", Some(Release::current()), true), ("new", Some(Release::current()), false)]
        {
            let leadership = CoordinatorRecord { node: name(coordinator), session: SessionId(1) };
            let state = state([
                node("old", Release::PREVIOUS, &[]),
                node("new", Release::current(), &[]),
                flow("a", needs),
                Fact::Leadership(Some(Stored::fresh(leadership, Revision(2)))),
            ]);
            assert_eq!(refused_coordinator(&state).is_some(), is_deposed, "{coordinator} {needs:?}");
        }
    }

    #[test]
    fn each_refused_node_is_described_once_and_only_while_it_is_refused() {
        let (current, previous, rejected) = (Release::current(), Release::PREVIOUS, [previous_at("10.0.0.7")]);
        let nodes = [node("n1", current, &rejected), node("n2", current, &rejected), node("n3", previous, &[])];
        let mut state = state(nodes);
        state.absorb(flow("a", Some(current)));
        let rest = format!(
            "(release {previous}) is refused: flow a needs release {current}; run release {current} on that node, or \
             first remove the newer features from the documents"
        );
        assert_eq!(describe_refused(&state), [format!("node n3 {rest}"), format!("the node at 10.0.0.7 {rest}")]);
        state.absorb(flow("a", None));
        assert_eq!(describe_refused(&state), Vec::<String>::new());
    }

    #[test]
    fn a_new_node_stays_out_only_beside_a_node_older_than_the_previous_release() {
        let n1 = name("n1");
        let reason = |version: &str| reason_to_stay_out(std::iter::once((&n1, version)));
        assert!(reason("0.0.1").unwrap().contains("node n1 runs release 0.0.1"));
        assert_eq!([reason(&Release::PREVIOUS.to_string()), reason("99.0.0"), reason("custom")], [None, None, None]);
    }

    #[test]
    fn a_damaged_record_stops_a_deployment_only_while_another_release_is_live() {
        let record = |cause| UnreadableRecord {
            key: "holds".to_owned(),
            absence: Fact::Holds(None),
            created: Revision(1),
            modified: Revision(1),
            cause,
        };
        let (damaged, newer) = (UnreadableCause::Damaged(String::new()), UnreadableCause::Needs(Release(99, 0, 0)));
        let mut state = state([node("n1", Release::current(), &[])]);
        assert!(!record(damaged.clone()).stops_deployment(&state));
        assert!(record(newer).stops_deployment(&state));
        state.absorb(node("n2", Release::PREVIOUS, &[]));
        assert!(record(damaged).stops_deployment(&state));
    }

    #[test]
    fn a_rejected_node_is_reported_until_it_stops_connecting() {
        let (mut rejected, at) = (RejectedConnections::default(), |secs| Moment(1).after(Duration::from_secs(secs)));
        assert_eq!([0, 10].map(|secs| rejected.note(at(secs), previous_at("a"))), [true, false]);
        assert_eq!([24, 25].map(|secs| rejected.recent(at(secs)).len()), [1, 0]);
        let noted = (0..100).filter(|number| rejected.note(at(30), previous_at(&number.to_string()))).count();
        assert_eq!((noted, rejected.recent(at(30)).len()), (MAX_REPORTED_NODES, MAX_REPORTED_NODES));
    }
}
