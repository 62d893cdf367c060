//! What a token with labels sees of its own flows. Flows, gaps and events are rebuilt field by field, so a new field of
//! theirs does not compile until it is handled here.
//!
//! Nodes, documents and the store's revisions are left out, and so is the detail of most reasons.

use tenure_document::flow::reason::Code;

use crate::views::{
    AvailabilityView, BackfillView, BacklogView, EventView, FlowAvailabilityView, FlowLine, FlowPage, FlowProblemView,
    FlowView, GapView, GapsView, ReasonView, UnreadSinkView, UsageView,
};

const UNREAD: &str = "this information cannot be read; ask the operator of the cluster";

fn is_of_own_feed(code: &str) -> bool {
    Code::named(code).is_some_and(Code::concerns_only_own_feed)
}

fn reason(ReasonView { code, detail, title, remedy: _, needs_person }: ReasonView) -> ReasonView {
    let detail = if is_of_own_feed(&code) { detail } else { title.clone().unwrap_or_default() };
    ReasonView { code, detail, title, remedy: None, needs_person }
}

pub(super) fn flow_page(page: FlowPage) -> FlowPage {
    FlowPage { revision: 0, flows: page.flows.into_iter().map(line).collect(), next: page.next, mark: None, gone: None }
}

fn line(line: FlowLine) -> FlowLine {
    FlowLine {
        id: line.id,
        desired: line.desired,
        state: line.state,
        reason: line.reason.map(reason),
        data_problems: line.data_problems.into_iter().map(reason).collect(),
        node: None,
        token: None,
        generation: 0,
        labels: line.labels,
        catalog: None,
        transfer: None,
        condition: line.condition,
        down_for_ms: line.down_for_ms,
        reason_for_ms: line.reason_for_ms,
        last_record_age_ms: line.last_record_age_ms,
        records_per_second: line.records_per_second,
        bytes_per_second: line.bytes_per_second,
        // The time until the spool is full depends on the other flows of the node.
        backlog: line.backlog.map(|backlog| BacklogView { full_in_ms: None, nodes: Vec::new(), ..backlog }),
        standby: None,
    }
}

pub(super) fn flow(flow: FlowView) -> FlowView {
    let problem = |FlowProblemView { kind, reason: own, count, for_ms }| FlowProblemView {
        kind,
        reason: reason(own),
        count,
        for_ms,
    };
    FlowView {
        line: line(flow.line),
        problems: flow.problems.into_iter().map(problem).collect(),
        spec: serde_json::Value::Null,
        holder: None,
        why: None,
        past: Vec::new(),
        rates: flow.rates,
        last_error: flow.last_error.map(reason),
        position: flow.position,
        lag: flow.lag,
        session: None,
        state_for_ms: flow.state_for_ms,
        missing_row: None,
        continuity: None,
        wave_failure: None,
        actions: Vec::new(),
    }
}

pub(super) fn gaps(view: GapsView) -> GapsView {
    GapsView {
        not_recorded: view.not_recorded.map(|_| UNREAD.to_owned()),
        gaps: view.gaps.into_iter().map(gap).collect(),
        ..view
    }
}

fn gap(gap: GapView) -> GapView {
    GapView {
        detail: if is_of_own_feed(&gap.reason) { gap.detail } else { gap.title.clone() },
        kind: gap.kind,
        reason: gap.reason,
        title: gap.title,
        last_error: None,
        started_at: gap.started_at,
        started_at_ms: gap.started_at_ms,
        is_start_exact: gap.is_start_exact,
        ended_at: gap.ended_at,
        ended_at_ms: gap.ended_at_ms,
        duration_ms: gap.duration_ms,
        position_before: gap.position_before,
        position_after: gap.position_after,
        records: gap.records,
        missing: gap.missing,
        backfill: gap.backfill.map(|backfill| BackfillView { shortfall: None, ..backfill }),
    }
}

pub(super) fn availability(view: AvailabilityView) -> AvailabilityView {
    let flow = |it: FlowAvailabilityView| FlowAvailabilityView {
        not_recorded: it.not_recorded.map(|_| UNREAD.to_owned()),
        ..it
    };
    AvailabilityView { flows: view.flows.into_iter().map(flow).collect(), ..view }
}

pub(super) fn usage(UsageView { from, to, total, days, flows, unread }: UsageView) -> UsageView {
    let sink = |it: UnreadSinkView| UnreadSinkView { sink: String::new(), flows: it.flows, error: UNREAD.to_owned() };
    UsageView { from, to, total, days, flows, unread: unread.into_iter().map(sink).collect() }
}

pub(super) fn event(event: EventView) -> EventView {
    let own = event.reason.map(reason);
    let detail =
        Vec::from_iter(event.state.iter().chain(own.as_ref().map(|it| &it.detail)).map(String::as_str)).join(": ");
    EventView {
        id: event.id,
        kind: event.kind,
        revision: None,
        flow: event.flow,
        node: None,
        detail,
        at: event.at,
        state: event.state,
        condition: event.condition,
        reason: own,
        labels: event.labels,
        why: None,
    }
}
