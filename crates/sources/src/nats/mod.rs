//! The `nats` source. Each connection reads the stream through an ephemeral pull consumer of its own, without
//! acknowledgements, so the server keeps no state that two holders could share.

mod api;
mod connection;
pub mod frames;
mod reader;

use std::{future::poll_fn, time::Duration};

use serde_json::json;
use tenure_document::flow::{Reason, broker_position::nats::StreamPosition, spec::NatsSource};
use tenure_net::transcript::{Transmission, report};

use self::{
    api::{ConsumerInfo, StreamInfo},
    connection::{NatsConnection, NatsResponse, RESPONSES},
    reader::NatsReader,
};
use crate::{
    broker::{BrokerOpening, BrokerSource, failed, random_name},
    broker_rules::nats::{ReplicaProgress, StreamRules},
};

/// How long the server keeps the consumer of a holder that has died.
const CONSUMER_TTL: Duration = Duration::from_secs(30);

/// Connects, checks the position against the stream, and creates the consumer.
pub(crate) async fn open(mut opening: BrokerOpening) -> Result<Box<dyn BrokerSource>, Reason> {
    let mut connection = NatsConnection::open(&opening).await?;
    opening.call.received_data();
    let source: &NatsSource = opening.settings();
    let stream = &source.stream;
    let response = call(&mut connection, &format!("STREAM.INFO.{stream}"), String::new()).await?;
    let info: StreamInfo = api::parse(&response.into_message()?, stream)?;
    if info.config.retention != "limits" {
        return Err(failed(format!(
            "stream {stream} has the retention policy {:.20}, which deletes messages as they are read; use a stream \
             with the policy limits",
            info.config.retention
        )));
    }
    if let Some(filter) = &source.subject
        && let Some(subjects) = info.config.subjects_that_exclude(filter)
    {
        return Err(failed(format!(
            "the subject {filter} matches nothing in stream {stream}, which has {subjects:.300}"
        )));
    }
    let state = info.state()?;
    let max_ttl = info.config.consumer_limits.inactive_threshold.filter(|nanos| *nanos > 0).unwrap_or(u64::MAX);
    let position = StreamPosition::resume(source, opening.position.as_deref(), &state)?;
    let config = json!({
        "description": format!("Tenure flow {}", opening.spec.id),
        "deliver_policy": "by_start_sequence",
        "opt_start_seq": position.start_sequence(),
        "filter_subject": source.subject.as_deref().unwrap_or_default(),
        "ack_policy": "none",
        "inactive_threshold": max_ttl.min(CONSUMER_TTL.as_nanos() as u64),
        "mem_storage": true,
        "num_replicas": 1,
    });
    let body = json!({ "stream_name": stream, "config": config }).to_string();
    let consumer = create_consumer(&mut connection, source, body).await?;
    let replica = info.may_be_ahead_of(&consumer).then_some(ReplicaProgress::new(state.last.sequence));
    Ok(Box::new(NatsReader::new(connection, source.clone(), consumer, replica, position, state.first.sequence)))
}

/// Creates the consumer that `body` describes. The request's subject has the consumer's name and filter if possible,
/// because permissions can then restrict a user to its own subjects.
async fn create_consumer(
    connection: &mut NatsConnection,
    source: &NatsSource,
    body: String,
) -> Result<ConsumerInfo, Reason> {
    let (unnamed, mut denial) = (format!("CONSUMER.CREATE.{}", source.stream), None);
    if connection.has_named_consumers {
        let filter = source.subject.as_ref().map(|subject| format!(".{subject}")).unwrap_or_default();
        let named = format!("{unnamed}.tenure-{}{filter}", random_name()?);
        // A user's permissions, or an account's imports, may cover only the older subject.
        match call(connection, &named, body.clone()).await? {
            NatsResponse::Denied(reason) => denial = Some(reason),
            NatsResponse::Message(response) if response.has_no_responders() => (),
            NatsResponse::Message(response) => return api::parse(&response, &source.stream),
        }
    }
    let response = call(connection, &unnamed, body).await?.into_message();
    api::parse(&response.map_err(|reason| denial.unwrap_or(reason))?, &source.stream)
}

async fn call(connection: &mut NatsConnection, api: &str, body: String) -> Result<NatsResponse, Reason> {
    report(Transmission::Sent(&format!("$JS.API.{api} {body}")));
    connection.request(api, body, RESPONSES)?;
    poll_fn(|cx| connection.poll_response(cx)).await
}
