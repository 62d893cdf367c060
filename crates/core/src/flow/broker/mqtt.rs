//! Decides whether an MQTT session was lost, and which of its messages a flow stores.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::BrokerLoss;
use crate::flow::spec::{BrokerStart, MqttSource, MqttVersion};

/// The position of a flow that has recorded the loss of its session, and has not created a new one yet.
pub const NO_SESSION: &str = r#"{"session":null}"#;

/// The position of an MQTT flow. It only records that a session exists, because the broker tracks the messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SessionPosition {
    /// The client ID.
    session: String,
    /// The topic filters that the session may have, including removed ones until the broker has confirmed their removal.
    topics: BTreeSet<String>,
    /// For version 3.1.1: the topic filters whose retained messages have all been read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retained: Vec<String>,
}

/// The state of a flow's subscription on one connection.
#[derive(Clone, Debug)]
pub struct MqttSubscription {
    position: SessionPosition,
    filters: Vec<String>,
    /// The filters whose retained messages are unwanted. Version 3.1.1 sends them again for every `SUBSCRIBE`.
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
        if let Some(SessionPosition { session, .. }) =
            stored.as_ref().filter(|it| !is_present || it.session != client_id)
        {
            let cause = match session == client_id {
                true => format!("the broker no longer has the session of client {session:?}"),
                false => format!("the client ID has changed, so the flow has left the session of client {session:?}"),
            };
            let detail = format!("{cause}; its queued messages, and any that were published since, are missing");
            return Err(BrokerLoss { detail, count: None, position_before: None, position_after: None });
        }
        let filters: Vec<String> = source.topics.items().into_iter().map(str::to_owned).collect();
        let mut position =
            stored.unwrap_or_else(|| SessionPosition { session: client_id.to_owned(), ..Default::default() });
        position.topics.extend(filters.iter().cloned());
        let (skipped_retained, awaits_retained) = match (source.version, source.start) {
            // With version 5, the subscription's options make the broker omit the unwanted retained messages.
            (MqttVersion::V5, _) => (Vec::new(), false),
            (MqttVersion::V311, BrokerStart::Latest) => (filters.clone(), false),
            (MqttVersion::V311, BrokerStart::Earliest) => (position.retained.clone(), position.retained != filters),
        };
        Ok(MqttSubscription { position, filters, skipped_retained, awaits_retained })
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
        self.position.topics.retain(|filter| self.filters.contains(filter));
    }

    /// True if the flow stores a message. The broker may have queued it for a filter that the flow no longer has.
    pub fn wants(&self, topic: &str, is_retained: bool) -> bool {
        let is_in = |filters: &[String]| filters.iter().any(|filter| matches(filter, topic));
        is_in(&self.filters) && !(is_retained && is_in(&self.skipped_retained))
    }

    /// True until [`MqttSubscription::end_retained`] has been called, if the position depends on that.
    pub fn awaits_retained(&self) -> bool {
        self.awaits_retained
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

/// True if `topic` may have been sent because of `filter`.
fn matches(filter: &str, topic: &str) -> bool {
    let shared = MqttSource::strip_share_group(filter);
    // Brokers define further prefixes, such as `$queue/`, that are not part of the topics.
    if shared.is_none() && filter.starts_with('$') && !filter.starts_with("$SYS/") {
        return true;
    }
    let mut levels = topic.split('/');
    for pattern in shared.unwrap_or(filter).split('/') {
        if pattern == "#" {
            return true;
        }
        if !levels.next().is_some_and(|level| pattern == "+" || pattern == level) {
            return false;
        }
    }
    levels.next().is_none()
}
