//! Reads the messages of a Kafka topic, and watches the topic for new partitions and for its end offsets.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use rdkafka::{ClientConfig, types::RDKafkaErrorCode};
use tenure_core::flow::{
    Reason,
    broker::{
        Loss,
        kafka::{TopicPosition, TopicState},
    },
    reason::Code,
    spec::KafkaSource,
};
use tokio::time::{Instant, Sleep, sleep};

use super::{
    inspector::{TopicInspector, TopicReport, thread_ended, topic_error},
    native::{ClientEvent, KafkaMessage},
};
use crate::{
    net::transcript::{Transmission, report},
    record::Position,
    source::{
        MessageSource, SourceMessage,
        broker::{BrokerOpening, failed},
    },
};

/// How often the topic's ID, partitions and end offsets are requested.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(10);
/// The number of events after which a busy reader checks its timer and the end of a partition.
const EVENTS_PER_CHECK: u32 = 256;

pub(super) struct KafkaReader {
    /// This field precedes `inspector`, so that the message is dropped before the client.
    current: Option<KafkaMessage>,
    inspector: TopicInspector,
    waker: Arc<AtomicWaker>,
    source: KafkaSource,
    max_message_bytes: usize,
    topic: TopicState,
    position: TopicPosition,
    loss: Option<Loss>,
    is_fetching: bool,
    report: Option<TopicReport>,
    timer: Pin<Box<Sleep>>,
    /// The partition whose offset a broker has rejected. The next report shows why.
    out_of_range: Option<i32>,
    errors: ClientErrors,
    events: u32,
}

/// Decides which of the client's errors end the connection.
#[derive(Default)]
struct ClientErrors {
    /// The latest error about a single broker. The client continues with the other brokers.
    of_broker: Option<String>,
}

impl ClientErrors {
    fn handle(&mut self, source: &KafkaSource, code: RDKafkaErrorCode, text: &str) -> Result<(), Reason> {
        use RDKafkaErrorCode as Kind;
        let text = format!("{text:.500}");
        Err(match code {
            Kind::BrokerTransportFailure | Kind::Resolve | Kind::OperationTimedOut => {
                self.of_broker = Some(text);
                return Ok(());
            }
            Kind::AllBrokersDown => {
                let servers = source.servers().join(", ");
                let detail = format!("no broker of {servers} is reachable; check `brokers`, `tls` and `sasl`");
                self.explained(Reason::new(Code::SourceUnreachable, detail))
            }
            Kind::Authentication | Kind::SaslAuthenticationFailed => {
                failed(format!("the login failed; check the user, password and mechanism in `sasl`: {text}"))
            }
            Kind::SSL => failed(format!("TLS failed; check the broker's certificate, `tls_ca` and `tls_cert`: {text}")),
            Kind::TopicAuthorizationFailed | Kind::UnknownTopic | Kind::UnknownTopicOrPartition => {
                topic_error(source, code)
            }
            // After an error such as a wrong checksum, the client could continue behind the damaged messages.
            _ => failed(format!("cannot read topic {}: {text}", source.topic)),
        })
    }

    fn explained(&mut self, reason: Reason) -> Reason {
        match self.of_broker.take().filter(|_| reason.code == Code::SourceUnreachable) {
            Some(error) => Reason::new(reason.code, format!("{}; the last error was: {error}", reason.detail)),
            None => reason,
        }
    }

    fn poll_report(&mut self, cx: &mut Context<'_>, report: &mut TopicReport) -> Poll<Result<TopicState, Reason>> {
        let topic = ready!(Pin::new(report).poll(cx)).map_err(|_| thread_ended())?.map_err(|it| self.explained(it))?;
        self.of_broker = None;
        Poll::Ready(Ok(topic))
    }
}

impl KafkaReader {
    pub(super) async fn open(config: ClientConfig, opening: &BrokerOpening) -> Result<KafkaReader, Reason> {
        let (source, waker) = (opening.settings::<KafkaSource>().clone(), Arc::new(AtomicWaker::new()));
        let inspector = TopicInspector::start(config, source.clone(), Arc::clone(&waker)).await?;
        let (mut first_report, mut errors) = (inspector.request(), ClientErrors::default());
        let described = poll_fn(|cx| {
            waker.register(cx.waker());
            while let Some(event) = inspector.client.next_event() {
                if let ClientEvent::Error { code, text, .. } = event {
                    errors.handle(&source, code, &text)?;
                }
            }
            errors.poll_report(cx, &mut first_report)
        });
        let topic = described.await?;
        let position = TopicPosition::resume(&source, opening.position.as_deref(), &topic)?;
        report(Transmission::Sent(&format!("Fetch topic {} from {position}", source.topic)));
        Ok(KafkaReader {
            current: None,
            inspector,
            waker,
            source,
            max_message_bytes: opening.max_message_bytes(),
            topic,
            position,
            loss: None,
            is_fetching: false,
            report: None,
            timer: Box::pin(sleep(INSPECTION_INTERVAL)),
            out_of_range: None,
            errors,
            events: 0,
        })
    }

    /// Starts to fetch the partitions that are not being fetched yet.
    fn fetch(&self) -> Result<(), Reason> {
        let mut own = self.position.next.iter().filter(|(partition, _)| self.topic.offsets.contains_key(partition));
        let started = own.try_for_each(|(partition, next)| self.inspector.client.start(*partition, *next));
        started.map_err(|code| topic_error(&self.source, code))
    }

    /// Requests the topic's state when that is due, and applies the response.
    fn inspect(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        while self.timer.as_mut().poll(cx).is_ready() {
            self.timer.as_mut().reset(Instant::now() + INSPECTION_INTERVAL);
            self.report.get_or_insert_with(|| self.inspector.request());
        }
        let Some(Poll::Ready(topic)) = self.report.as_mut().map(|report| self.errors.poll_report(cx, report)) else {
            return Ok(());
        };
        self.report = None;
        self.topic = topic?;
        self.position.update(&self.source, &self.topic)?;
        if let Some(partition) = self.out_of_range {
            return Err(self.position.out_of_range(&self.source, partition, &self.topic));
        }
        for (partition, offsets) in &mut self.topic.offsets {
            offsets.end = offsets.end.max(self.inspector.client.high_watermark(*partition));
        }
        if self.is_fetching { self.fetch() } else { Ok(()) }
    }

    fn update_end(&mut self, partition: i32) {
        if let Some(offsets) = self.topic.offsets.get_mut(&partition) {
            offsets.end = offsets.end.max(self.inspector.client.high_watermark(partition));
        }
    }

    /// Handles an event, and returns its message if that is new.
    fn handle(&mut self, event: ClientEvent) -> Result<Option<KafkaMessage>, Reason> {
        match event {
            ClientEvent::Message(message) => {
                let (partition, offset) = message.place();
                if self.events == 0 {
                    self.update_end(partition);
                }
                return Ok(self.position.advance(partition, offset.saturating_add(1)).then_some(message));
            }
            ClientEvent::Error { code: RDKafkaErrorCode::PartitionEOF, at: Some((partition, end)), .. } => {
                self.position.advance(partition, end);
                self.update_end(partition);
            }
            ClientEvent::Error { code: RDKafkaErrorCode::AutoOffsetReset, at: Some((partition, _)), .. } => {
                (self.out_of_range, self.report) = (Some(partition), Some(self.inspector.request()));
            }
            ClientEvent::Error { code, text, .. } => self.errors.handle(&self.source, code, &text)?,
            ClientEvent::Other => (),
        }
        Ok(None)
    }
}

impl MessageSource for KafkaReader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        (self.current, self.loss) = (None, None);
        if !self.is_fetching {
            if let Some(loss) = self.position.skip_deleted(&self.source, &self.topic)? {
                return Poll::Ready(Ok(SourceMessage::of_loss(self.loss.insert(loss))));
            }
            self.is_fetching = true;
            self.fetch()?;
        }
        self.waker.register(cx.waker());
        for _ in 0..EVENTS_PER_CHECK {
            self.events = (self.events + 1) % EVENTS_PER_CHECK;
            let event = if self.out_of_range.is_none() { self.inspector.client.next_event() } else { None };
            if event.is_none() || self.events == 0 {
                self.inspect(cx)?;
            }
            let Some(event) = event else { return Poll::Pending };
            if let Some(message) = self.handle(event)? {
                let message = &*self.current.insert(message);
                let payload = message.payload();
                return Poll::Ready(Ok(SourceMessage::of_broker(
                    payload,
                    payload.len(),
                    self.max_message_bytes,
                    message,
                )));
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn position(&self) -> Option<Position> {
        Some(Position(self.position.to_string().into()))
    }

    fn lag(&self) -> Option<u64> {
        Some(self.position.lag(&self.topic))
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        self.inspect(cx)
    }
}
