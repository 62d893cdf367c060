//! Watches the flows during a run, and checks the promises of `continuity` after the five rules.
//!
//! - `covered_events_lose_nothing`: A flow with `continuity` lacks no record. Identical records are judged by their
//!   count.
//! - `repeats_are_dropped`: No record is stored twice, even with a warning. Only a flow without a key may reject
//!   records, and only if they differ by connection or the databases have an outage.
//! - `alarms_are_true`: The events leave no `unknown` gap, unless the two connections cannot be compared or the
//!   databases have an outage. Each warning ends after the events, unless the connections cannot be compared.
//! - `reasons_are_given`: A flow warns while its new connections are refused. If it has neither a key nor a position,
//!   it warns about records that differ by connection, and reports their delivery as `split`.
//! - `standbys_are_placed`: A silent connection is closed within 10 seconds, and that of a quiet feed stays open.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_control::flow_status::State;
use tenure_document::{flow::reason::Code, id::FlowId};
use tenure_flow_rules::continuity::Delivery;
use tenure_node::backend::Backend;

use super::{
    super::{Behaviour, judge::needless_doubt},
    ConnectionBehaviour, FlowVariant, Mode, PAUSE_DURATION, PAUSE_START, Repeats,
    events::ROUND_DURATION,
};
use crate::{
    fault::{Fault, What},
    run::{stage::Stage, trouble::over},
    time::Time,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time for which a silent connection may stay open.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// The longest time for which a flow may be reported as waiting while it switches to a new connection.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after the last event in which the warnings must end. It covers a backoff and an overlap.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// What was seen of one flow during the run.
#[derive(Default)]
struct Observations {
    /// The times at which the flow was running with a warning.
    warned_at: BTreeSet<Time>,
    was_split: bool,
    longest_silence: Duration,
    /// The connections that were open while the feed was quiet, before the first event.
    quiet_connections: BTreeSet<u64>,
    /// The warning that the flow still had when the time to recover was over.
    lasting_warning: Option<Code>,
}

impl Stage {
    /// Watches the faults, which end at `peace`, and checks the five rules and the promises of `continuity`.
    pub(in crate::run) fn play_connections(
        &self,
        behaviour: ConnectionBehaviour,
        faults: &[Fault],
        peace: Time,
    ) -> Option<()> {
        let (executor, live, start) = (&self.around.executor, self.around.live.as_ref()?, faults.first()?.at);
        let is_quiet = behaviour == ConnectionBehaviour::QuietFeeds;
        let end = if is_quiet { peace.max(PAUSE_START.after(PAUSE_DURATION)) } else { peace }.after(ROUND_DURATION);
        let flows = Vec::from_iter(self.documents.iter().map(|spec| &spec.id).zip(behaviour.flows()));
        let mut seen: BTreeMap<&FlowId, Observations> = BTreeMap::new();
        while executor.now() < end {
            self.until(executor.now().after(POLL_INTERVAL)).then_some(())?;
            let is_idle = is_quiet && (PAUSE_START..start).contains(&executor.now());
            flows.iter().for_each(|(id, _)| self.observe(id, is_idle, seen.entry(id).or_default()));
        }
        // A renewal can leave a flow without a standby for a moment.
        for (id, _) in flows.iter().filter(|(_, variant)| behaviour.can_compare(*variant) && !variant.renews) {
            let timeout = end.after(RECOVERY_TIMEOUT).max(executor.now()).since(executor.now());
            self.reaches(timeout, || self.warning(id).is_none())?;
            seen.entry(id).or_default().lasting_warning = self.warning(id);
        }
        self.finish_evidence(live, Behaviour::Connections(behaviour), faults)?;
        for (n, (id, variant)) in flows.into_iter().enumerate() {
            let (account, missing) = self.outcome(live, id, self.around.upstream.feed(id)?);
            let has_outage = faults.iter().any(|fault| matches!(fault.what, What::SinkDown(_)));
            let is_certain = behaviour.can_compare(variant) && !has_outage;
            let is_covered = variant.mode != Mode::Plain;
            let describe = |records: &[u64], what: &str| {
                Some(format!("{} records from {} to {} are {what}", records.len(), records.first()?, records.last()?))
            };
            let may_reject = variant.repeats != Repeats::Key && !is_certain;
            let doubt = needless_doubt(&self.ledger(id), start.on_sink_clock());
            let mut findings = vec![
                ("covered_events_lose_nothing", describe(&missing, "missing").filter(|_| is_covered)),
                ("repeats_are_dropped", account.duplicate(|_| false)),
                ("repeats_are_dropped", describe(&account.rejected, "rejected").filter(|_| !may_reject)),
                ("alarms_are_true", doubt.filter(|_| is_covered && is_certain && !is_quiet)),
            ];
            findings.extend(seen[id].findings(behaviour, (n, variant), faults));
            self.report(id, findings);
        }
        Some(())
    }

    /// Lets the flows finish switching to their renewed connections.
    pub(in super::super) fn await_renewals(&self) -> Option<()> {
        self.reaches(SWITCH_TIMEOUT, || self.is_running_everywhere()).map(drop)
    }

    fn observe(&self, id: &FlowId, is_idle: bool, seen: &mut Observations) {
        let (now, upstream) = (self.around.executor.now(), &self.around.upstream);
        seen.warned_at.extend(self.warning(id).map(|_| now));
        seen.was_split |= self.delivery(id) == Some(Delivery::Split);
        let silence = upstream.silent_since(id).map_or(Duration::ZERO, |since| now.since(since));
        seen.longest_silence = seen.longest_silence.max(silence);
        seen.quiet_connections.extend(upstream.subscribers(id).into_keys().filter(|_| is_idle));
    }

    /// Returns the warning of a running flow, unless it is about rejected or missing records.
    fn warning(&self, id: &FlowId) -> Option<Code> {
        self.cluster.look(|backend| {
            let snapshot = backend.read_model.snapshot();
            let flow = snapshot.flow(backend.now(), id).filter(|flow| flow.state == State::Running)?;
            let mut codes = flow.continuity_warning.into_iter().chain(flow.reason).map(|reason| reason.code);
            codes.find(|code| ![Code::BadRecords, Code::RejectedWaiting, Code::RecordsMissing].contains(code))
        })?
    }

    fn delivery(&self, id: &FlowId) -> Option<Delivery> {
        self.cluster.look(|backend| {
            let snapshot = backend.read_model.snapshot();
            snapshot.records().assignments.get(id)?.value.connections.as_ref()?.upstream.delivery
        })?
    }
}

impl ConnectionBehaviour {
    /// True if the flow must be able to tell that two connections deliver the same records.
    fn can_compare(self, variant: FlowVariant) -> bool {
        self != ConnectionBehaviour::Counters || variant.repeats == Repeats::Key
    }
}

impl Observations {
    fn findings(
        &self,
        behaviour: ConnectionBehaviour,
        (n, variant): (usize, FlowVariant),
        faults: &[Fault],
    ) -> [(&'static str, Option<String>); 6] {
        let refusal = faults.iter().find(|fault| fault.what == What::RefuseSubscriptions);
        let hides_refusal = refusal.is_some_and(|fault| self.warned_at.range(fault.at..over(fault)).next().is_none());
        // An edit changes the source, so it shows nothing about the upstream.
        let is_compared = variant.mode == Mode::Standby || faults.iter().any(|fault| fault.what == What::Restart(n));
        let must_be_split = is_compared && !behaviour.can_compare(variant) && variant.repeats == Repeats::Sequence;
        let has_warned = faults.first().is_some_and(|first| self.warned_at.last() > Some(&first.at));
        let hides_split = must_be_split && !(self.was_split && has_warned);
        let is_wrongly_split = self.was_split && behaviour.can_compare(variant);
        let (silence, connections) = (self.longest_silence, self.quiet_connections.len());
        let has_reconnected = connections > 1 + usize::from(variant.mode == Mode::Standby);
        [
            ("reasons_are_given", hides_refusal.then(|| "no warning reports the refused subscriptions".to_owned())),
            ("reasons_are_given", hides_split.then(|| "the flow does not report that its connections differ".into())),
            ("alarms_are_true", is_wrongly_split.then(|| "the delivery was reported as split".to_owned())),
            ("alarms_are_true", self.lasting_warning.map(|code| format!("the warning {code:?} does not end"))),
            (
                "standbys_are_placed",
                (silence > MAX_SILENCE).then(|| format!("a connection was silent for {silence:?}")),
            ),
            ("standbys_are_placed", has_reconnected.then(|| format!("the quiet feed had {connections} connections"))),
        ]
    }
}
