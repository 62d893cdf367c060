//! The text forms of positions in message brokers, which sinks store and `tenure flow seek` accepts.

pub mod kafka;
pub mod nats;

use std::cmp::Ordering;

use super::spec::BrokerStart;

/// Maximum size of a position that a user can give for a broker, in bytes.
pub const MAX_BROKER_POSITION_BYTES: usize = 64 * 1024;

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
