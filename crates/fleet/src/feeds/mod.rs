//! A server of many feeds that logs its readers. It is the upstream in the demo, the process tests and the benchmarks,
//! which check Tenure's own reports against this log.
//!
//! A reader connects by TCP or WebSocket, to the same port, and sends `SUBSCRIBE <feed> FROM <position>`. It receives
//! every record after that position, and then each new record as it is produced. With `now` as the position, it
//! receives only new records. Each line or message is one JSON object:
//!
//! ```json
//! {"feed":"f001","seq":42,"at":1700000000000,"price":101.25}
//! ```
//!
//! Records are produced on a schedule, whether or not a reader is connected. Record `seq` of a feed exists from a known
//! time onwards, and a feed can be replayed from any position.
//!
//! A *live feed* ignores the position and never replays. A subscription to it takes effect after
//! [`LIVE_SUBSCRIPTION_DELAY`]. Its schedule starts with its first subscription, so a reader that stays connected from
//! then on receives all of its records. `GET /history/<feed>?from=<number>` returns a page of any feed's records.

mod cursor;
mod hello;
pub mod ledger;
pub mod behaviour;
pub mod schedule;
mod server;
mod websocket;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};

pub use behaviour::FeedBehaviour;
pub use ledger::{GapStats, Overlap, ReaderGap, Visit, VisitLedger};
use server::Shared;
use tenure_document::moment::Moment;
use tokio::net::TcpSocket;

/// Length of the listen queue. It is large because all the flows of a cluster connect at once.
const BACKLOG: u32 = 4096;
/// The time that a live feed takes to accept a subscription. The new reader misses the records of that time.
pub const LIVE_SUBSCRIPTION_DELAY: Duration = Duration::from_millis(150);

/// The configuration of a feed server.
#[derive(Clone, Debug)]
pub struct FeedPlan {
    /// Number of feeds. They are named `f000`, `f001` and so on.
    pub feeds: usize,
    /// How many of the feeds are live feeds. They are the last ones.
    pub live_feeds: usize,
    /// Records per second of each feed.
    pub rate: f64,
    /// The seed for the feeds' schedules. The same seed produces the same schedules.
    pub seed: u64,
    /// The interval at which records are sent to readers, and so the longest that a record waits in the server.
    pub tick: Duration,
    /// The address to listen on. The operating system chooses the port.
    pub address: IpAddr,
}

impl FeedPlan {
    /// Configures `feeds` resumable feeds of 5 records per second each, served every 50 ms on the loopback address.
    pub fn new(feeds: usize) -> FeedPlan {
        let address = Ipv4Addr::LOCALHOST.into();
        FeedPlan { feeds, live_feeds: 0, rate: 5.0, seed: 1, tick: Duration::from_millis(50), address }
    }
}

/// A running feed server with its own port and thread. It shuts down when dropped.
#[derive(Debug)]
pub struct FeedServer {
    shared: Arc<Shared>,
    address: SocketAddr,
    thread: Option<JoinHandle<()>>,
}

impl FeedServer {
    /// Starts producing and serving records. Fails if the server cannot bind a port or spawn its thread.
    pub fn start(plan: &FeedPlan) -> io::Result<FeedServer> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _context = runtime.enter();
            let socket = TcpSocket::new_v4()?;
            socket.bind(SocketAddr::new(plan.address, 0))?;
            socket.listen(BACKLOG)?
        };
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared::new(plan));
        let served = shared.clone();
        let thread = std::thread::Builder::new()
            .name("feeds".into())
            .spawn(move || runtime.block_on(server::serve(served, listener)))?;
        Ok(FeedServer { shared, address, thread: Some(thread) })
    }

    /// Returns the address that the server listens on for both TCP and WebSocket readers.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the names of the feeds, in the order of their indexes.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.shared.feeds.iter().map(|feed| &*feed.name)
    }

    /// Returns the name of the feed with the given index. Panics if there is no such feed.
    pub fn name(&self, feed: usize) -> &str {
        &self.shared.feeds[feed].name
    }

    /// Returns whether the feed with the given index is a live feed. Panics if there is no such feed.
    pub fn is_live(&self, feed: usize) -> bool {
        self.shared.feeds[feed].is_live
    }

    /// Returns the index of the feed with the given name.
    pub fn number(&self, name: &str) -> Option<usize> {
        self.shared.index.get(name).copied()
    }

    /// Returns the current time in milliseconds since the server started. All the server's timestamps use this clock.
    pub fn now(&self) -> Moment {
        self.shared.now()
    }

    /// Changes a feed's behaviour and disconnects its current reader. Panics if there is no such feed.
    pub fn misbehave(&self, feed: usize, behaviour: FeedBehaviour) {
        self.shared.set_behaviour(feed, behaviour);
    }

    /// Disconnects every client at once, to simulate a restart of the upstream.
    pub fn hang_up_all(&self) {
        self.shared.hang_up(|_| true);
    }

    /// Stops producing records and returns the time at which production stopped. Readers can still fetch existing
    /// records. Calling this again has no effect.
    pub fn stop_production(&self) -> Moment {
        self.shared.stop_production()
    }

    /// Returns the number of records that each feed has produced. Sequence numbers start at 1.
    pub fn produced(&self) -> BTreeMap<String, u64> {
        (0..self.shared.feeds.len()).map(|feed| (self.name(feed).to_owned(), self.shared.produced(feed))).collect()
    }

    /// Returns the total number of records produced by all feeds.
    pub fn sent(&self) -> u64 {
        (0..self.shared.feeds.len()).map(|feed| self.shared.produced(feed)).sum()
    }

    /// Returns a copy of the log of client connections to this feed server.
    pub fn ledger(&self) -> VisitLedger {
        self.shared.ledger.lock().clone()
    }

    /// Returns the number of feeds that currently have a reader.
    pub fn read_now(&self) -> usize {
        self.shared.ledger.lock().read_now().len()
    }

    /// Returns a summary up to the present or, if production has stopped, up to that time.
    pub fn report(&self) -> FeedReport {
        let stopped = *self.shared.stopped.lock();
        let ledger = self.ledger();
        let end = stopped.unwrap_or_else(|| self.now());
        FeedReport {
            end,
            feeds: self.shared.feeds.len(),
            sent: self.sent(),
            gaps: ledger.gaps(end),
            overlaps: ledger.overlaps(end),
        }
    }

    /// Returns the CPU time that the server has used, as of the last tick.
    pub fn cpu_time(&self) -> Duration {
        Duration::from_micros(self.shared.busy.load(Ordering::Relaxed))
    }
}

impl Drop for FeedServer {
    fn drop(&mut self) {
        self.shared.end.notify_one();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed the panic message.
            let _ended = thread.join();
        }
    }
}

/// A summary of the feed server's records and readers up to a point in time.
#[derive(Clone, Debug)]
pub struct FeedReport {
    /// The end of the reporting period: the time of the report, or the time at which production stopped.
    pub end: Moment,
    /// Number of feeds.
    pub feeds: usize,
    /// Total number of records produced.
    pub sent: u64,
    /// Every period in which no client was reading a feed. The time before a feed's first client connected is not
    /// included.
    pub gaps: Vec<ReaderGap>,
    /// Every period in which two clients were reading the same feed.
    pub overlaps: Vec<Overlap>,
}

impl FeedReport {
    /// Returns the longest time for which no client was reading one of the feeds. The time before a feed's first client
    /// connected does not count.
    pub fn longest_gap(&self) -> Duration {
        self.gaps.iter().map(|gap| gap.length).max().unwrap_or_default()
    }

    /// Returns statistics on the periods in which no client was reading a feed. Only periods that began during
    /// `from..until` are counted.
    pub fn gaps_between(&self, from: Moment, until: Moment) -> GapStats {
        let in_range = self.gaps.iter().filter(|gap| from <= gap.from && gap.from < until);
        GapStats::of(in_range.map(|gap| gap.length).collect())
    }
}

#[cfg(test)]
mod tests;
