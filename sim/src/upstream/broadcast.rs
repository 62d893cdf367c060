//! An upstream that sends a live feed to several connections at once, or reacts badly to a second connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tenure_connector::source::{Chunk, End, Source};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tokio::sync::oneshot;

use super::{Connection, Content, QUIET, STALLED, Upstream};
use crate::{
    executor::{Pid, lock},
    live::{LiveWorld, records},
    net::Place,
    time::Time,
};

/// Each connection delivers its records with a fixed delay of at most this long.
const MAX_SKEW: Duration = Duration::from_millis(500);
/// How long before its end a connection delivers [`ANNOUNCEMENT`].
const NOTICE_PERIOD: Duration = Duration::from_secs(12);
const ANNOUNCEMENT: &str = "{\"type\":\"disconnect\"}\n";
/// The only message of a connection whose subscription is refused.
const REFUSAL: &str = "{\"type\":\"error\"}\n";

/// How an upstream treats the connections to one feed.
#[derive(Clone, Copy, Debug)]
pub struct Broadcast {
    /// A connection receives only the records that are produced at least this long after it has opened.
    pub subscription_delay: Duration,
    /// What happens while the feed has two connections.
    pub second: SecondConnection,
    /// The age at which the upstream closes a connection.
    pub lifetime: Option<Duration>,
    /// Whether the upstream announces that a connection is about to reach that age.
    pub announces_end: bool,
    /// The age at which a connection starts to receive each channel. The records belong to the channels in turn.
    pub channel_delays: &'static [Duration],
    /// The minimum time between two new connections to any of the upstream's feeds. Further connections wait.
    pub accept_interval: Duration,
    /// The start and the length of a period in which the feed produces no records.
    pub pause: Option<(Time, Duration)>,
    /// What the records contain.
    pub content: Content,
}

impl Broadcast {
    /// An upstream that sends the same records to all connections, and never ends a connection.
    pub const MIRRORED: Broadcast = Broadcast {
        subscription_delay: Duration::from_millis(200),
        second: SecondConnection::Mirrored,
        lifetime: None,
        announces_end: false,
        channel_delays: &[Duration::ZERO],
        accept_interval: Duration::ZERO,
        pause: None,
        content: Content::Unique,
    };
}

/// How an upstream reacts to a second connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SecondConnection {
    /// Each connection receives every record.
    Mirrored,
    /// The connections take turns receiving a record.
    Split,
    /// The second connection is refused.
    Refused,
    /// The first connection is closed.
    DropsFirst,
}

/// The upstream's side of the connections.
#[derive(Default)]
pub(super) struct Subscriptions {
    open: BTreeMap<u64, Subscription>,
    /// The connection that receives each record of a split feed.
    recipients: BTreeMap<records::RecordId, u64>,
    /// The number of attempts to connect to each feed while it had another connection.
    second_attempts: BTreeMap<FlowId, usize>,
    /// Whether new connections stay open without a subscription.
    are_refused: bool,
    /// The earliest time of the next connection to a feed that has a [`Broadcast::accept_interval`].
    next_accept: Time,
}

struct Subscription {
    flow: FlowId,
    pid: Pid,
    machine: Place,
    since: Time,
    /// When the upstream stopped sending records on this connection.
    silent_since: Option<Time>,
    /// Dropping this closes the connection.
    _open: oneshot::Sender<()>,
}

impl Subscriptions {
    pub(super) fn close(&mut self, connections: &BTreeSet<u64>) {
        self.open.retain(|connection, _| !connections.contains(connection));
    }
}

impl Upstream {
    /// Closes all connections of a machine to broadcast feeds.
    pub fn hang_up_on(&self, machine: Place) {
        lock(&self.0.state).subscriptions.open.retain(|_, subscription| subscription.machine != machine);
    }

    /// Stops sending records on a feed's connections from the selected machines, and leaves those connections open.
    pub fn silence(&self, flow: &FlowId, is_selected: impl Fn(Place) -> bool) {
        let (now, state) = (self.0.executor.now(), &mut *lock(&self.0.state));
        for subscription in state.subscriptions.open.values_mut() {
            if subscription.flow == *flow && is_selected(subscription.machine) {
                subscription.silent_since.get_or_insert(now);
            }
        }
    }

    /// Returns since when the feed has had an open connection that [`Upstream::silence`] has silenced.
    pub fn silent_since(&self, flow: &FlowId) -> Option<Time> {
        self.subscribers(flow).into_keys().filter_map(|connection| self.silence_of(connection)).min()
    }

    fn silence_of(&self, connection: u64) -> Option<Time> {
        lock(&self.0.state).subscriptions.open.get(&connection)?.silent_since
    }

    /// Starts or ends a period in which each new connection gets an error message, and stays open without records.
    pub fn refuse_subscriptions(&self, are_refused: bool) {
        lock(&self.0.state).subscriptions.are_refused = are_refused;
    }

    /// Waits until the upstream accepts another connection.
    pub(super) async fn await_turn(&self, broadcast: Broadcast) {
        if broadcast.accept_interval.is_zero() {
            return;
        }
        let now = self.0.executor.now();
        let turn = {
            let next = &mut lock(&self.0.state).subscriptions.next_accept;
            let turn = now.max(*next);
            *next = turn.after(broadcast.accept_interval);
            turn
        };
        self.0.executor.sleep(turn.since(now)).await;
    }

    /// Returns the open connections to a broadcast feed, each with the start of its subscription.
    pub fn subscribers(&self, flow: &FlowId) -> BTreeMap<u64, Time> {
        let state = lock(&self.0.state);
        let open = state.subscriptions.open.iter();
        let open = open.filter(|(_, it)| it.flow == *flow && self.0.executor.is_alive(it.pid));
        open.map(|(connection, it)| (*connection, it.since)).collect()
    }

    /// Returns the number of attempts to connect to a broadcast feed while it had another connection.
    pub fn second_attempts(&self, flow: &FlowId) -> usize {
        lock(&self.0.state).subscriptions.second_attempts.get(flow).copied().unwrap_or(0)
    }

    pub(super) fn subscribe(
        &self,
        (live, pid, flow): (LiveWorld, Pid, FlowId),
        machine: Place,
        broadcast: Broadcast,
        list: Option<String>,
    ) -> Result<BroadcastConnection, Reason> {
        let others: BTreeSet<u64> = self.subscribers(&flow).into_keys().collect();
        if !others.is_empty() {
            *lock(&self.0.state).subscriptions.second_attempts.entry(flow.clone()).or_default() += 1;
            if broadcast.second == SecondConnection::Refused {
                self.0.history.note(format!("{flow}: the upstream refuses a second connection from {pid}"));
                return Err(Reason::new(Code::SourceUnreachable, "too many connections"));
            }
        }
        let mut connection = self.connect(&flow, pid, None, machine)?;
        let (now, (sender, receiver)) = (self.0.executor.now(), oneshot::channel());
        let (since, state) = (now.after(broadcast.subscription_delay), &mut *lock(&self.0.state));
        if broadcast.second == SecondConnection::DropsFirst {
            state.subscriptions.close(&others);
        }
        let subscription = Subscription { flow: flow.clone(), pid, machine, since, silent_since: None, _open: sender };
        state.subscriptions.open.insert(connection.reader, subscription);
        connection.sent = connection.feed.newest(since);
        let is_split = broadcast.second == SecondConnection::Split;
        // No client could save the records of a split feed that are in transit when it disconnects.
        let skew = if is_split { Duration::ZERO } else { state.dice.jitter(MAX_SKEW) };
        let ends_at = broadcast.lifetime.map(|age| now.after(age));
        let announces_at =
            broadcast.lifetime.filter(|_| broadcast.announces_end).map(|age| now.after(age - NOTICE_PERIOD));
        let is_refused = state.subscriptions.are_refused;
        Ok(BroadcastConnection {
            connection,
            live,
            pid,
            flow,
            hang_up: Some(receiver),
            broadcast,
            list,
            opened_at: now,
            is_refused,
            delivered: 0,
            skew,
            notice: if is_refused { Some((now, REFUSAL)) } else { announces_at.map(|at| (at, ANNOUNCEMENT)) },
            ends_at,
        })
    }

    /// Returns the connection that receives a record of a split feed.
    fn recipient(&self, flow: &FlowId, record: u64, produced_at: Time) -> u64 {
        let subscribers = self.subscribers(flow).into_iter().filter(|(_, since)| *since < produced_at);
        let candidates: Vec<u64> = subscribers.map(|(connection, _)| connection).collect();
        let next = candidates[record as usize % candidates.len()];
        *lock(&self.0.state).subscriptions.recipients.entry((flow.clone(), record)).or_insert(next)
    }
}

pub(super) struct BroadcastConnection {
    connection: Connection,
    live: LiveWorld,
    pid: Pid,
    flow: FlowId,
    /// Completes when the upstream closes the connection, and is `None` afterwards.
    hang_up: Option<oneshot::Receiver<()>>,
    broadcast: Broadcast,
    /// The name of the list that contains each record, if the client has asked for one.
    list: Option<String>,
    opened_at: Time,
    is_refused: bool,
    /// The number of records that the connection has delivered.
    delivered: u64,
    skew: Duration,
    /// A message that is not a record, and when it arrives.
    notice: Option<(Time, &'static str)>,
    ends_at: Option<Time>,
}

impl BroadcastConnection {
    /// Puts everything that has arrived since the previous call into the connection's buffer.
    fn receive(&mut self, now: Time) {
        let Connection { upstream, feed, reader, sent, text, .. } = &mut self.connection;
        let open_until = self.ends_at.map_or(now, |end| end.min(now));
        let produced_until = Time(open_until.0.saturating_sub(self.skew.as_micros() as u64)).min(upstream.until());
        let newest = feed.newest(produced_until).max(*sent);
        text.clear();
        let Broadcast { second, channel_delays, content, .. } = self.broadcast;
        let is_silent = self.is_refused || upstream.silence_of(*reader).is_some();
        for record in (*sent + 1..=newest).filter(|_| !is_silent) {
            let produced_at = feed.comes_at(record);
            let channel_start = self.opened_at.after(channel_delays[record as usize % channel_delays.len()]);
            let is_recipient =
                second != SecondConnection::Split || upstream.recipient(&self.flow, record, produced_at) == *reader;
            if is_recipient && channel_start <= produced_at {
                self.live.note_read(self.pid, *reader, &self.flow, record);
                self.delivered += 1;
                let line = records::line(&self.flow, content.original(record), feed.numbering);
                text.push_str(&content.message(&line, self.delivered, self.list.as_deref()));
            }
        }
        *sent = newest;
        if let Some((_, notice)) = self.notice.take_if(|(at, _)| *at <= now) {
            text.push_str(notice);
        }
    }

    fn next_arrival(&self) -> Time {
        self.connection.feed.comes_at(self.connection.sent + 1).after(self.skew)
    }

    /// Returns the time until the next record, the notice or the end of the connection.
    fn next_event(&self, now: Time) -> Duration {
        let record = self.next_arrival();
        // The record is overdue if the feed has ended.
        let events =
            [Some(record), self.notice.map(|(at, _)| at), self.ends_at].into_iter().flatten().filter(|at| *at > now);
        events.min().map_or(QUIET, |at| at.since(now))
    }
}

impl Source for BroadcastConnection {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        self.hang_up.take_if(|hang_up| Pin::new(hang_up).poll(cx).is_ready());
        // A record is readable from the instant of its arrival, even if the timer for that instant has not fired yet.
        if self.next_arrival() == self.connection.upstream.0.executor.now() {
            self.connection.wait = None;
        }
        while self.hang_up.is_some() {
            if let Some(wait) = &mut self.connection.wait {
                ready!(Pin::new(wait).poll(cx));
                self.connection.wait = None;
            }
            if self.connection.upstream.0.net.is_cut(Place::Upstream, self.connection.machine) {
                ready!(self.connection.wait(cx, STALLED));
                continue;
            }
            let now = self.connection.upstream.0.executor.now();
            self.receive(now);
            if !self.connection.text.is_empty() {
                take(Chunk { bytes: self.connection.text.as_bytes(), end: End::Open });
                return Poll::Ready(Ok(()));
            }
            if self.ends_at.is_some_and(|end| end <= now) {
                break;
            }
            let pause = self.next_event(now);
            ready!(self.connection.wait(cx, pause));
        }
        Poll::Ready(Err(Reason::new(Code::SourceClosed, "the upstream hung up").announced()))
    }
}

impl Drop for BroadcastConnection {
    fn drop(&mut self) {
        lock(&self.connection.upstream.0.state).subscriptions.open.remove(&self.connection.reader);
    }
}
