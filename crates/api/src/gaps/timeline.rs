//! Combines a flow's stored gaps with its live state.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use tenure_control::{flow_status::FlowCondition, store_entry::Desired};
use tenure_document::{
    flow::reason::{self, Cause, Code},
    id::FlowId,
    token::Token,
};
use tenure_flow_rules::gap::{
    BackfillProgress, Gap, GapKey, GapKind, GapRecords, MAX_GAPS_PER_FLOW, SinkTime, availability::Uptime, reasons,
    without_recounts,
};
use tenure_node::{read_model::ObservedFlow, status::MAX_REPORT_AGE};

use crate::{
    archives::timestamp,
    views::{BackfillView, FlowAvailabilityView, GapView, GapsView},
};

/// The explanation for a flow that has no row in a readable ledger.
pub(super) const NOTHING_RECORDED: &str = "the flow's database has no gaps for it yet; recording begins when a node \
    starts the flow";

/// The period for which gaps are shown.
#[derive(Clone, Copy)]
pub(super) struct Period {
    pub(super) from: SinkTime,
    pub(super) to: SinkTime,
}

/// A flow whose gaps are read.
#[derive(Serialize, Deserialize)]
pub(super) struct GapSubject {
    pub(super) flow: FlowId,
    pub(super) outage: Option<LiveOutage>,
}

/// An ongoing interruption, as a server sees it. The ledger has no row for it until a node next claims the flow's
/// fence. That does not happen while the sink is down, the flow has no node, or the upstream has ended the feed.
#[derive(Serialize, Deserialize)]
pub(super) struct LiveOutage {
    pub(super) kind: GapKind,
    pub(super) reason: String,
    pub(super) detail: String,
    pub(super) lasted_ms: u64,
    pub(super) position: Option<String>,
    /// Whether a backlog has records of the flow, and none were dropped recently.
    pub(super) is_buffered: bool,
}

impl Period {
    pub(super) fn ending(to: SinkTime, window_ms: u64) -> Period {
        Period { from: to.saturating_sub_unsigned(window_ms).max(0), to }
    }
}

impl GapSubject {
    /// Takes a flow's live state. Long texts are left out unless `is_listed` is set.
    pub(super) fn of(flow: &ObservedFlow<'_>, is_listed: bool) -> GapSubject {
        let lasted = flow.down_for.or_else(|| overdue_for(flow)).or_else(|| stalled_for(flow));
        let outage = lasted.filter(|_| flow.record.value.desired == Desired::Run).map(|lasted| LiveOutage {
            kind: if flow.condition == FlowCondition::Starting { GapKind::Planned } else { GapKind::Failure },
            reason: flow.reason.as_ref().map_or(Code::Starting, |reason| reason.code).as_str().to_owned(),
            detail: flow.reason.as_ref().filter(|_| is_listed).map(|reason| reason.detail.clone()).unwrap_or_default(),
            lasted_ms: lasted.as_millis() as u64,
            position: flow.position.filter(|_| is_listed).map(str::to_owned),
            is_buffered: flow.backlogs.iter().any(|(_, backlog)| backlog.records > 0)
                && !flow.backlogs.iter().any(|(_, backlog)| backlog.has_recent_drop()),
        });
        GapSubject { flow: flow.id.clone(), outage }
    }

    /// Describes a flow that has no ledger, for the reason `why`.
    pub(super) fn unrecorded(&self, period: Period, why: &str) -> GapsView {
        let mut gaps = Vec::new();
        self.add_outage(&mut gaps, period.to);
        GapsView { not_recorded: Some(why.to_owned()), ..self.view(period, &gaps, Uptime::default()) }
    }

    /// Describes a flow whose ledger begins at `recorded_since`, and has `gaps` in the period.
    pub(super) fn recorded(&self, period: Period, recorded_since: SinkTime, mut gaps: Vec<Gap>) -> GapsView {
        let is_truncated = gaps.len() >= MAX_GAPS_PER_FLOW && recorded_since > period.from;
        gaps = without_recounts(gaps);
        self.add_outage(&mut gaps, period.to);
        let uptime = Uptime::of(&gaps, period.from.max(recorded_since), period.to);
        let delayed = Vec::from_iter(gaps.iter().filter(|gap| gap.records == Some(GapRecords::Delayed)).cloned());
        let delayed_ms = Uptime::of(&delayed, period.from.max(recorded_since), period.to).failed_ms;
        GapsView {
            delayed_ms: delayed_ms.min(uptime.failed_ms),
            recorded_since: Some(timestamp(recorded_since)),
            recorded_since_ms: Some(recorded_since),
            is_truncated,
            ..self.view(period, &gaps, uptime)
        }
    }

    /// Completes the ledger's gaps with what is known about the live outage.
    fn add_outage(&self, gaps: &mut Vec<Gap>, now: SinkTime) {
        gaps.extend(self.ongoing(gaps.last(), now));
        if let Some((outage, gap)) = self.outage.as_ref().zip(gaps.last_mut())
            && outage.is_buffered
            && [&outage.reason, &gap.reason].iter().all(|code| Code::named(code).is_some_and(Code::is_of_sink))
        {
            gap.records = Some(GapRecords::Delayed);
        }
    }

    /// Returns a gap for the live outage, unless the ledger's latest gap already covers it.
    fn ongoing(&self, latest: Option<&Gap>, now: SinkTime) -> Option<Gap> {
        let outage = self.outage.as_ref()?;
        // The row of a suspension stays open until the resumed flow has claimed its fence.
        let fails_after_stop = |open: &Gap| open.kind == GapKind::Stopped && outage.kind == GapKind::Failure;
        if latest.is_some_and(|gap| gap.ended_at.is_none() && !fails_after_stop(gap)) {
            return None;
        }
        let earliest = latest.map_or(0, |gap| gap.ended_at.unwrap_or(gap.started_at));
        Some(Gap {
            flow: self.flow.clone(),
            key: GapKey { token: Token::first(0, 0), seq: 0, part: 0 },
            kind: outage.kind,
            reason: outage.reason.clone(),
            detail: outage.detail.clone(),
            last_error: None,
            started_at: now.saturating_sub_unsigned(outage.lasted_ms).max(earliest),
            is_start_exact: false,
            ended_at: None,
            last_commit_at: None,
            position_before: outage.position.clone(),
            position_after: None,
            records: None,
            missing: None,
            backfill: None,
        })
    }

    fn view(&self, period: Period, gaps: &[Gap], uptime: Uptime) -> GapsView {
        let listed = gaps.iter().enumerate().filter_map(|(at, gap)| {
            let end = gap.ended_at.or(gaps.get(at + 1).map(|next| next.started_at.max(gap.started_at)));
            let is_listed = gap.reason != reasons::FIRST_START && end.is_none_or(|end| end >= period.from);
            is_listed.then(|| gap_view(gap, end, period.to))
        });
        GapsView {
            flow: self.flow.to_string(),
            from: timestamp(period.from),
            from_ms: period.from,
            to: timestamp(period.to),
            to_ms: period.to,
            recorded_since: None,
            recorded_since_ms: None,
            availability: uptime.availability(),
            expected_ms: uptime.expected_ms,
            failed_ms: uptime.failed_ms,
            delayed_ms: 0,
            planned_ms: uptime.planned_ms,
            is_truncated: false,
            not_recorded: None,
            gaps: listed.collect(),
        }
    }
}

/// Returns the length of the silence of a flow that misses its `freshness`, also if its records are all rejected or
/// filtered out.
fn overdue_for(flow: &ObservedFlow<'_>) -> Option<Duration> {
    match flow.reason.as_ref()?.code {
        Code::Quiet => flow.silent_for,
        Code::BadRecords | Code::Notice => {
            // The holder may have received records since its last report.
            let limit = flow.record.value.document.supervision.freshness?.0.saturating_add(MAX_REPORT_AGE);
            flow.silent_for.filter(|silent| *silent >= limit)
        }
        _ => None,
    }
}

/// Returns the age of the backlog of a running flow whose sink commits nothing.
fn stalled_for(flow: &ObservedFlow<'_>) -> Option<Duration> {
    let status = flow.holder_status()?;
    let (_, backlog) = flow.backlogs.iter().find(|(node, _)| **node == status.series.node)?;
    let is_stalled = flow.reason.as_ref()?.code.is_of_sink() && status.report.rates.records_per_second == 0.0;
    (is_stalled && backlog.records > 0).then_some(backlog.age)
}

fn gap_view(gap: &Gap, end: Option<SinkTime>, now: SinkTime) -> GapView {
    GapView {
        kind: gap.kind.as_str().to_owned(),
        reason: gap.reason.clone(),
        title: title(&gap.reason).to_owned(),
        detail: gap.detail.clone(),
        last_error: gap.last_error.clone(),
        started_at: timestamp(gap.started_at),
        started_at_ms: gap.started_at,
        is_start_exact: gap.is_start_exact,
        ended_at: end.map(timestamp),
        ended_at_ms: end,
        duration_ms: end.unwrap_or(now).saturating_sub(gap.started_at).max(0) as u64,
        position_before: gap.position_before.clone(),
        position_after: gap.position_after.clone(),
        records: gap.records.map(|records| records.as_str().to_owned()),
        missing: gap.missing,
        backfill: gap.backfill.as_deref().map(backfill_view),
    }
}

fn backfill_view(progress: &BackfillProgress) -> BackfillView {
    let shown =
        |point: &String| point.parse().ok().filter(|_| progress.is_timed).map_or_else(|| point.clone(), timestamp);
    BackfillView {
        from: shown(&progress.from),
        to: shown(&progress.to),
        reached: progress.reached.as_ref().map(shown),
        percent: progress.percent(),
        records: progress.records,
        is_finished: progress.is_finished,
        shortfall: progress.shortfall.map(|why| why.description().to_owned()),
        request: progress.request,
    }
}

/// Returns the title of a gap's reason. A reason that a later release has written is its own title.
fn title(code: &str) -> &str {
    match code {
        reasons::CLUSTER_REPLACED => "Cluster was replaced",
        reasons::SUSPENDED => "Suspended",
        reasons::TERMINATED => "Terminated",
        reasons::RESTARTED => "Restarted",
        reasons::UPDATED => "Document was changed",
        reasons::RENEWED => "Connection was renewed",
        reasons::SEEK => "Position was changed",
        reasons::SINK_STALLED => "Sink stalled",
        reasons::SINK_REWOUND => "Sink lost commits",
        reasons::FENCE_LOST => "Sink lost the position",
        reasons::TABLE_CREATED => "Table was created again",
        reasons::BACKLOG_FULL => "Backlog was full",
        reasons::BACKLOG_DISCARDED => "Backlog was discarded",
        reasons::SPOOL_DAMAGED => "Spool was damaged",
        reasons::REJECTED_DELETED => "Rejected records were deleted",
        reasons::BACKFILL_REQUESTED => "Backfill was requested",
        reasons::STORED_LATE => "Earlier records were stored late",
        _ if code == Cause::New.as_str() => "Flow was created again",
        _ => reason::all().find(|it| it.code == code).map_or(code, |it| it.title),
    }
}

/// Sums up a flow's gaps. The server adds the labels afterwards, so that they are not sent to the flow's node and back.
pub(super) fn summary(view: &GapsView) -> FlowAvailabilityView {
    let is_outage = |gap: &GapView| gap.ended_at.is_none() && gap.kind != GapKind::Stopped.as_str();
    FlowAvailabilityView {
        flow: view.flow.clone(),
        labels: BTreeMap::new(),
        availability: view.availability,
        gaps: view.gaps.len(),
        expected_ms: view.expected_ms,
        failed_ms: view.failed_ms,
        delayed_ms: view.delayed_ms,
        planned_ms: view.planned_ms,
        missing: view.missing(),
        unknown_gaps: view.unknown_gaps(),
        is_down: view.gaps.last().is_some_and(is_outage),
        is_partial: view.recorded_since_ms.is_some_and(|since| since > view.from_ms),
        is_truncated: view.is_truncated,
        not_recorded: view.not_recorded.clone(),
    }
}
