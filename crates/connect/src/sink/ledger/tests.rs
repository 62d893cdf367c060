//! Tests how the ledger repeats a failed write.

use futures_util::{FutureExt as _, future::ready};
use tenure_core::flow::gap::{GapKind, Interruption, ResumeEvidence};

use super::*;

/// A table that stores every write, and then reports that it failed.
struct LosesResponses(Arc<Mutex<Vec<Gap>>>);

impl GapTable for LosesResponses {
    fn latest(&self, _: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        Box::pin(ready(Ok((9_000, self.0.lock().unwrap().last().cloned().into_iter().collect()))))
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        self.0.lock().unwrap().extend(gaps);
        Box::pin(ready(Err(LedgerError::Failed(Reason::new(Code::SinkUnreachable, "no response")))))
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

#[test]
fn a_write_whose_response_was_lost_records_its_gap_once() {
    let stored = Arc::new(Mutex::new(Vec::new()));
    let ledger = Ledger::new(Box::new(LosesResponses(Arc::clone(&stored))), Arc::new(StoppedClock));
    let closed =
        Interruption { kind: GapKind::Failure, reason: "source_closed", detail: String::new(), since: Some(Moment(1)) };
    let events = [
        GapEvent::Claimed { before: None, interruptions: vec![closed] },
        GapEvent::Resumed { opened: Moment(8_900), committed: None, evidence: ResumeEvidence::default() },
    ];
    let jobs = events.map(|it| (FlowId::new("f").unwrap(), LedgerJob::Record(Token::first(1, 1), it, Moment(8_800))));
    let mut attempted = BTreeMap::new();
    assert!(ledger.round(&jobs, &mut attempted).now_or_never().unwrap().is_err());
    assert_eq!(ledger.round(&jobs, &mut attempted).now_or_never(), Some(Ok(())));
    assert_eq!(stored.lock().unwrap().len(), 1);
}
