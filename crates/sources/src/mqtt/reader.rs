//! Reads and acknowledges the messages of an MQTT session.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tenure_codec::record::Position;
use tenure_connector::source::{MessageContent, MessageSource, SourceMessage};
use tenure_document::flow::{Reason, reason::Code, spec::BrokerStart};
use tenure_net::transcript::{Transmission, report};
use tokio::time::{Instant, Sleep, sleep};

use super::{
    MqttConnection,
    packets::{self, MAX_FILTERS_PER_PACKET, MqttMessage, MqttPacket},
};
use crate::{broker::failed, broker_rules::mqtt::MqttSubscription};

/// Maximum number of unacknowledged messages. The broker does not limit those with QoS 0.
const MAX_UNACKNOWLEDGED: usize = 65_536;
/// The broker counts as unreachable once it has sent nothing for more than this many ping intervals.
const MAX_SILENT_INTERVALS: u32 = 2;

pub(super) struct MqttReader {
    connection: MqttConnection,
    subscription: MqttSubscription,
    /// The IDs of the `SUBSCRIBE` packets that have no response yet.
    subscribing: Vec<u16>,
    /// The number of `UNSUBSCRIBE` packets that have no response yet.
    unsubscribing: usize,
    /// A message that arrived while the source was being opened.
    early: Option<MqttMessage>,
    current: Option<MqttMessage>,
    /// The packet ID of each unacknowledged message, oldest first. A message with QoS 0 has none.
    unacknowledged: VecDeque<Option<u16>>,
    ping_timer: Pin<Box<Sleep>>,
    silent_intervals: u32,
    unanswered_pings: u32,
    /// True if the latest ping was sent while nothing was unacknowledged, and no message has arrived since. Its
    /// response then shows that the broker has nothing more to send.
    is_probing: bool,
    /// Whether a retained message has arrived on this connection.
    has_had_retained: bool,
}

impl MqttReader {
    /// Subscribes, and waits for the responses. A resumed session may send its backlog first, which also ends the wait.
    pub(super) async fn subscribe(
        mut connection: MqttConnection,
        subscription: MqttSubscription,
        start: BrokerStart,
    ) -> Result<MqttReader, Reason> {
        let mut subscribing = Vec::new();
        for (id, filters) in packets::divide(subscription.filters()) {
            connection.socket.send(&connection.codec.subscribe(id, filters, start).map_err(failed)?);
            report(Transmission::Sent(&format!("SUBSCRIBE {}", filters.join(", "))));
            subscribing.push(id);
        }
        let mut reader = MqttReader {
            ping_timer: Box::pin(sleep(connection.keepalive / 2)),
            connection,
            subscription,
            subscribing,
            unsubscribing: 0,
            early: None,
            current: None,
            unacknowledged: VecDeque::new(),
            silent_intervals: 0,
            unanswered_pings: 0,
            is_probing: false,
            has_had_retained: false,
        };
        while reader.early.is_none() && !reader.subscribing.is_empty() {
            let packet =
                poll_fn(|cx| reader.connection.poll_packet(cx)).await.map_err(|Reason { code, detail, .. }| {
                    let hint = "check that the flow may subscribe to its `topics`, and that the broker allows so many";
                    Reason::new(code, format!("{detail}; {hint}"))
                })?;
            reader.early = reader.handle(packet)?;
        }
        Ok(reader)
    }

    /// Handles a control packet, or returns the message in a packet.
    fn handle(&mut self, packet: MqttPacket) -> Result<Option<MqttMessage>, Reason> {
        self.silent_intervals = 0;
        match packet {
            MqttPacket::Message(message) => return Ok(Some(message)),
            MqttPacket::Subscribed(id, results) => self.confirm_subscribe(id, results)?,
            MqttPacket::Unsubscribed => self.confirm_unsubscribe()?,
            MqttPacket::Pong => {
                self.unanswered_pings = self.unanswered_pings.saturating_sub(1);
                if self.is_probing && self.unanswered_pings == 0 {
                    self.subscription.end_queue();
                }
            }
            MqttPacket::Accepted { .. } | MqttPacket::Refused(_) | MqttPacket::Disconnected(_) => {
                return Err(self.unexpected("responded to the login a second time"));
            }
        }
        Ok(None)
    }

    fn confirm_subscribe(
        &mut self,
        id: u16,
        results: Vec<Result<(), packets::SubscriptionRefusal>>,
    ) -> Result<(), Reason> {
        let sent = packets::divide(self.subscription.filters()).find(|(sent_id, _)| *sent_id == id);
        let Some((_, filters)) = sent.filter(|_| self.subscribing.contains(&id)) else {
            return Err(self.unexpected("confirmed a subscription that the flow has not requested"));
        };
        for (filter, result) in filters.iter().zip(results) {
            result.map_err(|why| self.unexpected(&format!("refused the topic {filter:?}: {why}")))?;
        }
        self.subscribing.retain(|pending| *pending != id);
        // Remove the old filters only now, so that the broker keeps queueing if it has refused a new one.
        if self.subscribing.is_empty() {
            let obsolete = self.subscription.obsolete_filters();
            for (id, filters) in packets::divide(&obsolete) {
                self.connection.socket.send(&self.connection.codec.unsubscribe(id, filters.to_vec()).map_err(failed)?);
                self.unsubscribing += 1;
            }
        }
        Ok(())
    }

    fn confirm_unsubscribe(&mut self) -> Result<(), Reason> {
        if self.unsubscribing == 0 {
            return Err(self.unexpected("confirmed a removal of topic filters that the flow has not requested"));
        }
        self.unsubscribing -= 1;
        if self.unsubscribing == 0 {
            self.subscription.unsubscribed();
            // The broker may have queued messages for the removed filters since the latest ping.
            self.is_probing = false;
        }
        Ok(())
    }

    fn unexpected(&self, action: &str) -> Reason {
        failed(format!("{} {action}", self.connection.socket.address))
    }

    fn ping(&mut self) {
        self.connection.socket.send(&packets::ping());
        self.unanswered_pings = self.unanswered_pings.saturating_add(1);
    }

    fn poll_received(&mut self, cx: &mut Context<'_>) -> Poll<Result<MqttMessage, Reason>> {
        if self.unacknowledged.len() >= MAX_UNACKNOWLEDGED {
            self.keep_alive(cx)?;
            return Poll::Pending;
        }
        let buffered = self.connection.socket.input.len();
        while let Poll::Ready(packet) = self.connection.poll_packet(cx) {
            if let Some(message) = self.handle(packet.map_err(with_takeover_hint)?)? {
                return Poll::Ready(Ok(message));
            }
        }
        if self.connection.socket.input.len() != buffered {
            self.silent_intervals = 0;
        }
        let is_idle = self.subscribing.is_empty() && self.unacknowledged.is_empty();
        if self.subscription.awaits_end_of_queue() && is_idle && !self.is_probing {
            self.is_probing = true;
            self.ping();
        }
        self.silent_intervals += self.send_due(cx)?;
        if self.silent_intervals > MAX_SILENT_INTERVALS {
            let detail = format!("{} has stopped responding to pings", self.connection.socket.address);
            return Poll::Ready(Err(Reason::new(Code::SourceUnreachable, detail)));
        }
        Poll::Pending
    }

    /// Sends the queued acknowledgements, and a ping if one is due. Returns the number of pings.
    fn send_due(&mut self, cx: &mut Context<'_>) -> Result<u32, Reason> {
        let mut pings = 0;
        while self.ping_timer.as_mut().poll(cx).is_ready() {
            self.ping_timer.as_mut().reset(Instant::now() + self.connection.keepalive / 2);
            self.ping();
            pings += 1;
        }
        self.connection.socket.flush(cx).map(|()| pings)
    }
}

/// Many brokers close a connection without a reason when another client logs in with its client ID.
fn with_takeover_hint(reason: Reason) -> Reason {
    let hint = "if this keeps happening, check that no other client or cluster uses the flow's client ID";
    if reason.code == Code::SourceClosed {
        Reason { detail: format!("{}; {hint}", reason.detail), ..reason }
    } else {
        reason
    }
}

impl MessageSource for MqttReader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        self.current = None;
        // A busy feed may never make the source wait, and must still send its pings.
        if self.ping_timer.is_elapsed() || self.unacknowledged.is_empty() {
            self.silent_intervals += self.send_due(cx)?;
        }
        self.connection.socket.flush(cx)?;
        let message = match self.early.take() {
            Some(message) => message,
            None => ready!(self.poll_received(cx))?,
        };
        self.is_probing = false;
        self.has_had_retained |= message.is_retained;
        // A new message can be queued between the retained messages of two `SUBSCRIBE` packets.
        let is_one_packet = self.subscription.filters().len() <= MAX_FILTERS_PER_PACKET;
        if self.has_had_retained && is_one_packet && !message.is_retained && message.packet_id.is_some() {
            self.subscription.end_retained();
        }
        self.unacknowledged.push_back(message.packet_id);
        let message = &*self.current.insert(message);
        let mut read = SourceMessage::of_broker(&message.payload, message.length, self.connection.codec.limit, message);
        if !self.subscription.wants(&message.topic, message.is_retained) {
            read.content = MessageContent::Unwanted;
        }
        Poll::Ready(Ok(read))
    }

    fn position(&self) -> Option<Position> {
        Some(Position(self.subscription.position().into()))
    }

    /// MQTT has no way to ask for the length of the broker's queue.
    fn lag(&self) -> Option<u64> {
        Some(0)
    }

    fn acknowledge(&mut self, count: u64) {
        let ids = self.unacknowledged.drain(..count as usize).flatten();
        self.connection.socket.send(&packets::acknowledgements(ids));
        if self.unacknowledged.is_empty() {
            self.unacknowledged = VecDeque::new();
        }
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        self.send_due(cx).map(drop)
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.connection.poll_close(cx)
    }
}
