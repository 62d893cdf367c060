//! The simulated upstream, which serves all feeds. Each record is produced at a fixed time, whether or not a reader is
//! connected.
//!
//! A feed that resumes continues after the position it is given. A feed that overlaps sends the last few records again.
//! A feed that forgets sends only the records that arrive while a reader is connected.

mod broadcast;
mod broker;
mod content;
mod history;
mod numbering;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::source::{Chunk, End, Opener, Source};
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{Secret, Tcp, Text},
    },
    id::FlowId,
    moment::Rng,
};

use self::{broadcast::Subscriptions, broker::BrokerConnection};
pub use self::{
    broadcast::{Broadcast, SecondConnection},
    content::{Content, LIST_REQUEST},
    history::SHORT_HISTORY,
    numbering::Numbering,
};
use crate::{
    catalog::list::{MARKER, SILENT_TOPIC},
    event::Event,
    executor::{Executor, Pid, Sleep, lock},
    history::History,
    live::{LiveWorld, records},
    net::{Net, Place},
    time::Time,
};

/// How a feed treats a reader that reconnects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// Continues after the position.
    Resumes,
    /// Sends this many records again.
    Overlaps(u64),
    /// Continues after the position, but has only the records of this recent period.
    Remembers(Duration),
    /// Drops the records that arrived while no reader was connected.
    Forgets,
}

/// The properties of a feed.
#[derive(Clone, Copy, Debug)]
pub struct Feed {
    /// How the feed treats a reader that reconnects.
    pub class: Class,
    /// The positions of the feed's records.
    pub numbering: Numbering,
    /// Whether the feed allows only one connection at a time.
    pub alone: bool,
    /// Whether the flow's sink has no fence. If so, only one process at a time may read the feed.
    pub unfenced: bool,
    /// The interval between records.
    pub every: Duration,
    /// The time of the first record, measured from the start of the run.
    pub first: Duration,
    /// A record that the flow's table rejects.
    pub poison: Option<u64>,
    /// Whether the feed consists of messages, which are sent again until they are acknowledged.
    pub is_acknowledged: bool,
    /// Present if the feed's flow has `continuity`.
    pub broadcast: Option<Broadcast>,
}

/// The maximum number of records in one chunk.
const CHUNK_MAX: u64 = 64;
/// An idle connection is polled at this interval, so that the reader detects when the upstream has closed it.
const QUIET: Duration = Duration::from_secs(2);
/// A connection over a cut link is polled at this interval.
const STALLED: Duration = Duration::from_millis(300);

/// The server of all feeds. Clones share the same state.
#[derive(Clone)]
pub struct Upstream(Arc<Inner>);

struct Inner {
    executor: Arc<Executor>,
    net: Net,
    history: History,
    feeds: BTreeMap<FlowId, Feed>,
    state: Mutex<Changing>,
}

struct Changing {
    dice: Rng,
    readers: u64,
    /// Connections that the upstream has ended.
    hung_up: BTreeSet<u64>,
    connected: BTreeMap<u64, FlowId>,
    subscriptions: Subscriptions,
    /// For each `Forgets` feed, the number of records that had been produced when the latest reader connected.
    forgotten: BTreeMap<FlowId, u64>,
    /// For each feed of messages, the last record that is known to be acknowledged.
    acknowledged: BTreeMap<FlowId, u64>,
    /// The number of active outages.
    down: u32,
    banned: Option<Place>,
    /// The time after which no more records are produced.
    end: Option<Time>,
}

impl Feed {
    /// Returns the number of records that have been produced by the time `at`.
    pub fn newest(&self, at: Time) -> u64 {
        let at = match self.pause() {
            Some((start, length)) if at > start => start.after(at.since(start).saturating_sub(length)),
            _ => at,
        };
        let passed = at.since(Time::default().after(self.first));
        if at < Time::default().after(self.first) {
            0
        } else {
            passed.as_micros() as u64 / self.every.as_micros() as u64 + 1
        }
    }

    /// Returns when the upstream produces a record.
    pub fn comes_at(&self, record: u64) -> Time {
        let at = Time(self.first.as_micros() as u64 + (record - 1) * self.every.as_micros() as u64);
        self.pause().filter(|(start, _)| at > *start).map_or(at, |(_, length)| at.after(length))
    }

    fn pause(&self) -> Option<(Time, Duration)> {
        self.broadcast?.pause
    }
}

impl Upstream {
    /// Creates an upstream that serves these feeds.
    pub fn new(
        executor: Arc<Executor>,
        net: Net,
        history: History,
        feeds: BTreeMap<FlowId, Feed>,
        dice: Rng,
    ) -> Upstream {
        let state = Changing {
            dice,
            readers: 0,
            hung_up: BTreeSet::new(),
            connected: BTreeMap::new(),
            subscriptions: Subscriptions::default(),
            forgotten: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            down: 0,
            banned: None,
            end: None,
        };
        Upstream(Arc::new(Inner { executor, net, history, feeds, state: Mutex::new(state) }))
    }

    /// Starts or ends an outage. An outage closes all connections and refuses new ones.
    pub fn set_down(&self, down: bool) {
        let state = &mut *lock(&self.0.state);
        state.down = if down { state.down + 1 } else { state.down.saturating_sub(1) };
        if down {
            let all: Vec<u64> = state.connected.keys().copied().collect();
            state.hung_up.extend(all);
            state.subscriptions.close(&state.hung_up);
        }
    }

    /// Sets the machine whose connections the upstream closes and refuses, although it stays reachable.
    pub fn set_banned(&self, machine: Option<Place>) {
        lock(&self.0.state).banned = machine;
    }

    /// Ends all outages.
    pub fn mend(&self) {
        lock(&self.0.state).down = 0;
    }

    /// Closes each connection with a probability of one in `one_in`.
    pub fn hang_up(&self, one_in: u64) {
        let state = &mut *lock(&self.0.state);
        for reader in state.connected.keys() {
            if state.dice.below(one_in) == 0 {
                state.hung_up.insert(*reader);
            }
        }
        state.subscriptions.close(&state.hung_up);
    }

    /// Stops all feeds from producing new records.
    pub fn run_dry(&self) {
        lock(&self.0.state).end.get_or_insert(self.0.executor.now());
    }

    /// Returns the number of records that a feed has produced.
    pub fn newest(&self, flow: &FlowId) -> u64 {
        self.0.feeds.get(flow).map_or(0, |feed| feed.newest(self.until()))
    }

    /// Returns the time up to which records have been produced: now, or the time at which the feeds were stopped.
    fn until(&self) -> Time {
        let now = self.0.executor.now();
        lock(&self.0.state).end.map_or(now, |end| end.min(now))
    }

    /// Returns the number of records that a [`Class::Forgets`] feed had produced when its latest reader connected.
    pub fn forgotten(&self, flow: &FlowId) -> u64 {
        lock(&self.0.state).forgotten.get(flow).copied().unwrap_or(0)
    }

    /// Returns the properties of a flow's feed.
    pub fn feed(&self, flow: &FlowId) -> Option<Feed> {
        self.0.feeds.get(flow).copied()
    }

    /// Waits for the response to a machine's first packet.
    async fn round_trip(&self, machine: Place) -> Result<(), Reason> {
        let net = &self.0.net;
        let (Some(there), Some(back)) = (net.leg(machine, Place::Upstream), net.leg(Place::Upstream, machine)) else {
            self.0.executor.sleep(Duration::from_secs(3)).await;
            return Err(Reason::new(Code::SourceUnreachable, "timed out"));
        };
        self.0.executor.sleep(there + back).await;
        Ok(())
    }

    fn connect(&self, flow: &FlowId, pid: Pid, position: Option<u64>, machine: Place) -> Result<Connection, Reason> {
        let refused = |why: &str| Err(Reason::new(Code::SourceUnreachable, why));
        let Some(feed) = self.feed(flow) else { return refused("no such feed") };
        let reader = {
            let mut state = lock(&self.0.state);
            if state.down > 0 {
                return refused("connection refused");
            }
            state.readers += 1;
            let reader = state.readers;
            // A feed that allows only one connection closes the older ones.
            if feed.alone {
                let Changing { connected, hung_up, .. } = &mut *state;
                hung_up.extend(connected.iter().filter(|(_, of)| *of == flow).map(|(other, _)| *other));
            }
            state.connected.insert(reader, flow.clone());
            reader
        };
        let newest = self.newest(flow);
        let requested = feed.numbering.resume_after(position.unwrap_or(0), newest);
        let sent = match feed.class {
            Class::Resumes => requested,
            Class::Overlaps(by) => requested.saturating_sub(by),
            Class::Remembers(span) => {
                requested.max(feed.newest(Time(self.until().0.saturating_sub(span.as_micros() as u64))))
            }
            Class::Forgets => newest,
        };
        if feed.class == Class::Forgets {
            lock(&self.0.state).forgotten.insert(flow.clone(), sent);
        }
        self.0.history.record(Event::ReadOn { reader, pid, flow: flow.clone(), alone: feed.alone || feed.unfenced });
        let upstream = self.clone();
        Ok(Connection {
            upstream,
            feed,
            reader,
            machine,
            sent,
            last: feed.numbering.last_of_connection(newest),
            wait: None,
            text: String::new(),
            live: None,
            is_silent: false,
        })
    }
}

/// Opens one process's connections to the upstream.
pub struct Dialer {
    /// The upstream to connect to.
    pub upstream: Upstream,
    /// The process that connects.
    pub pid: Pid,
    /// The process's machine.
    pub machine: Place,
    /// Keeps an account of the records that are read, if the feeds are live.
    pub live: Option<LiveWorld>,
}

impl Opener for Dialer {
    fn probe(&self, _: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        let (upstream, machine) = (self.upstream.clone(), self.machine);
        Box::pin(async move {
            upstream.round_trip(machine).await?;
            let is_down = lock(&upstream.0.state).down > 0;
            if is_down { Err(Reason::new(Code::SourceUnreachable, "connection refused")) } else { Ok(()) }
        })
    }

    fn open(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        let (upstream, pid, machine) = (self.upstream.clone(), self.pid, self.machine);
        if spec.source.capabilities().is_history {
            let history = Arc::clone(spec);
            return Box::pin(
                async move { upstream.round_trip(machine).await.and_then(|()| upstream.history(&history)) },
            );
        }
        let (flow, position) = (spec.id.clone(), position.and_then(|p| p.0.parse().ok()));
        let live = self.live.clone().map(|live| (live, pid, flow.clone()));
        let is_wrong = spec.source.get::<Tcp>().is_some_and(|tcp| tcp.address != "up:1")
            || spec
                .params
                .values()
                .any(|key| !matches!(key.text(), Some(Text::Secret(Secret::Value(key))) if key.starts_with(MARKER)));
        let hello = spec.source.get::<Tcp>().and_then(|tcp| tcp.hello.as_ref());
        let is_silent = hello.is_some_and(|hello| hello.texts().any(|text| text.contains(SILENT_TOPIC)))
            || spec.labels.get("topic").is_some_and(|topic| topic == SILENT_TOPIC);
        let list = hello.and_then(|hello| hello.texts().find_map(content::requested_list));
        Box::pin(async move {
            if is_wrong {
                return Err(Reason::new(Code::SourceUnreachable, "a wrong port, or a wrong key"));
            }
            upstream.round_trip(machine).await?;
            if lock(&upstream.0.state).banned == Some(machine) {
                return Err(Reason::new(Code::SourceFailed, "403 Forbidden"));
            }
            if let Some(broadcast) = upstream.feed(&flow).and_then(|feed| feed.broadcast) {
                let reader = live.expect("a broadcast feed is live");
                upstream.await_turn(broadcast).await;
                return Ok(Box::new(upstream.subscribe(reader, machine, broadcast, list)?) as Box<dyn Source>);
            }
            let mut connection = upstream.connect(&flow, pid, position, machine)?;
            (connection.live, connection.is_silent) = (live, is_silent);
            if connection.feed.is_acknowledged {
                return Ok(Box::new(BrokerConnection::new(connection, flow, position)) as Box<dyn Source>);
            }
            Ok(Box::new(connection) as Box<dyn Source>)
        })
    }
}

struct Connection {
    upstream: Upstream,
    feed: Feed,
    reader: u64,
    machine: Place,
    sent: u64,
    /// The upstream closes the connection in place of sending the record after this one.
    last: u64,
    wait: Option<Sleep>,
    text: String,
    live: Option<(LiveWorld, Pid, FlowId)>,
    /// Whether the flow has subscribed to a topic without records.
    is_silent: bool,
}

impl Connection {
    fn is_hung_up(&self) -> bool {
        let state = lock(&self.upstream.0.state);
        state.hung_up.contains(&self.reader) || state.banned == Some(self.machine)
    }

    fn wait(&mut self, cx: &mut Context<'_>, span: Duration) -> Poll<()> {
        let sleep = self.wait.get_or_insert_with(|| self.upstream.0.executor.sleep(span));
        ready!(Pin::new(sleep).poll(cx));
        self.wait = None;
        Poll::Ready(())
    }
}

impl Source for Connection {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        loop {
            if let Some(wait) = &mut self.wait {
                ready!(Pin::new(wait).poll(cx));
                self.wait = None;
            }
            if self.is_hung_up() {
                return Poll::Ready(Err(Reason::new(Code::SourceClosed, "the upstream hung up").announced()));
            }
            if self.upstream.0.net.is_cut(Place::Upstream, self.machine) {
                ready!(self.wait(cx, STALLED));
                continue;
            }
            if self.is_silent {
                ready!(self.wait(cx, QUIET));
                continue;
            }
            let until = self.upstream.until();
            let newest = self.feed.newest(until);
            if newest > self.sent {
                if self.sent >= self.last {
                    return Poll::Ready(Err(Reason::new(Code::SourceClosed, "the upstream restarted").announced()));
                }
                self.text.clear();
                let last = newest.min(self.sent + CHUNK_MAX).min(self.last);
                for n in self.sent + 1..=last {
                    if let Some((live, pid, flow)) = &self.live {
                        live.note_read(*pid, self.reader, flow, n);
                        self.text += &records::line(flow, n, self.feed.numbering);
                        continue;
                    }
                    // Writing to a String cannot fail.
                    let _infallible = writeln!(self.text, "{{\"n\":{n}}}");
                }
                self.sent = last;
                take(Chunk { bytes: self.text.as_bytes(), end: End::Open });
                return Poll::Ready(Ok(()));
            }
            let now = self.upstream.0.executor.now();
            // Once the feeds have been stopped, the next record never arrives.
            let next = if until < now { QUIET } else { self.feed.comes_at(self.sent + 1).since(now) };
            ready!(self.wait(cx, next.clamp(Duration::from_millis(1), QUIET)));
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        {
            let mut state = lock(&self.upstream.0.state);
            state.connected.remove(&self.reader);
            state.hung_up.remove(&self.reader);
        }
        self.upstream.0.history.record(Event::ReadOff { reader: self.reader });
    }
}
