//! Tests of many slow feeds, whose pipelines run in the node's shard, with real sockets and SQLite.

use std::{
    path::Path,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    SinkExt as _, StreamExt as _,
    future::{BoxFuture, join_all, select},
};
use rusqlite::Connection;
use serde_json::json;
use tenure_connector::{
    gauge::Gauge,
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_document::{
    flow::OnLeaseLoss::RideThrough,
    moment::{Moment, Rng},
};
use tenure_flow_rules::{
    grant::{Grant, Validity},
    reads::{MAX_PROMPT_FLOWS, MAX_ROUND_DURATION},
    supervisor::Exit,
};
use tenure_pipeline::{
    backlog::{BacklogSettings, Backlogs},
    connectors::{Connectors, Setup},
    pipeline::{LiveFeeds, Shard},
};
use tenure_sinks::registry::Sinks;
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::oneshot,
    task::JoinHandle,
};
use tokio_tungstenite::{WebSocketStream, tungstenite::Message};

use crate::support::{eventually, grant, spec, world};

/// More flows than a node reads at once.
const FLOWS: usize = 40;
const SHARD_THREAD: &str = "shard";

/// A world that counts how often the shard's thread has read the clock. It can also interrupt a read in the shard.
struct ObservedWorld(Arc<dyn World>, AtomicU64, Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl World for ObservedWorld {
    fn now(&self) -> Moment {
        self.1.fetch_add((std::thread::current().name() == Some(SHARD_THREAD)).into(), Ordering::Relaxed);
        self.0.now()
    }

    fn unix_micros(&self) -> i64 {
        let interruption = self.2.lock().unwrap().take_if(|_| std::thread::current().name() == Some(SHARD_THREAD));
        interruption.into_iter().for_each(|interrupt| interrupt());
        self.0.unix_micros()
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(span)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }
}

enum Socket {
    Tcp(TcpStream),
    WebSocket(Box<WebSocketStream<TcpStream>>),
}

/// A running flow, and the upstream's end of its connection.
struct Flow {
    grant: Grant,
    socket: Socket,
    stop: StopSignal,
    gauge: Arc<Gauge>,
    task: JoinHandle<Exit>,
}

struct Node {
    connectors: Connectors,
    world: Arc<ObservedWorld>,
    /// Dropping this ends the shard's thread.
    _running: oneshot::Sender<()>,
}

impl Node {
    fn new(file: &Path) -> Node {
        let table = "CREATE TABLE trades (flow TEXT, seq INTEGER, price INTEGER CHECK (price >= 0))";
        Connection::open(file).unwrap().execute_batch(table).unwrap();
        let (backlogs, spooler) = Backlogs::new(BacklogSettings::default(), world(), &Rng::from_seed(1));
        drop(tokio::spawn(spooler));
        let sinks = Arc::new(Sinks::new("tenure/n/00000001", world()));
        let world = Arc::new(ObservedWorld(world(), AtomicU64::new(0), Mutex::default()));
        let setup = Setup { world: world.clone(), opener: Arc::new(Sources::new(ExecList::default())), sinks };
        let ((shard, rounds), (_running, dropped)) = (Shard::new(world.clone(), MAX_PROMPT_FLOWS), oneshot::channel());
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let run = move || drop(runtime.block_on(select(pin!(rounds), dropped)));
        std::thread::Builder::new().name(SHARD_THREAD.into()).spawn(run).unwrap();
        let connectors = Connectors::new(setup).with_live_feeds(LiveFeeds::new(backlogs).with_shard(shard));
        Node { connectors, world, _running }
    }

    /// Starts a flow, which reads a WebSocket if its number is odd. A flow that `is_prompt` never joins the shard.
    async fn start(&self, file: &Path, number: usize, is_live: bool, is_prompt: bool) -> Flow {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, id) = (listener.local_addr().unwrap(), format!("f{number}"));
        let (hello, is_tcp) = (if is_live { "LIVE\n" } else { "FROM {position|0}\n" }, number.is_multiple_of(2));
        let source = match is_tcp {
            true => json!({"tcp": {"address": address, "hello": hello}}),
            false => json!({"websocket": {"url": format!("ws://{address}/"), "hello": hello}}),
        };
        let columns = json!({"flow": {"param": "id"}, "seq": "/seq", "price": "/price"});
        let mut sink = json!({"path": file, "table": "trades", "columns": columns});
        if is_prompt {
            sink["linger"] = json!("0s");
        }
        let codec = json!({"position": {"at": "/seq", "order": "increasing"}, "where": {"/type": "trade"}});
        let (params, codec, sink) = (json!({"id": id}), json!({"ndjson": codec}), json!({"sqlite": sink}));
        let spec =
            spec(&json!({"id": id, "params": params, "source": source, "codec": codec, "sink": sink}).to_string());
        let validity = Validity::until(Moment(u64::MAX));
        let grant = Grant { flow: spec.id.clone(), validity, ..grant(RideThrough, 1) };
        let (stop, gauge) = (StopSignal::new(), Arc::<Gauge>::default());
        let task = tokio::spawn(self.connectors.run(grant.clone(), spec, stop.clone(), gauge.clone(), Arc::new(drop)));

        let (mut stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        let socket = if is_tcp {
            while stream.read_u8().await.unwrap() != b'\n' {}
            Socket::Tcp(stream)
        } else {
            let mut socket = tokio_tungstenite::accept_async(stream).await.unwrap();
            socket.next().await.unwrap().unwrap();
            Socket::WebSocket(Box::new(socket))
        };
        Flow { grant, socket, stop, gauge, task }
    }

    fn has_used_shard(&self) -> bool {
        self.world.1.load(Ordering::Relaxed) > 0
    }

    fn stop(&self, flow: &Flow) {
        self.connectors.live_feeds().unwrap().close_reader(&flow.grant.flow, true);
        flow.stop.raise(Stop::Flush);
    }
}

impl Flow {
    /// Sends the lines with one write.
    async fn send(&mut self, lines: &[String]) {
        match &mut self.socket {
            Socket::Tcp(stream) => stream.write_all(lines.concat().as_bytes()).await.unwrap(),
            Socket::WebSocket(socket) => {
                for line in lines {
                    socket.feed(Message::text(line)).await.unwrap();
                }
                socket.flush().await.unwrap();
            }
        }
    }

    fn counters(&self) -> [u64; 5] {
        let Gauge { bytes, committed, rejected, repeated, filtered, .. } = &*self.gauge;
        [bytes, committed, rejected, repeated, filtered].map(|counter| counter.load(Ordering::Relaxed))
    }

    async fn wait_for(&self, records: usize) {
        eventually("every record is counted", || self.counters()[1..].iter().sum::<u64>() == records as u64).await;
    }
}

fn trade(seq: u64, price: i64) -> String {
    format!("{}\n", json!({"type": "trade", "seq": seq, "price": price}))
}

/// Returns a feed with about four of each kind of unusual record. The first and the last record are stored.
fn random_feed(length: u64, rng: &mut Rng) -> Vec<String> {
    let (mut lines, mut last) = (vec![trade(1, 1)], trade(1, 1));
    for seq in 2..length {
        let line = match rng.below(length.div_ceil(4)) {
            0 => last.clone(),
            1 => format!("not JSON {seq}\n"),
            2 => format!("{}\n", json!({"type": "quote", "seq": seq})),
            kind => {
                last = trade(seq, if kind == 3 { -1 } else { rng.below(1000) as i64 });
                last.clone()
            }
        };
        lines.push(line);
    }
    lines.push(trade(length, 1));
    lines
}

fn query(file: &Path, sql: &str) -> Vec<String> {
    let database = Connection::open(file).unwrap();
    let mut statement = database.prepare(sql).unwrap();
    statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

/// Stores the feeds, and returns the rows, the positions, the rejected records and the counters.
async fn store(feeds: &[Vec<String>], seed: u64, is_one_by_one: bool) -> ([Vec<String>; 3], Vec<[u64; 5]>) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let flows = join_all((0..FLOWS).map(|number| node.start(&file, number, number % 4 < 2, is_one_by_one))).await;
    let counters = join_all(flows.into_iter().zip(feeds).enumerate().map(async |(number, (mut flow, lines))| {
        let (mut rng, mut sent) = (Rng::from_seed(seed + number as u64), 0);
        while sent < lines.len() {
            let count = if is_one_by_one { 1 } else { 1 + rng.below(lines.len() as u64 * 2 / 5) as usize };
            let group = &lines[sent..lines.len().min(sent + count)];
            flow.send(group).await;
            sent += group.len();
            let bytes = lines[..sent].concat().len() as u64;
            eventually("the records are read", || flow.counters()[0] == bytes).await;
            // The position of a filtered record waits for a later batch.
            if is_one_by_one && group[0].contains("trade") && !lines[..sent - 1].contains(&group[0]) {
                flow.wait_for(sent).await;
            }
        }
        flow.wait_for(sent).await;
        node.stop(&flow);
        assert_eq!((&mut flow.task).await.unwrap(), Exit::Stopped);
        flow.counters()
    }))
    .await;
    assert_eq!(node.has_used_shard(), !is_one_by_one);
    let tables = [
        "SELECT printf('%s %d %d', flow, seq, price) FROM trades ORDER BY flow, rowid",
        "SELECT printf('%s %s', flow, position) FROM tenure_flow_fence ORDER BY flow",
        "SELECT printf('%s %s %s', flow, CAST(raw AS TEXT), error) FROM tenure_rejected ORDER BY 1",
    ];
    (tables.map(|sql| query(&file, sql)), counters)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_are_read_together_give_the_same_results_as_single_records() {
    for seed in 0..tenure_testbed::size::cases(10).into() {
        let mut rng = Rng::from_seed(seed);
        // The first feeds, one of each kind, have reads that are large enough to be decoded in runs.
        let feeds = Vec::from_iter((0..FLOWS).map(|number| random_feed(if number < 4 { 200 } else { 30 }, &mut rng)));
        let (together, single) = (store(&feeds, seed, false).await, store(&feeds, seed, true).await);
        assert_eq!(together, single, "seed {seed}");
        assert!((0..5).all(|counter| single.1.iter().any(|counters| counters[counter] > 0)), "a kind is missing");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_feed_stores_the_records_that_wait_in_its_socket_when_it_stops() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flows = join_all((0..FLOWS).map(|number| node.start(&file, number, true, false))).await;
    for seq in 1..=2 {
        join_all(flows.iter_mut().map(async |flow| {
            flow.send(&[trade(seq, 1)]).await;
            flow.wait_for(seq as usize).await;
        }))
        .await;
    }
    assert!(node.has_used_shard());
    let last = Vec::from_iter((3..=50).map(|seq| trade(seq, 1)));
    for flow in &mut flows {
        flow.send(&last).await;
        node.stop(flow);
    }
    for flow in &mut flows {
        assert_eq!((&mut flow.task).await.unwrap(), Exit::Stopped);
    }
    assert_eq!(query(&file, "SELECT printf('%d', count(*)) FROM trades"), [(50 * FLOWS).to_string()]);
}

// With one thread, the runtime cannot notice the record before the reader is closed.
#[tokio::test]
async fn a_reader_without_a_pipeline_keeps_the_records_that_wait_in_its_socket_when_it_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flow = node.start(&file, 0, true, false).await;
    flow.send(&[trade(1, 1)]).await;
    flow.wait_for(1).await;
    flow.task.abort();
    assert!((&mut flow.task).await.unwrap_err().is_cancelled());
    tokio::task::yield_now().await;
    flow.send(&[trade(2, 1)]).await;
    node.stop(&flow);
    assert_eq!(node.connectors.live_feeds().unwrap().backlogs().discard(&flow.grant.flow), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_with_many_small_messages_is_not_limited_by_the_rounds() {
    const MESSAGES: u64 = 2_500;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flows = join_all((0..FLOWS).map(|number| node.start(&file, number, true, false))).await;
    let busy = &mut flows[1];
    busy.send(&[trade(1, 1)]).await;
    eventually("the thread runs a pipeline", || node.has_used_shard()).await;
    busy.wait_for(1).await;
    // The messages are too few bytes for a flood. The thread reads the clock for each message that it handles.
    let before = node.world.1.load(Ordering::Relaxed);
    busy.send(&Vec::from_iter((2..=MESSAGES).map(|seq| trade(seq, 1)))).await;
    busy.wait_for(MESSAGES as usize).await;
    assert!(node.world.1.load(Ordering::Relaxed) - before < MESSAGES, "the thread has handled every message");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_records_before_a_reset_are_stored_even_if_a_pong_fails() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let flows = join_all((0..FLOWS).map(|number| node.start(&file, 2 * number + 1, true, false))).await;
    join_all(flows.into_iter().map(async |mut flow| {
        flow.send(&[trade(1, 1)]).await;
        flow.wait_for(1).await;
        let Socket::WebSocket(mut socket) = flow.socket else { panic!("the number of the flow is even") };
        socket.feed(Message::Ping(Default::default())).await.unwrap();
        socket.feed(Message::text(trade(2, 1))).await.unwrap();
        socket.send(Message::text(trade(3, 1))).await.unwrap();
        socket.get_ref().set_zero_linger().unwrap();
        drop(socket);
        assert!(matches!(flow.task.await.unwrap(), Exit::Failed(_)));
    }))
    .await;
    assert_eq!(query(&file, "SELECT printf('%d', count(*)) FROM trades"), [(3 * FLOWS).to_string()]);
}

/// Starts flows that resume, and waits until the shard reads them.
async fn flows_in_shard(node: &Node, file: &Path) -> Vec<Flow> {
    let mut flows = join_all((0..FLOWS).map(|number| node.start(file, 2 * number, false, false))).await;
    send_to_all(&mut flows, 1).await;
    join_all(flows.iter().map(|flow| flow.wait_for(1))).await;
    flows
}

async fn send_to_all(flows: &mut [Flow], seq: u64) {
    join_all(flows.iter_mut().map(async |flow| flow.send(&[trade(seq, 1)]).await)).await;
}

/// Sends records to all flows until the shard has read one of them, and has called `interrupt`. Returns the last number.
async fn interrupt_shard(node: &Node, flows: &mut [Flow], interrupt: impl FnOnce() + Send + 'static) -> u64 {
    *node.world.2.lock().unwrap() = Some(Box::new(interrupt));
    for seq in 2.. {
        send_to_all(flows, seq).await;
        let has_read = |flow: &Flow| flow.counters()[1] == seq || flow.task.is_finished();
        eventually("the records are stored", || flows.iter().all(has_read)).await;
        if node.world.2.lock().unwrap().is_none() {
            return seq;
        }
    }
    unreachable!("the range has no end")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_the_shard_ends_only_its_own_flow() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flows = flows_in_shard(&node, &file).await;
    let last = interrupt_shard(&node, &mut flows, || panic!("a bug in a connector")).await;
    let (ended, mut others): (Vec<_>, Vec<_>) = flows.into_iter().partition(|flow| flow.task.is_finished());
    let [ended] = <[Flow; 1]>::try_from(ended).ok().unwrap();
    assert!(ended.task.await.unwrap_err().is_panic());
    send_to_all(&mut others, last + 1).await;
    join_all(others.iter().map(|flow| flow.wait_for(last as usize + 1))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_write_in_the_shard_is_shown_and_a_failed_one_ends_only_its_own_flow() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flows = flows_in_shard(&node, &file).await;
    let database = Connection::open(&file).unwrap();
    database
        .execute_batch("BEGIN IMMEDIATE; UPDATE tenure_flow_fence SET epoch = epoch + 1 WHERE flow = 'f0'")
        .unwrap();
    send_to_all(&mut flows, 2).await;
    eventually("the writes are late", || flows.iter().all(|flow| flow.gauge.writing.is_started())).await;
    database.execute_batch("COMMIT").unwrap();
    assert!(matches!(flows.remove(0).task.await.unwrap(), Exit::Fenced { .. }));
    join_all(flows.iter().map(|flow| flow.wait_for(2))).await;
    assert_eq!(query(&file, "SELECT printf('%d', count(*)) FROM trades"), [(2 * FLOWS - 1).to_string()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flows_that_a_long_round_has_not_reached_are_read_by_their_tasks() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flows = flows_in_shard(&node, &file).await;
    let last = interrupt_shard(&node, &mut flows, || std::thread::sleep(MAX_ROUND_DURATION)).await;
    assert_eq!(query(&file, "SELECT printf('%d', count(*)) FROM trades"), [(last as usize * FLOWS).to_string()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_stops_or_is_aborted_while_another_one_blocks_the_shard() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("feeds.db");
    let node = Node::new(&file);
    let mut flows = flows_in_shard(&node, &file).await;
    let (mut stopped, mut aborted) = (flows.pop().unwrap(), flows.pop().unwrap());
    let ((entered, is_blocked), (release, released)) = (oneshot::channel(), std::sync::mpsc::channel::<()>());
    let blocking = interrupt_shard(&node, &mut flows, move || _ = (entered.send(()), released.recv()));
    let ending = async {
        is_blocked.await.unwrap();
        stopped.send(&[trade(2, 1)]).await;
        node.stop(&stopped);
        assert_eq!((&mut stopped.task).await.unwrap(), Exit::Stopped);
        aborted.task.abort();
        let Socket::Tcp(stream) = &mut aborted.socket else { panic!("the number of the flow is odd") };
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "the connection is closed");
        drop(release);
    };
    tokio::join!(blocking, ending);
}
