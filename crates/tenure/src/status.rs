//! What holders say about their flows: never the truth, which the store has. Each node pushes it one-way to every
//! server, changes at once and everything every [`EVERY`]; it is kept in memory and judged by token.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_core::{
    flow::{HolderStage, Reason, state::Word},
    id::{FlowId, NodeName, SessionId},
    moment::Moment,
    placement::measured::{CounterSample, ProcessorTime, Processors},
    token::Token,
};

/// A node tells everything this often, even if nothing changed.
pub const EVERY: Duration = Duration::from_secs(5);
/// A word older than this no longer counts: two whole periods were missed.
pub const STALE: Duration = Duration::from_secs(12);

/// One push of a node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// Who speaks.
    pub node: NodeName,
    /// In which of its lives; later ones compare greater.
    pub session: SessionId,
    /// Rises with each push of this session, so that a late one is told apart.
    pub number: u64,
    /// True if `flows` is everything it has: what it does not name any more is forgotten.
    pub complete: bool,
    /// With each push of everything, where the system tells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<ProcessorTime>,
    /// What changed, or everything.
    pub flows: Vec<FlowReport>,
}

/// What the holder says about one flow.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct FlowReport {
    /// Which flow.
    pub flow: FlowId,
    /// The token it runs under, attempt included.
    pub token: Token,
    /// How far along.
    pub stage: HolderStage,
    /// Why it does not run, or what is notable about one that does (`quiet`).
    pub reason: Option<Reason>,
    /// The latest failure under this grant, even if it runs again.
    pub last_error: Option<Reason>,
    /// How much passes through.
    pub rates: Rates,
    /// How long ago the last bytes came from the upstream, in milliseconds, when this was said;
    /// none before the first.
    pub last_record_age_ms: Option<u64>,
    /// Where the feed stands in its sink, if it has positions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
}

/// How much passes through a flow. Counters start at zero with each holder.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rates {
    /// Bytes received per second, over the last few seconds.
    pub bytes_per_second: f64,
    /// Records settled per second, over the last few seconds.
    pub records_per_second: f64,
    /// Bytes received.
    pub bytes: u64,
    /// Records settled (durable in the sink).
    pub settled: u64,
    /// Bad records kept aside.
    pub rejected: u64,
    /// Records dropped because their position was not above the settled one.
    pub repeated: u64,
    /// Records that the flow does not want; see the codec's `where`.
    #[serde(default)]
    pub unwanted: u64,
}

/// A word about a flow, and who said it when.
#[derive(Clone, PartialEq, Debug)]
pub struct FlowStatus {
    /// What was said.
    pub report: FlowReport,
    /// Who said it.
    pub node: NodeName,
    /// In which of its lives.
    pub session: SessionId,
    /// When it was last said, on the listener's clock.
    pub heard: Moment,
    /// Since when the same stage was said under the same token, on the listener's clock.
    pub since: Moment,
}

/// The latest word about every flow. Only what was heard; deciding is left to
/// [`tenure_core::flow::state::observed`].
#[derive(Debug, Default)]
pub struct Statuses {
    flows: HashMap<FlowId, FlowStatus>,
    nodes: BTreeMap<NodeName, Heard>,
}

/// The latest push of a node.
#[derive(Clone, Copy, Debug)]
struct Heard {
    session: SessionId,
    number: u64,
    at: Moment,
    time: Option<ProcessorTime>,
    /// Between its last two times.
    processors: Option<Processors>,
}

impl Statuses {
    /// Takes in a push, and says which flows have a new word that differs in more than numbers
    /// (stage, reason or token). A push that comes late is ignored; a word under a lesser token
    /// than the known one is, too.
    pub fn hear(&mut self, now: Moment, push: NodeReport) -> Vec<FlowId> {
        let NodeReport { node, session, number, complete, time, flows } = push;
        if self.nodes.get(&node).is_some_and(|known| (known.session, known.number) >= (session, number)) {
            return Vec::new();
        }
        let known = self.nodes.get(&node).filter(|known| known.session == session);
        let before = known.and_then(|known| known.time);
        let processors = time.zip(before).and_then(|(time, before)| time.since(before)).or_else(|| known?.processors);
        self.nodes.insert(node.clone(), Heard { session, number, at: now, time: time.or(before), processors });
        if complete {
            let named: std::collections::HashSet<&FlowId> = flows.iter().map(|f| &f.flow).collect();
            self.flows.retain(|id, told| told.node != node || named.contains(id));
        }
        flows.into_iter().filter_map(|report| self.hear_one(now, report, &node, session)).collect()
    }

    fn hear_one(&mut self, now: Moment, report: FlowReport, node: &NodeName, session: SessionId) -> Option<FlowId> {
        let known = self.flows.get(&report.flow);
        if known.is_some_and(|k| k.report.token > report.token) {
            return None;
        }
        let same = known.is_some_and(|k| {
            (k.report.token, k.report.stage, &k.report.reason) == (report.token, report.stage, &report.reason)
        });
        let since =
            known.filter(|k| (k.report.token, k.report.stage) == (report.token, report.stage)).map_or(now, |k| k.since);
        let id = report.flow.clone();
        self.flows.insert(id.clone(), FlowStatus { report, node: node.clone(), session, heard: now, since });
        (!same).then_some(id)
    }

    /// True if a node that used to report in that life has not done so for too long. One that has
    /// never done so is not called silent: the listener may be new.
    pub fn is_silent(&self, node: &NodeName, session: SessionId, now: Moment) -> bool {
        self.nodes.get(node).is_some_and(|heard| heard.session == session && now.since(heard.at) > STALE)
    }

    /// What a node wanted over the last few seconds, if it says.
    pub fn processors(&self, node: &NodeName, session: SessionId, now: Moment) -> Option<Processors> {
        self.nodes.get(node).filter(|heard| heard.session == session && now.since(heard.at) <= STALE)?.processors
    }

    /// The counters that were told lately.
    pub fn sample(&self, now: Moment) -> CounterSample {
        let nodes = self.nodes.iter().filter(|(_, heard)| now.since(heard.at) <= STALE);
        let flows = self.flows.values().map(|status| &status.report).filter(|it| it.stage == HolderStage::Running);
        CounterSample {
            nodes: nodes.filter_map(|(name, heard)| Some((name.clone(), (heard.session, heard.time?)))).collect(),
            flows: flows.map(|it| (it.flow.clone(), (it.token, it.rates.bytes, it.rates.settled))).collect(),
        }
    }

    /// The latest word about a flow.
    pub fn flow(&self, id: &FlowId) -> Option<&FlowStatus> {
        self.flows.get(id)
    }

    /// Forgets a flow that is no more.
    pub fn forget(&mut self, id: &FlowId) {
        self.flows.remove(id);
    }
}

impl FlowStatus {
    /// The word as [`tenure_core::flow::state::observed`] wants it.
    pub fn word(&self, now: Moment) -> Word<'_> {
        let FlowReport { token, stage, reason, .. } = &self.report;
        Word { token: *token, stage: *stage, reason: reason.as_ref(), fresh: now.since(self.heard) <= STALE }
    }

    /// How long ago the last bytes came, as far as known now.
    pub fn last_record_age(&self, now: Moment) -> Option<Duration> {
        self.report.last_record_age_ms.map(|ms| Duration::from_millis(ms) + now.since(self.heard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(id: &str, epoch: u64, stage: HolderStage) -> FlowReport {
        FlowReport {
            flow: FlowId::new(id).unwrap(),
            token: Token::first(1, epoch),
            stage,
            reason: None,
            last_error: None,
            rates: Rates::default(),
            last_record_age_ms: Some(5),
            position: None,
        }
    }

    fn push(node: &str, session: u64, number: u64, complete: bool, flows: Vec<FlowReport>) -> NodeReport {
        NodeReport {
            node: NodeName::new(node).unwrap(),
            session: SessionId(session),
            number,
            complete,
            time: None,
            flows,
        }
    }

    fn stage(statuses: &Statuses, id: &str) -> Option<HolderStage> {
        statuses.flow(&FlowId::new(id).unwrap()).map(|t| t.report.stage)
    }

    #[test]
    fn a_lesser_token_does_not_overwrite_a_greater_one() {
        let mut statuses = Statuses::default();
        statuses.hear(Moment(0), push("n1", 1, 1, false, vec![flow("a", 2, HolderStage::Running)]));
        statuses.hear(Moment(1), push("n2", 1, 1, false, vec![flow("a", 1, HolderStage::Ended)]));
        assert_eq!(stage(&statuses, "a"), Some(HolderStage::Running));
    }

    #[test]
    fn a_late_push_is_ignored_and_a_new_life_starts_counting_anew() {
        let mut statuses = Statuses::default();
        statuses.hear(Moment(0), push("n1", 1, 7, false, vec![flow("a", 1, HolderStage::Running)]));
        assert!(
            statuses.hear(Moment(1), push("n1", 1, 6, false, vec![flow("a", 1, HolderStage::Starting)])).is_empty()
        );
        assert_eq!(stage(&statuses, "a"), Some(HolderStage::Running));
        assert_eq!(
            statuses.hear(Moment(2), push("n1", 2, 1, false, vec![flow("a", 1, HolderStage::Waiting)])).len(),
            1
        );
    }

    #[test]
    fn a_complete_push_forgets_what_it_does_not_name() {
        let mut statuses = Statuses::default();
        statuses.hear(
            Moment(0),
            push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running), flow("b", 1, HolderStage::Running)]),
        );
        statuses.hear(Moment(0), push("n2", 1, 1, false, vec![flow("c", 1, HolderStage::Running)]));
        statuses.hear(Moment(1), push("n1", 1, 2, true, vec![flow("b", 1, HolderStage::Running)]));
        assert_eq!(
            [stage(&statuses, "a"), stage(&statuses, "b"), stage(&statuses, "c")].map(|s| s.is_some()),
            [false, true, true]
        );
    }

    #[test]
    fn a_stage_is_known_since_it_was_first_said() {
        let mut statuses = Statuses::default();
        let since = |statuses: &Statuses| statuses.flow(&FlowId::new("a").unwrap()).unwrap().since;
        statuses.hear(Moment(1), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        statuses.hear(Moment(9), push("n1", 1, 2, false, vec![flow("a", 1, HolderStage::Running)]));
        assert_eq!(since(&statuses), Moment(1));
        statuses.hear(Moment(10), push("n1", 1, 3, false, vec![flow("a", 1, HolderStage::Waiting)]));
        assert_eq!(since(&statuses), Moment(10));
    }

    #[test]
    fn a_node_that_used_to_tell_is_silent_when_it_does_not_even_if_it_had_nothing_to_tell() {
        let (mut statuses, n1) = (Statuses::default(), NodeName::new("n1").unwrap());
        assert!(!statuses.is_silent(&n1, SessionId(1), Moment(99_000)));
        statuses.hear(Moment(0), push("n1", 1, 1, true, vec![]));
        assert!(!statuses.is_silent(&n1, SessionId(1), Moment(12_000)));
        assert!(statuses.is_silent(&n1, SessionId(1), Moment(12_001)));
        assert!(!statuses.is_silent(&n1, SessionId(2), Moment(12_001)));
    }

    #[test]
    fn a_word_grows_stale_and_an_age_grows() {
        let mut statuses = Statuses::default();
        statuses.hear(Moment(0), push("n1", 1, 1, false, vec![flow("a", 1, HolderStage::Running)]));
        let told = statuses.flow(&FlowId::new("a").unwrap()).unwrap();
        assert!(told.word(Moment(12_000)).fresh);
        assert!(!told.word(Moment(12_001)).fresh);
        assert_eq!(told.last_record_age(Moment(100)), Some(Duration::from_millis(105)));
    }
}
