//! A server of many feeds that never replay. One thread produces and sends the records of all feeds.

mod subscriber;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use serde_json::{Value, json};

use self::subscriber::{FeedConnection, Subscriber};
use crate::upstream::{Upstream, UpstreamClient};

const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// The skew of a feed's successive connections, in percent of the maximum. A new connection is sometimes far ahead of
/// the previous one, and sometimes far behind.
const SKEW_PERCENTAGES: [u32; 5] = [0, 100, 0, 40, 100];
/// The message that announces the end of a connection.
const END_NOTICE: &str = r#"{"type":"disconnect"}"#;
/// For each record in a group of eight, the place of the group's first record with the same content. `None` stands for
/// a line that recurs throughout the feed.
const REPEATS: [Option<u64>; 8] = [Some(0), Some(0), Some(0), Some(3), Some(4), Some(3), Some(0), None];

/// Feeds, numbered from 0, that produce JSON records at a steady rate from their first connection on. Each feed is
/// served over both TCP and WebSocket.
///
/// A record is `{"feed":0,"seq":1,"at":MILLISECONDS_SINCE_1970,"pad":"..."}`. It goes only to the readers that are
/// subscribed at that moment. Dropping the server disconnects them.
pub struct LiveFeedServer {
    tcp: Upstream,
    websocket: Upstream,
    feeds: Arc<Mutex<Vec<Feed>>>,
}

/// How a feed treats its connections. By default, it subscribes and delivers at once, and never ends a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct LiveFeedRules {
    /// The time between a reader's greeting and the start of its subscription.
    pub subscription_delay: Duration,
    /// Whether each connection receives `{"type":"welcome"}` at once.
    pub sends_welcome: bool,
    /// Each connection delivers all its records late by a fixed time, which is at most this long.
    pub max_skew: Duration,
    /// What happens when a feed gets a second reader.
    pub second: SecondConnectionRule,
    /// The age at which a connection receives `{"type":"disconnect"}`.
    pub notice_age: Option<Duration>,
    /// The age at which a connection is closed.
    pub max_age: Option<Duration>,
    /// The age at which a connection starts to receive each channel. A record's channel is its `seq` modulo their
    /// number.
    pub channel_delays: &'static [Duration],
    /// Whether a new connection receives only `{"type":"error"}`, and stays open.
    pub refuses_subscriptions: bool,
    /// What the records contain.
    pub content: RecordContent,
}

impl LiveFeedRules {
    /// The delays of an upstream on the internet.
    pub const DISTANT: LiveFeedRules = LiveFeedRules {
        subscription_delay: Duration::from_millis(150),
        sends_welcome: false,
        max_skew: Duration::from_millis(500),
        second: SecondConnectionRule::Mirror,
        notice_age: None,
        max_age: None,
        channel_delays: &[],
        refuses_subscriptions: false,
        content: RecordContent::Unique,
    };
}

/// How a feed's records differ from each other and between connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecordContent {
    /// Each record has its own `seq`, and is the same on every connection.
    #[default]
    Unique,
    /// Each record also has the field `sent`, which counts the records of its connection.
    Counted,
    /// Most records are identical to an earlier one, often to the previous one. Their `at` is 0.
    Repeating,
}

impl RecordContent {
    /// Returns the `seq` of a feed's record with this number. The first record has the number 1.
    pub fn seq(self, number: u64) -> u64 {
        let place = (number - 1) % REPEATS.len() as u64;
        match self {
            RecordContent::Unique | RecordContent::Counted => number,
            RecordContent::Repeating => REPEATS[place as usize].map_or(1, |original| number - place + original),
        }
    }
}

/// What a feed does when it has a reader and another one connects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecondConnectionRule {
    /// Sends every record to each reader.
    #[default]
    Mirror,
    /// Closes the new connection after its greeting.
    Refuse,
    /// Closes the older connection.
    DropFirst,
    /// Sends each record to one reader, in turn.
    Split,
}

/// What one feed of a [`LiveFeedServer`] has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveFeedCounts {
    /// The number of records produced while the feed had a subscribed reader.
    pub sent: u64,
    /// The number of records produced while it had none.
    pub unsent: u64,
    /// The number of connections, including those that have ended or were refused.
    pub connections: u64,
    /// The number of subscriptions that began while the feed had no other one. It stays at 1 while connections overlap.
    pub lone_subscriptions: u64,
    /// The number of open connections.
    pub readers: usize,
    /// How many of the open connections were silenced or have a refused subscription.
    pub silent_readers: usize,
}

impl LiveFeedCounts {
    /// Returns the `seq` of the newest record.
    pub fn produced(&self) -> u64 {
        self.sent + self.unsent
    }
}

#[derive(Default)]
struct Feed {
    counts: LiveFeedCounts,
    rules: LiveFeedRules,
    rate: f64,
    padding: String,
    /// The number of records, including a fraction, that are due.
    due: f64,
    /// Oldest first.
    readers: Vec<Subscriber>,
}

impl LiveFeedServer {
    /// Starts `count` feeds of `rate` records per second each.
    pub fn start(count: usize, rate: f64) -> LiveFeedServer {
        let feed = |number| Feed { rate, due: number as f64 / count as f64, ..Feed::default() };
        let feeds = Arc::new(Mutex::new(Vec::from_iter((0..count).map(feed))));
        let listen = |greet: fn(UpstreamClient) -> Option<(usize, FeedConnection)>| {
            let feeds = Arc::downgrade(&feeds);
            Upstream::start(move |client| {
                if let (Some((number, connection)), Some(feeds)) = (greet(client), feeds.upgrade()) {
                    lock(&feeds)[number].admit(number, connection);
                }
            })
        };
        let (tcp, websocket) = (listen(FeedConnection::tcp), listen(FeedConnection::websocket));
        let produced = Arc::downgrade(&feeds);
        thread::spawn(move || {
            let mut last = Instant::now();
            loop {
                thread::sleep(SEND_INTERVAL);
                let Some(shared) = produced.upgrade() else { return };
                let mut feeds = lock(&shared);
                let now = Instant::now();
                feeds.iter_mut().enumerate().for_each(|(number, feed)| feed.advance(number, now, now - last));
                last = now;
            }
        });
        LiveFeedServer { tcp, websocket, feeds }
    }

    /// Returns the `source` of a flow that reads `feed` over TCP.
    pub fn source(&self, feed: usize) -> Value {
        json!({ "tcp": { "address": self.tcp.address.to_string(), "hello": format!("{feed}\n") } })
    }

    /// Returns the `source` of a flow that reads `feed` over a WebSocket.
    pub fn websocket_source(&self, feed: usize) -> Value {
        json!({ "websocket": { "url": self.websocket.url("ws"), "hello": feed.to_string() } })
    }

    /// Returns the ports on which the feeds are served.
    pub fn ports(&self) -> [u16; 2] {
        [self.tcp.address.port(), self.websocket.address.port()]
    }

    /// Sets a feed's records per second, and the length of their `pad` field. The rest of a record has about 50 bytes.
    pub fn set_pace(&self, feed: usize, rate: f64, padding: usize) {
        let feed = &mut lock(&self.feeds)[feed];
        (feed.rate, feed.padding) = (rate, "x".repeat(padding));
    }

    /// Sets how a feed treats its future connections.
    pub fn set_rules(&self, feed: usize, rules: LiveFeedRules) {
        lock(&self.feeds)[feed].rules = rules;
    }

    /// Stops producing records on all feeds, and keeps the connections open.
    pub fn stop_production(&self) {
        lock(&self.feeds).iter_mut().for_each(|feed| feed.rate = 0.0);
    }

    /// Closes the connections of a feed.
    pub fn hang_up(&self, feed: usize) {
        lock(&self.feeds)[feed].readers.clear();
    }

    /// Closes one of a feed's open connections, if it exists. The oldest has the index 0.
    pub fn hang_up_one(&self, feed: usize, index: usize) {
        let readers = &mut lock(&self.feeds)[feed].readers;
        readers.retain_mut(Subscriber::is_connected);
        if index < readers.len() {
            readers.remove(index);
        }
    }

    /// Stops sending records on one of a feed's open connections, which still responds to pings. The oldest has the
    /// index 0.
    ///
    /// # Panics
    ///
    /// If the feed has no such connection.
    pub fn silence_one(&self, feed: usize, index: usize) {
        let readers = &mut lock(&self.feeds)[feed].readers;
        readers.retain_mut(Subscriber::is_connected);
        readers[index].is_silent = true;
    }

    /// Returns the counts of each feed.
    pub fn counts(&self) -> Vec<LiveFeedCounts> {
        let counts = |feed: &mut Feed| {
            feed.readers.retain_mut(Subscriber::is_connected);
            let silent_readers = feed.readers.iter().filter(|reader| reader.is_silent).count();
            LiveFeedCounts { readers: feed.readers.len(), silent_readers, ..feed.counts }
        };
        lock(&self.feeds).iter_mut().map(counts).collect()
    }
}

fn lock(feeds: &Mutex<Vec<Feed>>) -> MutexGuard<'_, Vec<Feed>> {
    feeds.lock().expect("no thread has panicked")
}

impl Feed {
    fn admit(&mut self, number: usize, connection: FeedConnection) {
        let percentage = SKEW_PERCENTAGES[(number + self.counts.connections as usize) % SKEW_PERCENTAGES.len()];
        self.counts.connections += 1;
        self.readers.retain_mut(Subscriber::is_connected);
        match self.rules.second {
            SecondConnectionRule::Refuse if !self.readers.is_empty() => return,
            SecondConnectionRule::DropFirst => self.readers.clear(),
            SecondConnectionRule::Mirror | SecondConnectionRule::Refuse | SecondConnectionRule::Split => {}
        }
        self.readers.push(Subscriber::new(connection, self.rules, self.rules.max_skew * percentage / 100));
    }

    fn advance(&mut self, number: usize, now: Instant, elapsed: Duration) {
        let Feed { counts, rules, rate, padding, due, readers } = self;
        if counts.connections > 0 {
            *due += *rate * elapsed.as_secs_f64();
        }
        if *due >= 1.0 || readers.iter().any(|reader| !reader.is_subscribed()) {
            readers.retain_mut(Subscriber::is_connected);
        }
        let was_unread = !readers.iter().any(Subscriber::is_subscribed);
        readers.iter_mut().for_each(|reader| reader.subscribe_if_due(now));
        let subscribed = readers.iter().filter(|reader| reader.is_subscribed()).count() as u64;
        counts.lone_subscriptions += u64::from(was_unread && subscribed > 0);
        while *due >= 1.0 {
            *due -= 1.0;
            *(if subscribed == 0 { &mut counts.unsent } else { &mut counts.sent }) += 1;
            let seq = rules.content.seq(counts.produced());
            let has_time = rules.content != RecordContent::Repeating;
            let at = if has_time { UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() } else { 0 };
            let fields = format!("\"feed\":{number},\"seq\":{seq},\"at\":{at},\"pad\":\"{padding}\"");
            for (turn, reader) in (0..).zip(readers.iter_mut().filter(|reader| reader.is_subscribed())) {
                if rules.second != SecondConnectionRule::Split || seq % subscribed == turn {
                    reader.enqueue_record(now, seq, &fields);
                }
            }
        }
        readers.retain_mut(|reader| reader.deliver(now));
    }
}
