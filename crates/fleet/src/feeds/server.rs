//! The feed server's socket handling. The server sends each client the records after the client's position, and watches
//! for it to disconnect. All clients share one timer and one buffer, even if there are ten thousand.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tenure_document::moment::{Moment, Rng};
use tokio::{
    io::AsyncWriteExt as _,
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    FeedBehaviour, FeedPlan, LIVE_SUBSCRIPTION_DELAY, behaviour,
    cursor::{Content, Cursor, Framing, Scratch},
    hello::{self, Hello, Opening},
    ledger::{Visit, VisitLedger},
    schedule::{Schedule, render},
    websocket::{self, Frames, ReaderMessage},
};

/// Maximum number of ticks between two visits of a client, so that a disconnected one is forgotten.
const MAX_WAIT_TICKS: u64 = 512;
/// Maximum time to wait for a new connection's `SUBSCRIBE` message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes sent to one client before the next client is served. The limit keeps a client with a large
/// backlog from starving the others.
const MAX_TURN_BYTES: usize = 512 * 1024;
/// In `Flood` mode, the number of records that a feed produces ahead of what its client has read.
const FLOOD_RECORDS: u64 = 4_000;
/// Maximum number of records in a page of a feed's history.
const HISTORY_PAGE_RECORDS: usize = 1_000;

/// One feed.
#[derive(Debug)]
pub(super) struct Feed {
    pub(super) name: Box<str>,
    pub(super) is_live: bool,
    schedule: Schedule,
    /// The time from which the schedule counts. A live feed has none until its first subscription.
    start: OnceLock<Moment>,
    state: Mutex<FeedState>,
}

impl Feed {
    /// Returns the number of records that the schedule has produced at time `at`.
    fn scheduled(&self, at: Moment) -> u64 {
        self.start.get().map_or(0, |start| self.schedule.starting_at(*start).produced(at))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct FeedState {
    behaviour: FeedBehaviour,
    /// The highest sequence number that the feed has produced in `Flood` mode, which runs ahead of the normal schedule.
    flooded: u64,
    /// The feed's final sequence number. It is set when the feed stops producing records.
    last: Option<u64>,
}

/// State shared between the server's thread and the `FeedServer` handle.
#[derive(Debug)]
pub(super) struct Shared {
    start: Instant,
    wall: u64,
    tick: Duration,
    pub(super) feeds: Vec<Feed>,
    pub(super) index: HashMap<Box<str>, usize>,
    pub(super) ledger: Mutex<VisitLedger>,
    pub(super) stopped: Mutex<Option<Moment>>,
    readers: Mutex<HashMap<u64, Arc<Reader>>>,
    /// New readers that have not been scheduled yet.
    fresh: Mutex<Vec<Arc<Reader>>>,
    connections: AtomicU64,
    /// CPU time used by the server's thread, in microseconds.
    pub(super) busy: AtomicU64,
    pub(super) end: Notify,
}

impl Shared {
    pub(super) fn new(plan: &FeedPlan) -> Shared {
        let mut rng = Rng::from_seed(plan.seed);
        let width = plan.feeds.saturating_sub(1).to_string().len().max(3);
        let feed = |number: usize| {
            let is_live = number + plan.live_feeds >= plan.feeds;
            Feed {
                name: format!("f{number:0width$}").into(),
                is_live,
                schedule: Schedule::new(plan.rate, &mut rng),
                start: if is_live { OnceLock::new() } else { OnceLock::from(Moment(0)) },
                state: Mutex::default(),
            }
        };
        let feeds: Vec<Feed> = (0..plan.feeds).map(feed).collect();
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_millis() as u64);
        Shared {
            start: Instant::now(),
            wall,
            tick: plan.tick.max(Duration::from_millis(1)),
            index: feeds.iter().enumerate().map(|(number, feed)| (feed.name.clone(), number)).collect(),
            ledger: Mutex::new(VisitLedger::new(feeds.len())),
            feeds,
            stopped: Mutex::default(),
            readers: Mutex::default(),
            fresh: Mutex::default(),
            connections: AtomicU64::new(0),
            busy: AtomicU64::new(0),
            end: Notify::new(),
        }
    }

    /// Milliseconds since the server's start.
    pub(super) fn now(&self) -> Moment {
        Moment(self.start.elapsed().as_millis() as u64)
    }

    /// Stops all feeds from producing records. Each feed's current sequence number becomes its final one.
    pub(super) fn stop_production(&self) -> Moment {
        let mut stopped = self.stopped.lock();
        *stopped.get_or_insert_with(|| {
            let now = self.now();
            for feed in &self.feeds {
                let mut state = feed.state.lock();
                state.last = Some(feed.scheduled(now).max(state.flooded));
            }
            now
        })
    }

    /// Returns the number of records that a feed has produced.
    pub(super) fn produced(&self, feed: usize) -> u64 {
        let feed = &self.feeds[feed];
        let state = *feed.state.lock();
        state.last.unwrap_or_else(|| feed.scheduled(self.now()).max(state.flooded))
    }

    /// Returns the highest sequence number to send to a client whose next record is `next`. In `Flood` mode, this also
    /// makes the feed produce more records.
    fn served(&self, feed: usize, next: u64) -> u64 {
        let feed = &self.feeds[feed];
        let mut state = feed.state.lock();
        if state.behaviour == FeedBehaviour::Silent {
            return 0;
        }
        if state.behaviour == FeedBehaviour::Flood && state.last.is_none() {
            state.flooded = state.flooded.max(next + FLOOD_RECORDS);
        }
        state.last.unwrap_or_else(|| feed.scheduled(self.now()).max(state.flooded))
    }

    pub(super) fn set_behaviour(&self, feed: usize, behaviour: FeedBehaviour) {
        self.feeds[feed].state.lock().behaviour = behaviour;
        self.hang_up(|reader| reader.feed == feed);
    }

    /// Closes the connection of every reader for which `which` returns true.
    pub(super) fn hang_up(&self, which: impl Fn(&Reader) -> bool) {
        for reader in self.readers.lock().values().filter(|reader| which(reader)) {
            reader.gone.notify_one();
        }
    }

    fn behaviour(&self, feed: usize) -> FeedBehaviour {
        self.feeds[feed].state.lock().behaviour
    }

    fn content(&self, feed: usize) -> Content<'_> {
        let Feed { name, schedule, start, .. } = &self.feeds[feed];
        let schedule = start.get().map_or(*schedule, |start| schedule.starting_at(*start));
        Content { name, schedule, wall: self.wall }
    }

    /// Returns the HTTP response with a page of a feed's records, one on each line.
    fn history(&self, feed: &str, from: u64) -> Vec<u8> {
        let Some(feed) = self.index.get(feed) else {
            return b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".into();
        };
        let (Content { name, schedule, wall }, mut body) = (self.content(*feed), Vec::new());
        for seq in (from.max(1)..=self.produced(*feed)).take(HISTORY_PAGE_RECORDS) {
            render(name, seq, schedule.produced_at(seq), wall, &mut body);
            body.push(b'\n');
        }
        [format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len()).into_bytes(), body]
            .concat()
    }

    fn tick_of(&self, moment: Moment) -> u64 {
        moment.0.div_ceil(self.tick.as_millis() as u64)
    }
}

/// A client that is connected to a feed.
#[derive(Debug)]
pub(super) struct Reader {
    connection: u64,
    feed: usize,
    /// The client's position in the feed, and the client's socket. It is `None` once the client has disconnected.
    line: Mutex<Option<(Cursor, OwnedWriteHalf)>>,
    /// Notified when the server wants to close this connection.
    gone: Notify,
}

/// Accepts and serves readers until the server is shut down.
pub(super) async fn serve(shared: Arc<Shared>, listener: TcpListener) {
    tokio::select! {
        () = accept(&shared, listener) => {}
        () = turn(&shared) => {}
        () = shared.end.notified() => {}
    }
}

async fn accept(shared: &Arc<Shared>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => drop(tokio::spawn(handle_connection(shared.clone(), stream, peer))),
            Err(error) => {
                tracing::warn!(%error, "the feed server cannot accept a connection; check the open file limit; retrying");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Handles one connection until it is closed.
async fn handle_connection(shared: Arc<Shared>, stream: TcpStream, peer: SocketAddr) {
    // Records are small and are sent as they are produced. Nagle's algorithm would add to every latency that is
    // measured against this server.
    let _best_effort = stream.set_nodelay(true);
    let (read, mut write) = stream.into_split();
    // Box the future, so that its memory is freed once the handshake is over instead of when the connection closes.
    let hello = match timeout(HELLO_TIMEOUT, Box::pin(hello::receive(&read, &mut write))).await {
        Ok(Ok(Opening::Subscription(hello))) => hello,
        Ok(Ok(Opening::History(feed, from))) => {
            return write.write_all(&shared.history(&feed, from)).await.unwrap_or_default();
        }
        Ok(Err(error)) => {
            return tracing::debug!(%peer, %error, "cannot read a reader's SUBSCRIBE message; closing the connection");
        }
        Err(_) => {
            return tracing::debug!(%peer, "timed out waiting for a reader's SUBSCRIBE message; closing the connection");
        }
    };
    let Some(feed) = shared.index.get(hello.feed.as_str()).copied() else {
        return tracing::debug!(%peer, feed = hello.feed, "a reader subscribed to an unknown feed; closing the connection");
    };
    let behaviour = shared.behaviour(feed);
    if behaviour == FeedBehaviour::Refuse {
        // A zero linger time makes the close send a reset instead of a FIN.
        let _best_effort = write.as_ref().set_zero_linger();
        return;
    }
    let Hello { after, framing, frames, .. } = hello;
    let after = if shared.feeds[feed].is_live {
        sleep(LIVE_SUBSCRIPTION_DELAY).await;
        let is_first = shared.feeds[feed].start.set(shared.now()).is_ok();
        if is_first { 0 } else { shared.produced(feed) }
    } else {
        after.unwrap_or_else(|| shared.produced(feed))
    };
    let cursor = Cursor::new(framing, after, behaviour::preamble(behaviour, framing));
    let reader = open(&shared, feed, peer, after, cursor, write);
    let framed = (framing == Framing::Messages).then_some(frames);
    watch(&shared, &reader, &read, framed).await;
    close(&shared, &reader);
}

fn open(
    shared: &Shared,
    feed: usize,
    peer: SocketAddr,
    after: u64,
    cursor: Cursor,
    write: OwnedWriteHalf,
) -> Arc<Reader> {
    let connection = shared.connections.fetch_add(1, Ordering::Relaxed);
    let reader = Reader { connection, feed, line: Mutex::new(Some((cursor, write))), gone: Notify::new() };
    let reader = Arc::new(reader);
    shared.ledger.lock().opened(feed, Visit { connection, peer, from: shared.now(), until: None, after });
    shared.readers.lock().insert(connection, reader.clone());
    // Send the existing records immediately. The timer sends the later ones.
    advance(shared, &reader, &mut Scratch::default());
    shared.fresh.lock().push(reader.clone());
    reader
}

fn close(shared: &Shared, reader: &Reader) {
    shared.ledger.lock().closed(reader.feed, reader.connection, shared.now());
    shared.readers.lock().remove(&reader.connection);
    drop(reader.line.lock().take());
}

/// Returns when the connection is over: on end of stream, a reset or a protocol error, or when the server closes it.
async fn watch(shared: &Shared, reader: &Reader, read: &OwnedReadHalf, mut frames: Option<Frames>) {
    loop {
        let readable = tokio::select! {
            readable = read.readable() => readable,
            () = reader.gone.notified() => return,
        };
        if readable.is_err() || !read_from_reader(shared, reader, read, &mut frames) {
            return;
        }
    }
}

/// Handles data from a client. Returns false if the client has disconnected. The read buffer is on the stack, so that
/// idle clients use no buffer memory.
fn read_from_reader(shared: &Shared, reader: &Reader, read: &OwnedReadHalf, frames: &mut Option<Frames>) -> bool {
    let mut bytes = [0; 1024];
    match read.try_read(&mut bytes) {
        Ok(0) => false,
        Ok(length) => match frames.as_mut().map(|frames| frames.take(&bytes[..length])) {
            None => true,
            Some(Err(_)) => false,
            Some(Ok(message)) => message.into_iter().all(|message| handle_message(shared, reader, message)),
        },
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    }
}

fn handle_message(shared: &Shared, reader: &Reader, message: ReaderMessage) -> bool {
    match message {
        ReaderMessage::Text(_) => true,
        ReaderMessage::Close => false,
        ReaderMessage::Ping(body) => {
            // Skip the pong if a record is partly sent, or if other extra bytes are already queued. The client will
            // ping again.
            if let Some((cursor, _)) = reader.line.lock().as_mut()
                && !cursor.queue_extra(websocket::pong(&body))
            {
                return true;
            }
            advance(shared, reader, &mut Scratch::default());
            true
        }
    }
}

/// Sends as many pending records as the reader's socket accepts. Returns the time at which to serve the reader again,
/// or `None` if it has disconnected.
fn advance(shared: &Shared, reader: &Reader, scratch: &mut Scratch) -> Option<Moment> {
    let mut line = reader.line.lock();
    let (cursor, write) = line.as_mut()?;
    let content = shared.content(reader.feed);
    let soon = shared.now().after(shared.tick);
    let mut turn = 0;
    while turn < MAX_TURN_BYTES {
        let upto = shared.served(reader.feed, cursor.next());
        let offered = cursor.offer(content, upto, scratch);
        if offered.is_empty() {
            return Some(cursor.due(content.schedule).max(soon));
        }
        match write.try_write(offered) {
            Ok(taken) => {
                cursor.advance(taken, scratch);
                turn += taken;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Some(soon),
            Err(_) => {
                // The task that reads from this socket will also notice the failure, and will clean up. Record the
                // disconnect now anyway, so that the connection history has the earliest time.
                shared.ledger.lock().closed(reader.feed, reader.connection, shared.now());
                *line = None;
                return None;
            }
        }
    }
    Some(soon)
}

/// Runs the timer forever. On each tick, sends records to the clients that are scheduled for that tick.
async fn turn(shared: &Shared) {
    let mut scheduled: BTreeMap<u64, Vec<Arc<Reader>>> = BTreeMap::new();
    let mut ticks = interval(shared.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut due, mut scratch) = (Vec::new(), Scratch::default());
    loop {
        ticks.tick().await;
        let tick = shared.now().0 / shared.tick.as_millis() as u64;
        due.extend(scheduled.extract_if(..=tick, |_, _| true).flat_map(|(_, readers)| readers));
        due.append(&mut shared.fresh.lock());
        for (count, reader) in due.drain(..).enumerate() {
            if let Some(moment) = advance(shared, &reader, &mut scratch) {
                scheduled.entry(shared.tick_of(moment).min(tick + MAX_WAIT_TICKS)).or_default().push(reader);
            }
            // Yield regularly. Otherwise a tick that serves many clients would delay the tasks that detect disconnects.
            if count % 128 == 127 {
                tokio::task::yield_now().await;
            }
        }
        let busy = clock_gettime(ClockId::ThreadCPUTime);
        shared.busy.store(busy.tv_sec as u64 * 1_000_000 + busy.tv_nsec as u64 / 1_000, Ordering::Relaxed);
    }
}
