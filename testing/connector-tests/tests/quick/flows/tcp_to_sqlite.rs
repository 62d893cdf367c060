//! End-to-end tests on one machine: a TCP feed with positions is written to SQLite while the flow's holder changes.

use std::{
    io::{self, Write as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use rusqlite::{Connection, OpenFlags};
use tenure_connector::{
    gauge::Gauge,
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_document::{
    flow::{
        OnLeaseLoss::{self, RideThrough, Stop as Strict},
        Reason, Spec,
        reason::Code,
    },
    moment::Rng,
    token::Token,
};
use tenure_flow_rules::{grant::Grant, supervisor::Exit};
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sinks::registry::Sinks;
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_testbed::upstream::Upstream;
use tokio::task::JoinHandle;

use crate::support::{self, TIMEOUT, eventually, spec, world};

/// Starts a feed of records numbered 1 to `last`. The feed resumes inclusively: it starts with the record at the
/// requested position, which the client already has.
fn feed(last: u64) -> Upstream {
    growing_feed(Arc::new(last.into()))
}

/// Like [`feed`], but each connection reads the current value of `last`.
fn growing_feed(last: Arc<AtomicU64>) -> Upstream {
    Upstream::start(move |mut client| {
        let from = client.line().trim_end_matches('\n').strip_prefix("FROM ").unwrap().parse().unwrap_or(1);
        let mut stream = client.into_stream();
        for seq in from..=last.load(Ordering::SeqCst) {
            if stream.write_all(format!("{{\"seq\":{seq},\"price\":{}.5}}\n", seq * 10).as_bytes()).is_err() {
                return;
            }
            if seq % 64 == 0 {
                thread::sleep(Duration::from_millis(1));
            }
        }
        // Keep the connection open without sending anything more.
        drop(io::read_to_string(stream));
    })
}

fn flow(feed: &Upstream, file: &Path, order: &str) -> Arc<Spec> {
    spec(&format!(
        r#"{{"id": "f", "source": {{"tcp": {{"address": "{}", "hello": "FROM {{position}}\n"}}}},
             "codec": {{"ndjson": {{"position": {{"at": "/seq", "order": "{order}"}}}}}},
             "sink": {{"sqlite": {{"path": {file:?}, "table": "trades",
                        "columns": {{"seq": "/seq", "price": "/price", "raw": ""}}}}}}}}"#,
        feed.address
    ))
}

struct Node {
    connectors: Connectors,
}

struct Attempt {
    stop: StopSignal,
    gauge: Arc<Gauge>,
    task: JoinHandle<Exit>,
}

impl Node {
    fn new(name: &str) -> Node {
        let sinks = Arc::new(Sinks::new(&format!("tenure/{name}/00000001"), world()));
        Node {
            connectors: Connectors::new(Setup {
                world: world(),
                opener: Arc::new(Sources::new(ExecList::default())),
                sinks,
            }),
        }
    }

    fn start(&self, spec: &Arc<Spec>, grant: Grant) -> Attempt {
        let (stop, gauge) = (StopSignal::new(), Arc::new(Gauge::default()));
        let body = self.connectors.run(grant, spec.clone(), stop.clone(), gauge.clone(), Arc::new(drop));
        Attempt { stop, gauge, task: tokio::spawn(body) }
    }
}

impl Attempt {
    fn committed(&self) -> u64 {
        self.gauge.committed.load(Ordering::Relaxed)
    }

    /// Aborts the running flow at an arbitrary point and without cleanup, as if its process had been killed.
    async fn kill(self) {
        self.task.abort();
        let _ended = self.task.await;
    }
}

/// Returns a grant whose session stays valid for the whole test.
fn grant(on_lease_loss: OnLeaseLoss, epoch: u64) -> Grant {
    let grant = support::grant(on_lease_loss, epoch);
    grant.validity.set(world().now().after(TIMEOUT));
    grant
}

fn stored(file: &Path) -> Vec<u64> {
    let Ok(db) = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY) else { return Vec::new() };
    db.busy_timeout(TIMEOUT).unwrap();
    let Ok(mut query) = db.prepare("SELECT seq FROM trades ORDER BY rowid") else { return Vec::new() };
    query.query_map([], |row| row.get(0).map(i64::cast_unsigned)).unwrap().map(Result::unwrap).collect()
}

fn fence(file: &Path) -> String {
    let db = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
    db.query_row("SELECT position FROM tenure_flow_fence WHERE flow = 'f'", [], |row| row.get(0)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_record_is_stored_exactly_once_when_holders_are_killed_at_random() {
    const LAST: u64 = 20_000;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let available = Arc::new(AtomicU64::new(0));
    let feed = growing_feed(available.clone());
    let flow = flow(&feed, &file, "increasing");
    let mut rng = Rng::from_seed(11);
    for epoch in 1..=12 {
        // Each holder gets new records, however many the earlier holders stored before they were killed.
        available.store(epoch * 1500, Ordering::SeqCst);
        let node = Node::new(&format!("n{epoch}"));
        let attempt = node.start(&flow, grant(RideThrough, epoch));
        let enough = 1 + rng.below(1500);
        eventually("the attempt commits some rows", || attempt.committed() >= enough).await;
        attempt.kill().await;
    }
    available.store(LAST, Ordering::SeqCst);
    let node = Node::new("last");
    let attempt = node.start(&flow, grant(RideThrough, 13));
    eventually("all records are stored", || fence_or_none(&file).as_deref() == Some("20000")).await;
    attempt.stop.raise(Stop::Flush);
    assert_eq!(attempt.task.await.unwrap(), Exit::Stopped);
    assert!(stored(&file).into_iter().eq(1..=LAST), "in order, once each");
    assert_eq!(feed.connections(), 13);
}

fn fence_or_none(file: &Path) -> Option<String> {
    file.exists().then(|| fence(file))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_holder_writes_no_more_rows() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let feed = feed(1_000_000);
    let flow = flow(&feed, &file, "increasing");
    let (old, new) = (Node::new("old"), Node::new("new"));
    let stale = old.start(&flow, grant(RideThrough, 1));
    eventually("the old holder commits rows", || stale.committed() > 100).await;
    let fresh = new.start(&flow, grant(RideThrough, 2));
    assert_eq!(stale.task.await.unwrap(), Exit::Fenced { by: Token::first(1, 2) });
    eventually("the new holder commits rows", || fresh.committed() > 1000).await;
    let again = old.start(&flow, grant(RideThrough, 1));
    assert_eq!(again.task.await.unwrap(), Exit::Regressed { stored: Token::first(1, 2) });
    fresh.stop.raise(Stop::Flush);
    assert_eq!(fresh.task.await.unwrap(), Exit::Stopped);
    let rows = stored(&file);
    let last = rows.len() as u64;
    assert!(rows.into_iter().eq(1..=last), "in order, once each");
    assert_eq!(fence(&file), last.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_a_flow_stops_its_writes_even_if_another_node_still_runs_it() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let feed = feed(1_000_000);
    let flow = flow(&feed, &file, "opaque");
    let (holder, closer) = (Node::new("holder"), Node::new("closer"));
    let attempt = holder.start(&flow, grant(RideThrough, 1));
    eventually("the attempt commits rows", || attempt.committed() > 100).await;
    closer.connectors.close(grant(RideThrough, 2), flow.clone()).await.unwrap();
    let rows = stored(&file).len();
    assert_eq!(attempt.task.await.unwrap(), Exit::Fenced { by: Token::first(1, 2) });
    assert_eq!(stored(&file).len(), rows, "no row is written after `close` returns");
    let id = flow.id.clone();
    let fences = closer.connectors.read_fences(vec![(id.clone(), flow)]).await;
    assert_eq!(fences[&id].clone().unwrap().unwrap().token, Token::first(1, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_flow_writes_nothing_once_its_session_may_have_expired() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let feed = feed(1_000_000);
    let node = Node::new("n1");
    let grant = grant(Strict, 1);
    let attempt = node.start(&flow(&feed, &file, "opaque"), grant.clone());
    eventually("the attempt commits rows", || attempt.committed() > 100).await;
    grant.validity.set(world().now());
    let exit = attempt.task.await.unwrap();
    assert!(matches!(&exit, Exit::Failed(Reason { code: Code::LeaseDoubtful, .. })), "{exit:?}");
    assert_eq!(fence(&file), stored(&file).len().to_string());
}
