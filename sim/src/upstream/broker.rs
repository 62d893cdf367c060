//! An upstream that delivers messages, and sends them again until they are acknowledged.

use std::{
    collections::VecDeque,
    task::{Context, Poll, ready},
};

use tenure_codec::record::Position;
use tenure_connector::source::{MessageSource, Source as _, SourceMessage};
use tenure_document::{flow::Reason, id::FlowId};

use super::{Class, Connection, Upstream};
use crate::{event::Event, executor::lock, net::Place};

/// A connection on which each chunk of the feed is one message. After an outage, a message has more records than the
/// smallest batch size limit.
pub(super) struct BrokerConnection {
    connection: Connection,
    flow: FlowId,
    /// The position from which the flow asked to resume.
    resumed_from: u64,
    /// The last record of each unacknowledged message, oldest first.
    unacknowledged: VecDeque<u64>,
    /// The last record that the pipeline has acknowledged. The broker learns of it only when the source is polled.
    to_send: Option<u64>,
}

impl Upstream {
    /// Returns the last record whose acknowledgement has reached the upstream.
    pub fn acknowledged(&self, flow: &FlowId) -> u64 {
        lock(&self.0.state).acknowledged.get(flow).copied().unwrap_or(0)
    }
}

impl BrokerConnection {
    pub(super) fn new(mut connection: Connection, flow: FlowId, position: Option<u64>) -> BrokerConnection {
        connection.sent = connection.sent.min(connection.upstream.acknowledged(&flow));
        let resumed_from = position.unwrap_or(0);
        BrokerConnection { connection, flow, resumed_from, unacknowledged: VecDeque::new(), to_send: None }
    }

    fn send_acknowledgements(&mut self) {
        let Connection { upstream, machine, .. } = &self.connection;
        let is_reachable = || !self.connection.is_hung_up() && !upstream.0.net.is_cut(*machine, Place::Upstream);
        if let Some(through) = self.to_send.take_if(|_| is_reachable()) {
            let mut state = lock(&upstream.0.state);
            let known = state.acknowledged.entry(self.flow.clone()).or_default();
            *known = through.max(*known);
        }
    }
}

impl MessageSource for BrokerConnection {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        self.send_acknowledgements();
        ready!(self.connection.poll_next(cx, &mut |_| ()))?;
        self.unacknowledged.push_back(self.connection.sent);
        Poll::Ready(Ok(SourceMessage::new(self.connection.text.as_bytes(), None)))
    }

    /// A feed that resumes exactly keeps its own position. For other feeds, only the codec supplies one.
    fn position(&self) -> Option<Position> {
        let last = self.connection.sent.max(self.resumed_from);
        let text = if last == 0 { String::new() } else { last.to_string() };
        (self.connection.feed.class == Class::Resumes).then(|| Position(text.into()))
    }

    fn acknowledge(&mut self, count: u64) {
        let through = self.unacknowledged.drain(..count as usize).next_back().expect("the count is not zero");
        self.to_send = Some(through);
        self.connection.upstream.0.history.record(Event::Acknowledged { flow: self.flow.clone(), through });
    }

    fn keep_alive(&mut self, _: &mut Context<'_>) -> Result<(), Reason> {
        self.send_acknowledgements();
        Ok(())
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        self.send_acknowledgements();
        Poll::Ready(())
    }
}
