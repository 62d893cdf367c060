//! Contract tests for the gap ledger, for reading rejected records and for replays, which every database sink must pass.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tenure_codec::record::{Batch, MAX_REJECTED_BYTES_PER_FLOW, Rejected, RejectedId, RejectionStage, StoredDetails};
use tenure_connector::{
    committer::MAX_CONSECUTIVE_REJECTED,
    sink::{
        FlowSink, Written,
        archive::{MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected},
        ledger::LedgerError,
    },
    world::World,
};
use tenure_document::{id::FlowId, moment::Moment, token::Token};
use tenure_flow_rules::{
    gap::{Gap, GapEvent, GapKey, GapKind, GapRecords, Interruption, MAX_GAPS_PER_FLOW, ResumeEvidence},
    grant::{ClaimContext, Grant},
};
use tenure_testbed::size::size;

use super::{
    TIMEOUT,
    sinks::{Database, at, committed, fenced, first_claim, grant, rows, sinks, unreadable, write},
    world,
};

/// Defines a module `archive` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! archive_contract {
    ($database:expr) => {
        $crate::archive_contract!($database;
            a_claim_opens_a_gap_at_the_last_commit_and_a_later_event_closes_it
            a_stop_is_recorded_after_the_last_handle_is_dropped
            a_rejected_claim_records_no_gap
            the_gaps_of_many_flows_are_all_recorded
            only_the_newest_gaps_of_a_flow_are_kept
            gaps_are_selected_by_flow_window_and_limit
            a_dropped_gap_table_is_created_again
            a_users_table_named_tenure_gaps_fails_no_claim_and_no_commit
            reads_of_missing_tables_are_empty_and_create_nothing
            rejected_records_are_paged_and_counted
            records_that_await_a_replay_are_counted_by_flow
            identical_rejected_records_share_one_row
            the_rejected_records_of_a_flow_are_limited_in_bytes
            one_read_of_rejected_records_has_a_limited_size
            a_replay_deletes_and_stores_in_one_transaction
            a_fenced_replay_deletes_nothing
            rows_that_are_rejected_again_neither_fail_the_flow_nor_count_against_it
            a_rejected_record_keeps_its_stage_original_and_context
            any_text_stays_text
        );
    };
    ($database:expr; $($promise:ident)+) => {
        mod archive {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $promise() {
                    $crate::support::archive::$promise(&$database).await;
                }
            )+
        }
    };
}

const DAY_MS: u64 = 24 * 3600 * 1000;
const NEWEST: RejectedOrder = RejectedOrder::NewestFirst { before: None };

pub(crate) fn id(flow: &str) -> FlowId {
    FlowId::new(flow).unwrap()
}

/// Returns the grant with a context that has one interruption, whose start the node does not know.
pub(crate) fn after(kind: GapKind, reason: &'static str, detail: &str, grant: Grant) -> Grant {
    let interruptions = vec![Interruption::new(kind, reason, detail, None)];
    Grant { context: Some(Arc::new(ClaimContext { interruptions, ..ClaimContext::default() })), ..grant }
}

/// Returns a grant whose claim opens a gap.
pub(crate) fn after_failure(flow: &str, epoch: u64) -> Grant {
    after(GapKind::Failure, "source_closed", "the upstream closed the connection", grant(flow, epoch, epoch.into()))
}

/// Polls the gaps of `flows` until `holds` returns true for them. The timeout restarts whenever gaps are added.
pub(crate) async fn gaps_when(sink: &Arc<dyn FlowSink>, flows: &[&str], holds: impl Fn(&[Gap]) -> bool) -> StoredGaps {
    let (archive, mut start, mut count) = (sink.archive().unwrap(), Instant::now(), 0);
    loop {
        let asked = Instant::now();
        match archive.gaps(flows.iter().copied().map(id).collect(), DAY_MS, 10_000).await {
            Ok(stored) if holds(&stored.gaps) => return stored,
            Ok(stored) if stored.gaps.len() > count => (start, count) = (Instant::now(), stored.gaps.len()),
            other => {
                let last = other.map(|stored| (stored.gaps.len(), stored.gaps.last().cloned()));
                assert!(start.elapsed() < TIMEOUT, "timed out; the number of gaps and the last gap are {last:?}");
            }
        }
        // Leave most of the time to the ledger, even if reading many gaps is slow.
        tokio::time::sleep((asked.elapsed() * 3).clamp(Duration::from_millis(20), Duration::from_secs(2))).await;
    }
}

pub(crate) async fn rejected(sink: &Arc<dyn FlowSink>, flow: &str, order: RejectedOrder) -> Vec<StoredRejected> {
    sink.archive().unwrap().rejected(&id(flow), order, 1_000).await.unwrap()
}

pub(crate) fn texts(records: &[StoredRejected]) -> Vec<&str> {
    records.iter().map(|stored| std::str::from_utf8(&stored.record.raw).unwrap()).collect()
}

pub(crate) fn rejecting(records: &[&str], batch: Batch) -> Batch {
    Batch { rejected: records.iter().map(|raw| Rejected::new("bad", raw.as_bytes())).collect(), ..batch }
}

pub(crate) fn replaying(records: &[StoredRejected], batch: Batch) -> Batch {
    Batch { replayed: records.iter().map(|stored| stored.id.clone()).collect(), ..batch }
}

fn resume(sink: &Arc<dyn FlowSink>, grant: &Grant, from: Option<&str>, positions: &[&str]) {
    let evidence = ResumeEvidence {
        has_stayed_connected: false,
        follows_backlog: false,
        resumed_from: from.map(str::to_owned),
        positions: positions.iter().map(|position| (*position).to_owned()).collect(),
        ..ResumeEvidence::default()
    };
    let now = world().now();
    sink.ledger().unwrap().record(grant, GapEvent::Resumed { opened: now, committed: Some(now), evidence });
}

/// Records a closed gap with the sequence number `seq`. It lies `seq` minutes in the future, so that no two are merged.
fn stall(sink: &Arc<dyn FlowSink>, grant: &Grant, seq: u64) {
    let from = Moment(world().now().0 + seq * 60_000);
    let to = from.after(Duration::from_secs(4));
    sink.ledger().unwrap().record(
        grant,
        GapEvent::Stalled { seq, from, to, position_before: None, position_after: None, is_live: false },
    );
}

pub(crate) async fn a_claim_opens_a_gap_at_the_last_commit_and_a_later_event_closes_it(database: &dyn Database) {
    let (old, new) = (database.handle(&sinks("a/1"), "f"), database.handle(&sinks("b/2"), "f"));
    let first = after(GapKind::Planned, "new", "", grant("f", 1, 1));
    old.claim(&first).await.unwrap();
    resume(&old, &first, None, &["1"]);
    let started = gaps_when(&old, &["f"], |gaps| matches!(gaps, [gap] if gap.ended_at.is_some())).await;
    assert_eq!((started.gaps[0].kind, &*started.gaps[0].reason), (GapKind::Stopped, "first_start"));

    assert_eq!(write(&old, &first, 1, at("10", rows(1..11))).await, committed(10, 0));
    let committed_by = gaps_when(&old, &["f"], |_| true).await.now;
    // Let the clock advance, so that the time of the commit differs from the time of the claim.
    while gaps_when(&old, &["f"], |_| true).await.now < committed_by + 5 {}
    new.claim(&after_failure("f", 2)).await.unwrap();
    let opened = gaps_when(&old, &["f"], |gaps| gaps.len() == 2).await.gaps.remove(1);
    let last_commit_at = opened.last_commit_at.unwrap();
    assert!((started.now - 1..=committed_by + 1).contains(&last_commit_at), "{opened:?}, committed by {committed_by}");
    let expected = Gap {
        flow: id("f"),
        key: GapKey { token: Token::first(1, 2), seq: 1, part: 0 },
        kind: GapKind::Failure,
        reason: "source_closed".to_owned(),
        detail: "the upstream closed the connection".to_owned(),
        last_error: None,
        started_at: last_commit_at.max(started.gaps[0].ended_at.unwrap()),
        is_start_exact: false,
        ended_at: None,
        last_commit_at: Some(last_commit_at),
        position_before: Some("10".to_owned()),
        position_after: None,
        records: None,
        missing: None,
        backfill: None,
    };
    assert_eq!(opened, expected);

    let third = after(GapKind::Failure, "source_unreachable", "connection refused", grant("f", 3, 2));
    new.claim(&third).await.unwrap();
    resume(&new, &third, Some("10"), &["15", "16", "17"]);
    let closed = gaps_when(&old, &["f"], |gaps| gaps.iter().all(|gap| gap.ended_at.is_some())).await;
    let ended_at = closed.gaps[1].ended_at;
    assert!((ended_at.unwrap() - closed.now).abs() < TIMEOUT.as_millis() as i64, "{closed:?}");
    let expected = Gap {
        last_error: Some("connection refused".to_owned()),
        ended_at,
        position_after: Some("15".to_owned()),
        records: Some(GapRecords::Missing),
        missing: Some(4),
        ..expected
    };
    assert_eq!(closed.gaps, [started.gaps[0].clone(), expected]);
}

pub(crate) async fn a_stop_is_recorded_after_the_last_handle_is_dropped(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &g, 1, at("3", rows(0..3))).await, committed(3, 0));
    sink.fence(&after(GapKind::Stopped, "suspended", "a user suspended the flow", grant("f", 2, 1))).await.unwrap();
    drop(sink);
    let reader = database.handle(&sinks("b/2"), "f");
    let gap = gaps_when(&reader, &["f"], |gaps| gaps.len() == 1).await.gaps.remove(0);
    assert_eq!((gap.kind, gap.ended_at, gap.position_before.as_deref()), (GapKind::Stopped, None, Some("3")));
}

/// Applies to the sinks that queue a claim before its future is polled.
pub(crate) async fn a_claim_records_its_gap_even_if_its_future_is_dropped(database: &dyn Database) {
    let sink = database.handle(&sinks("a/1"), "f");
    drop(sink.claim(&after_failure("f", 1)));
    gaps_when(&sink, &["f"], |gaps| gaps.len() == 1).await;
}

pub(crate) async fn a_rejected_claim_records_no_gap(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (f, g) = (database.handle(&sinks, "f"), database.handle(&sinks, "g"));
    f.claim(&grant("f", 5, 5)).await.unwrap();
    f.claim(&after_failure("f", 4)).await.unwrap_err();
    // The ledger writes its events in order, so a gap of `f` would be stored no later than this one.
    g.claim(&after_failure("g", 1)).await.unwrap();
    let stored = gaps_when(&f, &["f", "g"], |gaps| gaps.iter().any(|gap| gap.flow == id("g"))).await;
    assert_eq!(stored.gaps.len(), 1, "{stored:?}");
}

pub(crate) async fn the_gaps_of_many_flows_are_all_recorded(database: &dyn Database) {
    let (sink, _) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let names: Vec<String> = (0..size(300, 1_200)).map(|n| format!("f{n}")).collect();
    let flows: Vec<&str> = names.iter().map(String::as_str).collect();
    let grants: Vec<Grant> = flows.iter().map(|flow| after_failure(flow, 1)).collect();
    grants.iter().for_each(|g| sink.ledger().unwrap().claimed(g, None));
    gaps_when(&sink, &flows, |gaps| gaps.len() == flows.len()).await;
    grants.iter().for_each(|g| resume(&sink, g, None, &[]));
    let stored = gaps_when(&sink, &flows, |gaps| gaps.iter().all(|gap| gap.ended_at.is_some())).await;
    assert_eq!((stored.gaps.len(), stored.recorded_since.len()), (flows.len(), flows.len()));
}

pub(crate) async fn only_the_newest_gaps_of_a_flow_are_kept(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(database.handle(&sinks, "f")).await;
    database.handle(&sinks, "g").claim(&after_failure("g", 1)).await.unwrap();
    let (kept, mut recorded) = (MAX_GAPS_PER_FLOW as u64, 0);
    for last in [kept, kept + 5, kept + 6] {
        (recorded + 1..=last).for_each(|seq| stall(&sink, &g, seq));
        recorded = last;
        let are_newest = |gaps: &[Gap]| gaps.iter().map(|gap| gap.key.seq).eq(last - kept + 1..=last);
        gaps_when(&sink, &["f"], are_newest).await;
    }
    let stored = gaps_when(&sink, &["f", "g"], |_| true).await;
    assert_eq!(stored.gaps.len(), MAX_GAPS_PER_FLOW + 1, "the other flow keeps its gap");
    assert_eq!(stored.recorded_since[&id("f")], stored.gaps[0].started_at);
}

pub(crate) async fn gaps_are_selected_by_flow_window_and_limit(database: &dyn Database) {
    let (sinks, names) = (sinks("a/1"), ["closed", "open", "other", "stalled"]);
    let [closed, open, other, stalled] = names.map(|flow| (database.handle(&sinks, flow), after_failure(flow, 1)));
    for (sink, g) in [&closed, &open, &other] {
        sink.claim(g).await.unwrap();
    }
    resume(&closed.0, &closed.1, None, &[]);
    (1..=3).for_each(|seq| stall(&stalled.0, &stalled.1, 10 * seq));
    let all = gaps_when(&open.0, &names, |gaps| gaps.len() == 6 && gaps[0].ended_at.is_some()).await;
    while gaps_when(&open.0, &[], |_| true).await.now <= all.gaps[0].ended_at.unwrap() {}

    let read = async |window_ms, limit| {
        let flows = ["stalled", "open", "closed", "unknown"].map(id).to_vec();
        let stored = open.0.archive().unwrap().gaps(flows, window_ms, limit).await.unwrap();
        let since = [0, 1, 3].map(|at: usize| (all.gaps[at].flow.clone(), all.gaps[at].started_at));
        assert_eq!(stored.recorded_since, since.into(), "neither the window nor the limit applies to this");
        stored.gaps.iter().map(|gap| format!("{}:{}", gap.flow, gap.key.seq)).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(read(DAY_MS, 10).await, "closed:0 open:0 stalled:10 stalled:20 stalled:30");
    assert_eq!(read(u64::MAX, usize::MAX).await, "closed:0 open:0 stalled:10 stalled:20 stalled:30");
    assert_eq!(read(0, 10).await, "open:0 stalled:10 stalled:20 stalled:30");
    assert_eq!(read(DAY_MS, 2).await, "stalled:20 stalled:30");
    assert_eq!(read(DAY_MS, 0).await, "");
}

pub(crate) async fn a_dropped_gap_table_is_created_again(database: &dyn Database) {
    let (sink, g) = (database.handle(&sinks("a/1"), "f"), after_failure("f", 1));
    sink.claim(&g).await.unwrap();
    gaps_when(&sink, &["f"], |gaps| gaps.len() == 1).await;
    database.drop_table("tenure_gaps");
    assert_eq!(write(&sink, &g, 1, rows(0..1)).await, committed(1, 0));
    sink.claim(&after_failure("f", 2)).await.unwrap();
    gaps_when(&sink, &["f"], |gaps| matches!(gaps, [gap] if gap.key.token == Token::first(1, 2))).await;
}

pub(crate) async fn a_users_table_named_tenure_gaps_fails_no_claim_and_no_commit(database: &dyn Database) {
    database.create_table("tenure_gaps");
    let sink = database.handle(&sinks("a/1"), "f");
    for epoch in 1..=3 {
        let g = after_failure("f", epoch);
        sink.claim(&g).await.unwrap();
        assert_eq!(write(&sink, &g, epoch, rows([epoch as i64])).await, committed(1, 0));
    }
    let read = sink.archive().unwrap().gaps(vec![id("f")], DAY_MS, 10).await;
    assert!(matches!(&read, Err(LedgerError::Unavailable(why)) if why.contains("tenure_gaps")), "{read:?}");
}

pub(crate) async fn reads_of_missing_tables_are_empty_and_create_nothing(database: &dyn Database) {
    assert!(database.tables().is_empty());
    let sink = database.handle(&sinks("a/1"), "f");
    let archive = sink.archive().unwrap();
    let stored = archive.gaps(vec![id("f")], DAY_MS, 10).await.unwrap();
    assert!(stored.now > 0 && stored.gaps.is_empty() && stored.recorded_since.is_empty(), "{stored:?}");
    assert_eq!(rejected(&sink, "f", NEWEST).await, []);
    assert_eq!(rejected(&sink, "f", RejectedOrder::OldestFirst).await, []);
    assert_eq!(archive.count_rejected(&id("f"), None).await, Ok(0));
    assert!(database.tables().is_empty());
}

pub(crate) async fn rejected_records_are_paged_and_counted(database: &dyn Database) {
    let (sinks, f) = (sinks("a/1"), id("f"));
    let (sink, other) = (database.handle(&sinks, "f"), database.handle(&sinks, "g"));
    other.claim(&grant("g", 1, 1)).await.unwrap();
    let tokens =
        [(1, 1, 7), (1, 2, 0), (1, 2, 1), (2, 1, 0)].map(|(lineage, epoch, attempt)| Token { lineage, epoch, attempt });
    for ((seq, token), records) in (1..).zip(tokens).zip([&["a", "b"][..], &["c"], &["d", "e", "f"], &["g"]]) {
        let g = Grant { token, ..grant("f", 1, 1) };
        sink.claim(&g).await.unwrap();
        assert_eq!(write(&sink, &g, seq, rejecting(records, rows([]))).await, committed(0, records.len() as u64));
        assert_eq!(write(&other, &grant("g", 1, 1), seq, unreadable(1)).await, committed(0, 1));
    }
    let archive = sink.archive().unwrap();
    let oldest = archive.rejected(&f, RejectedOrder::OldestFirst, 4).await.unwrap();
    assert_eq!(texts(&oldest), ["a", "b", "c", "d"]);
    assert_eq!(oldest.iter().map(|stored| stored.token).collect::<Vec<_>>(), [0, 0, 1, 2].map(|at: usize| tokens[at]));
    let now = archive.gaps(Vec::new(), 0, 1).await.unwrap().now;
    assert!((now - oldest[0].at).abs() < 2 * TIMEOUT.as_millis() as i64, "{oldest:?} at {now}");

    let mut before = None;
    for expected in ["gfe", "dcb", "a", ""] {
        let page = archive.rejected(&f, RejectedOrder::NewestFirst { before }, 3).await.unwrap();
        assert_eq!(texts(&page).concat(), expected);
        before = page.last().map(|stored| stored.id.clone());
    }
    assert_eq!(archive.rejected(&f, NEWEST, 0).await, Ok(Vec::new()));
    for malformed in ["", "x", "1 OR 1=1", "'; DROP TABLE t; --", "99999999999999999999", "{\"$ne\":null}", "\0"] {
        let before = Some(RejectedId(malformed.into()));
        let page = archive.rejected(&f, RejectedOrder::NewestFirst { before }, 3).await;
        assert!(page.as_ref().map_or(true, Vec::is_empty), "{malformed}: {page:?}");
    }

    assert_eq!(archive.count_rejected(&f, None).await, Ok(7));
    assert_eq!(archive.count_rejected(&f, Some(Token::first(1, 1))).await, Ok(0));
    for (token, count) in tokens.into_iter().zip([2, 3, 6, 7]) {
        assert_eq!(archive.count_rejected(&f, Some(token)).await, Ok(count), "through {token}");
    }
}

pub(crate) async fn identical_rejected_records_share_one_row(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    for (seq, records) in (1..).zip([&["a", "b", "a"][..], &["b"], &["c", "a", "a"]]) {
        let batch = rejecting(records, Batch::default());
        assert_eq!(write(&sink, &g, seq, batch).await, committed(0, records.len() as u64));
    }
    let other_error = Batch { rejected: vec![Rejected::new("worse", b"a")], ..Batch::default() };
    assert_eq!(write(&sink, &g, 4, other_error).await, committed(0, 1));
    let stored = rejected(&sink, "f", NEWEST).await;
    assert_eq!(texts(&stored), ["a", "a", "c", "b"]);
    assert_eq!(Vec::from_iter(stored.iter().map(|it| it.record.count())), [1, 4, 1, 2]);

    let with_context = |_| {
        let mut record = Rejected::new("bad", b"d");
        record.set_sealed("1,2}".to_owned());
        record
    };
    let many = Batch { rejected: (0..120).map(with_context).collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 5, many).await, committed(0, 120));
    let archive = sink.archive().unwrap();
    assert_eq!(archive.count_rejected(&id("f"), None).await, Ok(128));
    assert_eq!(archive.rejected_counts(vec![id("f")]).await, Ok([(id("f"), 128)].into()));
}

pub(crate) async fn the_rejected_records_of_a_flow_are_limited_in_bytes(database: &dyn Database) {
    const RECORD_BYTES: usize = 2_000_000;
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let (fitting, mut deleted) = ((MAX_REJECTED_BYTES_PER_FLOW / RECORD_BYTES) as u64, 0);
    let mut seq = 0;
    while deleted == 0 {
        seq += 1;
        assert!(seq <= fitting + 10, "no record was deleted");
        // The first record arrives three times.
        let record = Rejected::valid(format!("bad {seq}"), &vec![b'x'; RECORD_BYTES]);
        let copies = if seq == 1 { 3 } else { 1 };
        let batch = Batch { rejected: vec![record; copies], ..Batch::default() };
        assert_eq!(write(&sink, &g, seq, batch).await, committed(0, copies as u64));
        deleted = sink.take_deleted_rejections();
    }
    assert_eq!(deleted, seq - fitting + 2);
    let oldest = sink.archive().unwrap().rejected(&id("f"), RejectedOrder::OldestFirst, 1).await.unwrap();
    assert_eq!(*oldest[0].record.error, format!("bad {}", seq - fitting + 1));
}

pub(crate) async fn one_read_of_rejected_records_has_a_limited_size(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let large = b"abcd".map(|byte| Rejected::valid("bad", &vec![byte; MAX_REJECTED_READ_BYTES * 2 / 5]));
    assert_eq!(write(&sink, &g, 1, Batch { rejected: large.to_vec(), ..rows([]) }).await, committed(0, 4));
    for order in [NEWEST, RejectedOrder::OldestFirst] {
        let page = rejected(&sink, "f", order).await;
        assert_eq!(page.len(), 3, "the third record reaches the limit");
        assert!(page.iter().all(|stored| large.contains(&stored.record)));
    }
}

pub(crate) async fn a_replay_deletes_and_stores_in_one_transaction(database: &dyn Database) {
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(database.handle(&sinks, "f")).await;
    let (other, h) = (database.handle(&sinks, "g"), grant("g", 1, 1));
    other.claim(&h).await.unwrap();
    assert_eq!(write(&other, &h, 1, rejecting(&["theirs"], rows([]))).await, committed(0, 1));
    assert_eq!(write(&sink, &g, 1, at("p", rejecting(&["a", "b", "c", "d"], rows([0])))).await, committed(1, 4));
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;

    let g = grant("f", 2, 1);
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 2, replaying(&stored[..2], rejecting(&["b"], rows([1])))).await, committed(1, 1));
    let left = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!((texts(&left), left[2].token), (vec!["c", "d", "b"], g.token));
    assert_eq!(database.numbers(), [0, 1]);

    let theirs = rejected(&sink, "g", NEWEST).await;
    let filtered = replaying(&[stored[2].clone(), theirs[0].clone()], Batch::default());
    assert_eq!(write(&sink, &g, 3, filtered).await, committed(0, 0), "a replayed batch may have no rows");
    assert_eq!(texts(&rejected(&sink, "f", RejectedOrder::OldestFirst).await), ["d", "b"]);
    assert_eq!(rejected(&sink, "g", NEWEST).await, theirs, "the records of another flow are not deleted");
    assert_eq!(&*sink.claim(&g).await.unwrap().position.unwrap().0, "p");

    database.break_table();
    let written = write(&sink, &g, 4, replaying(&stored[3..], rows([2]))).await;
    assert!(matches!(written, Written::Failed(_)), "{written:?}");
    assert_eq!(texts(&rejected(&sink, "f", RejectedOrder::OldestFirst).await), ["d", "b"]);
}

pub(crate) async fn a_fenced_replay_deletes_nothing(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rejecting(&["a", "b"], rows([0]))).await, committed(1, 2));
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    database.handle(&sinks("b/2"), "f").claim(&grant("f", 2, 2)).await.unwrap();
    assert_eq!(write(&sink, &g, 2, replaying(&stored, rows([1, 2]))).await, fenced(2));
    assert_eq!(write(&sink, &g, 2, replaying(&stored, Batch::default())).await, fenced(2));
    assert_eq!(rejected(&sink, "f", RejectedOrder::OldestFirst).await, stored);
    assert_eq!(database.numbers(), [0]);
}

pub(crate) async fn rows_that_are_rejected_again_neither_fail_the_flow_nor_count_against_it(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    database.reject_duplicates();
    assert_eq!(write(&sink, &g, 1, rows(0..300)).await, committed(300, 0));
    // No two duplicates are identical, so each gets a row of its own.
    let (mut numbers, streak) = (1..300, MAX_CONSECUTIVE_REJECTED - 2);
    let mut duplicates = |count| rows(numbers.by_ref().take(count));
    assert_eq!(write(&sink, &g, 2, duplicates(streak)).await, committed(0, streak as u64));

    let g = grant("f", 2, 1);
    sink.claim(&g).await.unwrap();
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(write(&sink, &g, 3, replaying(&stored[..5], duplicates(5))).await, committed(0, 5));
    assert_eq!(write(&sink, &g, 4, replaying(&stored[5..7], rows([0, 300]))).await, committed(1, 1));
    let archive = sink.archive().unwrap();
    assert_eq!(archive.count_rejected(&id("f"), Some(Token::first(1, 1))).await, Ok(streak as u64 - 7));
    assert_eq!(archive.count_rejected(&id("f"), None).await, Ok(streak as u64 - 1));

    assert_eq!(write(&sink, &g, 5, duplicates(1)).await, committed(0, 1), "the replay did not extend the streak");
    let written = write(&sink, &g, 6, duplicates(1)).await;
    assert!(matches!(written, Written::Failed(_)), "the replay did not end the streak: {written:?}");

    // One stored message can expand to any number of rows.
    let (g, many) = (grant("f", 3, 1), MAX_CONSECUTIVE_REJECTED + 20);
    sink.claim(&g).await.unwrap();
    assert_eq!(write(&sink, &g, 6, replaying(&stored[7..8], duplicates(many))).await, committed(0, many as u64));
    assert_eq!(database.numbers(), Vec::from_iter(0..=300));
}

pub(crate) async fn records_that_await_a_replay_are_counted_by_flow(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let counts = async |flows: &[&str]| {
        let flows = flows.iter().copied().map(id).collect();
        Vec::from_iter(sink.archive().unwrap().rejected_counts(flows).await.unwrap())
    };
    let loss = Rejected::new("deleted", b"{}").at_stage(RejectionStage::Loss);
    let cut_off = Rejected::new("half", b"{").at_stage(RejectionStage::CutOff);
    assert_eq!(write(&sink, &g, 1, Batch { rejected: vec![loss, cut_off], ..rows([1]) }).await, committed(1, 2));
    assert_eq!(counts(&["f"]).await, []);
    assert_eq!(write(&sink, &g, 2, rejecting(&["a", "b"], rows([2]))).await, committed(1, 2));
    assert_eq!(counts(&["f", "other"]).await, [(id("f"), 2)]);
    assert_eq!(counts(&["other"]).await, []);
    let corrupt = Rejected::new("cannot decompress the gzip data", b"x").at_stage(RejectionStage::Source);
    assert_eq!(write(&sink, &g, 3, Batch { rejected: vec![corrupt], ..rows([3]) }).await, committed(1, 1));
    assert_eq!(counts(&["f"]).await, [(id("f"), 3)]);
}

pub(crate) async fn a_rejected_record_keeps_its_stage_original_and_context(database: &dyn Database) {
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let (original, context) = ("é\0'\\".as_bytes(), r#"{"header":"a;\"ö'","index":3}"#);
    let details = StoredDetails { stage: Some("table"), original: Some(original), context: Some(context.into()) };
    let records = vec![
        Rejected::from_stored("not JSON", "{}".into(), 2, details),
        Rejected::new("bad", b"half").at_stage(RejectionStage::Source),
    ];
    assert_eq!(records[0].details(usize::MAX).original, Some(original));
    assert_eq!(write(&sink, &g, 1, Batch { rejected: records.clone(), ..rows([1]) }).await, committed(1, 2));
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(Vec::from_iter(stored.into_iter().map(|stored| stored.record)), records);
}

pub(crate) async fn any_text_stays_text(database: &dyn Database) {
    const TEXT: &str = "'); DROP TABLE t; -- \"$x\" $1 ?2 {a,b} NULL \\ \\x00 %s <b>\u{1b}[31m\r\n\té🦀";
    let (sink, g) = first_claim(database.handle(&sinks("a/1"), "f")).await;
    let cut = Rejected { length: 1 << 40, ..Rejected::new("too long", b"") };
    let records = vec![
        Rejected::new(TEXT, TEXT.as_bytes()),
        Rejected::new("$set", b"\0\xff\xc3'"),
        Rejected::new("1", b"012\0"),
        cut,
    ];
    assert_eq!(write(&sink, &g, 1, at(TEXT, Batch { rejected: records.clone(), ..rows([1]) })).await, committed(1, 4));
    let stored = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(stored.into_iter().map(|stored| stored.record).collect::<Vec<_>>(), records);

    sink.claim(&after(GapKind::Failure, "source_closed", TEXT, grant("f", 2, 1))).await.unwrap();
    let g = after(GapKind::Failure, "source_closed", "$detail\0", grant("f", 3, 1));
    sink.claim(&g).await.unwrap();
    resume(&sink, &g, Some(TEXT), &["007"]);
    let gap = gaps_when(&sink, &["f"], |gaps| matches!(gaps, [gap] if gap.ended_at.is_some())).await.gaps.remove(0);
    assert_eq!(
        [Some(gap.detail), gap.position_before, gap.position_after],
        [TEXT, TEXT, "007"].map(|it| Some(it.to_owned()))
    );
    // PostgreSQL cannot store a NUL character in text.
    assert!(gap.last_error.unwrap().starts_with("$detail"));
    assert_eq!(database.numbers(), [1]);
}
