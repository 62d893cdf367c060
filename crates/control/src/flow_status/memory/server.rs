//! What a server remembers about a flow from one holder to the next.

use std::time::Duration;

use tenure_document::{
    flow::{Document, Reason, reason::Code, spec::Sink},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::vitals::{MIN_UNSTORED_RECORDS, quiet, with_total_silence};

use super::{HolderFacts, ReplacedPosition};
use crate::{
    flow_status::{FlowCondition, Health, HolderStage, past_moment::PastMoment, reason_age::ReasonAges},
    store_entry::{Desired, Flow},
};

/// How far a silence that began under an earlier holder must exceed `freshness` before the flow becomes `quiet`. That
/// holder may have received records after its last periodic report.
pub const INHERITED_SILENCE_MARGIN: Duration = Duration::from_secs(5);

/// The facts about one flow that a server keeps across moves, node failures and suspension.
#[derive(Clone, Debug, Default)]
pub struct FlowMemory {
    /// The flow's outage, and the last event about it.
    pub health: Health,
    reasons: ReasonAges,
    last_record: Option<PastMoment>,
    expected: RecordsExpected,
    /// Whether the flow was silent for longer than its `freshness` when it was last seen running.
    is_quiet: bool,
    position: Option<KnownPosition>,
    replaced: Option<Box<ReplacedPosition>>,
    /// The start of the outage according to the latest report, until the flow is next observed.
    reported_outage: Option<PastMoment>,
}

/// The time since which records have been expected.
#[derive(Clone, Copy, Debug, Default)]
enum RecordsExpected {
    #[default]
    Unknown,
    Stopped,
    /// The flow has been meant to run since this time, and perhaps for longer.
    AtLeastSince(PastMoment),
    /// The flow was stopped until this time.
    SinceResume(PastMoment),
}

#[derive(Clone, Debug)]
struct KnownPosition {
    /// The fencing token of the report that had the position.
    token: Token,
    /// The origin that the position belongs to. If the holder did not name one, it is the flow's origin when the flow
    /// is next observed.
    origin: Option<u64>,
    text: Option<Box<str>>,
}

/// What the current holder has reported about a flow whose source is open.
#[derive(Clone, Copy, Debug)]
pub struct RunningFlow {
    /// How long the current run has had its source open.
    pub lasted: Duration,
    /// Whether this holder has received a record.
    pub has_record: bool,
    /// The code of the flow's warning.
    pub code: Option<Code>,
    /// The number of records that the current run has rejected.
    pub rejected: u64,
    /// The number of records that the current run has filtered out.
    pub filtered: u64,
}

impl FlowMemory {
    /// Notes the last record and the position in a status report.
    pub fn note_status(
        &mut self,
        token: Token,
        stage: HolderStage,
        last_record: Option<PastMoment>,
        position: Option<&str>,
    ) {
        self.last_record = self.last_record.max(last_record);
        // A flow that is not running may not have read its position yet.
        if position.is_some() || stage == HolderStage::Running {
            self.note_position(token, None, position);
        }
    }

    /// Notes what a holder knows about the flow's past. `is_latest` is false if a later holder has already reported.
    pub fn note_facts(&mut self, now: Moment, facts: &HolderFacts, is_latest: bool) {
        let time = |age: Option<u64>| age.map(|age| PastMoment::before(now, Duration::from_millis(age)));
        self.last_record = self.last_record.max(time(facts.last_record_ms));
        if facts.origin.is_some() {
            self.note_position(facts.token, facts.origin, facts.position.as_deref());
        }
        // The first report about an origin comes from the holder that has carried out the seek.
        if facts.replaced.as_ref().map(|it| it.origin) > self.replaced.as_ref().map(|it| it.origin) {
            self.replaced.clone_from(&facts.replaced);
        }
        if !is_latest {
            return;
        }
        // A commit may have stored only rejected records, so the ledger never overrides what the holders have reported.
        if self.last_record.is_none() && !self.is_quiet {
            self.last_record = time(facts.last_commit_ms);
        }
        self.reported_outage = time(facts.down_ms);
        if let Some((name, age)) = &facts.failure
            && let Some(code) = Code::named(name)
            && !matches!(self.expected, RecordsExpected::Stopped)
        {
            self.reasons.backdate(code, PastMoment::before(now, Duration::from_millis(*age)));
        }
        let Some(started) = time(facts.started_ms) else { return };
        use RecordsExpected::{AtLeastSince, SinceResume, Stopped, Unknown};
        self.expected = match (self.expected, facts.is_resumed) {
            (known @ Stopped, _) | (known @ SinceResume(_), false) => known,
            (SinceResume(known), true) => SinceResume(known.max(started)),
            (Unknown | AtLeastSince(_), true) => SinceResume(started),
            (AtLeastSince(known), false) => AtLeastSince(known.min(started)),
            (Unknown, false) => AtLeastSince(started),
        };
    }

    fn note_position(&mut self, token: Token, origin: Option<u64>, text: Option<&str>) {
        match &mut self.position {
            Some(known) if known.token > token => (),
            Some(known) if known.token == token => {
                known.origin = origin.or(known.origin);
                if known.text.as_deref() != text {
                    known.text = text.map(Box::from);
                }
            }
            _ => self.position = Some(KnownPosition { token, origin, text: text.map(Box::from) }),
        }
    }

    /// Records the flow's current condition, which must not include the effect of [`FlowMemory::reason`]. `running` is
    /// present if the flow's state is `running`.
    ///
    /// Returns true if the flow can become `quiet` before its holder reports that. The flow must then be observed again
    /// every few seconds.
    pub fn observe(
        &mut self,
        now: Moment,
        flow: &Flow,
        condition: FlowCondition,
        running: Option<RunningFlow>,
    ) -> bool {
        self.health.observe(now, condition);
        if let Some(start) = self.reported_outage.take() {
            self.health.backdate(start);
        }
        if let Some(position) = &mut self.position {
            position.origin.get_or_insert(flow.origin);
        }
        if flow.desired != Desired::Run {
            (self.expected, self.is_quiet) = (RecordsExpected::Stopped, false);
            return false;
        }
        // The time for which a flow queues for its first start does not count as silence.
        match self.expected {
            _ if condition == FlowCondition::Starting => (),
            RecordsExpected::Unknown => self.expected = RecordsExpected::AtLeastSince(now.into()),
            RecordsExpected::Stopped => self.expected = RecordsExpected::SinceResume(now.into()),
            RecordsExpected::AtLeastSince(_) | RecordsExpected::SinceResume(_) => (),
        }
        let Some(running) = running else { return false };
        let freshness = flow.document.supervision.freshness.map(|span| span.0);
        let Some((freshness, silent)) = freshness.zip(self.silent_for(now, &flow.document)) else {
            self.is_quiet = false;
            return false;
        };
        let margin = if self.is_quiet { Duration::ZERO } else { INHERITED_SILENCE_MARGIN };
        // The holder's warning explains why no record counts. The holder reports `quiet` itself if the feed stops.
        let is_explained = match running.code {
            Some(Code::BadRecords) => running.rejected >= MIN_UNSTORED_RECORDS,
            Some(Code::Notice) => running.filtered >= MIN_UNSTORED_RECORDS && self.last_record.is_none(),
            _ => false,
        };
        let is_overdue = !running.has_record && !is_explained && silent >= freshness.saturating_add(margin);
        self.is_quiet = is_overdue || running.code == Some(Code::Quiet);
        !self.is_quiet && !running.has_record && silent > running.lasted + INHERITED_SILENCE_MARGIN
    }

    /// Returns the reason to show instead of the one that the holder has reported, if the feed has been silent for
    /// longer than the holder knows.
    pub fn reason(
        &self,
        now: Moment,
        document: &Document,
        stage: HolderStage,
        reported: Option<&Reason>,
    ) -> Option<Reason> {
        match reported.map(|reason| reason.code) {
            Some(Code::Quiet) => with_total_silence(reported?, self.silent_for(now, document)?),
            None | Some(Code::BadRecords | Code::Notice) if self.is_quiet && stage == HolderStage::Running => {
                let freshness = document.supervision.freshness?.0;
                let silent = self.silent_for(now, document).unwrap_or_default();
                Some(quiet(silent, freshness, document.reconnects_after()))
            }
            _ => None,
        }
    }

    /// Records the condition and the reason that users see, including the effect of [`FlowMemory::reason`].
    pub fn note_reason(&mut self, now: Moment, condition: FlowCondition, code: Option<Code>) {
        self.reasons.observe(now, condition, code, self.health.is_recovering());
    }

    /// Returns how long the flow has had the failure or the warning `code`. Retries and moves do not reset this time.
    pub fn reason_age(&self, now: Moment, code: Code) -> Option<Duration> {
        self.reasons.age(now, code)
    }

    /// Returns the time since the flow's last record, under any holder.
    pub fn last_record_age(&self, now: Moment) -> Option<Duration> {
        self.last_record.map(|at| at.age(now))
    }

    /// Returns how long the feed has been silent. Returns `None` for a flow that is stopped or has not started yet,
    /// and for a `serve` sink, whose feed is read only on demand.
    pub fn silent_for(&self, now: Moment, document: &Document) -> Option<Duration> {
        let since = match self.expected {
            _ if matches!(document.sink, Sink::Serve(_)) => None,
            RecordsExpected::Stopped => None,
            RecordsExpected::Unknown => self.last_record,
            RecordsExpected::AtLeastSince(since) => self.last_record.or(Some(since)),
            RecordsExpected::SinceResume(since) => self.last_record.max(Some(since)),
        };
        since.map(|since| since.age(now))
    }

    /// Returns the position from which the flow continues. After `--from-start` or a seek, the old one is not returned.
    pub fn position<'a>(&'a self, flow: &'a Flow) -> Option<&'a str> {
        let current = self.position.as_ref().filter(|known| known.origin.is_none_or(|origin| origin >= flow.origin));
        current.and_then(|known| known.text.as_deref()).or(flow.seek.as_deref())
    }

    /// Returns the position that the flow's latest seek has replaced, once the holder has reported it.
    pub fn replaced_position(&self, flow: &Flow) -> Option<&ReplacedPosition> {
        self.replaced.as_deref().filter(|replaced| replaced.origin == flow.origin)
    }
}
