//! The responses of the JetStream API.

use serde::{Deserialize, de::DeserializeOwned};
use tenure_document::flow::{Reason, broker_position::nats::StreamMessageId, reason::Code};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::frames::NatsMessage;
use crate::{broker::failed, broker_rules::nats::StreamState};

#[derive(Deserialize)]
pub(super) struct StreamInfo {
    pub(super) config: StreamConfig,
    created: String,
    state: StreamContents,
    /// Present if the server is part of a cluster.
    cluster: Option<StreamCluster>,
}

#[derive(Deserialize)]
struct StreamCluster {
    #[serde(default)]
    leader: String,
    /// The replicas other than the one that has responded.
    replicas: Option<Vec<StreamReplica>>,
}

#[derive(Deserialize)]
struct StreamReplica {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct StreamConsumerLimits {
    /// The longest time for which the stream keeps an unused consumer, in nanoseconds.
    pub(super) inactive_threshold: Option<u64>,
}

#[derive(Deserialize)]
pub(super) struct StreamConfig {
    pub(super) retention: String,
    #[serde(default)]
    pub(super) consumer_limits: StreamConsumerLimits,
    #[serde(default)]
    subjects: Vec<String>,
    /// If either of these is set, the stream can contain other subjects than those that it listens to.
    sources: Option<serde::de::IgnoredAny>,
    subject_transform: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct StreamContents {
    first_seq: u64,
    first_ts: String,
    last_seq: u64,
    last_ts: String,
}

#[derive(Deserialize)]
pub(super) struct ConsumerInfo {
    pub(super) name: String,
    pub(super) num_pending: u64,
    pub(super) config: ConsumerLimits,
    /// The leader in here is the server that the consumer is on.
    cluster: Option<StreamCluster>,
}

#[derive(Deserialize)]
pub(super) struct ConsumerLimits {
    /// The server's limit for the number of messages in one pull request, if it has one.
    pub(super) max_batch: Option<usize>,
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: ErrorDescription,
}

#[derive(Deserialize)]
struct ErrorDescription {
    description: String,
}

/// Parses the response to a request about `stream`.
pub(super) fn parse<T: DeserializeOwned>(response: &NatsMessage, stream: &str) -> Result<T, Reason> {
    let failure = |why: &str| failed(format!("cannot read stream {stream}: {why:.300}"));
    if response.has_no_responders() {
        return Err(failure("JetStream is not enabled for this server or account, or is not ready"));
    }
    if let Ok(ErrorResponse { error }) = serde_json::from_slice(&response.payload) {
        return Err(failure(&error.description));
    }
    serde_json::from_slice(&response.payload).map_err(|error| failure(&format!("the response is invalid: {error}")))
}

impl StreamInfo {
    /// True if the stream has several replicas, and the consumer is not known to be on their leader.
    pub(super) fn may_be_ahead_of(&self, consumer: &ConsumerInfo) -> bool {
        self.cluster.as_ref().is_some_and(|stream| {
            stream.replicas.as_ref().is_some_and(|others| !others.is_empty())
                && consumer.cluster.as_ref().is_none_or(|it| it.leader != stream.leader)
        })
    }

    /// Fails unless the stream's leader has responded. During an election another replica may respond, and its state
    /// can be far behind.
    pub(super) fn state(&self) -> Result<StreamState, Reason> {
        if let Some(StreamCluster { leader, replicas }) = &self.cluster {
            if leader.is_empty() {
                return Err(Reason::new(Code::SourceUnreachable, "the stream's replicas have no leader"));
            }
            if replicas.iter().flatten().any(|replica| replica.name == *leader) {
                return Err(Reason::new(Code::SourceUnreachable, "a replica responded instead of the stream's leader"));
            }
        }
        // An empty stream has times in the year 1.
        let nanos = |text: &str| {
            OffsetDateTime::parse(text, &Rfc3339)
                .ok()
                .and_then(|it| it.unix_timestamp_nanos().try_into().ok())
                .unwrap_or(0)
        };
        Ok(StreamState {
            first: StreamMessageId { sequence: self.state.first_seq, time: nanos(&self.state.first_ts) },
            last: StreamMessageId { sequence: self.state.last_seq, time: nanos(&self.state.last_ts) },
            created: nanos(&self.created),
        })
    }
}

impl StreamConfig {
    /// Returns the stream's subjects if none of them can match `filter`. Newer servers accept such a filter.
    pub(super) fn subjects_that_exclude(&self, filter: &str) -> Option<String> {
        let overlaps = |subject: &String| {
            let (mut ours, mut theirs) = (filter.split('.'), subject.split('.'));
            loop {
                match (ours.next(), theirs.next()) {
                    (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
                    (Some(a), Some(b)) if a == b || a == "*" || b == "*" => (),
                    _ => return false,
                }
            }
        };
        let is_known = !self.subjects.is_empty() && self.sources.is_none() && self.subject_transform.is_none();
        (is_known && !self.subjects.iter().any(overlaps)).then(|| self.subjects.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stream_state_is_ignored_unless_it_comes_from_the_stream_leader() {
        let state = json!({ "first_seq": 1, "first_ts": "", "last_seq": 10, "last_ts": "" });
        let led_by_a = |other: &str| json!({ "leader": "a", "replicas": [{ "name": other }] });
        let clusters = [json!(null), json!({ "leader": "a" }), led_by_a("b"), json!({ "name": "c" }), led_by_a("a")];
        let usable = clusters.map(|cluster| {
            let info =
                json!({ "config": { "retention": "limits" }, "created": "", "state": state, "cluster": cluster });
            serde_json::from_value::<StreamInfo>(info).unwrap().state().is_ok()
        });
        assert_eq!(usable, [true, true, true, false, false]);
    }
}
