//! Decides whether an MQTT session was lost, and which of its messages a flow stores.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tenure_document::flow::spec::{BrokerStart, MqttQos, MqttSource, MqttVersion};
use tenure_flow_rules::broker::BrokerLoss;

/// The position of a flow that has recorded the loss of its session, and has not created a new one yet.
pub const NO_SESSION: &str = r#"{"session":null}"#;

/// The position of an MQTT flow. It only records that a session exists, because the broker tracks the messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SessionPosition {
    /// The client ID, or nothing if the flow has QoS 0 and therefore no session.
    session: String,
    /// The topic filters that the session may have, including removed ones until the broker has confirmed their removal.
    topics: BTreeSet<String>,
    /// For version 3.1.1 and QoS 0: the topic filters whose retained messages have all been read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retained: Vec<String>,
    /// Whether the session was created together with this position, so that it has no filter besides `topics`. A session
    /// outlives a position that a new table has discarded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    complete: bool,
}

/// The state of a flow's subscription on one connection.
#[derive(Clone, Debug)]
pub struct MqttSubscription {
    position: SessionPosition,
    filters: Vec<String>,
    /// The filters that the broker has removed on this connection, while its queue may still have messages for them.
    removed: Vec<String>,
    /// The filters whose retained messages are unwanted. With version 3.1.1 or QoS 0, each connection gets them again.
    skipped_retained: Vec<String>,
    awaits_retained: bool,
}

impl MqttSubscription {
    /// Continues from the `stored` position. `is_present` says whether the broker had a session for `client_id`.
    ///
    /// # Errors
    /// Returns the loss if the flow had a session that it cannot continue.
    pub fn resume(
        source: &MqttSource,
        client_id: &str,
        stored: Option<&str>,
        is_present: bool,
    ) -> Result<Self, BrokerLoss> {
        let stored = stored.and_then(|text| serde_json::from_str::<SessionPosition>(text).ok());
        let has_session = source.qos == MqttQos::AtLeastOnce;
        if let Some(SessionPosition { session, .. }) =
            stored.as_ref().filter(|it| !it.session.is_empty() && (!is_present || it.session != client_id))
        {
            let cause = match session == client_id {
                true if !has_session => format!("`qos: 0` has ended the session of client {session:?}"),
                true => format!("the broker no longer has the session of client {session:?}"),
                false => format!("the client ID has changed, so the flow has left the session of client {session:?}"),
            };
            let detail = format!("{cause}; its queued messages, and any that were published since, are missing");
            return Err(BrokerLoss { detail, count: None, position_before: None, position_after: None });
        }
        let filters: Vec<String> = source.topics.items().into_iter().map(str::to_owned).collect();
        let mut position = match stored {
            Some(stored) if !stored.session.is_empty() => stored,
            sessionless => SessionPosition {
                session: if has_session { client_id.to_owned() } else { String::new() },
                topics: BTreeSet::new(),
                retained: sessionless.map(|it| it.retained).unwrap_or_default(),
                complete: !is_present,
            },
        };
        position.topics.extend(filters.iter().cloned());
        let (skipped_retained, awaits_retained) = match (source.version, source.start) {
            // With version 5, the subscription's options make the broker omit the unwanted retained messages.
            (MqttVersion::V5, _) if has_session => (Vec::new(), false),
            (_, BrokerStart::Latest) => (filters.clone(), false),
            // At most once: a later connection skips them, even if this one does not read them all.
            (_, BrokerStart::Earliest) if !has_session => {
                (std::mem::replace(&mut position.retained, filters.clone()), false)
            }
            (_, BrokerStart::Earliest) => (position.retained.clone(), position.retained != filters),
        };
        Ok(MqttSubscription { position, filters, removed: Vec::new(), skipped_retained, awaits_retained })
    }

    /// Returns the topic filters to subscribe to.
    pub fn filters(&self) -> &[String] {
        &self.filters
    }

    /// Returns the filters of the flow's earlier documents that must be removed from the session. They would fill the
    /// broker's queue, and one that overlaps a current filter would deliver messages twice.
    pub fn obsolete_filters(&self) -> Vec<String> {
        self.position.topics.iter().filter(|filter| !self.filters.contains(filter)).cloned().collect()
    }

    /// Notes that the broker has removed the obsolete filters.
    pub fn unsubscribed(&mut self) {
        self.removed = self.obsolete_filters();
        self.position.topics.retain(|filter| self.filters.contains(filter));
    }

    /// True if the flow stores a message. The broker decides what matches a subscription, and may rewrite topics, so a
    /// message is unwanted only if it may belong to a removed filter, or is a retained message that the flow skips.
    pub fn wants(&self, topic: &str, is_retained: bool) -> bool {
        if is_retained && self.skips_retained(topic) {
            return false;
        }
        self.filters.iter().any(|filter| may_match(filter, topic))
            || self.position.complete
                && !self.position.topics.iter().chain(&self.removed).any(|filter| matches(filter, topic))
    }

    fn skips_retained(&self, topic: &str) -> bool {
        self.skipped_retained == self.filters || self.skipped_retained.iter().any(|filter| matches(filter, topic))
    }

    /// True if the subscription is waiting for a call of [`MqttSubscription::end_queue`].
    pub fn awaits_end_of_queue(&self) -> bool {
        self.awaits_retained || !self.removed.is_empty()
    }

    /// Notes that the broker's queue is empty, so that every later message belongs to a filter of the session.
    pub fn end_queue(&mut self) {
        self.removed = Vec::new();
        self.end_retained();
    }

    /// Notes that the broker has sent all retained messages, so that later connections skip them.
    pub fn end_retained(&mut self) {
        if std::mem::take(&mut self.awaits_retained) {
            self.position.retained.clone_from(&self.filters);
        }
    }

    /// Returns the position to store.
    pub fn position(&self) -> String {
        serde_json::to_string(&self.position).expect("strings always serialise to JSON")
    }
}

/// True if a broker may have sent `topic` because of `filter`.
fn may_match(filter: &str, topic: &str) -> bool {
    let filter = MqttSource::unshared(filter);
    // Brokers define further prefixes, such as `$exclusive/`, that are not part of the topics.
    let has_unknown_prefix = filter.starts_with('$') && !filter.starts_with("$SYS/");
    // RabbitMQ delivers each dot in a topic as a slash.
    has_unknown_prefix || levels_match(filter.split('/'), topic) || levels_match(filter.split(['/', '.']), topic)
}

/// True if `topic` matches `filter` by the rules of the standard.
fn matches(filter: &str, topic: &str) -> bool {
    levels_match(MqttSource::unshared(filter).split('/'), topic)
}

fn levels_match<'a>(patterns: impl Iterator<Item = &'a str>, topic: &str) -> bool {
    let mut levels = topic.split('/');
    for pattern in patterns {
        if pattern == "#" {
            return true;
        }
        if !levels.next().is_some_and(|level| pattern == "+" || pattern == level) {
            return false;
        }
    }
    levels.next().is_none()
}
