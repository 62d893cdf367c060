use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::{BoxFuture, ready};
use tenure_connector::sink::{
    archive::{RejectedOrder, StoredGaps, StoredRejected},
    ledger::LedgerError,
};
use tenure_document::{flow::Reason, token::Token};
use tenure_flow_rules::gap::{
    GapKey,
    GapKind::{self, *},
    GapRecords, MAX_GAPS_PER_FLOW,
};

use super::{timeline::*, *};

const PERIOD: Period = Period { from: 10_000, to: 20_000 };

fn gap(kind: GapKind, reason: &str, started_at: SinkTime, ended_at: Option<SinkTime>) -> Gap {
    Gap {
        flow: FlowId::new("f").unwrap(),
        key: GapKey { token: Token::first(1, 1), seq: started_at as u64, part: 0 },
        kind,
        reason: reason.to_owned(),
        detail: String::new(),
        last_error: None,
        started_at,
        is_start_exact: true,
        ended_at,
        last_commit_at: None,
        position_before: None,
        position_after: None,
        records: None,
        missing: None,
        backfill: None,
    }
}

fn subject(down_for_ms: Option<u64>) -> GapSubject {
    let outage = down_for_ms.map(|lasted_ms| LiveOutage {
        kind: Failure,
        reason: "no_node".to_owned(),
        detail: String::new(),
        lasted_ms,
        position: None,
        is_buffered: true,
    });
    GapSubject { flow: FlowId::new("f").unwrap(), outage }
}

fn spans(view: &GapsView) -> Vec<(&str, i64, Option<i64>)> {
    view.gaps.iter().map(|gap| (&*gap.reason, gap.started_at_ms, gap.ended_at_ms)).collect()
}

#[test]
fn availability_excludes_the_time_before_a_flow_first_started() {
    let gaps = vec![gap(Stopped, "first_start", 15_000, Some(16_000)), gap(Failure, "quiet", 17_000, Some(18_000))];
    let view = subject(None).recorded(PERIOD, 15_000, gaps);
    assert_eq!(spans(&view), [("quiet", 17_000, Some(18_000))]);
    assert_eq!((view.availability, view.expected_ms, view.is_truncated), (Some(0.75), 4_000, false));
    assert_eq!(
        (&*view.gaps[0].started_at, &*view.gaps[0].title),
        ("1970-01-01T00:00:17.000Z", "Connected, but no records")
    );
    assert!(summary(&view).is_partial && !summary(&view).is_down);
}

#[test]
fn a_sink_outage_is_reported_as_a_delay_if_the_records_are_buffered() {
    for (reason, is_buffered, delayed_ms) in
        [("sink_refuses", true, 4_000), ("sink_refuses", false, 0), ("no_node", true, 0)]
    {
        let mut subject = subject(Some(4_000));
        subject.outage = subject.outage.map(|outage| LiveOutage { reason: reason.to_owned(), is_buffered, ..outage });
        let view = subject.recorded(PERIOD, 0, Vec::new());
        assert_eq!((view.failed_ms, view.delayed_ms), (4_000, delayed_ms), "{reason}");
    }
}

#[test]
fn an_ongoing_outage_is_shown_even_if_it_is_not_in_the_gap_ledger() {
    let view = subject(Some(9_000)).recorded(PERIOD, 0, vec![gap(Planned, "balance", 11_000, Some(12_000))]);
    assert_eq!(spans(&view), [("balance", 11_000, Some(12_000)), ("no_node", 12_000, None)]);
    assert_eq!((view.failed_ms, view.planned_ms, summary(&view).is_down), (8_000, 1_000, true));

    let view = subject(Some(1_000)).recorded(PERIOD, 0, vec![gap(Failure, "source_closed", 15_000, None)]);
    assert_eq!(spans(&view), [("source_closed", 15_000, None)], "an open row already covers the outage");

    let view = subject(Some(1_000)).recorded(PERIOD, 0, vec![gap(Stopped, "suspended", 11_000, None)]);
    assert_eq!(spans(&view), [("suspended", 11_000, Some(19_000)), ("no_node", 19_000, None)]);
    assert_eq!(view.availability, Some(0.5), "a resumed flow that cannot start is not suspended");
}

#[test]
fn a_flow_without_a_gap_ledger_has_unknown_availability() {
    let unknown = subject(Some(1_000)).unrecorded(PERIOD, "why");
    assert_eq!((unknown.availability, spans(&unknown)), (None, vec![("no_node", 19_000, None)]));
    let suspended = subject(None).recorded(PERIOD, 0, vec![gap(Stopped, "suspended", 0, None)]);
    let (healthy, failing) =
        (subject(None).recorded(PERIOD, 0, vec![]), subject(Some(5_000)).recorded(PERIOD, 0, vec![]));
    let view = total([suspended, healthy, unknown, failing].iter().map(summary).collect(), PERIOD);
    assert_eq!(Vec::from_iter(view.flows.iter().map(|it| it.availability)), [None, Some(0.5), Some(1.0), None]);
    assert_eq!((view.availability, view.flows_not_recorded), (Some(0.75), 1));
    assert!(view.flows[0].is_down && !view.flows[3].is_down);
}

#[test]
fn a_gap_with_an_unknown_number_of_missing_records_is_not_reported_as_lossless() {
    let closed = |at, records, missing| Gap { records: Some(records), missing, ..gap(Failure, "x", at, Some(at + 1)) };
    let gaps = vec![
        closed(11_000, GapRecords::Missing, Some(43)),
        gap(Failure, "x", 11_500, Some(12_000)),
        closed(12_000, GapRecords::Unknown, None),
        closed(13_000, GapRecords::Missing, None),
        closed(14_000, GapRecords::Replayed, None),
        closed(15_000, GapRecords::Delayed, None),
    ];
    let running = summary(&subject(None).recorded(PERIOD, 0, gaps.clone()));
    let down = summary(&subject(Some(1_000)).recorded(PERIOD, 0, gaps));
    let suspended = summary(&subject(None).recorded(PERIOD, 0, vec![gap(Stopped, "suspended", 11_000, None)]));
    let flows = [running, down, suspended];
    assert_eq!(flows.each_ref().map(|it| (it.missing, it.unknown_gaps)), [(43, 2), (43, 3), (0, 0)]);
    let view = total(flows.into(), PERIOD);
    assert_eq!((view.missing, view.unknown_gaps), (86, 5));
}

/// A ledger in which every flow has the maximum number of gaps, of 1 ms each.
#[derive(Default)]
struct FullLedger {
    queries: AtomicUsize,
}

impl Archive for FullLedger {
    fn gaps(&self, flows: Vec<FlowId>, _: u64, limit: usize) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        self.queries.fetch_add(1, Ordering::Relaxed);
        let starts = (0..MAX_GAPS_PER_FLOW as i64).map(|n| 16_000 + 2 * n);
        let of = |flow: FlowId| {
            starts.clone().map(move |at| Gap { flow: flow.clone(), ..gap(Failure, "x", at, Some(at + 1)) })
        };
        let gaps = flows.iter().cloned().flat_map(of).take(limit).collect();
        let recorded_since = flows.into_iter().map(|flow| (flow, 16_000)).collect();
        Box::pin(ready(Ok(StoredGaps { now: PERIOD.to, gaps, recorded_since })))
    }

    fn rejected(
        &self,
        _: &FlowId,
        _: RejectedOrder,
        _: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        unreachable!("the test reads only gaps")
    }

    fn count_rejected(&self, _: &FlowId, _: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        unreachable!("the test reads only gaps")
    }

    fn rejected_counts(&self, _: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        unreachable!("the test reads only gaps")
    }
}

#[tokio::test]
async fn availability_is_not_overstated_if_a_gap_query_reaches_its_row_limit() {
    let flows = (0..30).map(|n| GapSubject { flow: FlowId::new(&format!("f{n}")).unwrap(), outage: None }).collect();
    let (query, ledger) = (GapQuery { flows, window_ms: 10_000, lists_gaps: false }, FullLedger::default());
    let summed = query.run(&ledger, &FlowId::new("f0").unwrap()).await.unwrap().summed;
    assert_eq!((summed.len(), ledger.queries.into_inner()), (30, 5));
    assert!(summed.iter().all(|it| it.availability == Some(0.75) && it.is_truncated), "{summed:?}");
}
