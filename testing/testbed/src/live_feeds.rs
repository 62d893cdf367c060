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
    };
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

    /// Returns the counts of each feed.
    pub fn counts(&self) -> Vec<LiveFeedCounts> {
        let counts = |feed: &mut Feed| {
            feed.readers.retain_mut(Subscriber::is_connected);
            LiveFeedCounts { readers: feed.readers.len(), ..feed.counts }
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
            let (seq, at) = (counts.produced(), UNIX_EPOCH.elapsed().unwrap_or_default().as_millis());
            let record = format!("{{\"feed\":{number},\"seq\":{seq},\"at\":{at},\"pad\":\"{padding}\"}}");
            for (turn, reader) in (0..).zip(readers.iter_mut().filter(|reader| reader.is_subscribed())) {
                if rules.second != SecondConnectionRule::Split || seq % subscribed == turn {
                    reader.enqueue(now, record.clone());
                }
            }
        }
        readers.retain_mut(|reader| reader.deliver(now));
    }
}
