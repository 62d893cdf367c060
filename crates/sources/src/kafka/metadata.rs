//! Requests a topic's metadata, and checks the error codes in responses.

use krafka::{
    __private::protocol::{ApiKey, MetadataBroker, MetadataRequest, MetadataResponse, MetadataTopicResponse},
    error::ErrorCode,
};
use tenure_core::flow::Reason;

use super::connection::KafkaConnection;
use crate::broker::failed;

/// Requests the cluster's brokers and the topic's partitions.
pub(super) async fn describe(
    connection: &mut KafkaConnection,
    name: &str,
) -> Result<(Vec<MetadataBroker>, MetadataTopicResponse), Reason> {
    let request = MetadataRequest { allow_auto_topic_creation: false, ..MetadataRequest::for_topics(vec![name]) };
    let mut response: MetadataResponse = connection.call(ApiKey::Metadata, 4..=12, &request).await?;
    let topic = response.topics.pop().ok_or_else(|| connection.invalid("it does not describe the topic"))?;
    check(topic.error_code, name, connection).map(|()| (response.brokers, topic))
}

/// Turns the error code of a response about a topic into a reason.
pub(super) fn check(code: ErrorCode, topic: &str, connection: &KafkaConnection) -> Result<(), Reason> {
    let address = connection.address();
    Err(failed(match code {
        ErrorCode::None => return Ok(()),
        ErrorCode::UnknownTopicOrPartition => format!("topic {topic} does not exist at {address}; check `topic`"),
        ErrorCode::TopicAuthorizationFailed => {
            format!("the user may not read topic {topic}; grant it the operation Read")
        }
        ErrorCode::UnsupportedCompressionType => format!(
            "{address} cannot send the zstd batches of topic {topic}, because it lacks version 10 of the Fetch \
             request; use another compression for the topic"
        ),
        _ => format!("{address} reported the error {code:?} for topic {topic}"),
    }))
}
