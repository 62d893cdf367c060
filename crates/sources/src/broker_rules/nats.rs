//! Tracks a flow's position in a JetStream stream.
//!
//! The server silently starts at the nearest message that it has, so the flow has to detect deleted messages and a
//! recreated stream itself.

use tenure_document::flow::{
    Reason,
    broker_position::{
        named_start,
        nats::{POSITION_FORMS, StreamMessageId, StreamPosition},
    },
    spec::{BrokerStart, NatsSource},
};
use tenure_flow_rules::broker::BrokerLoss;

use super::position_lost;

/// The server's description of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamState {
    /// The oldest message. In an empty stream, its sequence is 0 or that of the next message.
    pub first: StreamMessageId,
    /// The newest message that the stream has had.
    pub last: StreamMessageId,
    /// When the stream was created, in nanoseconds since 1970. An update or a restart can make this later.
    pub created: u64,
}

/// Moves a [`StreamPosition`] through its stream.
pub trait StreamRules {
    /// Returns the position from which a flow continues in the stream.
    ///
    /// # Errors
    /// Fails with `position_lost` if the `stored` position is not part of this stream's history.
    fn resume(source: &NatsSource, stored: Option<&str>, stream: &StreamState) -> Result<StreamPosition, Reason>;

    /// Returns the sequence at which a consumer must start. The last message is requested again, to compare its time.
    fn start_sequence(self) -> u64;

    /// Moves over the sequences up to `through`, which the server has not delivered. `first` is the stream's first
    /// sequence at some time after the server skipped them. Returns the part that retention has deleted.
    ///
    /// # Errors
    /// Fails without moving if there is such a part, and the source has `on_gap: stop`.
    fn skip(&mut self, source: &NatsSource, through: u64, first: u64) -> Result<Option<BrokerLoss>, Reason>;

    /// Moves over a delivered message. Returns false if the flow has read or skipped it. Call [`StreamRules::skip`]
    /// first if the message does not directly follow the position.
    ///
    /// # Errors
    /// Fails with `position_lost` if the flow has read another message with the same sequence.
    fn read(&mut self, source: &NatsSource, message: StreamMessageId) -> Result<bool, Reason>;
}

impl StreamRules for StreamPosition {
    fn resume(source: &NatsSource, stored: Option<&str>, stream: &StreamState) -> Result<StreamPosition, Reason> {
        let position = match stored.map_or(Some(source.start), named_start) {
            Some(BrokerStart::Latest) if stream.last.time > 0 => {
                StreamPosition::Skipped(stream.last, stream.last.sequence)
            }
            Some(BrokerStart::Latest) => StreamPosition::Sequence(stream.last.sequence),
            Some(BrokerStart::Earliest) => StreamPosition::Sequence(stream.first.sequence.saturating_sub(1)),
            None => stored
                .and_then(StreamPosition::parse)
                .ok_or_else(|| position_lost(format!("the position {POSITION_FORMS}")))?,
        };
        if position.sequence() > stream.last.sequence {
            return Err(position_lost(format!(
                "stream {} ends at sequence {}, but the flow's position is {}; the stream may have been recreated",
                source.stream,
                stream.last.sequence,
                position.sequence()
            )));
        }
        let predates_stream = |known: &StreamMessageId| {
            stream.first.sequence <= known.sequence && stream.first.time > known.time && stream.created > known.time
        };
        position.message().filter(predates_stream).map_or(Ok(position), |known| Err(other_history(source, known)))
    }

    fn start_sequence(self) -> u64 {
        self.message().map_or(self.sequence().saturating_add(1), |message| message.sequence.max(1))
    }

    fn skip(&mut self, source: &NatsSource, through: u64, first: u64) -> Result<Option<BrokerLoss>, Reason> {
        let (before, last_deleted) = (self.sequence(), through.min(first.saturating_sub(1)));
        if through <= before {
            return Ok(None);
        }
        let loss = (last_deleted > before).then(|| {
            let doubt = source.subject.as_ref().map(|it| format!("; some may have matched the subject {it}"));
            BrokerLoss {
                count: doubt.is_none().then_some(last_deleted - before),
                detail: format!(
                    "stream {} deleted the sequences {} to {last_deleted} before the flow read them{}",
                    source.stream,
                    before + 1,
                    doubt.unwrap_or_default()
                ),
                position_before: Some(before.to_string()),
                position_after: Some(last_deleted.to_string()),
            }
        });
        let loss = loss.map(|loss| loss.allowed_by(source.on_gap)).transpose()?;
        *self = self.message().map_or(StreamPosition::Sequence(through), |it| StreamPosition::Skipped(it, through));
        Ok(loss)
    }

    fn read(&mut self, source: &NatsSource, message: StreamMessageId) -> Result<bool, Reason> {
        if message.sequence > self.sequence() {
            *self = StreamPosition::Read(message);
            return Ok(true);
        }
        // Older servers start a consumer too early if they put it on a replica that is behind. A message that the flow
        // has skipped is also delivered if the flow's `subject` has changed.
        let is_replaced = self.message().is_some_and(|known| known.sequence == message.sequence && known != message);
        if is_replaced { Err(other_history(source, message)) } else { Ok(false) }
    }
}

/// Detects a consumer whose replica is behind the stream's leader and does not catch up.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaProgress {
    /// A sequence that the leader is known to have.
    expected: u64,
    /// The sequence in the consumer's previous heartbeat.
    previous: Option<u64>,
}

impl ReplicaProgress {
    /// Starts to watch a consumer that was created when the stream's leader had the sequence `expected`.
    pub fn new(expected: u64) -> ReplicaProgress {
        ReplicaProgress { expected, previous: None }
    }

    /// Notes the heartbeat of a consumer that has nothing to deliver after the sequence `passed`. Returns true if the
    /// replica lacks messages, and has received none since the previous heartbeat.
    pub fn is_stalled_at(&mut self, passed: u64) -> bool {
        self.previous.replace(passed) == Some(passed) && passed < self.expected
    }
}

fn other_history(source: &NatsSource, message: StreamMessageId) -> Reason {
    position_lost(format!(
        "sequence {} of stream {} is not the message that the flow read; the stream was recreated or has lost messages",
        message.sequence, source.stream
    ))
}
