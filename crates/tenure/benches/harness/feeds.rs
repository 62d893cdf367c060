//! A feed server whose records are spread evenly over time, so that the time at which each record is due is known.
//!
//! The feeds send in turn: the first record of every feed, then the second record of every feed, and so on. A reader
//! sends `SUBSCRIBE <feed> FROM <position>`, and receives the records after that position.
//!
//! Unlike the feed server of the demo, this server has six typed fields and TLS, and keeps counters instead of a log of
//! connections, so that polling it is cheap even with many thousands of feeds.

use std::{
    error::Error,
    fs,
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use futures_util::{SinkExt, StreamExt};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tenure_system::descriptors::raise_limit;
use tenure_testbed::port::free_address;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Notify,
    time::{MissedTickBehavior, interval},
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::tungstenite::{Message, protocol::WebSocketConfig};

use super::records::{self, Record};

/// The interval at which due records are sent, and so the longest that a record waits in the server.
const SEND_INTERVAL: Duration = Duration::from_millis(1);
/// Length of the listen queue. It is large because all flows connect at once.
const MAX_BACKLOG: u32 = 4096;
/// Size of a connection's read buffer. A reader sends only its handshake and its subscription.
const READ_BUFFER_BYTES: usize = 256;
const HELLO: &str = "SUBSCRIBE {feed} FROM {position}\n";
/// The subscription of a flow that cannot resume. A reconnect would repeat the feed from its first record.
const LIVE_HELLO: &str = "SUBSCRIBE {feed} FROM 0\n";

/// The configuration of a feed server.
#[derive(Clone)]
pub(crate) struct Plan {
    /// The numbers of the feeds.
    pub(crate) feeds: Range<usize>,
    /// Records per second of each feed.
    pub(crate) rate: usize,
    /// The approximate size of a record.
    pub(crate) record_bytes: usize,
    /// Whether to serve WebSockets over TLS instead of plain TCP.
    pub(crate) is_wss: bool,
    /// Whether the flows subscribe without their position, which makes their feeds live.
    pub(crate) is_live: bool,
}

impl Plan {
    /// Configures TCP feeds with records of about 100 bytes.
    pub(crate) fn tcp(feeds: Range<usize>, rate: usize) -> Plan {
        Plan { feeds, rate, record_bytes: records::MIN_RECORD_BYTES, is_wss: false, is_live: false }
    }

    /// Returns the records per second of all feeds together.
    pub(crate) fn total_rate(&self) -> f64 {
        (self.feeds.len() * self.rate) as f64
    }

    /// Returns the feed and the sequence number of the record with the given index in the sending order.
    pub(crate) fn locate(&self, index: u64) -> (usize, u64) {
        let feeds = self.feeds.len() as u64;
        (self.feeds.start + (index % feeds) as usize, index / feeds + 1)
    }

    /// Returns the time from the start of production until a record is due.
    pub(crate) fn due(&self, feed: usize, seq: u64) -> Duration {
        let earlier = (seq - 1) * self.feeds.len() as u64 + (feed - self.feeds.start) as u64;
        Duration::from_secs_f64((earlier + 1) as f64 / self.total_rate())
    }

    /// Returns the number of records that are due within `elapsed` of the start of production.
    pub(crate) fn due_within(&self, elapsed: Duration) -> u64 {
        (elapsed.as_secs_f64() * self.total_rate()) as u64
    }
}

/// Counts of a server's readers.
#[derive(Clone, Copy, Default)]
pub(crate) struct Readers {
    /// Number of subscriptions since the server started.
    pub(crate) subscriptions: usize,
    /// Number of feeds that have a reader.
    pub(crate) feeds_read: usize,
}

/// A running feed server with its own port and thread. It shuts down when dropped.
pub(crate) struct Feeds {
    shared: Arc<Shared>,
    address: SocketAddr,
    certificate: NamedTempFile,
    thread: Option<JoinHandle<()>>,
}

impl Feeds {
    /// Starts a server that accepts readers, but sends no records before [`Feeds::produce`] is called.
    pub(crate) fn start(plan: &Plan) -> Feeds {
        raise_limit();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        // Do not bind port 0, because the readers of a large fleet occupy the whole ephemeral port range.
        let address = free_address();
        let listener = {
            let _context = runtime.enter();
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.set_reuseaddr(true).and_then(|()| socket.bind(address)).expect("the port is free");
            socket.listen(MAX_BACKLOG).expect("the feed server listens")
        };
        let certificate = NamedTempFile::new().expect("a temporary file");
        let shared = Arc::new(Shared {
            plan: plan.clone(),
            tls: plan.is_wss.then(|| tls_acceptor(&certificate)),
            state: Mutex::new(State { readers_by_feed: vec![0; plan.feeds.len()], ..State::default() }),
            has_records: plan.feeds.clone().map(|_| Notify::new()).collect(),
            must_hang_up: plan.feeds.clone().map(|_| AtomicBool::new(false)).collect(),
            started: Notify::new(),
            dropped: Notify::new(),
        });
        let served = shared.clone();
        let thread = thread::spawn(move || runtime.block_on(serve(&served, listener)));
        Feeds { shared, address, certificate, thread: Some(thread) }
    }

    pub(crate) fn plan(&self) -> &Plan {
        &self.shared.plan
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the file with the certificate of the WebSockets.
    pub(crate) fn certificate(&self) -> &std::path::Path {
        self.certificate.path()
    }

    /// Returns the `source` of the flows that read from this server.
    pub(crate) fn source(&self) -> Value {
        let hello = if self.plan().is_live { LIVE_HELLO } else { HELLO };
        if self.plan().is_wss {
            let url = format!("wss://{}/", self.address);
            let mut source = json!({ "websocket": { "url": url, "hello": hello, "tls_ca": self.certificate() } });
            if let Ok(every) = std::env::var("TENURE_BENCH_KEEPALIVE") {
                source["websocket"]["keepalive"] = json!({ "every": every, "timeout": "10s" });
            }
            source
        } else {
            json!({ "tcp": { "address": self.address.to_string(), "hello": hello } })
        }
    }

    pub(crate) fn readers(&self) -> Readers {
        self.shared.state().readers
    }

    /// Starts production, which continues until there are `limit` records in all. Returns the time of the start.
    pub(crate) fn produce(&self, limit: u64) -> Instant {
        let mut state = self.shared.state();
        state.limit = limit;
        self.shared.started.notify_one();
        *state.start.insert(Instant::now())
    }

    /// Sends records at once until there are `total` in all. Use this instead of [`Feeds::produce`] to set the pace.
    pub(crate) fn release(&self, total: u64) {
        self.shared.release(&mut self.shared.state(), total);
    }

    /// Resets a TCP feed's connection after its next record. If the feed has no reader, resets its next connection.
    pub(crate) fn hang_up(&self, feed: usize) {
        self.shared.must_hang_up[feed - self.plan().feeds.start].store(true, Ordering::Relaxed);
    }

    /// Stops production, and returns the number of records produced. Readers still receive all of those records.
    pub(crate) fn stop(&self) -> u64 {
        let mut state = self.shared.state();
        state.limit = state.due(self.plan());
        state.limit
    }
}

impl Drop for Feeds {
    fn drop(&mut self) {
        self.shared.dropped.notify_one();
        // If the thread panicked, it has already printed the panic message.
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

/// Returns the document of a flow that copies a feed from `source` into `sink`.
pub(crate) fn flow(feed: usize, source: &Value, sink: &Value) -> Value {
    let name = records::name(feed);
    json!({
        "id": name,
        "params": { "feed": name },
        "source": source,
        "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
        "sink": sink,
    })
}

/// Creates a self-signed certificate, and writes it to `file` for the readers to trust.
fn tls_acceptor(file: &NamedTempFile) -> TlsAcceptor {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    fs::write(file, made.cert.pem()).expect("the certificate is written");
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key));
    Arc::new(config.expect("a TLS configuration")).into()
}

struct Shared {
    plan: Plan,
    tls: Option<TlsAcceptor>,
    state: Mutex<State>,
    /// For each feed, wakes its connection when the feed has a new record.
    has_records: Vec<Notify>,
    /// For each feed, whether to reset its connection. See [`Feeds::hang_up`].
    must_hang_up: Vec<AtomicBool>,
    started: Notify,
    dropped: Notify,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the feed server has not panicked")
    }

    /// Lets the connections send the first `total` records.
    fn release(&self, state: &mut State, total: u64) {
        for index in std::mem::replace(&mut state.released, total)..total {
            self.has_records[index as usize % self.has_records.len()].notify_one();
        }
    }
}

#[derive(Default)]
struct State {
    start: Option<Instant>,
    limit: u64,
    /// Number of records that the connections may send.
    released: u64,
    readers: Readers,
    readers_by_feed: Vec<u32>,
}

impl State {
    fn due(&self, plan: &Plan) -> u64 {
        self.start.map_or(0, |start| plan.due_within(start.elapsed())).min(self.limit)
    }
}

async fn serve(shared: &Arc<Shared>, listener: TcpListener) {
    let accept = async {
        loop {
            let (stream, _) = listener.accept().await.expect("the feed server accepts; check `ulimit -Hn`");
            let shared = shared.clone();
            // A connection ends with an error when its node is killed. Any other failure shows as missing rows.
            tokio::spawn(async move { drop(serve_connection(&shared, stream).await) });
        }
    };
    tokio::select! {
        () = accept => {}
        () = release_records(shared) => {}
        () = shared.dropped.notified() => {}
    }
}

async fn release_records(shared: &Shared) {
    shared.started.notified().await;
    let mut ticks = interval(SEND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let mut state = shared.state();
        let due = state.due(&shared.plan);
        shared.release(&mut state, due);
    }
}

async fn serve_connection(shared: &Shared, stream: TcpStream) -> Result<(), Box<dyn Error>> {
    stream.set_nodelay(true)?;
    // Close with a reset. Otherwise tens of thousands of connections would stay in TIME_WAIT during the next run.
    stream.set_zero_linger()?;
    match &shared.tls {
        // Box the future, so that a TCP connection does not pay for the size of the TLS state.
        Some(tls) => Box::pin(serve_websocket(shared, tls, stream)).await,
        None => serve_tcp(shared, stream).await,
    }
}

async fn serve_tcp(shared: &Shared, mut stream: TcpStream) -> Result<(), Box<dyn Error>> {
    let mut hello = String::new();
    BufReader::with_capacity(READ_BUFFER_BYTES, &mut stream).read_line(&mut hello).await?;
    let mut subscription = Subscription::new(shared, &hello).ok_or("invalid subscription")?;
    let mut lines = Vec::new();
    loop {
        lines.clear();
        while let Some(record) = subscription.next_record() {
            record.write_json(&mut lines);
            lines.push(b'\n');
        }
        stream.write_all(&lines).await?;
        if shared.must_hang_up[subscription.slot].swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        tokio::select! {
            () = subscription.wait() => {}
            _closed = stream.read_u8() => return Ok(()),
        }
    }
}

async fn serve_websocket(shared: &Shared, tls: &TlsAcceptor, stream: TcpStream) -> Result<(), Box<dyn Error>> {
    let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
    let mut socket = tokio_tungstenite::accept_async_with_config(tls.accept(stream).await?, Some(config)).await?;
    let hello = socket.next().await.ok_or("no subscription")??;
    let mut subscription = Subscription::new(shared, hello.to_text()?).ok_or("invalid subscription")?;
    loop {
        while let Some(record) = subscription.next_record() {
            let mut json = Vec::new();
            record.write_json(&mut json);
            socket.send(Message::text(String::from_utf8(json)?)).await?;
        }
        tokio::select! {
            () = subscription.wait() => {}
            message = socket.next() => if !matches!(message, Some(Ok(_))) {
                return Ok(());
            },
        }
    }
}

/// A reader's position in its feed. The feed counts as read while this value exists.
struct Subscription<'a> {
    shared: &'a Shared,
    /// The index of the feed among this server's feeds.
    slot: usize,
    /// The sequence number of the last record that the reader has.
    seq: u64,
}

impl<'a> Subscription<'a> {
    fn new(shared: &'a Shared, hello: &str) -> Option<Subscription<'a>> {
        let (name, position) = hello.strip_prefix("SUBSCRIBE ")?.split_once(" FROM")?;
        let slot = records::number(name).filter(|feed| shared.plan.feeds.contains(feed))? - shared.plan.feeds.start;
        let seq = if position.trim().is_empty() { 0 } else { position.trim().parse().ok()? };
        let mut state = shared.state();
        state.readers_by_feed[slot] += 1;
        state.readers.subscriptions += 1;
        state.readers.feeds_read += usize::from(state.readers_by_feed[slot] == 1);
        Some(Subscription { shared, slot, seq })
    }

    fn next_record(&mut self) -> Option<Record> {
        let plan = &self.shared.plan;
        let index = self.seq * plan.feeds.len() as u64 + self.slot as u64;
        (index < self.shared.state().released).then(|| {
            self.seq += 1;
            Record::new(plan.feeds.start + self.slot, self.seq, plan.record_bytes)
        })
    }

    async fn wait(&self) {
        self.shared.has_records[self.slot].notified().await;
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.readers_by_feed[self.slot] -= 1;
        state.readers.feeds_read -= usize::from(state.readers_by_feed[self.slot] == 0);
    }
}
