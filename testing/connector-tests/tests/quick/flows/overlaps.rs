//! Tests how a writer stores the records of overlapping connections, and what it reports to the ledger.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, ready},
};
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell};
use tenure_connector::{
    gauge::Gauge,
    sink::{
        ClaimError, Claimed, FenceStates, FlowSink, PendingWrite, SinkOpener,
        ledger::{GapTable, Ledger, LedgerError},
    },
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_document::{
    flow::{OnLeaseLoss::RideThrough, Reason, Spec},
    id::FlowId,
    moment::{Moment, Rng},
    token::{Holder, Token},
};
use tenure_flow_rules::{
    continuity::{ANNOUNCEMENT_INTERVAL, Coverage, ReaderId},
    gap::{FenceBefore, Gap, GapKey, GapKind, GapRecords, Interruption, SinkTime},
    grant::{ClaimContext, Grant, Permit, Validity},
    supervisor::Exit,
};
use tenure_pipeline::{
    backlog::{BacklogSettings, Backlogs},
    connectors::{Connectors, Setup},
    pipeline::{LiveFeeds, WarmUp},
};
use tokio::{task::JoinHandle, time::Instant};

use super::{
    live_stage::{PausedClock, advance},
    model::ModelSink,
    warm_readers::ScriptedUpstream,
};
use crate::support::{grant, spec};

/// The means by which a flow recognises repeats.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Repeats {
    Position,
    Key,
    Both,
    Sequence,
}

const EVERY_KIND: [Repeats; 4] = [Repeats::Position, Repeats::Key, Repeats::Both, Repeats::Sequence];

fn document(repeats: Repeats) -> Value {
    let mut document = json!({
        "id": "f",
        "source": { "tcp": { "address": "feed:1" } },
        "codec": { "ndjson": { "where": { "/hidden": null } } },
        "sink": { "sqlite": { "path": "x", "table": "t", "columns": { "id": "/id" } } },
        "continuity": { "mode": "standby" },
    });
    if matches!(repeats, Repeats::Position | Repeats::Both) {
        document["codec"]["ndjson"]["position"] = json!({ "at": "/seq", "order": "increasing" });
    }
    if repeats == Repeats::Sequence {
        document["continuity"]["repeats"] = json!("sequence");
    }
    if matches!(repeats, Repeats::Key | Repeats::Both) {
        document["sink"]["sqlite"]["on_conflict"] = json!("skip");
    }
    document
}

/// Converts words to lines: `7` is a record, `n7` is another record with the same position, `c7` differs from `7` in a
/// field that is not stored, `f7` is filtered out, `u7` has no position, and `bad` is not JSON.
fn lines(words: &str) -> String {
    let line = |word: &str| match word.split_at(1) {
        ("b", _) => format!("{word}\n"),
        ("f", id) => format!("{{\"seq\":{id},\"id\":{id},\"hidden\":true}}\n"),
        ("n", id) => format!("{{\"seq\":{id},\"id\":{id}.0}}\n"),
        ("c", id) => format!("{{\"seq\":{id},\"id\":{id},\"connection\":2}}\n"),
        ("u", id) => format!("{{\"id\":{id}}}\n"),
        _ => format!("{{\"seq\":{word},\"id\":{word}}}\n"),
    };
    words.split_whitespace().map(line).collect()
}

#[derive(Clone)]
struct MemoryGaps {
    world: Arc<dyn World>,
    gaps: Arc<Mutex<BTreeMap<GapKey, Gap>>>,
    /// How long a read takes.
    latency: Arc<Mutex<Duration>>,
}

impl MemoryGaps {
    fn now(&self) -> SinkTime {
        self.world.unix_micros() / 1000
    }

    fn last(&self) -> Option<Gap> {
        self.gaps.lock().unwrap().values().next_back().cloned()
    }
}

impl GapTable for MemoryGaps {
    fn latest(&self, _: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        let (table, latency) = (self.clone(), *self.latency.lock().unwrap());
        Box::pin(async move {
            if !latency.is_zero() {
                table.world.sleep(latency).await;
            }
            Ok((table.now(), Vec::from_iter(table.last())))
        })
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        self.gaps.lock().unwrap().extend(gaps.into_iter().map(|gap| (gap.key, gap)));
        Box::pin(ready(Ok(())))
    }
}

/// The model sink, with a gap ledger, and with a unique key if the flow skips conflicts.
#[derive(Clone)]
struct Database {
    spec: Arc<Spec>,
    model: ModelSink,
    gaps: MemoryGaps,
    ledger: Ledger,
    last_write: Arc<AtomicI64>,
}

impl FlowSink for Database {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let claimed = self.model.claim(grant).now_or_never().unwrap().unwrap();
        let position = claimed.position.as_ref().map(|position| position.0.to_string());
        let at = self.last_write.load(Ordering::Relaxed);
        let before = FenceBefore { token: Token::first(1, 1), seq: claimed.seq, at, position };
        self.ledger.claimed(grant, Some(before));
        Box::pin(ready(Ok(claimed)))
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        self.model.fence(grant)
    }

    fn write(&self, permit: Permit<'_>, seq: u64, mut batch: Batch) -> PendingWrite {
        if self.spec.sink.skips_conflicts() {
            let stored = self.model.rows();
            batch.rows.retain(|row| stored.iter().all(|id| row.cell(0) != Cell::Number(id)));
        }
        self.last_write.store(self.gaps.now(), Ordering::Relaxed);
        self.model.write(permit, seq, batch)
    }

    fn ledger(&self) -> Option<&Ledger> {
        Some(&self.ledger)
    }
}

impl SinkOpener for Database {
    fn open(&self, _: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        Box::pin(ready(Ok(Arc::new(self.clone()) as Arc<dyn FlowSink>)))
    }

    fn read_fences(&self, _: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        Box::pin(ready(FenceStates::new()))
    }
}

impl Database {
    fn rows(&self) -> String {
        self.model.rows().join(" ")
    }

    fn latest_gap(&self) -> (Option<GapRecords>, Option<u64>) {
        self.gaps.last().map(|gap| (gap.records, gap.missing)).unwrap()
    }
}

/// The part of a node that holds the flow in one epoch.
struct HoldingNode {
    database: Database,
    connectors: Connectors,
    feeds: LiveFeeds,
    upstream: Arc<ScriptedUpstream>,
    /// The token of the next pipeline.
    token: Token,
    stop: StopSignal,
    pipeline: Option<JoinHandle<Exit>>,
    gauge: Arc<Gauge>,
    announcer: Option<JoinHandle<()>>,
}

impl HoldingNode {
    fn new(database: &Database, epoch: u64) -> HoldingNode {
        let world = database.gaps.world.clone();
        let (backlogs, spooler) = Backlogs::new(BacklogSettings::default(), world.clone(), &Rng::from_seed(epoch));
        drop(tokio::spawn(spooler));
        let (feeds, upstream) = (LiveFeeds::new(backlogs), Arc::new(ScriptedUpstream::default()));
        let setup = Setup { world, opener: upstream.clone(), sinks: Arc::new(database.clone()) };
        let connectors = Connectors::new(setup).with_live_feeds(feeds.clone());
        let (database, token, stop) = (database.clone(), Token::first(1, epoch), StopSignal::new());
        HoldingNode {
            database,
            connectors,
            feeds,
            upstream,
            token,
            stop,
            pipeline: None,
            gauge: Arc::default(),
            announcer: None,
        }
    }

    fn grant(&self) -> Grant {
        Grant { token: self.token, validity: Validity::until(Moment(u64::MAX)), ..grant(RideThrough, self.token.epoch) }
    }

    /// Sends records on the node's latest connection.
    async fn send(&self, words: &str) {
        if !words.is_empty() {
            self.upstream.send(self.upstream.connections() - 1, &lines(words)).await;
        }
    }

    /// Opens a warm reader, and waits until it has these records and is established. Words before a `|` are its snapshot.
    async fn warm_up(&self, words: &str, may_discard: bool) {
        let (snapshot, words) = words.split_once('|').unwrap_or(("", words));
        let (spec, Grant { validity, holder, .. }) = (self.database.spec.clone(), self.grant());
        self.connectors.warm_up(WarmUp { reader: ReaderId(1), spec, may_discard, validity, holder });
        advance(0).await;
        self.send(snapshot).await;
        advance(1100).await;
        self.send(words).await;
        advance(2000).await;
    }

    fn adopt(&self, coverage: Coverage) {
        self.feeds.adopt(&self.grant(), coverage);
    }

    /// Starts a pipeline while the previous holder may still be writing, and waits for the ledger.
    async fn run(&mut self) {
        let moved = Interruption::new(GapKind::Planned, "balance", "", Some(self.database.gaps.world.now()));
        let context = ClaimContext {
            interruptions: vec![moved],
            rivals_last_write: Some(OnceLock::new()),
            reader: Some(ReaderId(1)),
            ..ClaimContext::default()
        };
        let (grant, spec) = (Grant { context: Some(Arc::new(context)), ..self.grant() }, self.database.spec.clone());
        (self.token, self.stop) = (self.token.next_attempt(), StopSignal::new());
        let pipeline = self.connectors.run(grant, spec, self.stop.clone(), self.gauge.clone(), Arc::new(drop));
        self.pipeline = Some(tokio::spawn(pipeline));
        advance(300).await;
    }

    async fn stop(&self) {
        self.feeds.close_reader(&self.database.spec.id, true);
        self.stop.raise(Stop::Flush);
        advance(0).await;
    }

    /// Sends the backlog of `old`, whose pipeline has ended, to this node.
    async fn receive_from(&self, old: &HoldingNode) {
        let (flow, backlogs) = (&self.database.spec.id, old.feeds.backlogs());
        old.feeds.close_reader(flow, false);
        backlogs.release(flow);
        while let Some(parcel) = backlogs.pack(flow, Holder(2)).await {
            self.feeds.backlogs().accept(&parcel.bytes).await.unwrap();
            backlogs.delivered(&parcel);
        }
        advance(0).await;
    }

    /// Announces the node's commits to its own warm reader and to that of `second`, until the node is frozen.
    fn announce_to(&mut self, second: &HoldingNode) {
        let (feeds, second, flow) = (self.feeds.clone(), second.feeds.clone(), self.database.spec.id.clone());
        self.announcer = Some(tokio::spawn(async move {
            loop {
                drop(tokio::time::timeout(ANNOUNCEMENT_INTERVAL, feeds.backlogs().announcements_needed()).await);
                feeds.announce_locally(&flow);
                let sent = feeds.announce([flow.clone()]);
                let response = second.follow(&sent.request());
                feeds.announced(sent, response.as_deref());
            }
        }));
    }

    /// Ends the node's announcements.
    fn cut_off(&self) {
        self.announcer.iter().for_each(JoinHandle::abort);
    }
}

/// Returns a database, a holder that has stored these records, and the flow's next holder.
async fn after_storing(document: &Value, words: &str) -> (Database, HoldingNode, HoldingNode) {
    let world: Arc<dyn World> = Arc::new(PausedClock(Instant::now()));
    let gaps = MemoryGaps { world: world.clone(), gaps: Arc::default(), latency: Arc::default() };
    let ledger = Ledger::new(Box::new(gaps.clone()), world);
    let database = Database {
        spec: spec(&document.to_string()),
        model: ModelSink::default(),
        gaps,
        ledger,
        last_write: Arc::default(),
    };
    let (mut old, new) = (HoldingNode::new(&database, 1), HoldingNode::new(&database, 2));
    old.announce_to(&new);
    old.run().await;
    old.send(words).await;
    advance(300).await;
    (database, old, new)
}

/// Hands the flow over from a holder that has stored `stored` while a warm reader has received `kept`. Words before a `|`
/// precede that time: the holder has stored them earlier, and the warm reader has received them as a snapshot.
async fn handed_over(repeats: Repeats, stored: &str, kept: &str) -> (Database, HoldingNode) {
    let [(earlier, stored), (snapshot, kept)] =
        [stored, kept].map(|words| words.split_once('|').unwrap_or(("", words)));
    let (database, old, mut new) = after_storing(&document(repeats), earlier).await;
    advance(5000).await;
    new.warm_up(&format!("{snapshot}|"), false).await;
    old.send(stored).await;
    new.send(kept).await;
    advance(4000).await;
    old.stop().await;
    new.adopt(Coverage::Unknown);
    new.run().await;
    (database, new)
}

const DELAYED: (Option<GapRecords>, Option<u64>) = (Some(GapRecords::Delayed), None);
const UNKNOWN: (Option<GapRecords>, Option<u64>) = (Some(GapRecords::Unknown), None);

#[tokio::test(start_paused = true)]
async fn a_handover_stores_each_record_once_whichever_connection_is_ahead() {
    for repeats in EVERY_KIND {
        for (kept, later) in [("3 4", "5 6 7"), ("3 4 5 6", "7"), ("c3 c4 c5 c6", "c7")] {
            let (database, new) = handed_over(repeats, "1 2|3 4 5", kept).await;
            new.send(later).await;
            advance(300).await;
            assert_eq!(database.rows(), "1 2 3 4 5 6 7", "{repeats:?}, {kept}");
            let counts = [&new.gauge.committed, &new.gauge.repeated, &new.gauge.rejected];
            assert_eq!(counts.map(|count| count.load(Ordering::Relaxed)), [2, 3, 0], "{repeats:?}, {kept}");
            assert_eq!(database.latest_gap(), DELAYED, "{repeats:?}, {kept}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_records_and_rows_without_a_position_are_not_repeated_by_a_takeover() {
    for repeats in EVERY_KIND {
        let (database, _) = handed_over(repeats, "1 bad u90 2 f3", "1 bad u90 2 f3 u91 4").await;
        assert_eq!(database.rows(), "1 90 2 91 4", "{repeats:?}");
        assert_eq!(database.model.rejected(), ["bad"], "{repeats:?}");
        assert_eq!(database.latest_gap(), DELAYED, "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_recorded_if_the_new_connection_does_not_overlap_the_stored_records() {
    for (repeats, expected) in [(Repeats::Position, (Some(GapRecords::Missing), Some(3))), (Repeats::Key, UNKNOWN)] {
        let (database, _) = handed_over(repeats, "1 2|", "6 7 8").await;
        assert_eq!((&*database.rows(), database.latest_gap()), ("1 2 6 7 8", expected), "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_new_holder_stores_the_records_that_the_old_holder_missed() {
    for repeats in EVERY_KIND {
        let (database, _) = handed_over(repeats, "1 3 5", "1 2 3 4 5 6").await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 3 5 2 4 6", 0), "{repeats:?}");
        assert_eq!(database.latest_gap(), DELAYED, "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_key_records_are_rejected_if_the_connections_never_match() {
    for (repeats, rows, rejected) in
        [(Repeats::Position, "1 3 5 6", 2), (Repeats::Sequence, "1 3 5", 3), (Repeats::Key, "1 3 5 2 4 6", 0)]
    {
        let (database, _) = handed_over(repeats, "1 3 5", "2 4 6").await;
        advance(5000).await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), (rows, rejected), "{repeats:?}");
        assert_eq!(database.latest_gap(), UNKNOWN, "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn identical_records_are_stored_as_often_as_the_feed_has_sent_them() {
    let (database, new) = handed_over(Repeats::Sequence, "7 7|7 8 7 7", "7 8 7 7 7").await;
    new.send("8 7").await;
    advance(300).await;
    assert_eq!((&*database.rows(), database.latest_gap()), ("7 7 7 8 7 7 7 8 7", DELAYED));
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_a_second_connection_is_not_stored_after_the_changes_that_follow_it() {
    let (database, _) = handed_over(Repeats::Sequence, "100|1 2", "200|1 2 3").await;
    assert_eq!((&*database.rows(), database.model.rejected().len()), ("100 1 2 3", 0));
}

#[tokio::test(start_paused = true)]
async fn a_takeover_is_not_lossless_if_the_new_connection_lacks_a_channel() {
    for repeats in EVERY_KIND {
        let (database, _) = handed_over(repeats, "10 21 30 41 50", "10 30 50").await;
        advance(5000).await;
        assert_eq!((&*database.rows(), database.latest_gap()), ("10 21 30 41 50", UNKNOWN), "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_keeps_what_the_holder_has_not_committed_for_longer_than_its_window() {
    for repeats in EVERY_KIND {
        let (database, old, mut new) = after_storing(&document(repeats), "").await;
        new.warm_up("", true).await;
        old.send("1").await;
        new.send("1").await;
        advance(1000).await;
        database.model.hold(true);
        old.send("2").await;
        database.model.fail(false);
        database.model.hold(false);
        new.send("2").await;
        advance(600_000).await;
        new.send("3").await;
        new.adopt(Coverage::Unknown);
        new.run().await;
        assert_eq!((&*database.rows(), new.gauge.repeated.load(Ordering::Relaxed)), ("1 2 3", 0), "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn commits_that_the_holder_could_not_announce_are_not_stored_again() {
    for (repeats, rows, rejected) in
        [(Repeats::Position, "1 2 3 4", 0), (Repeats::Key, "1 2 3 4", 0), (Repeats::Sequence, "1 2 4", 2)]
    {
        let (database, old, mut new) = after_storing(&document(repeats), "1").await;
        new.warm_up("1", false).await;
        old.cut_off();
        old.send("2").await;
        new.send("2 3").await;
        advance(1100).await;
        new.adopt(Coverage::Unknown);
        new.run().await;
        advance(4000).await;
        new.send("4").await;
        advance(300).await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), (rows, rejected), "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_received_late_from_a_frozen_holder_creates_no_duplicates() {
    for repeats in EVERY_KIND {
        let (database, old, mut new) = after_storing(&document(repeats), "1 2").await;
        new.warm_up("1 2 u90 3 u91 4", false).await;
        new.adopt(Coverage::Unknown);
        new.run().await;
        old.send("u90 3 u91 4 5").await;
        new.receive_from(&old).await;
        new.send("5 6").await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 90 3 91 4 5 6", 0), "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_adopted_backlog_is_not_stored_again_after_a_holder_whose_clock_was_ahead() {
    let (database, first, second) = after_storing(&document(Repeats::Position), "1").await;
    second.warm_up("1", false).await;
    first.cut_off();
    first.send("2 3").await;
    second.send("2 3 4").await;
    advance(1100).await;
    first.stop().await;
    // The second holder never reaches the sink. By the third one's clock, the last write was 20 minutes ago.
    second.adopt(Coverage::Unknown);
    advance(10_000).await;
    database.last_write.fetch_sub(20 * 60_000, Ordering::Relaxed);
    let (mut third, mut fourth) = (HoldingNode::new(&database, 3), HoldingNode::new(&database, 4));
    third.announce_to(&fourth);
    third.run().await;
    fourth.warm_up("", false).await;
    third.send("9").await;
    fourth.send("9").await;
    advance(4000).await;
    third.stop().await;
    fourth.adopt(Coverage::Unknown);
    fourth.run().await;
    fourth.receive_from(&second).await;
    advance(4000).await;
    assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 3 9", 4));
}

#[tokio::test(start_paused = true)]
async fn a_lagging_connection_does_not_duplicate_backlog_records_after_a_restart() {
    let (database, old, mut new) = after_storing(&document(Repeats::Position), "1 2").await;
    new.warm_up("1 2 3", true).await;
    new.adopt(Coverage::Unknown);
    new.run().await;
    old.send("3 4 5 6").await;
    new.receive_from(&old).await;
    advance(300).await;
    new.send("4").await;
    new.stop.raise(Stop::Flush);
    advance(300).await;
    new.run().await;
    new.send("5 6 7").await;
    advance(300).await;
    assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 3 4 5 6 7", 0));
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_stored_exactly_once_whether_it_reaches_the_new_holder_early_or_late() {
    for repeats in EVERY_KIND {
        for (is_late, rows) in [(false, "1 2 3 4 5 6 7"), (true, "1 4 5 6 2 3 7")] {
            let (database, old, mut new) = after_storing(&document(repeats), "1").await;
            database.model.hold(true);
            old.send("2").await;
            database.model.fail(false);
            database.model.hold(false);
            old.send("3 4 5").await;
            new.warm_up("4 5 6", false).await;
            old.stop().await;
            new.adopt(Coverage::Overlapped);
            if is_late {
                new.run().await;
                new.receive_from(&old).await;
            } else {
                new.receive_from(&old).await;
                new.run().await;
            }
            new.send("7").await;
            assert_eq!((&*database.rows(), database.model.rejected().len()), (rows, 0), "{repeats:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replacing_a_connection_during_a_write_stores_each_record_once() {
    for repeats in EVERY_KIND {
        let (database, mut node, _) = after_storing(&document(repeats), "1 2").await;
        node.warm_up("3 4 5", false).await;
        database.model.hold(true);
        node.upstream.send(0, &lines("3 4")).await;
        node.stop().await;
        node.adopt(Coverage::Overlapped);
        database.model.hold(false);
        assert!(database.model.reply());
        advance(0).await;
        node.run().await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 3 4 5", 0), "{repeats:?}");
        assert_eq!(database.latest_gap(), DELAYED, "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_during_a_takeover_neither_loses_nor_repeats_records() {
    for (repeats, is_stored) in EVERY_KIND.into_iter().flat_map(|repeats| [(repeats, false), (repeats, true)]) {
        let (database, old, mut new) = after_storing(&document(repeats), "1 2 3").await;
        new.warm_up("2 3 4 5", false).await;
        old.stop().await;
        new.adopt(Coverage::Overlapped);
        database.model.hold(true);
        new.run().await;
        database.model.fail(is_stored);
        database.model.hold(false);
        advance(0).await;
        new.run().await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 3 4 5", 0), "{repeats:?}, {is_stored}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_gap_of_an_active_live_feed_ends_when_the_first_record_arrives() {
    let mut document = document(Repeats::Position);
    document.as_object_mut().unwrap().remove("continuity");
    for (quiet_ms, tenths) in [(700, 10), (6000, 0)] {
        let (database, old, mut new) = after_storing(&document, "1").await;
        old.stop().await;
        new.run().await;
        advance(quiet_ms).await;
        new.send("2").await;
        advance(300).await;
        let gap = database.gaps.last().unwrap();
        assert_eq!((gap.ended_at.unwrap() - gap.started_at) / 100, tenths);
    }
}

#[tokio::test(start_paused = true)]
async fn old_records_resent_on_connect_do_not_prove_that_a_handover_was_lossless() {
    for repeats in [Repeats::Key, Repeats::Position] {
        for kept in ["60 1 70", "1 3|60"] {
            let (database, _) = handed_over(repeats, "1 3|", kept).await;
            assert_eq!(database.latest_gap(), UNKNOWN, "{repeats:?}, {kept}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_marked_lossless_only_once_a_lagging_connection_has_caught_up() {
    let (database, new) = handed_over(Repeats::Key, "1 2 3", "1").await;
    advance(20_000).await;
    assert_eq!(database.latest_gap(), UNKNOWN);
    new.send("2 3").await;
    advance(300).await;
    assert_eq!(database.latest_gap(), DELAYED);
}

#[tokio::test(start_paused = true)]
async fn the_record_loss_of_a_gap_stays_unknown_while_only_the_backlog_has_been_stored() {
    let (database, old, mut new) = after_storing(&document(Repeats::Key), "1").await;
    database.model.hold(true);
    old.send("2").await;
    database.model.fail(false);
    new.warm_up("6 7", false).await;
    old.stop().await;
    new.adopt(Coverage::Overlapped);
    new.receive_from(&old).await;
    new.run().await;
    assert!(database.model.reply());
    advance(300).await;
    assert_eq!((&*database.rows(), database.latest_gap()), ("1 2", UNKNOWN));
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_not_marked_lossless_if_the_previous_holder_never_reached_the_sink() {
    let (database, first, old) = after_storing(&document(Repeats::Position), "1 2").await;
    first.stop().await;
    old.warm_up("5 6", false).await;
    old.adopt(Coverage::Unknown);
    let mut new = HoldingNode::new(&database, 3);
    new.warm_up("5 6 7", false).await;
    old.stop().await;
    new.adopt(Coverage::Overlapped);
    new.receive_from(&old).await;
    new.run().await;
    advance(4000).await;
    assert_eq!((&*database.rows(), database.latest_gap()), ("1 2 5 6 7", UNKNOWN));
}

#[tokio::test(start_paused = true)]
async fn a_second_copy_of_a_backlog_is_not_stored_again() {
    let (database, old, mut new) = after_storing(&document(Repeats::Position), "1").await;
    database.model.hold(true);
    old.send("2").await;
    database.model.fail(false);
    database.model.hold(false);
    old.send("3").await;
    old.stop().await;
    let (flow, backlogs, killed) = (&database.spec.id, old.feeds.backlogs(), HoldingNode::new(&database, 3));
    backlogs.release(flow);
    let parcel = backlogs.pack(flow, Holder(3)).await.unwrap();
    killed.feeds.backlogs().accept(&parcel.bytes).await.unwrap();
    backlogs.refused(&parcel);
    new.receive_from(&old).await;
    new.run().await;
    new.send("4").await;
    new.receive_from(&killed).await;
    advance(4000).await;
    assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 3 4", 0));
}

#[tokio::test(start_paused = true)]
async fn an_overlap_is_detected_even_if_each_connection_receives_different_heartbeats() {
    for (stored, kept) in [("10 20 f25", "10 20 f27 30"), ("10 f20 20", "10 f15 20 30")] {
        let (database, _new) = handed_over(Repeats::Position, stored, kept).await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), ("10 20 30", 0), "{stored}");
        assert_eq!(database.latest_gap(), DELAYED, "{stored}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handover_is_marked_lossless_if_both_connections_were_idle() {
    for (meanwhile, expected) in [("", DELAYED), ("3", UNKNOWN)] {
        let (database, old, mut new) = after_storing(&document(Repeats::Key), "1 2").await;
        new.warm_up("", false).await;
        old.send(meanwhile).await;
        advance(1000).await;
        old.stop().await;
        new.adopt(Coverage::Overlapped);
        new.run().await;
        advance(5000).await;
        assert_eq!(database.latest_gap(), expected, "{meanwhile}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_arrives_just_after_the_handover_of_an_idle_feed_is_not_a_sign_of_loss() {
    for repeats in EVERY_KIND {
        let (database, old, mut new) = after_storing(&document(repeats), "1 2").await;
        new.warm_up("", false).await;
        advance(1000).await;
        old.stop().await;
        new.adopt(Coverage::Overlapped);
        new.run().await;
        new.send("3").await;
        advance(300).await;
        assert_eq!((&*database.rows(), database.latest_gap()), ("1 2 3", DELAYED), "{repeats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_restarts_its_numbering_at_1_is_not_mistaken_for_an_overlap() {
    for (kept, later, rows, rejected, gap) in
        [("n1 n2 n3", "n4 n5 n6", "1 2 3 4 5 6.0", 5, UNKNOWN), ("1 2 3", "4 5 6", "1 2 3 4 5 6", 0, DELAYED)]
    {
        let (database, new) = handed_over(Repeats::Position, "1 2 3 4 5", kept).await;
        advance(1000).await;
        new.send(later).await;
        advance(300).await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), (rows, rejected), "{kept}");
        assert_eq!(database.latest_gap(), gap, "{kept}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_not_marked_as_replayed_if_the_feed_has_restarted_its_numbering() {
    let mut document = document(Repeats::Position);
    document.as_object_mut().unwrap().remove("continuity");
    for (words, expected) in [("1 2 3 4 5 6", GapRecords::Replayed), ("c1 c2 c3 c4 c5 c6", GapRecords::Unknown)] {
        let (database, old, mut new) = after_storing(&document, "1 2 3").await;
        old.stop().await;
        new.run().await;
        new.send(words).await;
        advance(1000).await;
        assert_eq!((&*database.rows(), database.latest_gap()), ("1 2 3 4 5 6", (Some(expected), None)), "{words}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sink_outage_is_not_blamed_for_records_that_were_lost_before_it() {
    let (database, old, mut new) = after_storing(&document(Repeats::Position), "1 2").await;
    old.stop().await;
    new.run().await;
    database.model.hold(true);
    new.send("4 5 6").await;
    advance(6000).await;
    assert_eq!(database.latest_gap(), (Some(GapRecords::Missing), Some(1)));
    database.model.fail(false);
    database.model.hold(false);
    advance(0).await;
    new.run().await;
    let gap = database.gaps.last().unwrap();
    assert_eq!((&*database.rows(), database.latest_gap()), ("1 2 4 5 6", DELAYED));
    assert_eq!((gap.position_before.as_deref(), gap.position_after.as_deref()), (None, Some("4")));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_sink_is_not_blamed_for_a_record_that_the_previous_holder_missed() {
    let (database, first, mut old) = after_storing(&document(Repeats::Position), "1 2").await;
    first.stop().await;
    old.run().await;
    database.model.hold(true);
    old.send("5").await;
    database.model.fail(false);
    old.send("6").await;
    let mut new = HoldingNode::new(&database, 3);
    new.warm_up("4 5 6 7", true).await;
    old.stop().await;
    new.adopt(Coverage::Overlapped);
    new.receive_from(&old).await;
    new.run().await;
    advance(6000).await;
    database.model.hold(false);
    assert!(database.model.reply());
    advance(300).await;
    assert_eq!(database.rows(), "1 2 5 6 7");
    assert_eq!(database.model.rejected(), [lines("4").trim_end()]);
    let gap = database.gaps.last().unwrap();
    assert_eq!((&*gap.reason, gap.position_before), ("sink_stalled", None));
}

#[tokio::test(start_paused = true)]
async fn a_stopping_flow_waits_briefly_for_a_lagging_connection_if_it_has_no_log() {
    for (later, rejected) in [("4", 0), ("", 2)] {
        let (database, old, mut new) = after_storing(&document(Repeats::Position), "1 2 3 4").await;
        old.cut_off();
        new.warm_up("2 3", false).await;
        old.stop().await;
        new.adopt(Coverage::Overlapped);
        new.run().await;
        new.stop().await;
        new.send(later).await;
        advance(3000).await;
        assert_eq!((&*database.rows(), database.model.rejected().len()), ("1 2 3 4", rejected), "{later}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_flow_waits_briefly_for_its_last_gap_to_be_written_to_the_ledger() {
    for (latency, is_written) in [(600, true), (60_000, false)] {
        let (database, old, mut new) = after_storing(&document(Repeats::Position), "1 2").await;
        old.stop().await;
        advance(1000).await;
        *database.gaps.latency.lock().unwrap() = Duration::from_millis(latency);
        new.run().await;
        new.stop().await;
        let start = Instant::now();
        assert_eq!(new.pipeline.take().unwrap().await.unwrap(), Exit::Stopped);
        assert_eq!(database.gaps.last().unwrap().key.token.epoch == 2, is_written);
        assert!(start.elapsed() <= Duration::from_millis(2100), "{:?}", start.elapsed());
    }
}
