//! Pulls the messages of a JetStream consumer, and checks each jump in their sequence against the stream's retention.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use serde_json::json;
use tenure_codec::record::Position;
use tenure_connector::source::{MessageSource, SourceMessage};
use tenure_document::flow::{
    Reason,
    broker_position::nats::{StreamMessageId, StreamPosition},
    reason::Code,
    spec::NatsSource,
};
use tenure_flow_rules::broker::BrokerLoss;
use tokio::time::{Instant, Sleep, sleep};

use super::{
    api::{self, ConsumerInfo, StreamInfo},
    connection::{DELIVERIES, NatsConnection, RESPONSES},
    frames::NatsMessage,
};
use crate::broker_rules::nats::{ReplicaProgress, StreamRules};

/// How often the server confirms that an idle consumer still exists.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The server counts as unreachable once an expected response is missing for more than this many heartbeat intervals.
const MAX_SILENT_INTERVALS: u32 = 2;
/// How long the server keeps a pull request.
const PULL_TTL: Duration = Duration::from_secs(300);
/// The intended size of the response to one pull request, in bytes. The next request is sent once less is queued.
const PULL_BYTES: usize = 1024 * 1024;
/// Reading pauses while this many bytes are queued, unless the reader is waiting for the stream's state.
const MAX_READ_AHEAD_BYTES: usize = 3 * PULL_BYTES;
/// While the reader is waiting for the stream's state, the queue may grow to this multiple of the message size limit.
const MAX_QUEUE_FACTOR: usize = 4;
/// The number of messages that are returned between two reads from the connection.
const MESSAGES_PER_READ: usize = 256;

enum Queued {
    Message(StreamMessageId, NatsMessage),
    /// The consumer has nothing more to deliver up to this sequence.
    Passed(u64),
}

pub(super) struct NatsReader {
    connection: NatsConnection,
    source: NatsSource,
    consumer: ConsumerInfo,
    /// Present if the consumer's replica may be behind the stream's leader.
    replica: Option<ReplicaProgress>,
    position: StreamPosition,
    queue: VecDeque<Queued>,
    queued_bytes: usize,
    /// The message or the loss that the pipeline is reading.
    current: Option<Result<NatsMessage, BrokerLoss>>,
    /// The number of messages that the consumer has delivered.
    delivered: u64,
    /// The number of messages that the current pull request may still deliver.
    requested: usize,
    /// The size of the next pull request. It starts at 1 and doubles, until the size of the messages limits it.
    batch: usize,
    /// The number and the total weight of the messages since the last pull request.
    pulled: (usize, usize),
    /// The stream's first sequence. It is recent enough for the first `checked` entries of the queue.
    first_sequence: u64,
    checked: usize,
    /// While the stream's state has been requested: the length of the queue at that time.
    checking: Option<usize>,
    timer: Pin<Box<Sleep>>,
    silent_intervals: u32,
}

impl NatsReader {
    pub(super) fn new(
        connection: NatsConnection,
        source: NatsSource,
        consumer: ConsumerInfo,
        replica: Option<ReplicaProgress>,
        position: StreamPosition,
        first_sequence: u64,
    ) -> NatsReader {
        NatsReader {
            connection,
            source,
            consumer,
            replica,
            position,
            // This entry reports deleted messages even if no message follows them.
            queue: [Queued::Passed(first_sequence.saturating_sub(1))].into(),
            queued_bytes: 0,
            current: None,
            delivered: 0,
            requested: 0,
            batch: 1,
            pulled: (0, 0),
            first_sequence,
            checked: 1,
            checking: None,
            timer: Box::pin(sleep(HEARTBEAT_INTERVAL)),
            silent_intervals: 0,
        }
    }

    fn ended(&self, code: Code, what: &str) -> Reason {
        let (stream, address) = (&self.source.stream, &self.connection.socket.address);
        Reason::new(code, format!("the consumer of stream {stream} at {address} {what}")).announced()
    }

    fn may_read(&self) -> bool {
        self.queued_bytes < MAX_READ_AHEAD_BYTES || self.checking.is_some()
    }

    /// Queues what the server has sent, and sends the requests that are due.
    fn exchange(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        let buffered = self.connection.socket.input.len();
        while self.may_read()
            && let Poll::Ready(message) = self.connection.poll_message(cx)
        {
            self.receive(message?)?;
        }
        if self.connection.socket.input.len() > buffered {
            self.silent_intervals = 0;
        }
        if self.requested == 0 && self.queued_bytes < PULL_BYTES {
            if let (count @ 1.., bytes) = std::mem::take(&mut self.pulled) {
                let limit = self.consumer.config.max_batch.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
                self.batch = (self.batch * 2).min(PULL_BYTES / (bytes / count)).clamp(1, limit);
            }
            self.pull(self.batch)?;
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            self.timer.as_mut().reset(Instant::now() + HEARTBEAT_INTERVAL);
            self.silent_intervals += u32::from(self.may_read());
            if self.silent_intervals > MAX_SILENT_INTERVALS {
                return Err(self.ended(Code::SourceUnreachable, "has stopped responding"));
            }
            // While the sink is blocked, a small request keeps the consumer alive and the lag up to date.
            if self.requested == 0 {
                self.pull(1)?;
            }
        }
        self.connection.socket.flush(cx)
    }

    fn pull(&mut self, batch: usize) -> Result<(), Reason> {
        self.requested = batch;
        let (expires, heartbeat) = (PULL_TTL.as_nanos() as u64, HEARTBEAT_INTERVAL.as_nanos() as u64);
        let body = json!({ "batch": batch, "expires": expires, "idle_heartbeat": heartbeat });
        let api = format!("CONSUMER.MSG.NEXT.{}.{}", self.source.stream, self.consumer.name);
        self.connection.request(&api, body.to_string(), DELIVERIES)
    }

    fn receive(&mut self, message: NatsMessage) -> Result<(), Reason> {
        if message.subscription == RESPONSES {
            self.first_sequence = api::parse::<StreamInfo>(&message, &self.source.stream)?.state()?.first.sequence;
            self.checked = self.checking.take().unwrap_or(0);
        } else if let Some(delivery) = message.delivery {
            self.delivered += 1;
            self.check_count(delivery.consumer_sequence)?;
            (self.requested, self.consumer.num_pending) = (self.requested.saturating_sub(1), delivery.pending);
            self.pulled = (self.pulled.0 + 1, self.pulled.1 + message.weight());
            self.queued_bytes += message.weight();
            self.queue.push_back(Queued::Message(delivery.id, message));
            if self.queued_bytes > self.connection.decoder.limit * MAX_QUEUE_FACTOR {
                return Err(self.ended(Code::SourceClosed, "sent more data at once than the flow can hold"));
            }
        } else {
            self.receive_status(&message)?;
        }
        if self.checking.is_none() {
            self.silent_intervals = 0;
        }
        Ok(())
    }

    fn receive_status(&mut self, message: &NatsMessage) -> Result<(), Reason> {
        let status = message.status();
        match status.get(..3) {
            // A heartbeat moves the position over other subjects. Their deletion would otherwise look like a loss.
            Some("100") => {
                if let Some((count, passed)) =
                    message.number("Nats-Last-Consumer").zip(message.number("Nats-Last-Stream"))
                {
                    self.check_count(count)?;
                    if self.replica.as_mut().is_some_and(|replica| replica.is_stalled_at(passed)) {
                        let what =
                            "is on a replica that is behind and does not catch up; the flow creates a new consumer";
                        return Err(self.ended(Code::SourceClosed, what));
                    }
                    self.consumer.num_pending = 0;
                    if self.queue.is_empty() {
                        self.queue.push_back(Queued::Passed(passed));
                    }
                }
            }
            Some("408") => self.requested = 0,
            _ => return Err(self.ended(Code::SourceClosed, &format!("has ended with the status {status:?}"))),
        }
        Ok(())
    }

    /// Checks the server's count of delivered messages, because a cluster can drop messages between its servers.
    fn check_count(&self, count: u64) -> Result<(), Reason> {
        let what = "sent messages that did not arrive; the flow reads them again";
        if count == self.delivered { Ok(()) } else { Err(self.ended(Code::SourceClosed, what)) }
    }

    /// Takes the next message or loss from the queue. Returns `None` if the reader has to wait for the server.
    fn next(&mut self) -> Result<Option<Result<NatsMessage, BrokerLoss>>, Reason> {
        while let Some(front) = self.queue.front().filter(|_| self.checking.is_none()) {
            let skipped = match front {
                Queued::Message(id, _) => id.sequence.saturating_sub(1),
                Queued::Passed(sequence) => *sequence,
            };
            if skipped > self.position.sequence() && self.checked == 0 {
                self.checking = Some(self.queue.len());
                self.connection.request(&format!("STREAM.INFO.{}", self.source.stream), String::new(), RESPONSES)?;
                break;
            }
            if let Some(loss) = self.position.skip(&self.source, skipped, self.first_sequence)? {
                return Ok(Some(Err(loss)));
            }
            self.checked = self.checked.saturating_sub(1);
            if let Some(Queued::Message(id, message)) = self.queue.pop_front() {
                self.queued_bytes -= message.weight();
                if self.position.read(&self.source, id)? {
                    return Ok(Some(Ok(message)));
                }
            }
        }
        Ok(None)
    }
}

impl MessageSource for NatsReader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        self.current = None;
        if self.queue.len() % MESSAGES_PER_READ == MESSAGES_PER_READ - 1 {
            self.exchange(cx)?;
        }
        let next = loop {
            if let Some(next) = self.next()? {
                break next;
            }
            self.exchange(cx)?;
            if self.queue.is_empty() && self.consumer.num_pending == 0 {
                self.queue = VecDeque::new();
            }
            if self.queue.is_empty() || self.checking.is_some() {
                return Poll::Pending;
            }
        };
        Poll::Ready(Ok(match &*self.current.insert(next) {
            Ok(it) => SourceMessage::of_broker(&it.payload, it.length, self.connection.decoder.limit, it),
            Err(loss) => SourceMessage::of_loss(loss),
        }))
    }

    fn position(&self) -> Option<Position> {
        Some(Position(self.position.to_string().into()))
    }

    fn lag(&self) -> Option<u64> {
        let queued = self.queue.len() - usize::from(matches!(self.queue.front(), Some(Queued::Passed(_))));
        Some(self.consumer.num_pending.saturating_add(queued as u64))
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        self.exchange(cx)
    }

    /// Deletes the consumer, because a stream or an account may limit their number.
    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let api = format!("CONSUMER.DELETE.{}.{}", self.source.stream, self.consumer.name);
        let request = self.connection.encode_request(&api, String::new(), RESPONSES).unwrap_or_default();
        self.connection.socket.poll_close(cx, &request, true)
    }
}
