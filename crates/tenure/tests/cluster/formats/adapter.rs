//! Runs the adapter and the catalog in `examples/adapter`. Only their addresses and the path of the list are changed.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::{client::Api, feeds::FeedPlan};
use tenure_testbed::port::free_address;
use tokio::{
    io::{self, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpSocket, TcpStream},
    process::{Child, Command},
    sync::watch,
    time::{sleep, timeout},
};
use tokio_postgres::Client;

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

const FLOWS: u32 = 2_000;
/// The gateway reports an error for this meter after its first reading.
const FAULTY_METER: u32 = 9_999;
/// The number of readings that every meter produces just before a kill.
const BURST: u64 = 10;
/// The time of reading 0, in milliseconds since 1970: 2026-01-01 00:00:00.250 UTC. Each reading is one second later.
const START_MILLIS: u64 = 1_767_225_600_250;

const SUBSCRIBE: u8 = 1;
const ACCEPTED: u8 = 2;
const READING: u8 = 3;
const HEARTBEAT: u8 = 4;
const ERROR: u8 = 5;

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/adapter").join(name)
}

/// Starts one of the example's programs and waits until it listens. Dropping the result kills the program.
async fn start(program: &str, arguments: &[String]) -> Child {
    let mut command = Command::new("python3");
    command.arg("-B").arg(example(program)).args(arguments).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().expect("python3 is installed");
    let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
    let line = timeout(TIMEOUT, lines.next_line()).await.expect("the program starts in time").expect("its output");
    assert!(line.is_some_and(|line| line.starts_with("listening on")), "{program} did not start");
    child
}

async fn start_adapter(address: SocketAddr, gateway: SocketAddr) -> Child {
    start("adapter.py", &[format!("--listen={address}"), format!("--gateway={gateway}")]).await
}

/// Returns the highest resident set size that the process has had, in MiB.
fn peak_memory(process: &Child) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id().expect("it runs"))).expect("its status");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    peak.expect("a peak").parse::<u64>().expect("a number") / 1024
}

async fn apply_catalog(api: &Api, adapter: SocketAddr, list: &Path) {
    let mut text = fs::read_to_string(example("meters.yaml")).expect("the catalog");
    for (from, to) in
        [("127.0.0.1:7411", adapter.to_string()), ("examples/adapter/meters.csv", list.display().to_string())]
    {
        assert!(text.contains(from), "the catalog has {from}");
        text = text.replace(from, &to);
    }
    let catalog: Value = serde_saphyr::from_str(&text).expect("a document");
    let body = Some(("application/json", catalog.to_string()));
    api.call(Method::PUT, "/v1/catalogs/meters", body).await.expect("the catalog is applied");
}

async fn wait_for_reason(api: &Api, flow: &str, text: &str) {
    until(&format!("the reason of {flow} contains {text:?}"), TIMEOUT, || async {
        api.flow(flow).await.is_ok_and(|flow| flow["reason"].to_string().contains(text))
    })
    .await;
}

/// Waits until `meters` meters have stored the reading numbered `seq`.
async fn wait_for_reading(database: &Client, meters: u32, seq: u64) {
    let sql = format!("SELECT count(DISTINCT meter) FROM readings WHERE seq = {seq} AND meter <> {FAULTY_METER}");
    let start = Instant::now();
    loop {
        let found = database.query_one(&sql, &[]).await.map_or(0, |row| row.get::<_, i64>(0));
        if found == i64::from(meters) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "only {found} of {meters} meters have stored reading {seq}");
        sleep(Duration::from_millis(250)).await;
    }
}

/// A mock of the gateway, which shares no code with the adapter. All meters have the same number of readings.
#[derive(Clone, Default)]
struct Gateway {
    /// The sequence number of the latest reading.
    latest: watch::Sender<u64>,
    /// The number of readings that the gateway has written to its sockets.
    sent: Arc<AtomicU64>,
    /// The number of subscriptions that started from the first reading.
    from_start: Arc<AtomicU64>,
    connections: Arc<AtomicU64>,
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &(payload.len() as u16).to_be_bytes(), payload].concat()
}

fn reading(meter: u32, seq: u64) -> Vec<u8> {
    let watts = meter as i32 - seq as i32;
    frame(READING, &[&seq.to_be_bytes()[..], &(START_MILLIS + seq * 1000).to_be_bytes(), &watts.to_be_bytes()].concat())
}

impl Gateway {
    fn listen(&self) -> SocketAddr {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let listener = socket.listen(4096).expect("a listener");
        let (address, gateway) = (listener.local_addr().expect("its address"), self.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let gateway = gateway.clone();
                tokio::spawn(async move {
                    gateway.connections.fetch_add(1, Ordering::Relaxed);
                    let _disconnected = gateway.serve(stream).await;
                    gateway.connections.fetch_sub(1, Ordering::Relaxed);
                });
            }
        });
        address
    }

    async fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        let (kind, length) = (stream.read_u8().await?, stream.read_u16().await?);
        let (meter, mut after) = (stream.read_u32().await?, stream.read_u64().await?);
        let mut key = vec![0; usize::from(length).saturating_sub(12)];
        stream.read_exact(&mut key).await?;
        if kind != SUBSCRIBE || key != format!("key-{meter}").as_bytes() {
            return stream.write_all(&frame(ERROR, b"bad subscription")).await;
        }
        stream.write_all(&[frame(ACCEPTED, b""), frame(HEARTBEAT, b"")].concat()).await?;
        if meter == FAULTY_METER {
            return stream.write_all(&[reading(meter, 1), frame(ERROR, b"the sensor has failed")].concat()).await;
        }
        self.from_start.fetch_add(u64::from(after == 0), Ordering::Relaxed);
        let mut latest = self.latest.subscribe();
        loop {
            let last = tokio::select! {
                latest = latest.wait_for(|latest| *latest > after) => (*latest.expect("a sender")).min(after + 1000),
                closed = stream.read_u8() => return closed.map(drop),
            };
            stream.write_all(&(after + 1..=last).flat_map(|seq| reading(meter, seq)).collect::<Vec<u8>>()).await?;
            self.sent.fetch_add(last - after, Ordering::Relaxed);
            after = last;
        }
    }

    /// Adds readings to every meter, and returns the sequence number of the last one.
    fn produce(&self, readings: u64) -> u64 {
        self.latest.send_modify(|latest| *latest += readings);
        *self.latest.borrow()
    }

    /// Adds a burst of readings, and returns as soon as the first of them is stored, while the others are in flight.
    async fn start_burst(&self, database: &Client) {
        let sql = format!("SELECT FROM readings WHERE seq > {} LIMIT 1", self.produce(BURST) - BURST);
        until("the burst has begun to arrive", TIMEOUT, || async {
            database.query_opt(&sql, &[]).await.expect("the readings").is_some()
        })
        .await;
    }
}

/// Both nodes run on this machine, so they share one adapter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_flows_that_share_an_adapter_store_each_record_once_despite_crashes() {
    let mut bed = Bed::new(1, 1, &FeedPlan::new(1)).await;
    let (gateway, address) = (Gateway::default(), free_address());
    let upstream = gateway.listen();
    let mut adapter = start_adapter(address, upstream).await;
    let list = bed.fleet.dir().join("meters.csv");
    let rows: String = (1..=FLOWS).chain([FAULTY_METER]).map(|meter| format!("{meter},key-{meter}\n")).collect();
    fs::write(&list, format!("meter,key\n{rows}")).expect("a file");
    let (api, database) = (bed.api(), bed.database().await);
    apply_catalog(&api, address, &list).await;

    wait_for_reading(&database, FLOWS, gateway.produce(1)).await;
    wait_for_reason(&api, &format!("meter.{FAULTY_METER}"), "the sensor has failed").await;
    let from_start = gateway.from_start.load(Ordering::Relaxed);

    gateway.start_burst(&database).await;
    adapter.kill().await.expect("the adapter is killed");
    let killed = Instant::now();
    adapter = start_adapter(address, upstream).await;
    wait_for_reading(&database, FLOWS, gateway.produce(1)).await;
    figure(format!("adapter killed: all {FLOWS} flows had caught up after {:.1?}", killed.elapsed()));

    let flows = bed.flows().await;
    let moved = bed.of(&flows, 1).len();
    assert!(moved > 0, "the node to be killed runs flows");
    gateway.start_burst(&database).await;
    bed.kill(1);
    let (killed, last) = (Instant::now(), gateway.produce(1));
    wait_for_reading(&database, FLOWS, last).await;
    figure(format!("node killed: its {moved} flows had caught up after {:.1?}", killed.elapsed()));

    assert_eq!(gateway.from_start.load(Ordering::Relaxed), from_start, "every flow resumed from its position");
    let sql = format!(
        "SELECT count(*), count(DISTINCT (meter, seq)),
                count(*) FILTER (WHERE seq BETWEEN 1 AND {last} AND watts = meter - seq
                                 AND measured_at = timestamptz '2026-01-01 00:00:00.25Z' + seq * interval '1 second'),
                (SELECT count(*) FROM tenure_rejected)
         FROM readings WHERE meter <> {FAULTY_METER}"
    );
    let row = database.query_one(&sql, &[]).await.expect("the readings are counted");
    let all = i64::from(FLOWS) * last as i64;
    assert_eq!([0, 1, 2, 3].map(|at| row.get::<_, i64>(at)), [all, all, all, 0], "stored, distinct, correct, rejected");
    until("the adapter has closed the killed node's subscriptions", TIMEOUT, || async {
        gateway.connections.load(Ordering::Relaxed) == u64::from(FLOWS)
    })
    .await;
    figure(format!(
        "{FLOWS} flows, {all} readings, each stored once; adapter's peak memory {} MiB",
        peak_memory(&adapter)
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_shows_an_error_from_the_example_gateway_as_its_reason() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let (address, upstream) = (free_address(), free_address());
    let mut gateway = start("gateway.py", &[upstream.to_string()]).await;
    let _adapter = start_adapter(address, upstream).await;
    let api = bed.api();
    apply_catalog(&api, address, &example("meters.csv")).await;
    wait_for_reading(&bed.database().await, 2, 2).await;
    wait_for_reason(&api, "meter.3", "wrong key for meter 3").await;
    gateway.kill().await.expect("the gateway is killed");
    wait_for_reason(&api, "meter.1", "ConnectionRefusedError").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_adapter_applies_backpressure_to_the_upstream_when_a_flow_stops_reading() {
    const BACKLOG: u64 = 50_000_000;
    let (gateway, address) = (Gateway::default(), free_address());
    gateway.latest.send_replace(BACKLOG);
    let adapter = start_adapter(address, gateway.listen()).await;
    let idle_memory = peak_memory(&adapter);
    let mut flow = BufReader::new(TcpStream::connect(address).await.expect("a connection"));
    let hello = json!({ "meter": "1", "key": "key-1", "after": 0 });
    flow.write_all(format!("{hello}\n").as_bytes()).await.expect("the hello is sent");

    // The gateway's writes block once the sockets' buffers are full.
    let (start, mut sent) = (Instant::now(), 0);
    loop {
        sleep(Duration::from_secs(2)).await;
        let before = std::mem::replace(&mut sent, gateway.sent.load(Ordering::Relaxed));
        let growth = peak_memory(&adapter) - idle_memory;
        assert!(growth < 8 && start.elapsed() < TIMEOUT, "the adapter read {sent} readings, and grew by {growth} MiB");
        if sent > 0 && sent == before {
            break;
        }
    }
    drop(flow);
    until("the adapter has closed the subscription", TIMEOUT, || async {
        gateway.connections.load(Ordering::Relaxed) == 0
    })
    .await;
}
