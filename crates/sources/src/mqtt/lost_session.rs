//! Reports the loss of an MQTT session, and creates a new session once that report is committed.

use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::source::{MessageSource, SourceMessage};
use tenure_document::flow::Reason;
use tenure_flow_rules::broker::BrokerLoss;

use crate::{
    broker::{BrokerOpening, BrokerSource},
    broker_rules::mqtt::NO_SESSION,
};

pub(super) struct LostSession {
    loss: BrokerLoss,
    step: RecoveryStep,
    /// Opens the new session. It does nothing until it is polled.
    reopening: BoxFuture<'static, Result<Box<dyn BrokerSource>, Reason>>,
    /// The position until the new session is open.
    position: Option<Position>,
}

enum RecoveryStep {
    Detected,
    Reported,
    Committed,
    Reopened(Box<dyn BrokerSource>),
}

impl LostSession {
    pub(super) fn new(loss: BrokerLoss, mut opening: BrokerOpening) -> LostSession {
        let position = opening.position.take().map(|text| Position(text.into()));
        LostSession { loss, step: RecoveryStep::Detected, reopening: opening.open(), position }
    }

    fn session(&mut self) -> Option<&mut dyn MessageSource> {
        if let RecoveryStep::Reopened(source) = &mut self.step { Some(&mut **source) } else { None }
    }
}

impl MessageSource for LostSession {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        match self.step {
            RecoveryStep::Detected => {
                (self.step, self.position) = (RecoveryStep::Reported, Some(Position(NO_SESSION.into())));
                return Poll::Ready(Ok(SourceMessage::of_loss(&self.loss)));
            }
            RecoveryStep::Committed => self.step = RecoveryStep::Reopened(ready!(self.reopening.as_mut().poll(cx))?),
            RecoveryStep::Reported | RecoveryStep::Reopened(_) => (),
        }
        self.session().map_or(Poll::Pending, |session| session.poll_message(cx))
    }

    fn position(&self) -> Option<Position> {
        if let RecoveryStep::Reopened(reader) = &self.step { reader.position() } else { self.position.clone() }
    }

    fn lag(&self) -> Option<u64> {
        Some(0)
    }

    fn acknowledge(&mut self, count: u64) {
        match self.session() {
            Some(session) => session.acknowledge(count),
            None => self.step = RecoveryStep::Committed,
        }
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        self.session().map_or(Ok(()), |session| session.keep_alive(cx))
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.session().map_or(Poll::Ready(()), |session| session.poll_disconnect(cx))
    }
}
