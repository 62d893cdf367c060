//! The harness for the database tests: flow documents, a node that restarts failed flows, and a PostgreSQL server.

use std::{
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_connector::{
    gauge::Gauge,
    stop::{Stop, StopSignal},
};
use tenure_document::{
    flow::{OnLeaseLoss, Reason, Spec},
    id::FlowId,
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    grant::{Grant, Validity},
    supervisor::Exit,
};
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sinks::registry::Sinks;
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_testbed::{feed::RecordFeed, server::Postgres};
use tokio::task::JoinHandle;

use crate::support::{self, world};

/// Timeout for [`until`]. Some tests make the database spend a quarter of a minute on their rows.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a flow that writes `feed` to a table with a `seq` column and the given other columns.
pub(crate) fn spec(feed: &RecordFeed, id: &str, url: &str, table: &str, columns: Value) -> Arc<Spec> {
    spec_with(feed, id, url, json!({"table": table, "columns": columns}))
}

/// Returns a flow that writes `feed` to a PostgreSQL sink with the options in `sink`.
pub(crate) fn spec_with(feed: &RecordFeed, id: &str, url: &str, mut sink: Value) -> Arc<Spec> {
    sink["url"] = json!({"file": secret(url)});
    let mut columns = json!({"seq": {"at": "/seq", "type": "bigint"}});
    columns.as_object_mut().unwrap().extend(sink["columns"].as_object().cloned().unwrap_or_default());
    sink["columns"] = columns;
    let codec = json!({"ndjson": {"position": {"at": "/seq", "order": "increasing"}}});
    let flow = json!({"id": id, "source": feed.upstream.tcp(), "codec": codec, "sink": {"postgres": sink}});
    support::spec(&flow.to_string())
}

/// Writes a connection string to a temporary file that lasts as long as the test process, and returns its path.
fn secret(url: &str) -> String {
    static DIR: LazyLock<tempfile::TempDir> = LazyLock::new(|| tempfile::tempdir().unwrap());
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let file = DIR.path().join(NUMBER.fetch_add(1, Ordering::Relaxed).to_string());
    std::fs::write(&file, url).unwrap();
    file.to_str().unwrap().to_owned()
}

/// A minimal node for tests. It has only the connectors, which are all that a flow needs.
pub(crate) struct Node(Connectors);

impl Node {
    pub(crate) fn new(name: &str) -> Node {
        let sinks = Arc::new(Sinks::new(&format!("tenure/{name}/00000001"), world()));
        let opener = Arc::new(Sources::new(ExecList::default()));
        Node(Connectors::new(Setup { world: world(), opener, sinks }))
    }

    /// Runs a flow until it is stopped, and restarts it shortly after each failure.
    pub(crate) fn run(&self, spec: &Arc<Spec>) -> Running {
        let (failures, over): (Arc<Mutex<Vec<Reason>>>, Arc<AtomicBool>) = Default::default();
        let stop = Arc::new(Mutex::new(StopSignal::new()));
        let (connectors, spec) = (self.0.clone(), Arc::clone(spec));
        let (failed, ended, signal) = (failures.clone(), over.clone(), stop.clone());
        let task = tokio::spawn(async move {
            let mut token = Token::first(1, 1);
            while !ended.load(Ordering::SeqCst) {
                let this = StopSignal::new();
                *signal.lock().unwrap() = this.clone();
                let (grant, gauge) = (grant(&spec.id, token), Arc::new(Gauge::default()));
                match connectors.run(grant, spec.clone(), this, gauge, Arc::new(drop)).await {
                    Exit::Failed(reason) => failed.lock().unwrap().push(reason),
                    Exit::Stopped => return,
                    other => panic!("{other:?}"),
                }
                token = token.next_attempt();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Running { failures, over, stop, task }
    }
}

fn grant(flow: &FlowId, token: Token) -> Grant {
    let validity = Validity::until(Moment(u64::MAX));
    Grant { flow: flow.clone(), token, validity, ..support::grant(OnLeaseLoss::RideThrough, 1) }
}

pub(crate) struct Running {
    failures: Arc<Mutex<Vec<Reason>>>,
    over: Arc<AtomicBool>,
    stop: Arc<Mutex<StopSignal>>,
    task: JoinHandle<()>,
}

impl Running {
    /// Returns the reason for each failure so far.
    pub(crate) fn failures(&self) -> Vec<String> {
        self.failures.lock().unwrap().iter().map(Reason::to_string).collect()
    }

    pub(crate) async fn stop(self) {
        self.over.store(true, Ordering::SeqCst);
        self.stop.lock().unwrap().raise(Stop::Flush);
        self.task.await.unwrap();
    }
}

/// Returns a server that these tests share. It stops when the process exits.
pub(crate) fn server() -> &'static Postgres {
    static SERVER: LazyLock<Postgres> = LazyLock::new(Postgres::start);
    &SERVER
}

/// Polls a query until it returns `wanted`. On timeout, panics with the last result.
pub(crate) async fn until(url: &str, sql: &str, wanted: &str) {
    let start = Instant::now();
    loop {
        let (at, query) = (url.to_owned(), sql.to_owned());
        let output = tokio::task::spawn_blocking(move || server().sql(&at, &query)).await.unwrap();
        if output == wanted {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "{sql}: got {output} instead of {wanted}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
