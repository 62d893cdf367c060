//! The part of an assignment that describes the connections of a flow with `continuity`.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::Reason,
    id::{NodeName, SessionId},
    moment::Rng,
};
use tenure_flow_rules::continuity::{ConnectionLimit, Coverage, Delivery};

use super::{Assignment, Flow, InboxOrder, Phase, Purpose, Why};

/// The second connection of a flow, and what is known about its upstream.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Connections {
    /// The other node that reads the feed: the target of a move, or else the standby. It gets a copy of every order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub second: Option<SecondReader>,
    /// Set by the holder once its own connection is established. The coordinator then places a standby.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub wants_standby: bool,
    /// Set by the holder for a while after it has called off a move, so that the flow is not moved for balance.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
    /// Set by the holder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<ComparisonProblem>,
    /// The nodes on which the standby has failed while this holder was connected. No standby moves to these nodes,
    /// so an upstream that accepts no new connections makes it try each node only once.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub avoided: BTreeSet<NodeName>,
    /// What the previous holder knew when it handed the flow over.
    pub coverage: Coverage,
    /// What the flow's holders have observed.
    pub upstream: UpstreamFacts,
}

/// A lasting result of the comparison of two connections, about which the flow warns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ComparisonProblem {
    /// A restart, an edit or a renewal waits, because the new connection lacks records.
    IncompleteReplacement,
    /// The standby has records that the holder has missed, but does not take over yet.
    MissedRecords,
    /// The holder cannot send its commits to the standby.
    Unreachable,
}

/// A node that reads a flow's feed without holding the flow.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecondReader {
    /// The node's name.
    pub node: NodeName,
    /// The node's session.
    pub session: SessionId,
    /// The state of the connection, which that node keeps up to date.
    pub state: SecondState,
}

/// The state of a second connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecondState {
    /// The connection is not established yet.
    Connecting,
    /// The connection is established. It can replace the holder's if that one has ended.
    Ready,
    /// Like `Ready`, and the connection has delivered a record.
    HasRecords,
    /// Several attempts to connect have failed, or the connection misses records. The node keeps trying.
    Failed(Reason),
}

/// What a flow's holders have found out about the way its upstream treats a second connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpstreamFacts {
    /// A checksum of the source and the parameters to which the facts apply.
    pub source: u64,
    /// The value of [`Flow::restarts`] to which the facts apply.
    pub restarts: u64,
    /// How the upstream delivers its records, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery: Option<Delivery>,
    /// Set if the upstream allows only one connection. The flow then has no standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<ConnectionLimit>,
    /// Grows each time that the holder's connection ends while a second one is opening.
    pub suspicion: u8,
    /// The number of times in a row that a standby has taken over from a holder that was connected but missed records.
    #[serde(rename = "trials")]
    pub takeovers: u8,
}

impl SecondReader {
    /// Describes a node that has just been ordered to connect.
    pub fn new(node: NodeName, session: SessionId) -> SecondReader {
        SecondReader { node, session, state: SecondState::Connecting }
    }

    /// True if the connection can replace the holder's.
    pub fn is_ready(&self) -> bool {
        matches!(self.state, SecondState::Ready | SecondState::HasRecords)
    }

    /// True if the node has reported that it cannot connect.
    pub fn has_failed(&self) -> bool {
        matches!(self.state, SecondState::Failed(_))
    }
}

impl UpstreamFacts {
    /// True if the upstream is known to send every record to each connection, so that a standby may discard old ones.
    pub fn is_mirrored(self) -> bool {
        self.delivery == Some(Delivery::Mirrored)
    }

    /// True if the target of a move tries to connect before the holder disconnects. A refused attempt costs no records.
    /// A requested move would be called off again, however, so repeating the request forces the move.
    pub fn allows_overlap(self, is_requested: bool) -> bool {
        match self.limit {
            None => true,
            Some(ConnectionLimit::RefusesSecond) => !is_requested,
            Some(ConnectionLimit::DropsFirst) => false,
        }
    }

    /// True unless a standby would be refused, disconnect the holder, or take records away from it.
    pub fn allows_standby(self) -> bool {
        self.limit.is_none() && self.delivery != Some(Delivery::Split)
    }

    /// True if both values describe the same source, and the flow was not restarted in between.
    pub fn has_subject_of(self, other: UpstreamFacts) -> bool {
        (self.source, self.restarts) == (other.source, other.restarts)
    }

    /// Returns the facts that still apply to `flow`. A restart discards the ones that restrict the flow.
    fn of(self, flow: &Flow) -> UpstreamFacts {
        let text = serde_json::to_string(&(&flow.document.source, &flow.document.params)).unwrap_or_default();
        let (source, restarts) = (Rng::from_seed(1).fork(&text).next_u64(), flow.restarts);
        let delivery = self.delivery.filter(|_| self.source == source && self.is_mirrored());
        let reset = UpstreamFacts { source, restarts, delivery, limit: None, suspicion: 0, takeovers: 0 };
        if self.has_subject_of(reset) { self } else { reset }
    }
}

impl Connections {
    /// True if the second has records that the holder may not have received, because the upstream might split its
    /// records between the connections. The second must stay until the comparison has shown that.
    pub fn has_untested_records(&self) -> bool {
        self.second.as_ref().is_some_and(|second| second.state == SecondState::HasRecords)
            && !self.upstream.is_mirrored()
    }

    /// Returns the value for the flow's next assignment, which goes to `node`.
    pub(super) fn next(&self, node: &NodeName, purpose: Purpose) -> Connections {
        // A node that raises the fence also waits for the standby to disconnect.
        let second = self.second.clone().filter(|second| purpose == Purpose::Close && second.node != *node);
        Connections { second, upstream: self.upstream, ..Connections::default() }
    }
}

impl Assignment {
    /// Returns the other node that reads the flow's feed.
    pub fn second(&self) -> Option<&SecondReader> {
        self.connections.as_ref()?.second.as_ref()
    }

    /// Returns the flow's standby. The target of a move is not a standby.
    pub fn standby(&self) -> Option<&SecondReader> {
        let is_standby = self.purpose == Purpose::Run && matches!(self.phase, Phase::Held | Phase::Released);
        self.second().filter(|_| is_standby)
    }

    /// True if a standby has just taken over from a live holder, and the flow has not asked for its next standby yet.
    pub(crate) fn is_new_takeover(&self) -> bool {
        matches!((&self.why, &self.phase), (Why::Standby { .. }, Phase::Held))
            && self.connections.as_ref().is_some_and(|connections| !connections.wants_standby)
    }

    /// True if the holder has called off a move, and the flow has no new second yet.
    pub(crate) fn is_called_off(&self) -> bool {
        self.phase == Phase::Held && self.connections.as_ref().is_some_and(|it| it.is_pinned && it.second.is_none())
    }

    /// Replaces the second reader. This has no effect on a flow without `continuity`.
    #[must_use]
    pub fn with_second(mut self, second: Option<SecondReader>) -> Assignment {
        if let Some(connections) = &mut self.connections {
            connections.second = second;
        }
        self
    }

    /// Adapts the assignment to the flow record that is sent with it. The coordinator does this in every write, so
    /// [`Assignment::connections`] is present exactly if the flow has `continuity`.
    #[must_use]
    pub fn for_flow(mut self, flow: &Flow) -> Assignment {
        let Some(settings) = &flow.document.continuity else {
            return Assignment { connections: None, ..self };
        };
        let connections = self.connections.get_or_insert_default();
        // Sealing a credential changes the document's text, but not its upstream.
        if flow.sealed_from.is_some() {
            connections.upstream.source = connections.upstream.of(flow).source;
        }
        let upstream = connections.upstream.of(flow);
        if upstream.source != connections.upstream.source {
            connections.second.iter_mut().for_each(|second| second.state = SecondState::Connecting);
        }
        if !upstream.has_subject_of(connections.upstream) {
            (connections.is_pinned, connections.avoided) = (false, BTreeSet::new());
        }
        connections.wants_standby &= settings.standby_window().is_some();
        connections.upstream = upstream;
        self
    }

    /// Returns the assignment that is stored with a stop record. It remains in the store even if the flow is removed.
    #[must_use]
    pub fn for_stop_record(self) -> Assignment {
        self.with_second(None)
    }
}

impl InboxOrder {
    /// True if the flow's warm reader may discard old records even though the holder announces no commits.
    pub fn may_discard(&self) -> bool {
        self.flow.document.is_standby_mode()
            && self.assignment.connections.as_ref().is_some_and(|connections| connections.upstream.is_mirrored())
    }
}

/// Formats the values that are set, each after a comma, for the log and the test transcripts.
impl fmt::Display for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Connections { second, wants_standby, is_pinned, problem, avoided, coverage: _, upstream } = self;
        if let Some(SecondReader { node, state, .. }) = second {
            let state = match state {
                SecondState::Connecting => "is connecting",
                SecondState::Ready => "is ready",
                SecondState::HasRecords => "has records",
                SecondState::Failed(_) => "has failed",
            };
            write!(f, ", {node} {state}")?;
        }
        avoided.iter().try_for_each(|node| write!(f, ", avoids {node}"))?;
        let flags = [
            (*wants_standby, "wants a standby"),
            (*is_pinned, "pinned"),
            (*problem == Some(ComparisonProblem::IncompleteReplacement), "new connection lacks records"),
            (*problem == Some(ComparisonProblem::MissedRecords), "holder has missed records"),
            (*problem == Some(ComparisonProblem::Unreachable), "standby is unreachable"),
            (upstream.is_mirrored(), "upstream mirrors"),
            (upstream.delivery == Some(Delivery::Split), "upstream splits"),
            (upstream.limit == Some(ConnectionLimit::RefusesSecond), "upstream refuses a second connection"),
            (upstream.limit == Some(ConnectionLimit::DropsFirst), "upstream drops the first connection"),
        ];
        flags.into_iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, text)| write!(f, ", {text}"))
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::id::Revision;

    use super::*;

    #[test]
    fn a_stop_record_omits_the_second_reader() {
        let name = |name: &str| NodeName::new(name).unwrap();
        let assignment = |why: Why, second: Option<SecondReader>| Assignment {
            connections: Some(Box::new(Connections { second, ..Connections::default() })),
            ..Assignment::first(name("n2"), SessionId(2), 1, Purpose::Run, Revision(1), why)
        };
        let second = SecondReader::new(name("n3"), SessionId(3));
        let why = Why::Standby { node: name("n1"), is_trial: true };
        assert_eq!(assignment(why.clone(), Some(second)).for_stop_record(), assignment(why, None));
    }
}
