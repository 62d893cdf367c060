//! Tests how the ledger repeats a failed write, and how it combines reads.

use futures_util::{FutureExt as _, future::ready};
use tenure_flow_rules::gap::{GapKey, LossCause, RecordLoss, ResumeEvidence};

use super::{histories::MAX_FLOWS_PER_READ, *};
use crate::sink::archive::{RejectedOrder, StoredGaps, StoredRejected};

/// A table with the gaps of one flow.
#[derive(Clone, Default)]
struct FailingTable {
    gaps: Arc<Mutex<BTreeMap<GapKey, Gap>>>,
    /// For each of the next writes, the number of gaps that it stores before it fails.
    failures: Arc<Mutex<VecDeque<usize>>>,
    /// Changes the latest gap after a failed write, as the database or another node would.
    after_failure: Option<fn(&mut Gap)>,
    gauge: Arc<Gauge>,
}

impl GapTable for FailingTable {
    fn latest(&self, _: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        Box::pin(ready(Ok((9_000, self.gaps.lock().values().last().cloned().into_iter().collect()))))
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        let failure = self.failures.lock().pop_front();
        self.gaps.lock().extend(gaps.into_iter().take(failure.unwrap_or(usize::MAX)).map(|gap| (gap.key, gap)));
        if let Some(change) = failure.and(self.after_failure) {
            change(self.gaps.lock().values_mut().last().unwrap());
        }
        let error = LedgerError::Failed(Reason::new(Code::SinkUnreachable, "no response"));
        Box::pin(ready(failure.map_or(Ok(()), |_| Err(error))))
    }
}

impl FailingTable {
    /// Records the events in one round, and returns the reason and the number of missing records of each stored gap.
    fn record(&self, events: &[GapEvent], failures: &[usize]) -> Vec<(String, Option<u64>)> {
        *self.failures.lock() = failures.iter().copied().collect();
        let ledger = Ledger::new(Box::new(self.clone()), Arc::new(StoppedClock));
        for event in events {
            let job = LedgerJob::Record(Token::first(1, 1), event.clone(), Moment(8_800), Arc::downgrade(&self.gauge));
            ledger.push(FlowId::new("f").unwrap(), job);
        }
        ledger.drain().now_or_never().unwrap();
        self.gaps.lock().values().map(|gap| (gap.reason.clone(), gap.missing)).collect()
    }
}

struct StoppedClock;

impl World for StoppedClock {
    fn now(&self) -> Moment {
        Moment(9_000)
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {}
}

fn lost(count: u64) -> GapEvent {
    RecordLoss::new(LossCause::Broker, Some(count)).into_event(1, Moment(8_950))
}

#[test]
fn each_gap_is_recorded_exactly_once_no_matter_which_write_fails() {
    let closed = Interruption::new(GapKind::Failure, "source_closed", "", Some(Moment(1)));
    let events = [
        GapEvent::Claimed { before: None, interruptions: vec![closed] },
        GapEvent::Resumed { opened: Moment(8_900), committed: None, evidence: ResumeEvidence::default() },
        lost(5),
        GapEvent::Stalled {
            seq: 2,
            from: Moment(8_960),
            to: Moment(8_990),
            position_before: None,
            position_after: None,
            is_live: false,
        },
    ];
    let expected = [("source_closed".into(), None), ("gap".into(), Some(5)), ("sink_stalled".into(), None)];
    for failures in (0..=3).flat_map(|first| (0..=3).map(move |second| [first, second])) {
        assert_eq!(FailingTable::default().record(&events, &failures), expected, "{failures:?}");
    }
}

#[test]
fn a_retried_write_does_not_count_missing_records_twice() {
    for failures in [[0, 0], [0, 1], [1, 0]] {
        let table = FailingTable::default();
        table.record(&[lost(5)], &[]);
        assert_eq!(table.record(&[lost(7)], &failures), [("gap".into(), Some(12))], "{failures:?}");
    }
}

#[test]
fn recording_a_data_loss_increments_the_loss_counter_exactly_once() {
    for failures in [[0, 0], [1, 0]] {
        let table = FailingTable::default();
        table.record(&[lasting_silence()], &[]);
        assert_eq!(table.gauge.losses_recorded(), 0);
        table.record(&[lost(5)], &failures);
        assert_eq!(table.gauge.losses_recorded(), 1, "{failures:?}");
    }
}

#[test]
fn the_loss_counter_increases_even_if_the_number_of_missing_records_is_unknown() {
    let table = FailingTable::default();
    table.record(&[RecordLoss::new(LossCause::Broker, None).into_event(1, Moment(8_950))], &[]);
    assert_eq!(table.gauge.losses_recorded(), 1);
}

fn lasting_silence() -> GapEvent {
    GapEvent::Silent { seq: 2, from: Moment(8_960), to: Moment(60_000), has_recovered: false, position: None }
}

#[test]
fn a_retry_does_not_count_a_loss_twice_if_the_database_escaped_the_error_text() {
    let table =
        FailingTable { after_failure: Some(|gap| gap.last_error = Some("escaped".into())), ..Default::default() };
    table.record(&[lost(5)], &[]);
    assert_eq!(table.record(&[lost(7), lasting_silence()], &[1]), [("gap".into(), Some(12)), ("quiet".into(), None)]);
}

#[test]
fn a_retry_does_not_duplicate_a_loss_if_a_new_holder_has_closed_the_gap() {
    let table = || FailingTable { after_failure: Some(|gap| gap.ended_at = Some(70_000)), ..Default::default() };
    assert_eq!(table().record(&[lost(5), lasting_silence()], &[2]), [("gap".into(), Some(5)), ("quiet".into(), None)]);

    let with_open_gap = table();
    with_open_gap.record(&[lasting_silence()], &[]);
    assert_eq!(with_open_gap.record(&[lost(5)], &[0]), [("quiet".into(), None), ("gap".into(), Some(5))]);
}

/// Has one gap for each flow, and notes the number of flows in each query.
#[derive(Default)]
struct CountingArchive {
    queries: Mutex<Vec<usize>>,
    is_down: bool,
    /// The flow whose gaps are unreadable.
    damaged: Option<FlowId>,
}

impl Archive for CountingArchive {
    fn gaps(&self, flows: Vec<FlowId>, _: u64, _: usize) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        self.queries.lock().push(flows.len());
        if self.damaged.as_ref().is_some_and(|damaged| flows.contains(damaged)) {
            return Box::pin(ready(Err(LedgerError::Unavailable("a file is damaged".to_owned()))));
        }
        let mut stored = StoredGaps::default();
        for flow in &flows {
            let mut gaps = Vec::new();
            gap::record(&mut gaps, flow, Token::first(1, 1), &lost(1), SinkClock { node: Moment(9_000), sink: 9_000 });
            stored.gaps.extend(gaps);
        }
        let error = LedgerError::Failed(Reason::new(Code::SinkUnreachable, "no response"));
        Box::pin(ready(if self.is_down { Err(error) } else { Ok(stored) }))
    }

    fn rejected(
        &self,
        _: &FlowId,
        _: RejectedOrder,
        _: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        unreachable!("the ledger reads only gaps")
    }

    fn count_rejected(&self, _: &FlowId, _: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        unreachable!("the ledger reads only gaps")
    }

    fn rejected_counts(&self, _: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        unreachable!("the ledger reads only gaps")
    }
}

#[test]
fn flows_that_read_their_gaps_at_the_same_time_share_queries_and_a_failure() {
    for (is_down, queries) in [(false, &[MAX_FLOWS_PER_READ, 3][..]), (true, &[MAX_FLOWS_PER_READ])] {
        let archive = Arc::new(CountingArchive { is_down, ..CountingArchive::default() });
        let ledger = Ledger::new(Box::new(FailingTable::default()), Arc::new(StoppedClock));
        let flows = Vec::from_iter((0..MAX_FLOWS_PER_READ + 3).map(|n| FlowId::new(&format!("f{n}")).unwrap()));
        drop(ledger.history(&flows[0], archive.clone()));
        let reads = Vec::from_iter(flows.iter().map(|flow| ledger.history(flow, archive.clone())));
        ledger.read_histories().now_or_never().unwrap();
        assert_eq!(*archive.queries.lock(), queries);
        for (flow, read) in flows.into_iter().zip(reads) {
            let found = read.now_or_never().unwrap().map(|it| Vec::from_iter(it.gaps.into_iter().map(|gap| gap.flow)));
            assert_eq!(found.ok(), (!is_down).then(|| vec![flow]));
        }
    }
}

#[test]
fn the_unreadable_gaps_of_one_flow_do_not_fail_the_reads_of_other_flows() {
    let flows = Vec::from_iter((0..MAX_FLOWS_PER_READ + 3).map(|n| FlowId::new(&format!("f{n}")).unwrap()));
    let archive = Arc::new(CountingArchive { damaged: Some(flows[7].clone()), ..CountingArchive::default() });
    let ledger = Ledger::new(Box::new(FailingTable::default()), Arc::new(StoppedClock));
    let reads = Vec::from_iter(flows.iter().map(|flow| ledger.history(flow, archive.clone())));
    ledger.read_histories().now_or_never().unwrap();
    for (number, read) in reads.into_iter().enumerate() {
        assert_eq!(read.now_or_never().unwrap().ok().map(|stored| stored.gaps.len()), (number != 7).then_some(1));
    }
}
