//! A blocking Kafka producer that fails the test if a message is not delivered.

use std::{ops::Deref, sync::OnceLock, time::Instant};

use rdkafka::{
    ClientConfig, ClientContext,
    error::{KafkaError, RDKafkaErrorCode},
    message::ToBytes,
    producer::{BaseProducer, BaseRecord, DeliveryResult, Producer, ProducerContext},
};

use super::POLL_INTERVAL;
use crate::daemon::TIMEOUT;

/// Records the first failed delivery of a [`KafkaProducer`].
#[derive(Debug, Default)]
pub struct DeliveryErrors(OnceLock<KafkaError>);

impl ClientContext for DeliveryErrors {}

impl ProducerContext for DeliveryErrors {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if let Err((error, _)) = result {
            self.0.get_or_init(|| error.clone());
        }
    }
}

/// A producer whose methods panic on any error. It dereferences to rdkafka's producer.
pub struct KafkaProducer(BaseProducer<DeliveryErrors>);

impl KafkaProducer {
    pub(super) fn new(mut config: ClientConfig, settings: &[(&str, &str)]) -> KafkaProducer {
        config.set("enable.idempotence", "true").set("message.max.bytes", "33554432");
        // Kafka must not abort a transaction that a test keeps open on purpose.
        config.set("transaction.timeout.ms", "600000");
        for (name, value) in settings {
            config.set(*name, *value);
        }
        let producer = KafkaProducer(config.create_with_context(DeliveryErrors::default()).expect("a producer"));
        if config.get("transactional.id").is_some() {
            producer.init_transactions(TIMEOUT).expect("Kafka accepts transactions");
        }
        producer
    }

    /// Publishes the payloads in order, and waits until Kafka has confirmed all of them.
    pub fn publish(&self, topic: &str, partition: i32, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        for payload in payloads {
            self.queue(BaseRecord::<(), [u8]>::to(topic).partition(partition).payload(payload.as_ref()));
        }
        self.confirm();
    }

    /// Queues a message that may have a key, headers, a time or no payload. Call [`KafkaProducer::confirm`] afterwards.
    pub fn queue<K: ToBytes + ?Sized, P: ToBytes + ?Sized>(&self, mut record: BaseRecord<'_, K, P>) {
        while let Err((error, returned)) = self.send(record) {
            assert_eq!(error.rdkafka_error_code(), Some(RDKafkaErrorCode::QueueFull), "cannot publish: {error}");
            self.confirm();
            record = returned;
        }
    }

    /// Waits until Kafka has confirmed all queued messages.
    pub fn confirm(&self) {
        let start = Instant::now();
        while let Err(error) = self.flush(POLL_INTERVAL) {
            assert!(start.elapsed() < TIMEOUT, "Kafka did not confirm the messages: {error}");
        }
        assert_eq!(self.context().0.get(), None, "a message was not delivered");
    }

    /// Begins a transaction.
    pub fn begin(&self) {
        self.begin_transaction().expect("beginning a transaction");
    }

    /// Commits the transaction.
    pub fn commit(&self) {
        self.confirm();
        self.commit_transaction(TIMEOUT).expect("committing a transaction");
    }

    /// Aborts the transaction, after its messages have been written to the log.
    pub fn abort(&self) {
        self.confirm();
        self.abort_transaction(TIMEOUT).expect("aborting a transaction");
    }
}

impl Deref for KafkaProducer {
    type Target = BaseProducer<DeliveryErrors>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
