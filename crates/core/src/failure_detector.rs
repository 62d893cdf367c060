//! A dead process is not waited for: a server that finds one incarnation of a node gone reports that to all others.
//!
//! When a process dies, its kernel closes its connections and refuses new ones, at once and by itself. A node that
//! is frozen, slow, paused or cut off does neither: its kernel goes on taking connections, or says nothing. So a
//! server *finds* a node gone when its connection was closed and its host, which took one before, refuses another.
//! Nothing here measures how long a node takes: load cannot make it seem dead.
//!
//! What stands between two hosts may close and refuse in another one's name. So every server counts the findings for
//! itself, one that still reaches the node outvotes them, and the result is no more than a *suspicion*: it
//! moves what a fence protects, and ends no session.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    cluster_state::ClusterState,
    id::{NodeName, SessionId},
    moment::Moment,
    token::Holder,
};

/// What is not settled is done again this often: a message may be lost, and a store without a leader writes nothing.
pub const AGAIN: Duration = Duration::from_millis(250);
/// Whose address has not taken a connection yet is dialed this often while it speaks, ...
const STRANGER: Duration = Duration::from_secs(5);
/// ... and this often who has ceased to speak and whom nobody finds gone.
const SELDOM: Duration = Duration::from_secs(1);
/// A finding counts for so long; who still finds it says so again.
const FRESH: Duration = Duration::from_secs(2);
/// So long each finder waits for the one before it to write down what all have found.
const NEXT: Duration = Duration::from_millis(50);

/// A node under one session.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Incarnation {
    /// Whose.
    pub node: NodeName,
    /// Which of them.
    pub session: SessionId,
}

/// A server's finding, as it tells it to the others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailureReport {
    /// Whose connection was closed, and whose host refuses another one.
    pub gone: Incarnation,
    /// The server that finds it so.
    pub says: NodeName,
}

/// What the shell is asked to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Open a connection to it, and say by [`FailureDetector::dialed`] how that went.
    Dial(Incarnation),
    /// Tell every other server.
    Tell(FailureReport),
    /// Enough servers agree: write down the suspicion after that long, if nobody has done so before. If it led
    /// the store, another one has to.
    Suspect(Incarnation, Duration),
    /// Write down that it is no longer suspected: it speaks.
    TakeBack(Incarnation),
}

/// How a node's host answered a server that dialed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialed {
    /// It took the connection.
    Taken,
    /// It said itself that nobody listens there.
    Refused,
    /// Nothing was heard, or something else.
    Silent,
}

/// One server's part in finding dead processes.
#[derive(Debug)]
pub struct FailureDetector {
    me: NodeName,
    /// This process, and no former incarnation of its node.
    holder: Holder,
    /// Who speaks on which connection.
    lines: HashMap<u64, Incarnation>,
    /// Who speaks, and whose address has taken no connection yet; when it was last tried.
    strangers: BTreeMap<Incarnation, Option<Moment>>,
    /// Whose host has taken a connection in that session. An address that never did, because it is wrong or walled off,
    /// says nothing by refusing.
    open: BTreeMap<NodeName, SessionId>,
    cases: BTreeMap<Incarnation, Suspect>,
}

/// An incarnation that a server takes for gone.
#[derive(Debug, Default)]
struct Suspect {
    /// Its connection to this server was closed, and it has not spoken since.
    doubted: bool,
    /// Who finds it gone, and when they last said so.
    findings: BTreeMap<NodeName, Moment>,
    dialed: Option<Moment>,
    passed: Option<Moment>,
}

impl FailureDetector {
    /// The part of that server, which has heard nobody yet.
    pub fn new(me: NodeName, holder: Holder) -> FailureDetector {
        let (lines, strangers, open, cases) = Default::default();
        FailureDetector { me, holder, lines, strangers, open, cases }
    }

    /// A node speaks on a connection, so it lives. `line` names the connection, and never two of them.
    pub fn heard(&mut self, line: u64, incarnation: Incarnation, cluster_state: &ClusterState) -> Option<Effect> {
        if let Some(case) = self.cases.get_mut(&incarnation) {
            case.doubted = false;
            case.findings.remove(&self.me);
        }
        if let Some(former) = self.lines.insert(line, incarnation.clone()).filter(|former| *former != incarnation) {
            self.strangers.remove(&former);
        }
        if self.open.get(&incarnation.node) != Some(&incarnation.session) {
            self.strangers.entry(incarnation.clone()).or_default();
        }
        cluster_state.is_suspected(&incarnation.node, incarnation.session).then_some(Effect::TakeBack(incarnation))
    }

    /// A connection was closed by the other side, or by its kernel.
    pub fn closed(&mut self, line: u64) {
        if let Some(incarnation) = self.lines.remove(&line) {
            self.strangers.remove(&incarnation);
            self.cases.entry(incarnation).or_default().doubted = true;
        }
    }

    /// What came of [`Effect::Dial`].
    pub fn dialed(&mut self, now: Moment, gone: Incarnation, how: Dialed) -> Option<Effect> {
        if how == Dialed::Taken {
            self.open.insert(gone.node.clone(), gone.session);
            self.strangers.remove(&gone);
        }
        let is_heard = self.lines.values().any(|speaks| *speaks == gone);
        let was_open = self.open.get(&gone.node) == Some(&gone.session);
        let case = self.cases.get_mut(&gone)?;
        if how != Dialed::Refused || is_heard || !was_open {
            case.findings.remove(&self.me);
            return None;
        }
        case.findings.insert(self.me.clone(), now);
        Some(Effect::Tell(FailureReport { gone, says: self.me.clone() }))
    }

    /// Another server's finding.
    pub fn told(&mut self, now: Moment, FailureReport { gone, says }: FailureReport) {
        self.cases.entry(gone).or_default().findings.insert(says, now);
    }

    /// True while there is something to do again.
    pub fn is_busy(&self) -> bool {
        !self.cases.is_empty() || self.strangers.values().any(Option::is_none)
    }

    /// What is due; to be asked after whatever was heard, and every so often while [busy](FailureDetector::is_busy).
    pub fn due(&mut self, now: Moment, cluster_state: &ClusterState) -> Vec<Effect> {
        let is_due = |last: Option<Moment>, every| last.is_none_or(|last| now.since(last) >= every);
        let mut effects = Vec::new();
        // There may be nobody else to hear that this server lives.
        if let Some(mine) = cluster_state.nodes.get(&self.me)
            && mine.value.suspected
            && mine.value.holder == self.holder
        {
            effects.push(Effect::TakeBack(Incarnation { node: self.me.clone(), session: mine.session() }));
        }
        for (incarnation, dialed) in &mut self.strangers {
            if cluster_state.is_live(&incarnation.node, incarnation.session) && is_due(*dialed, STRANGER) {
                *dialed = Some(now);
                effects.push(Effect::Dial(incarnation.clone()));
            }
        }
        if self.cases.is_empty() {
            return effects;
        }
        self.cases.retain(|incarnation, case| {
            case.findings.retain(|_, said| now.since(*said) < FRESH);
            cluster_state.is_live(&incarnation.node, incarnation.session) && (case.doubted || !case.findings.is_empty())
        });
        let passed: Vec<Incarnation> =
            self.cases.keys().filter(|incarnation| self.passes(incarnation, cluster_state)).cloned().collect();
        let heard: BTreeSet<&Incarnation> = self.lines.values().collect();
        for (incarnation, case) in &mut self.cases {
            // A former incarnation of this very node cannot be dialed: its address is ours.
            let every = if case.findings.is_empty() { SELDOM } else { AGAIN };
            if !heard.contains(incarnation) && incarnation.node != self.me && is_due(case.dialed, every) {
                case.dialed = Some(now);
                effects.push(Effect::Dial(incarnation.clone()));
            }
            let rank = case.findings.keys().position(|name| *name == self.me);
            // It may have won the office just before it died, when it was suspected already.
            let is_said = cluster_state.is_suspected(&incarnation.node, incarnation.session)
                && !cluster_state.has_office(&incarnation.node);
            if let Some(rank) = rank.filter(|_| !is_said && is_due(case.passed, AGAIN) && passed.contains(incarnation))
            {
                case.passed = Some(now);
                effects.push(Effect::Suspect(incarnation.clone(), NEXT * rank as u32));
            }
        }
        effects
    }

    /// True if at least half of the servers find it so, and all that are not found gone by as many themselves.
    fn passes(&self, gone: &Incarnation, cluster_state: &ClusterState) -> bool {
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
