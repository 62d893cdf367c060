//! The problems that `tenure cluster status` reports.

use std::collections::BTreeMap;

use tenure_control::{
    admission::describe_refused,
    cluster_state::ClusterState,
    fitness::{Failure, SelfCheck},
    store_entry::Loss,
};
use tenure_document::{
    id::{FlowId, NodeName},
    text::printable,
};
use tenure_identity::certificates;
use tenure_node::{
    backend::{ClusterStatus, Raft},
    read_model::{BacklogsOnNode, ClusterBacklogs},
};

use crate::readiness::own_fault;

/// Maximum number of nodes listed for one kind of problem.
const MAX_NAMED_NODES: usize = 5;

/// Returns the problems that should block a deployment.
pub(crate) fn failures(
    cluster: &ClusterStatus,
    records: &ClusterState,
    me: &NodeName,
    has_coordinator: bool,
) -> Vec<String> {
    let mut all = if cluster.quorum { Vec::new() } else { without_quorum(cluster) };
    if !has_coordinator {
        all.push("no coordinator: the flows of lost nodes cannot be reassigned until one is elected".to_owned());
    }
    // These come before the missing voters, which they may explain.
    all.extend(limited(describe_refused(records).into_iter()));
    all.extend(unreadable(records, me));
    if let Some(raft) = &cluster.raft {
        all.extend(gone_voters(raft, cluster.quorum, records, me));
        // Ignore an unreachable Raft learner that has no session. Such a server has been replaced, and is removed from
        // the cluster after an hour.
        let matters = |name: &String| raft.voters.contains(name) || records.nodes.keys().any(|it| it.as_str() == name);
        let unreachable = raft.unreachable.iter().filter(|(name, _)| matters(name));
        all.extend(unreachable.map(|(name, why)| format!("cannot reach {name} at {why}")));
    }

    // Report nodes whose `--join` address belongs to another cluster. Use this node's local finding as well as the
    // published ones, because the node cannot publish its finding while the store accepts no writes.
    let own = cluster.raft.iter().filter_map(|raft| Some((me, raft.other_clusters.first()?)));
    let published = self_checks(records).filter_map(|(name, it)| Some((name, it.other_cluster.as_ref()?)));
    let other_clusters: BTreeMap<&NodeName, &String> = published.chain(own).collect();
    all.extend(other_clusters.first_key_value().map(|(name, address)| {
        format!(
            "node {name} is not ready because its --join address {address} belongs to another cluster; \
             compare the flows of the two clusters and choose one to keep, then stop the other cluster's \
             servers and delete their data"
        )
    }));
    let faults =
        self_checks(records).filter_map(|(name, it)| Some(format!("node {name} {}", own_fault(it.own_fault()?))));
    all.extend(limited(faults));
    all
}

/// Describes the first record that this server cannot read, and the orders that nodes cannot read.
fn unreadable(records: &ClusterState, me: &NodeName) -> Vec<String> {
    let mut rest = records.unreadable.iter();
    let first = rest.next().map(|record| match rest.len() {
        0 => format!("node {me} {record}"),
        more => format!("node {me} {record}; the same problem affects {more} more of the records"),
    });
    let orders =
        self_checks(records).filter_map(|(name, it)| Some(format!("node {name} {}", it.unreadable_order.as_ref()?)));
    first.into_iter().chain(limited(orders)).map(|problem| printable(&problem).into_owned()).collect()
}

/// Returns the problems that an operator should see, but that need not block a deployment. `now` is in Unix seconds.
pub(crate) fn warnings(cluster: &ClusterStatus, records: &ClusterState, now: u64) -> Vec<String> {
    let mut all = Vec::from_iter(records.cluster.as_ref().and_then(|it| it.value.loss).map(describe_loss));
    let rejecting = cluster.raft.iter().flat_map(|raft| &raft.rejecting);
    all.extend(limited(
        rejecting.map(|(address, why)| format!("the node at the --join address {address} rejects this cluster: {why}")),
    ));
    all.extend(limited(self_checks(records).filter_map(|(name, it)| {
        Some(format!("node {name}: {}", certificates::expiry_warning(it.certificate_expires?, now)?))
    })));
    all.extend(limited(self_checks(records).filter_map(|(name, it)| {
        let Failure { flow, reason, .. } = it.minor_fault()?;
        Some(format!(
            "node {name} cannot run flow {flow}, although other nodes can ({reason}); it leaves the affected flows to \
             other nodes and accepts all other flows"
        ))
    })));
    all
}

/// Returns the problems of backlogs and spools. They do not block a deployment, which may be what fixes them.
pub(crate) fn of_backlogs(backlogs: &ClusterBacklogs) -> Vec<String> {
    let kinds: [fn(&BacklogsOnNode) -> Option<String>; 4] = [drops, nearly_full, spool_error, spool_damage];
    let on_nodes = kinds.map(|kind| {
        limited(backlogs.nodes().iter().filter_map(|(name, node)| Some(format!("node {name} {}", kind(node)?))))
    });
    on_nodes.concat()
}

fn drops(node: &BacklogsOnNode) -> Option<String> {
    let flows = node.flows.iter().filter(|(_, backlog)| backlog.has_recent_drop());
    let (worst, _) = flows.clone().max_by_key(|(_, backlog)| backlog.dropped)?;
    Some(format!("has dropped records of {} in the last ten minutes", name_flows(worst, flows.count())))
}

fn nearly_full(node: &BacklogsOnNode) -> Option<String> {
    let flows = node.flows.iter().filter(|(_, backlog)| backlog.is_nearly_full());
    let (first, backlog) = flows.clone().min_by_key(|(_, backlog)| backlog.full_in)?;
    let room = match backlog.full_in?.as_secs().div_ceil(60) {
        0 => "has no room left".to_owned(),
        minutes => format!("will run out of room within {minutes} min"),
    };
    Some(format!("{room} for the backlog of {}; run `tenure flow why {first}`", name_flows(first, flows.count())))
}

fn spool_error(node: &BacklogsOnNode) -> Option<String> {
    let error = node.spool.error.as_ref()?;
    Some(format!("cannot write its spool, and keeps backlogs only in memory: {error}"))
}

fn spool_damage(node: &BacklogsOnNode) -> Option<String> {
    let bytes = node.spool.damaged_bytes?;
    Some(format!("has found {bytes} damaged bytes in its spool; any records in them are lost, so check the disk"))
}

fn name_flows(example: &FlowId, count: usize) -> String {
    if count == 1 { format!("flow {example}") } else { format!("{count} flows (such as {example})") }
}

/// Returns the Raft voters that have no session. If the cluster has no quorum, returns the unreachable voters instead,
/// because sessions cannot expire without a quorum.
pub(crate) fn dead_voters<'r>(raft: &'r Raft, quorum: bool, records: &ClusterState, me: &NodeName) -> Vec<&'r str> {
    let has_session = |voter: &str| records.nodes.keys().any(|node| node.as_str() == voter);
    let is_dead = |voter: &&str| if quorum { !has_session(voter) } else { raft.unreachable.contains_key(*voter) };
    raft.voters.iter().map(String::as_str).filter(|voter| *voter != me.as_str()).filter(is_dead).collect()
}

fn self_checks(records: &ClusterState) -> impl Iterator<Item = (&NodeName, &SelfCheck)> {
    records.nodes.iter().filter_map(|(name, node)| Some((name, node.value.self_check.as_ref()?)))
}

fn limited(problems: impl Iterator<Item = String>) -> Vec<String> {
    let mut all: Vec<String> = problems.collect();
    let rest = all.split_off(all.len().min(MAX_NAMED_NODES));
    all.extend((!rest.is_empty()).then(|| format!("the same problem affects {} more of the nodes", rest.len())));
    all
}

fn without_quorum(cluster: &ClusterStatus) -> Vec<String> {
    const EFFECT: &str = "no changes can be made, and the flows of dead nodes cannot move";
    if let Some(database) = &cluster.database {
        let error = database.error.as_deref().unwrap_or("it is not responding, or has just lost data");
        return vec![format!("the store's database is unavailable: {error}; running flows continue, but {EFFECT}")];
    }
    let is_majority_lost = |raft: &Raft| {
        raft.voters.iter().filter(|voter| raft.unreachable.contains_key(*voter)).count() * 2 >= raft.voters.len()
    };
    if cluster.raft.as_ref().is_some_and(|raft| raft.leader.is_none() && !is_majority_lost(raft)) {
        return vec![format!(
            "no leader: {EFFECT} until one is elected, which takes about a second if a quorum of servers is up"
        )];
    }
    vec![
        format!("no quorum: {EFFECT} until more servers are back"),
        "if most servers and their disks are permanently lost, start a surviving server with --force-new-cluster"
            .to_owned(),
    ]
}

/// Describes which voters are gone, and how many more can fail before quorum is lost.
fn gone_voters(raft: &Raft, quorum: bool, records: &ClusterState, me: &NodeName) -> Option<String> {
    let gone = dead_voters(raft, quorum, records, me);
    let summary = match gone.as_slice() {
        [] => return None,
        [one] => format!("voter {one} is gone"),
        several => format!("voters {} are gone", several.join(", ")),
    };
    let voters = raft.voters.len();
    let spare = (voters - gone.len()).saturating_sub(voters / 2 + 1);
    // Report how many more voters can fail only if the cluster still has quorum.
    Some(match (quorum, spare) {
        (false, _) => summary,
        (true, 0) => format!("{summary}; losing one more server loses quorum (running flows would continue)"),
        (true, _) => format!("{summary}; {spare} more can fail without losing quorum"),
    })
}

fn describe_loss(Loss { flows, catalogs, is_restored }: Loss) -> String {
    let count = |number, noun| format!("{number} {noun}{}", if number == 1 { "" } else { "s" });
    let what = format!("{} and {}", count(flows, "flow"), count(catalogs, "catalog"));
    let (event, remedy) = match is_restored {
        true => (
            format!("was emptied and lost {what}, which the servers have since restored"),
            "find out why it was emptied",
        ),
        false => (format!("has lost {what}, or recent changes to them"), "apply or import them again"),
    };
    format!("the store's database {event}; {remedy}, then run `tenure cluster acknowledge`")
}
