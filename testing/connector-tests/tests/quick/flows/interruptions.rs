//! Tests gaps, seeks and replays through the real pipeline, with a TCP feed and an SQLite file.

use std::{
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
};

use rusqlite::Connection;
use serde_json::{Value, json};
use tenure_connector::{
    gauge::Gauge,
    sink::FlowSink,
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_document::{
    flow::{OnLeaseLoss, Spec, reason::Code},
    token::Token,
};
use tenure_flow_rules::{
    gap::{Gap, GapKind, GapRecords, Interruption},
    grant::{ClaimContext, Grant},
    supervisor::Exit,
};
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sinks::registry::Sinks;
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::timeout,
};

use super::upstream::{line, listen};
use crate::support::{self, TIMEOUT, archive::gaps_when, eventually, spec, world};

/// One node, one SQLite file, and an upstream that the test controls.
struct Bed {
    directory: tempfile::TempDir,
    listener: TcpListener,
    address: String,
    sinks: Arc<Sinks>,
    connectors: Connectors,
}

/// One run of the flow.
struct Run {
    stop: StopSignal,
    gauge: Arc<Gauge>,
    task: JoinHandle<Exit>,
}

impl Bed {
    async fn new() -> Bed {
        let (listener, address) = listen().await;
        let sinks = Arc::new(Sinks::new("tenure/n1/00000001", world()));
        let opener = Arc::new(Sources::new(ExecList::default()));
        let connectors = Connectors::new(Setup { world: world(), opener, sinks: sinks.clone() });
        Bed { directory: tempfile::tempdir().unwrap(), listener, address, sinks, connectors }
    }

    fn flow(&self) -> Arc<Spec> {
        self.flow_with(&self.address, json!({"n": "/seq"}))
    }

    fn flow_with(&self, address: &str, columns: Value) -> Arc<Spec> {
        let document = json!({
            "id": "f",
            "source": {"tcp": {"address": address, "hello": "FROM {position|0}\n"}},
            "codec": {"ndjson": {"position": {"at": "/seq", "order": "increasing"}}},
            "sink": {"sqlite": {"path": self.directory.path().join("feeds.db"), "table": "t", "columns": columns}},
        });
        spec(&document.to_string())
    }

    fn start(&self, flow: Arc<Spec>, grant: Grant) -> Run {
        let (stop, gauge) = (StopSignal::new(), Arc::new(Gauge::default()));
        let body = self.connectors.run(grant, flow, stop.clone(), gauge.clone(), Arc::new(drop));
        Run { stop, gauge, task: tokio::spawn(body) }
    }

    /// Accepts the flow's connection, and checks the position that the flow requests.
    async fn accept(&self, position: u64) -> TcpStream {
        let (mut stream, _) = timeout(TIMEOUT, self.listener.accept()).await.unwrap().unwrap();
        assert_eq!(line(&mut stream).await, format!("FROM {position}\n"));
        stream
    }

    /// Runs the flow for the first time, until the upstream has sent `records` and closed the connection. Returns the
    /// context for the next run.
    async fn first_run(&self, records: RangeInclusive<u64>) -> ClaimContext {
        let run = self.start(self.flow(), grant(1, because(GapKind::Planned, "new")));
        send(&mut self.accept(0).await, records).await;
        let Exit::Failed(reason) = run.exit().await else { panic!("the upstream closed the connection") };
        // The next run gets a ledger of its own, which could overtake this run's last write.
        let sink: Arc<dyn FlowSink> = self.sinks.handle(&self.flow()).unwrap();
        gaps_when(&sink, &["f"], |gaps| matches!(gaps, [first] if first.ended_at.is_some())).await;
        ClaimContext { interruptions: vec![Interruption::failure(&reason, Some(world().now()))], ..Default::default() }
    }

    /// Stores the records 1 to `count`, of which the table rejects the even ones. Returns the context of a replay.
    async fn reject_even_records(&self, count: u64) -> ClaimContext {
        self.db().execute_batch(REJECT_EVEN).unwrap();
        let run = self.start(self.flow(), grant(1, ClaimContext::default()));
        send(&mut self.accept(0).await, 1..=count).await;
        run.exit().await;
        assert_eq!(self.numbers("SELECT count(*) FROM tenure_rejected"), [count / 2]);
        ClaimContext { replay: Some(Token::first(1, 1)), ..ClaimContext::default() }
    }

    /// Waits until the flow's second gap, which follows its first start, has this outcome.
    async fn gap_with(&self, records: GapRecords, position_after: Option<&str>) -> Gap {
        let sink: Arc<dyn FlowSink> = self.sinks.handle(&self.flow()).unwrap();
        let is_judged = |gap: &Gap| gap.records == Some(records) && gap.position_after.as_deref() == position_after;
        let mut gaps = gaps_when(&sink, &["f"], |gaps| matches!(gaps, [_, gap] if is_judged(gap))).await.gaps;
        assert_eq!((&*gaps[0].reason, gaps[0].ended_at.is_some()), ("first_start", true));
        assert!(gaps[1].ended_at >= Some(gaps[1].started_at), "{gaps:?}");
        gaps.remove(1)
    }

    fn db(&self) -> Connection {
        let db = Connection::open(self.directory.path().join("feeds.db")).unwrap();
        db.busy_timeout(TIMEOUT).unwrap();
        db
    }

    fn numbers(&self, sql: &str) -> Vec<u64> {
        let db = self.db();
        let mut query = db.prepare(sql).unwrap();
        query.query_map([], |row| row.get(0).map(i64::cast_unsigned)).unwrap().map(Result::unwrap).collect()
    }

    fn stored(&self) -> Vec<u64> {
        self.numbers("SELECT n FROM t ORDER BY n")
    }

    fn position(&self) -> u64 {
        self.numbers("SELECT CAST(position AS INTEGER) FROM tenure_flow_fence")[0]
    }
}

const REJECT_EVEN: &str = "PRAGMA journal_mode = WAL; CREATE TABLE t (n INTEGER);
    CREATE TRIGGER odd BEFORE INSERT ON t WHEN new.n % 2 = 0 BEGIN SELECT RAISE(ABORT, 'the number is even'); END";

impl Run {
    async fn exit(self) -> Exit {
        timeout(TIMEOUT, self.task).await.unwrap().unwrap()
    }

    async fn stop(self) {
        self.stop.raise(Stop::Flush);
        assert_eq!(self.exit().await, Exit::Stopped);
    }

    async fn has_committed(&self, rows: u64) {
        eventually("the rows are committed", || self.gauge.committed.load(Ordering::Relaxed) >= rows).await;
    }

    async fn has_replayed(&self) {
        eventually("the replay has finished", || self.gauge.is_replay_done.load(Ordering::Relaxed)).await;
    }
}

fn grant(epoch: u64, context: ClaimContext) -> Grant {
    let grant = Grant { context: Some(Arc::new(context)), ..support::grant(OnLeaseLoss::RideThrough, epoch) };
    grant.validity.set(world().now().after(TIMEOUT));
    grant
}

fn because(kind: GapKind, reason: &'static str) -> ClaimContext {
    let interruption = Interruption::new(kind, reason, "", Some(world().now()));
    ClaimContext { interruptions: vec![interruption], ..ClaimContext::default() }
}

async fn send(stream: &mut TcpStream, records: RangeInclusive<u64>) {
    let lines: String = records.map(|seq| format!("{{\"seq\":{seq}}}\n")).collect();
    stream.write_all(lines.as_bytes()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_is_marked_as_replayed_when_the_feed_resumes_at_the_stored_position() {
    let bed = Bed::new().await;
    let run = bed.start(bed.flow(), grant(2, bed.first_run(1..=10).await));
    let mut stream = bed.accept(10).await;
    send(&mut stream, 10..=20).await;
    let gap = bed.gap_with(GapRecords::Replayed, Some("11")).await;
    assert_eq!((gap.kind, gap.is_start_exact, gap.missing), (GapKind::Failure, true, None));
    assert_eq!(gap.position_before.as_deref(), Some("10"));
    eventually("the run knows its last commit", || run.gauge.recalled().is_some_and(|it| it.last_commit_age.is_some()))
        .await;
    run.has_committed(10).await;
    run.stop().await;
    assert!(bed.stored().into_iter().eq(1..=20));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_missing_records_of_a_gap_are_counted_if_the_feed_uses_consecutive_positions() {
    let bed = Bed::new().await;
    let run = bed.start(bed.flow(), grant(2, bed.first_run(1..=10).await));
    let mut stream = bed.accept(10).await;
    send(&mut stream, 48..=48).await;
    let undecided = bed.gap_with(GapRecords::Unknown, Some("48")).await;
    send(&mut stream, 49..=50).await;
    let gap = bed.gap_with(GapRecords::Missing, Some("48")).await;
    assert_eq!((gap.missing, gap.ended_at), (Some(37), undecided.ended_at));
    run.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gap_of_an_idle_feed_ends_when_the_source_connects() {
    let bed = Bed::new().await;
    let run = bed.start(bed.flow(), grant(2, bed.first_run(1..=10).await));
    let mut stream = bed.accept(10).await;
    let silent = bed.gap_with(GapRecords::Unknown, None).await;
    send(&mut stream, 13..=15).await;
    let gap = bed.gap_with(GapRecords::Missing, Some("13")).await;
    assert_eq!((gap.missing, gap.ended_at), (Some(2), silent.ended_at));
    run.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_is_not_applied_again_when_the_flow_restarts() {
    let bed = Bed::new().await;
    bed.first_run(1..=10).await;
    let seek = |epoch| {
        let context = ClaimContext { seek: Some("4".into()), ..because(GapKind::Planned, "seek") };
        bed.start(bed.flow(), Grant { origin: 1, ..grant(epoch, context) })
    };
    let (run, mut stream) = (seek(3), bed.accept(4).await);
    assert!(run.gauge.is_seek_done.load(Ordering::Relaxed));
    let stored = bed.db().query_row("SELECT position FROM tenure_flow_fence", [], |row| row.get::<_, String>(0));
    assert_eq!(stored.unwrap(), "4");
    send(&mut stream, 4..=7).await;
    run.has_committed(3).await;
    let gap = bed.gap_with(GapRecords::Replayed, Some("5")).await;
    assert_eq!((&*gap.reason, gap.position_before.as_deref()), ("seek", Some("10")));
    run.stop().await;

    let (run, _stream) = (seek(4), bed.accept(7).await);
    run.stop().await;
    assert_eq!(bed.stored(), [1, 2, 3, 4, 5, 5, 6, 6, 7, 7, 8, 9, 10]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_stores_each_rejected_record_once_while_the_flow_keeps_reading() {
    let bed = Bed::new().await;
    let replay = bed.reject_even_records(1_000).await;
    bed.db().execute_batch("DROP TRIGGER odd").unwrap();
    let run = bed.start(bed.flow(), grant(2, replay));
    let mut stream = bed.accept(1_000).await;
    for first in (1_001..2_000).step_by(50) {
        send(&mut stream, first..=first + 49).await;
        tokio::task::yield_now().await;
    }
    run.has_replayed().await;
    run.has_committed(1_500).await;
    run.stop().await;
    assert!(bed.stored().into_iter().eq(1..=2_000));
    assert_eq!((bed.numbers("SELECT count(*) FROM tenure_rejected"), bed.position()), (vec![0], 2_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_finishes_while_the_upstream_is_down() {
    let bed = Bed::new().await;
    let replay = bed.reject_even_records(400).await;
    bed.db().execute_batch("DROP TRIGGER odd").unwrap();
    // A socket that is bound but not listening keeps its port, and refuses every connection.
    let down = tokio::net::TcpSocket::new_v4().unwrap();
    down.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let run = bed.start(bed.flow_with(&down.local_addr().unwrap().to_string(), json!({"n": "/seq"})), grant(2, replay));
    let gauge = run.gauge.clone();
    let exit = run.exit().await;
    assert!(matches!(&exit, Exit::Failed(reason) if reason.code == Code::SourceUnreachable), "{exit:?}");
    assert!(gauge.is_replay_done.load(Ordering::Relaxed));
    assert!(bed.stored().into_iter().eq(1..=400));
    assert_eq!((bed.numbers("SELECT count(*) FROM tenure_rejected"), bed.position()), (vec![0], 400));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replayed_records_remain_rejected_if_the_table_still_does_not_accept_them() {
    let bed = Bed::new().await;
    let run = bed.start(bed.flow(), grant(2, bed.reject_even_records(1_000).await));
    let mut stream = bed.accept(1_000).await;
    run.has_replayed().await;
    assert_eq!(run.gauge.rejected.load(Ordering::Relaxed), 500);
    let again = bed.numbers("SELECT raw ->> 'n' FROM tenure_rejected WHERE epoch = 2 ORDER BY id");
    assert!(again.into_iter().eq((2..=1_000).step_by(2)));
    assert_eq!(bed.numbers("SELECT count(*) FROM tenure_rejected"), [500]);
    send(&mut stream, 1_001..=1_001).await;
    run.has_committed(1).await;
    run.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_whose_gaps_cannot_be_recorded_keeps_running_with_a_warning() {
    let bed = Bed::new().await;
    bed.db().execute_batch("CREATE TABLE tenure_gaps (mine); INSERT INTO tenure_gaps VALUES (7)").unwrap();
    let run = bed.start(bed.flow(), grant(1, because(GapKind::Planned, "new")));
    let mut stream = bed.accept(0).await;
    eventually("the flow has a warning", || !run.gauge.warnings().is_empty()).await;
    let warning = run.gauge.warnings().remove(0).detail;
    assert!(warning.contains("no such column: flow; rename or drop the existing tenure_gaps"), "{warning}");
    send(&mut stream, 1..=3).await;
    run.has_committed(3).await;
    run.stop().await;
    assert_eq!(bed.numbers("SELECT * FROM tenure_gaps"), [7]);
}
