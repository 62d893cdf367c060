//! Groups the problems of flows into incidents, and decides when to send a message about each.
//!
//! An incident begins once a flow has had a problem for a given time, and includes all flows that have that kind of
//! problem by then. It ends once all of its flows have recovered. The coordinator stores the open incidents together
//! with the messages that it has yet to send, so its successor neither repeats nor loses a message.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::reason::{Code, CodeClass, Reason},
    id::FlowId,
    moment::{Moment, Rng},
};

use crate::flow_status::FlowCondition;

/// Maximum time for which a flow must be free of a problem before it counts as recovered.
const MAX_RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// Maximum number of flows that a message names.
const MAX_NAMED_FLOWS: usize = 10;
/// Maximum length of the detail in a message, in characters.
const MAX_DETAIL_CHARS: usize = 300;
/// The following limits let all incidents fit into one store entry. Further incidents are merged with older ones.
const MAX_OPEN_INCIDENTS: usize = 64;
const MAX_UNSENT_MESSAGES: usize = 32;
const MAX_MEMBERS: usize = 20_000;
const MAX_MERGED_NUMBERS: usize = 1_000;

/// The kind of a problem, as far as it needs a message of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentTopic {
    /// The flow does not store its records. The reason often changes during one outage.
    Outage,
    /// The flow has this warning or data problem.
    Warning(Code),
}

/// The stored incidents of one receiver.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Incidents {
    /// The number of the latest incident.
    count: u64,
    open: Vec<Incident>,
    /// The messages that the receiver has not accepted yet, oldest first.
    pub unsent: Vec<IncidentMessage>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Incident {
    topic: IncidentTopic,
    /// The message about the start. Its count includes the flows that have joined since then.
    message: IncidentMessage,
    /// The hashes of the flows that have not recovered. `None` if they were too many, and every flow is included.
    members: Option<BTreeSet<u32>>,
    /// Whether flows with the same reason still join the incident, because one cause can reach them at different times.
    is_growing: bool,
}

/// The start or the end of an incident.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IncidentMessage {
    /// The incident's number, which its two messages share.
    pub incident: u64,
    /// Whether the incident has ended.
    pub is_recovery: bool,
    /// The number of flows for each reason, starting with the most important reason.
    pub reasons: Vec<(Code, usize)>,
    /// The detail of that reason in the first of `flows`.
    pub detail: String,
    /// The number of flows.
    pub count: usize,
    /// The first of the flows.
    pub flows: Vec<FlowId>,
    /// The later incidents that were merged into this one, and therefore end with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub merged: Vec<u64>,
    /// The number of earlier messages that were discarded, because too many were waiting.
    #[serde(default)]
    pub discarded: u64,
}

/// The problems that flows have now.
pub type OpenProblems = BTreeMap<(IncidentTopic, FlowId), Reason>;

/// The coordinator's timers for one receiver.
#[derive(Debug)]
pub struct IncidentWatch {
    after: Duration,
    started: Moment,
    /// When each problem was first seen, and last seen. A problem that pauses only briefly keeps its start.
    seen: BTreeMap<(IncidentTopic, FlowId), (Moment, Moment)>,
    /// When each growing incident began, or when this coordinator found it.
    raised: BTreeMap<u64, Moment>,
}

impl IncidentTopic {
    /// Returns the topics of a flow that is meant to run, with their reasons. Notices have none.
    pub fn of_flow<'r>(
        condition: FlowCondition,
        reason: Option<&'r Reason>,
        data_problems: &'r [Reason],
    ) -> impl Iterator<Item = (IncidentTopic, Reason)> + use<'r> {
        let main = match (condition, reason.map(|it| (it.code, it.code.class()))) {
            (FlowCondition::Stopping | FlowCondition::Stopped | FlowCondition::Running, _) => None,
            (
                FlowCondition::Notable,
                Some((Code::Notice, _) | (_, CodeClass::Routine | CodeClass::Notice | CodeClass::Data)),
            ) => None,
            (FlowCondition::Notable, Some((code, CodeClass::Warning))) => Some(IncidentTopic::Warning(code)),
            (FlowCondition::Notable, Some((code @ (Code::Gap | Code::RecordsDropped), _))) => {
                Some(IncidentTopic::Warning(code))
            }
            _ => Some(IncidentTopic::Outage),
        };
        let main = main.map(|topic| {
            (topic, reason.cloned().unwrap_or_else(|| Reason::new(Code::Starting, "the flow has not started")))
        });
        let data = data_problems.iter().filter_map(|it| match it.code {
            // It accompanies `records_missing`.
            Code::NumbersSkipped => None,
            // `bad_records` ends soon after the last rejection, but its incident lasts while the records wait.
            Code::RejectedWaiting => Some((IncidentTopic::Warning(Code::BadRecords), it.clone())),
            code => Some((IncidentTopic::Warning(code), it.clone())),
        });
        data.chain(main)
    }
}

fn hash(flow: &FlowId) -> u32 {
    Rng::from_seed(1).fork(flow.as_str()).next_u64() as u32
}

impl IncidentWatch {
    /// Starts the timers of a new coordinator. A problem is reported once it has lasted for `after`.
    pub fn new(after: Duration, now: Moment) -> IncidentWatch {
        IncidentWatch { after, started: now, seen: BTreeMap::new(), raised: BTreeMap::new() }
    }

    /// Updates `incidents`, which the caller must store before it sends their messages.
    pub fn step(&mut self, now: Moment, problems: &OpenProblems, incidents: &mut Incidents) {
        let recovery_delay = self.after.min(MAX_RECOVERY_DELAY);
        self.seen.retain(|key, (_, last)| problems.contains_key(key) || now.since(*last) < recovery_delay);
        for key in problems.keys() {
            self.seen.entry(key.clone()).or_insert((now, now)).1 = now;
        }
        // A new coordinator may not have received the reports of all nodes yet.
        if now.since(self.started) >= recovery_delay {
            self.end_incidents(incidents);
        }
        let mut uncovered = BTreeMap::<IncidentTopic, Vec<_>>::new();
        for (key @ (topic, flow), reason) in problems {
            let (since, member) = (self.seen[key].0, hash(flow));
            let mut of_topic = Vec::from_iter(incidents.open.iter_mut().filter(|it| it.topic == *topic));
            if of_topic.iter().any(|it| it.members.as_ref().is_none_or(|members| members.contains(&member))) {
                continue;
            }
            let mut began = |it: &Incident| *self.raised.entry(it.message.incident).or_insert(now);
            match of_topic
                .iter_mut()
                .find(|it| it.is_growing && it.explains(reason) && since <= began(it).after(self.after))
            {
                Some(incident) if now.since(since) >= self.after => incident.add(member),
                Some(_) => (),
                None => uncovered.entry(*topic).or_default().push((flow, reason, now.since(since))),
            }
        }
        for (topic, mut flows) in uncovered.into_iter().filter(|(_, flows)| flows.iter().any(|it| it.2 >= self.after)) {
            // A flow that has only just had the problem may be restarting for another cause.
            flows.retain(|(.., lasted)| *lasted >= self.after / 2);
            incidents.begin(topic, Vec::from_iter(flows.into_iter().map(|(flow, reason, _)| (flow, reason))));
        }
        for incident in incidents.open.iter_mut().filter(|it| it.is_growing) {
            incident.is_growing =
                now.since(*self.raised.entry(incident.message.incident).or_insert(now)) <= self.after * 2;
        }
        self.raised.retain(|number, _| incidents.open.iter().any(|it| it.is_growing && it.message.incident == *number));
        incidents.limit_size();
    }

    fn end_incidents(&self, incidents: &mut Incidents) {
        let affected = BTreeSet::from_iter(self.seen.keys().map(|(topic, flow)| (*topic, hash(flow))));
        let has_ended = |incident: &mut Incident| match &mut incident.members {
            Some(members) => {
                members.retain(|member| affected.contains(&(incident.topic, *member)));
                members.is_empty()
            }
            None => affected.iter().all(|(topic, _)| *topic != incident.topic),
        };
        let ended = incidents.open.extract_if(.., has_ended);
        incidents.unsent.extend(ended.map(|incident| IncidentMessage { is_recovery: true, ..incident.message }));
    }
}

impl Incident {
    /// True if a flow with this reason may have the same cause. A flow that waits for its turn to connect shows no cause.
    fn explains(&self, reason: &Reason) -> bool {
        reason.code.class() == CodeClass::Routine || self.message.reasons.iter().any(|(code, _)| *code == reason.code)
    }

    fn add(&mut self, member: u32) {
        self.members.iter_mut().for_each(|members| _ = members.insert(member));
        self.message.count += 1;
    }
}

impl Incidents {
    fn begin(&mut self, topic: IncidentTopic, mut flows: Vec<(&FlowId, &Reason)>) {
        let mut counts = BTreeMap::<Code, usize>::new();
        flows.iter().for_each(|(_, reason)| *counts.entry(reason.code).or_default() += 1);
        let mut reasons = Vec::from_iter(counts);
        reasons.sort_by_key(|(code, count)| (code.class().rank(), std::cmp::Reverse(*count)));
        flows.sort_by_key(|(_, reason)| reasons.iter().position(|(code, _)| *code == reason.code));
        self.count += 1;
        let message = IncidentMessage {
            incident: self.count,
            is_recovery: false,
            reasons,
            detail: flows
                .first()
                .map(|(_, reason)| reason.detail.chars().take(MAX_DETAIL_CHARS).collect())
                .unwrap_or_default(),
            count: flows.len(),
            flows: flows.iter().take(MAX_NAMED_FLOWS).map(|(flow, _)| FlowId::clone(flow)).collect(),
            merged: Vec::new(),
            discarded: 0,
        };
        self.unsent.push(message.clone());
        let members = Some(flows.iter().map(|(flow, _)| hash(flow)).collect());
        self.open.push(Incident { topic, message, members, is_growing: true });
    }

    fn limit_size(&mut self) {
        while self.open.len() > MAX_OPEN_INCIDENTS {
            let has_older = |at: &usize| self.open[..*at].iter().any(|it| it.topic == self.open[*at].topic);
            let Some(newer) = (1..self.open.len()).find(has_older).map(|at| self.open.remove(at)) else { break };
            if let Some(older) = self.open.iter_mut().find(|it| it.topic == newer.topic) {
                older.members = older.members.take().zip(newer.members).map(|(one, other)| &one | &other);
                older.message.count += newer.message.count;
                older.message.merged.extend([newer.message.incident].into_iter().chain(newer.message.merged));
                older.message.merged.truncate(MAX_MERGED_NUMBERS);
            }
        }
        let size = |incident: &Incident| incident.members.as_ref().map_or(0, BTreeSet::len);
        while self.open.iter().map(size).sum::<usize>() > MAX_MEMBERS {
            self.open.iter_mut().max_by_key(|it| size(it)).into_iter().for_each(|largest| largest.members = None);
        }
        let oldest = self.unsent.drain(..self.unsent.len().saturating_sub(MAX_UNSENT_MESSAGES));
        let discarded: u64 = oldest.map(|message| message.discarded + 1).sum();
        self.unsent.iter_mut().take(1).for_each(|next| next.discarded += discarded);
    }
}
