//! A server of many feeds that never replay. One thread produces and sends the records of all feeds.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use serde_json::{Value, json};

use crate::upstream::Upstream;

const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// A reader is disconnected once its socket has accepted no data for this long.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(5);

/// TCP feeds, numbered from 0, that produce NDJSON records at a steady rate from their first subscription on.
///
/// A record is `{"feed":0,"seq":1,"at":MILLISECONDS_SINCE_1970,"pad":"..."}`. It goes only to the readers that are
/// connected at that moment. Dropping the server disconnects them.
pub struct LiveFeedServer {
    upstream: Upstream,
    feeds: Arc<Mutex<Vec<Feed>>>,
}

/// What one feed of a [`LiveFeedServer`] has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveFeedCounts {
    /// The number of records produced while the feed had a reader.
    pub sent: u64,
    /// The number of records produced while it had none.
    pub unsent: u64,
    /// The number of subscriptions, including those that have ended.
    pub connections: u64,
    /// The number of current readers.
    pub readers: usize,
}

#[derive(Default)]
struct Feed {
    counts: LiveFeedCounts,
    rate: f64,
    padding: String,
    /// The number of records, including a fraction, that are due.
    due: f64,
    readers: Vec<Subscriber>,
}

struct Subscriber {
    socket: TcpStream,
    pending: Vec<u8>,
    blocked_since: Option<Instant>,
}

impl LiveFeedServer {
    /// Starts `count` feeds of `rate` records per second each.
    pub fn start(count: usize, rate: f64) -> LiveFeedServer {
        let feed = |number| Feed { rate, due: number as f64 / count as f64, ..Feed::default() };
        let feeds = Arc::new(Mutex::new(Vec::from_iter((0..count).map(feed))));
        let (subscribed, produced) = (Arc::downgrade(&feeds), Arc::downgrade(&feeds));
        let upstream = Upstream::start(move |mut client| {
            let (Ok(number), Some(feeds)) = (client.line().trim().parse::<usize>(), subscribed.upgrade()) else {
                return;
            };
            let socket = client.into_stream();
            socket.set_nonblocking(true).and(socket.set_nodelay(true)).expect("socket options");
            let feed = &mut lock(&feeds)[number];
            feed.counts.connections += 1;
            feed.readers.push(Subscriber { socket, pending: Vec::new(), blocked_since: None });
        });
        thread::spawn(move || {
            let mut last = Instant::now();
            loop {
                thread::sleep(SEND_INTERVAL);
                let (Some(feeds), elapsed) = (produced.upgrade(), last.elapsed()) else { return };
                last += elapsed;
                lock(&feeds).iter_mut().enumerate().for_each(|(number, feed)| feed.advance(number, elapsed));
            }
        });
        LiveFeedServer { upstream, feeds }
    }

    /// Returns the `source` of a flow that reads `feed`.
    pub fn source(&self, feed: usize) -> Value {
        json!({ "tcp": { "address": self.upstream.address.to_string(), "hello": format!("{feed}\n") } })
    }

    /// Sets a feed's records per second, and the length of their `pad` field. The rest of a record has about 50 bytes.
    pub fn set_pace(&self, feed: usize, rate: f64, padding: usize) {
        let feed = &mut lock(&self.feeds)[feed];
        (feed.rate, feed.padding) = (rate, "x".repeat(padding));
    }

    /// Stops producing records on all feeds, and keeps the connections open.
    pub fn stop_production(&self) {
        lock(&self.feeds).iter_mut().for_each(|feed| feed.rate = 0.0);
    }

    /// Closes the connections of a feed.
    pub fn hang_up(&self, feed: usize) {
        lock(&self.feeds)[feed].readers.clear();
    }

    /// Returns the counts of each feed.
    pub fn counts(&self) -> Vec<LiveFeedCounts> {
        let counts = |feed: &mut Feed| {
            feed.readers.retain(Subscriber::is_connected);
            LiveFeedCounts { readers: feed.readers.len(), ..feed.counts }
        };
        lock(&self.feeds).iter_mut().map(counts).collect()
    }
}

fn lock(feeds: &Mutex<Vec<Feed>>) -> MutexGuard<'_, Vec<Feed>> {
    feeds.lock().expect("no thread has panicked")
}

impl Feed {
    fn advance(&mut self, number: usize, elapsed: Duration) {
        let Feed { counts, rate, padding, due, readers } = self;
        if counts.connections > 0 {
            *due += *rate * elapsed.as_secs_f64();
        }
        if *due >= 1.0 {
            readers.retain(Subscriber::is_connected);
        }
        while *due >= 1.0 {
            *due -= 1.0;
            *(if readers.is_empty() { &mut counts.unsent } else { &mut counts.sent }) += 1;
            let (seq, at) = (counts.sent + counts.unsent, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis());
            let line = format!("{{\"feed\":{number},\"seq\":{seq},\"at\":{at},\"pad\":\"{padding}\"}}\n");
            readers.iter_mut().for_each(|reader| reader.pending.extend_from_slice(line.as_bytes()));
        }
        readers.retain_mut(Subscriber::flush);
    }
}

impl Subscriber {
    fn is_connected(&self) -> bool {
        (&self.socket).read(&mut [0; 256]).map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |read| read > 0)
    }

    /// Sends what the socket accepts. Returns false if the reader is gone or too slow.
    fn flush(&mut self) -> bool {
        while !self.pending.is_empty() {
            match self.socket.write(&self.pending) {
                Ok(written) => {
                    self.pending.drain(..written);
                    self.blocked_since = None;
                }
                Err(error) => {
                    let blocked = self.blocked_since.get_or_insert_with(Instant::now).elapsed();
                    return error.kind() == ErrorKind::WouldBlock && blocked < SLOW_READER_TIMEOUT;
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_slow_reader_is_disconnected_and_the_next_reader_gets_only_new_records() {
        let (server, start) = (LiveFeedServer::start(1, 0.0), Instant::now());
        let subscribe = || {
            let mut socket = TcpStream::connect(server.upstream.address).unwrap();
            socket.write_all(b"0\n").unwrap();
            BufReader::new(socket)
        };
        server.set_pace(0, 100.0, 100_000);
        let _slow = subscribe();
        while server.counts()[0].unsent == 0 {
            assert!(start.elapsed().as_secs() < 60, "the slow reader is still connected");
            thread::sleep(SEND_INTERVAL);
        }
        let before = server.counts()[0];
        let first: Value = serde_json::from_str(&subscribe().lines().next().unwrap().unwrap()).unwrap();
        assert!(first["seq"].as_u64() > Some(before.sent + before.unsent));
        assert_eq!(server.counts()[0].connections, 2);
    }
}
