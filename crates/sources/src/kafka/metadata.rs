//! Requests a topic's metadata, and checks the error codes in responses.

use kafka_protocol::{
    ResponseError,
    messages::{
        MetadataRequest, TopicName,
        metadata_request::MetadataRequestTopic,
        metadata_response::{MetadataResponseBroker, MetadataResponseTopic},
    },
};
use tenure_document::flow::Reason;

use super::connection::KafkaConnection;
use crate::broker::failed;

/// Requests the cluster's brokers and the topic's partitions.
pub(super) async fn describe(
    connection: &mut KafkaConnection,
    name: &str,
) -> Result<(Vec<MetadataResponseBroker>, MetadataResponseTopic), Reason> {
    let topic = MetadataRequestTopic::default().with_name(Some(TopicName(name.to_owned().into())));
    let request = MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false);
    let mut response = connection.call(4..=12, &request).await?;
    let topic = response.topics.pop().ok_or_else(|| connection.invalid("it does not describe the topic"))?;
    check(topic.error_code, name, connection).map(|()| (response.brokers, topic))
}

/// Turns the error code of a response about a topic into a reason.
pub(super) fn check(code: i16, topic: &str, connection: &KafkaConnection) -> Result<(), Reason> {
    let address = connection.address();
    let Some(error) = ResponseError::try_from_code(code) else { return Ok(()) };
    Err(failed(match error {
        ResponseError::UnknownTopicOrPartition => format!("topic {topic} does not exist at {address}; check `topic`"),
        ResponseError::TopicAuthorizationFailed => {
            format!("the user may not read topic {topic}; grant it the operation Read")
        }
        ResponseError::UnsupportedCompressionType => format!(
            "{address} cannot send the zstd batches of topic {topic}, because it lacks version 10 of the Fetch \
             request; use another compression for the topic"
        ),
        _ => format!("{address} reported the error {error:?} for topic {topic}"),
    }))
}
