//! Tests many flows that connect to one host which limits the rate of new connections.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::watch,
    time::{sleep, timeout},
};

use super::host::{Peer, open};
use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// A token bucket that allows eight connections per second, with bursts of twenty.
struct Bucket {
    tokens: f64,
    at: Instant,
}

impl Bucket {
    fn admits(&mut self) -> bool {
        let now = Instant::now();
        self.tokens = (self.tokens + (now - self.at).as_secs_f64() * 8.0).min(20.0);
        self.at = now;
        let admits = self.tokens >= 1.0;
        self.tokens -= f64::from(u8::from(admits));
        admits
    }
}

#[derive(Clone)]
struct Host {
    bucket: Arc<Mutex<Bucket>>,
    /// Whether the rate limit is enforced. Until this is set, every connection is accepted.
    is_strict: Arc<AtomicBool>,
    refused: Arc<AtomicU64>,
    open: Arc<AtomicU64>,
    /// Sending on this channel closes all connections.
    closing: watch::Sender<()>,
}

impl Host {
    async fn open() -> (u16, Host) {
        let bucket = Arc::new(Mutex::new(Bucket { tokens: 20.0, at: Instant::now() }));
        let closing = watch::Sender::new(());
        let host = Host { bucket, is_strict: Arc::default(), refused: Arc::default(), open: Arc::default(), closing };
        let held = host.clone();
        let (port, _) = open(move |mut stream, _| {
            let host = host.clone();
            async move {
                if host.is_strict.load(Ordering::Relaxed) && !host.bucket.lock().expect("nobody panicked").admits() {
                    host.refused.fetch_add(1, Ordering::Relaxed);
                    let _request_bytes = stream.read(&mut [0; 1024]).await?;
                    stream.write_all(b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 0\r\n\r\n").await?;
                    return Ok(());
                }
                let (peer, mut closing) = (Peer::accept(stream, "/").await?, host.closing.subscribe());
                host.open.fetch_add(1, Ordering::Relaxed);
                closing.changed().await?;
                host.open.fetch_sub(1, Ordering::Relaxed);
                peer.leave().await
            }
        })
        .await;
        (port, held)
    }

    /// Closes all connections at once and waits until all flows have reconnected. Returns the number of refused
    /// connections and the time taken.
    async fn close_all(&self, flows: u64) -> (u64, Duration) {
        self.is_strict.store(true, Ordering::Relaxed);
        let (start, refused) = (Instant::now(), self.refused.load(Ordering::Relaxed));
        self.closing.send_replace(());
        until("all have left", TIMEOUT, || async { self.open.load(Ordering::Relaxed) < flows }).await;
        self.all_open(flows).await;
        (self.refused.load(Ordering::Relaxed) - refused, start.elapsed())
    }

    async fn all_open(&self, flows: u64) {
        until("all are open", TIMEOUT, || async { self.open.load(Ordering::Relaxed) == flows }).await;
    }
}

/// Disconnects all flows, with an optional `connection-limits` setting on the node. Returns the number of refused
/// connections.
async fn come_back(limit: Option<&str>, dir: &Path) -> u64 {
    let flows: u64 = 100;
    let (port, host) = Host::open().await;
    let config = dir.join(format!("{port}.toml"));
    let limits: BTreeMap<&str, &str> = limit.into_iter().map(|limit| ("127.0.0.1", limit)).collect();
    std::fs::write(&config, toml::to_string(&json!({ "connection-limits": limits })).expect("TOML")).expect("a file");
    let mut bed = Bed::with_roles(&["server"], &FeedPlan::new(1)).await;
    let node = bed.plan("worker");
    bed.fleet.plan_mut(node).extra.extend(["--config".to_owned(), config.display().to_string()]);
    bed.start(node).await;
    let document = |n| {
        json!({ "id": format!("f{n}"), "source": { "websocket": { "url": format!("ws://127.0.0.1:{port}") } },
                "codec": { "lines": {} }, "sink": { "sqlite": { "path": dir.join(format!("{port}.db")), "table": "t" } } })
    };
    let documents: Vec<Value> = (0..flows).map(document).collect();
    let applied = bed.api().apply(&documents).await.expect("the flows are applied");
    assert_eq!(applied.applied, flows, "{:?}", applied.first_failure());
    host.all_open(flows).await;
    let api = bed.api();
    // Flows that are waiting because of the connection rate limit must report the reason `paced`.
    let paced_reason = async {
        loop {
            let flows = api.flows().await.unwrap_or_default();
            if let Some(reason) = flows.into_values().filter_map(|flow| flow.reason).find(|why| why["code"] == "paced")
            {
                return reason;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let paced_reason = timeout(TIMEOUT, paced_reason);
    let ((refused, took), paced_reason) = tokio::join!(host.close_all(flows), paced_reason);
    figure(format!(
        "{flows} flows, limit {limit:?}: {refused} refused, all back after {took:.1?}; {}",
        paced_reason.expect("a reason")
    ));
    refused
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_that_are_disconnected_together_reconnect_within_the_rate_limit_of_their_host() {
    let dir = tempfile::tempdir().expect("a directory");
    let refused = come_back(None, dir.path()).await;
    assert!(refused < 40, "{refused} connections were refused");
    assert_eq!(come_back(Some("8/s"), dir.path()).await, 0);
}
