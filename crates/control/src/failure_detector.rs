//! Detects dead processes without waiting for their leases to expire. A server that finds a node's process dead reports
//! this to all other servers.
//!
//! When a process dies, its kernel immediately closes its connections and refuses new ones. Neither happens for a node
//! that is frozen, slow, paused or partitioned: its kernel keeps accepting connections, or does not respond at all. A
//! server therefore reports a node as dead when all of these are true:
//!
//! - The node's host has accepted a connection before.
//! - The node's connection was closed.
//! - The host now refuses a new connection.
//!
//! Response times are never measured, so load cannot make a node appear dead.
//!
//! A report (also called a *finding*) can be wrong, because a proxy or firewall between two hosts can also close and
//! refuse connections. There are three safeguards:
//!
//! - Each server counts the reports independently.
//! - A single server that can still reach the node overrules all reports.
//! - The node is only marked as *suspected*. Its fenced flows move to other nodes, but its session is not ended.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_document::{
    id::{NodeName, SessionId},
    moment::Moment,
    token::Holder,
};

use crate::cluster_state::ClusterState;

/// Interval at which connection attempts, reports and store writes are repeated. They need repeating because a message
/// may be lost, and because a store without a leader accepts no writes.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between attempts to connect back to a node that is connected to this server. The attempts continue until
/// the node's address has accepted a connection once.
const UNVERIFIED_DIAL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between attempts to connect to a node that has disconnected. It applies until a server reports the node as
/// dead.
const DISCONNECTED_DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server's report that a node is dead stays valid. The server repeats the report for as long as the node
/// appears dead.
const FINDING_TTL: Duration = Duration::from_secs(2);
/// Delay between one server's attempt to mark a node as suspected and the next server's, so that they do not all write
/// to the store at once.
const WRITE_STAGGER_DELAY: Duration = Duration::from_millis(50);

/// A node together with one of its sessions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node's name.
    pub node: NodeName,
    /// The node's session.
    pub session: SessionId,
}

/// The message that a server sends to the other servers when it finds that a node is dead.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailureReport {
    /// The node whose connection was closed and whose host refuses new connections.
    pub gone: Incarnation,
    /// The reporting server.
    #[serde(rename = "says")]
    pub reporter: NodeName,
}

/// An action that the runtime must perform for the failure detector.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Open a connection to the node, and pass the result to [`FailureDetector::dialed`].
    Dial(Incarnation),
    /// Send this report to every other server.
    Broadcast(FailureReport),
    /// Mark the node as suspected after the given delay, unless another server has already done so. This effect is
    /// returned once enough servers agree that the node is dead. If the node was the store's leader, a new leader must
    /// be elected.
    Suspect(Incarnation, Duration),
    /// The node is responding, so clear the mark in the store that shows it as suspected.
    ClearSuspicion(Incarnation),
}

/// The result of a server's attempt to connect to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialed {
    /// The host accepted the connection.
    Accepted,
    /// The host actively refused the connection, so no process is listening on that port.
    Refused,
    /// The attempt timed out or failed with another error.
    Silent,
}

/// The failure detector of one server.
#[derive(Debug)]
pub struct FailureDetector {
    me: NodeName,
    /// Identifies the current process, to distinguish it from earlier processes of the same node.
    holder: Holder,
    /// The node at the other end of each open connection, by connection ID.
    connections: HashMap<u64, Incarnation>,
    /// Nodes that have connected to this server, but that this server has not yet managed to connect back to. Each
    /// value is the time of the last attempt.
    unverified: BTreeMap<Incarnation, Option<Moment>>,
    /// The nodes that this server has successfully connected to, each with the session that the node had then. A
    /// refused connection is evidence of death only for these nodes. Any other node's address may simply be wrong or
    /// firewalled.
    verified: BTreeMap<NodeName, SessionId>,
    cases: BTreeMap<Incarnation, Suspect>,
}

/// The evidence that a node's process is dead, collected for one session of the node.
#[derive(Debug, Default)]
struct Suspect {
    /// Whether the node's connection to this server was closed, with no message from the node since.
    is_disconnected: bool,
    /// The servers that have found the node dead, with the time of each one's latest report.
    findings: BTreeMap<NodeName, Moment>,
    dialed: Option<Moment>,
    agreed: Option<Moment>,
}

impl FailureDetector {
    /// Creates the detector for server `me`, with no known connections.
    pub fn new(me: NodeName, holder: Holder) -> FailureDetector {
        let (connections, unverified, verified, cases) = Default::default();
        FailureDetector { me, holder, connections, unverified, verified, cases }
    }

    /// Records a message from a node, which proves that the node is alive. `connection` must uniquely identify the
    /// connection on which the message arrived.
    pub fn on_message(
        &mut self,
        connection: u64,
        incarnation: Incarnation,
        cluster_state: &ClusterState,
    ) -> Option<Effect> {
        if let Some(case) = self.cases.get_mut(&incarnation) {
            case.is_disconnected = false;
            case.findings.remove(&self.me);
        }
        if let Some(former) =
            self.connections.insert(connection, incarnation.clone()).filter(|former| *former != incarnation)
        {
            self.unverified.remove(&former);
        }
        if self.verified.get(&incarnation.node) != Some(&incarnation.session) {
            self.unverified.entry(incarnation.clone()).or_default();
        }
        cluster_state
            .is_suspected(&incarnation.node, incarnation.session)
            .then_some(Effect::ClearSuspicion(incarnation))
    }

    /// Records that a connection was closed by the peer or by the peer's kernel.
    pub fn closed(&mut self, connection: u64) {
        if let Some(incarnation) = self.connections.remove(&connection) {
            self.unverified.remove(&incarnation);
            self.cases.entry(incarnation).or_default().is_disconnected = true;
        }
    }

    /// Records the result of an [`Effect::Dial`].
    pub fn dialed(&mut self, now: Moment, gone: Incarnation, how: Dialed) -> Option<Effect> {
        if how == Dialed::Accepted {
            self.verified.insert(gone.node.clone(), gone.session);
            self.unverified.remove(&gone);
        }
        let is_connected = self.connections.values().any(|peer| *peer == gone);
        let was_open = self.verified.get(&gone.node) == Some(&gone.session);
        let case = self.cases.get_mut(&gone)?;
        if how != Dialed::Refused || is_connected || !was_open {
            case.findings.remove(&self.me);
            return None;
        }
        case.findings.insert(self.me.clone(), now);
        Some(Effect::Broadcast(FailureReport { gone, reporter: self.me.clone() }))
    }

    /// Records a report from another server.
    pub fn on_report(&mut self, now: Moment, FailureReport { gone, reporter: says }: FailureReport) {
        self.cases.entry(gone).or_default().findings.insert(says, now);
    }

    /// Returns true if the detector has unfinished work and needs to be polled.
    pub fn is_busy(&self) -> bool {
        !self.cases.is_empty() || self.unverified.values().any(Option::is_none)
    }

    /// Returns the effects that are due. Call this after every event, and periodically while the detector is
    /// [busy](FailureDetector::is_busy).
    pub fn due(&mut self, now: Moment, cluster_state: &ClusterState) -> Vec<Effect> {
        let is_due = |last: Option<Moment>, interval| last.is_none_or(|last| now.since(last) >= interval);
        let mut effects = Vec::new();
        // If this node is marked as suspected, clear the mark. There may be no other server to notice that this node is
        // alive.
        if let Some(mine) = cluster_state.nodes.get(&self.me)
            && mine.value.suspected
            && mine.value.holder == self.holder
        {
            effects.push(Effect::ClearSuspicion(Incarnation { node: self.me.clone(), session: mine.session() }));
        }
        for (incarnation, dialed) in &mut self.unverified {
            if cluster_state.is_live(&incarnation.node, incarnation.session)
                && is_due(*dialed, UNVERIFIED_DIAL_INTERVAL)
            {
                *dialed = Some(now);
                effects.push(Effect::Dial(incarnation.clone()));
            }
        }
        if self.cases.is_empty() {
            return effects;
        }
        self.cases.retain(|incarnation, case| {
            case.findings.retain(|_, reported_at| now.since(*reported_at) < FINDING_TTL);
            cluster_state.is_live(&incarnation.node, incarnation.session)
                && (case.is_disconnected || !case.findings.is_empty())
        });
        let agreed: Vec<Incarnation> =
            self.cases.keys().filter(|incarnation| self.is_agreed_dead(incarnation, cluster_state)).cloned().collect();
        let connected: BTreeSet<&Incarnation> = self.connections.values().collect();
        for (incarnation, case) in &mut self.cases {
            // This server does not dial earlier processes of its own node, because their address now belongs to the
            // current process.
            let interval = if case.findings.is_empty() { DISCONNECTED_DIAL_INTERVAL } else { RETRY_INTERVAL };
            if !connected.contains(incarnation) && incarnation.node != self.me && is_due(case.dialed, interval) {
                case.dialed = Some(now);
                effects.push(Effect::Dial(incarnation.clone()));
            }
            let rank = case.findings.keys().position(|name| *name == self.me);
            // A suspected node may have become coordinator just before it died. In that case, mark the node as
            // suspected again, because the store write that marks a node also takes away its coordinator role.
            let is_recorded = cluster_state.is_suspected(&incarnation.node, incarnation.session)
                && !cluster_state.is_coordinator(&incarnation.node);
            if let Some(rank) =
                rank.filter(|_| !is_recorded && is_due(case.agreed, RETRY_INTERVAL) && agreed.contains(incarnation))
            {
                case.agreed = Some(now);
                effects.push(Effect::Suspect(incarnation.clone(), WRITE_STAGGER_DELAY * rank as u32));
            }
        }
        effects
    }

    /// Returns true if the servers agree that the node is dead. Two conditions must hold:
    ///
    /// - At least half of the servers have reported the node as dead.
    /// - Each of the remaining servers has itself been reported as dead by at least half of the servers.
    fn is_agreed_dead(&self, gone: &Incarnation, cluster_state: &ClusterState) -> bool {
        let servers: Vec<Incarnation> = cluster_state
            .nodes
            .iter()
            .filter(|(_, node)| node.value.peer.is_some())
            .map(|(name, node)| Incarnation { node: name.clone(), session: node.session() })
            .collect();
        let finds = |server: &Incarnation, incarnation: &Incarnation| {
            self.cases.get(incarnation).is_some_and(|case| case.findings.contains_key(&server.node))
        };
        let by_half = |incarnation: &Incarnation| {
            2 * servers.iter().filter(|server| finds(server, incarnation)).count() >= servers.len()
        };
        !servers.is_empty() && by_half(gone) && servers.iter().all(|server| finds(server, gone) || by_half(server))
    }
}

#[cfg(test)]
mod tests;
