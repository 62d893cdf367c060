//! The text forms of positions in message brokers, which sinks store and `tenure flow seek` accepts.

pub mod kafka;
pub mod nats;

use std::cmp::Ordering;

use super::spec::BrokerStart;

/// Maximum size of a position that a user can give for a broker, in bytes.
pub const MAX_BROKER_POSITION_BYTES: usize = 64 * 1024;

/// Why a source cannot resume from a position.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidPosition {
    /// The text has none of the source's forms. The field describes them, starting with "must be".
    #[error("the position {0}")]
    Malformed(&'static str),
    /// A list of Kafka offsets omits this partition.
    #[error("the position has no offset for partition {0}; list all of the flow's partitions")]
    MissingPartition(i32),
    /// The source is an MQTT broker, which has no positions.
    #[error(
        "the position of an mqtt source cannot be set, because an MQTT broker deletes each message once it is \
         acknowledged"
    )]
    Mqtt,
}

/// Recognises the words that `tenure flow seek` accepts in place of a position.
pub fn named_start(position: &str) -> Option<BrokerStart> {
    let names = [("earliest", BrokerStart::Earliest), ("latest", BrokerStart::Latest)];
    names.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(position.trim())).map(|(_, start)| start)
}

/// Returns the direction of a seek to `start`.
fn direction(start: BrokerStart) -> Ordering {
    match start {
        BrokerStart::Earliest => Ordering::Less,
        BrokerStart::Latest => Ordering::Greater,
    }
}
