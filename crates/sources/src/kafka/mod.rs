//! The `kafka` source. It fetches partitions from their leaders at explicit offsets, so it joins no consumer group and
//! commits nothing to Kafka.

pub mod batches;
mod connection;
mod credentials;
mod decompress;
mod leader;
mod legacy;
mod login;
mod metadata;
mod reader;
mod records;
mod requests;
pub mod responses;
mod schema_ids;
mod topic;

use std::sync::Arc;

use tenure_document::flow::{Reason, broker_position::kafka::TopicPosition, spec::KafkaSource};
use tenure_net::transcript::{Transmission, report};

use self::{reader::KafkaReader, topic::TopicQuery};
use crate::{
    broker::{BrokerOpening, BrokerSource},
    broker_rules::kafka::TopicRules,
};

/// A response, and a batch after decompression, may be this many times as large as the limit for one message.
const MAX_BATCH_FACTOR: usize = 2;

/// Connects to the leaders of the flow's partitions, and checks the position against the topic.
pub(crate) async fn open(mut opening: BrokerOpening) -> Result<Box<dyn BrokerSource>, Reason> {
    let position = opening.position.as_deref().and_then(TopicPosition::parse);
    let topic = topic::discover(&opening, &TopicQuery { position, ..TopicQuery::default() }).await?;
    opening.call.received_data();
    let source: &KafkaSource = opening.settings();
    let position = TopicPosition::resume(source, opening.position.as_deref(), &topic.state)?;
    report(Transmission::Sent(&format!("Fetch topic {} from {position}", source.topic)));
    Ok(Box::new(KafkaReader::new(Arc::new(opening), topic, position)))
}
