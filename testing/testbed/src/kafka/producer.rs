//! Blocking Kafka producers that fail the test if a message is not delivered.

use std::time::Duration;

use krafka::{
    Kafka, Record,
    producer::{DeliveryHandle, Producer, ProducerBuilder, TransactionalProducer},
};

use super::block_on;
use crate::daemon::TIMEOUT;

/// Long enough that Kafka does not abort a transaction that a test keeps open on purpose.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(600);

/// A producer whose retries neither duplicate nor reorder messages.
#[derive(Debug)]
pub(super) struct IdempotentProducer(Producer);

impl IdempotentProducer {
    pub(super) fn new(client: &Kafka) -> IdempotentProducer {
        IdempotentProducer(block_on(builder(client).idempotent(true).build()).expect("a producer"))
    }

    pub(super) fn send(&self, records: Vec<Record>) {
        block_on(deliver(records, |record| self.0.enqueue(record)));
    }
}

/// A producer that publishes in transactions.
#[derive(Debug)]
pub struct TransactionProducer(TransactionalProducer);

impl TransactionProducer {
    pub(super) fn new(client: &Kafka, id: &str) -> TransactionProducer {
        let producer = builder(client).transaction_timeout(TRANSACTION_TIMEOUT).build_transactional(id);
        TransactionProducer(block_on(producer).expect("Kafka accepts transactions"))
    }

    /// Begins a transaction.
    pub fn begin(&self) {
        self.0.begin().expect("beginning a transaction");
    }

    /// Publishes the payloads in order, and waits until Kafka has written all of them to the log.
    pub fn publish(&self, topic: &str, partition: i32, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        block_on(deliver(records(topic, partition, payloads), |record| self.0.enqueue(record)));
    }

    /// Commits the transaction.
    pub fn commit(&self) {
        block_on(self.0.commit()).expect("committing a transaction");
    }

    /// Aborts the transaction.
    pub fn abort(&self) {
        block_on(self.0.abort()).expect("aborting a transaction");
    }
}

pub(super) fn records(
    topic: &str,
    partition: i32,
    payloads: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> Vec<Record> {
    payloads.into_iter().map(|payload| Record::new(topic, payload.as_ref().to_vec()).partition(partition)).collect()
}

fn builder(client: &Kafka) -> ProducerBuilder {
    client.producer().max_block(TIMEOUT).delivery_timeout(TIMEOUT).metrics_push(false)
}

/// Queues all records before it waits for the first confirmation, so that they share batches.
async fn deliver<F>(records: Vec<Record>, enqueue: impl Fn(Record) -> F)
where
    F: Future<Output = krafka::Result<DeliveryHandle>>,
{
    let mut deliveries = Vec::new();
    for record in records {
        deliveries.push(enqueue(record).await.expect("the producer accepts the message"));
    }
    for delivery in deliveries {
        let _metadata = delivery.await.expect("Kafka confirms the message");
    }
}
