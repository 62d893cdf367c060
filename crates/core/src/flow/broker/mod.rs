//! Decides where a flow resumes in a message broker, and whether the broker has lost messages that the flow has not read.
//!
//! A source reports lost messages as a [`BrokerLoss`]. The loss becomes a rejected record, so it is committed together
//! with the position that skips those messages.

pub mod kafka;
pub mod mqtt;
pub mod nats;
pub mod sasl;
#[cfg(test)]
mod tests;

use std::{cmp::Ordering, time::Duration};

use super::{
    Reason,
    reason::Code,
    spec::{BrokerStart, OnGap},
};

/// How long a running flow shows the warning `gap` after a loss.
pub const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(600);
/// Maximum size of a position that a user can give for a broker, in bytes.
pub const MAX_BROKER_POSITION_BYTES: usize = 64 * 1024;

/// Messages that a broker no longer has, and that the flow may not have read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerLoss {
    /// Describes which messages are missing, and why.
    pub detail: String,
    /// The number of missing offsets or sequence numbers, or `None` if it is unknown how many were meant for the flow.
    pub count: Option<u64>,
    /// The flow's position before the missing messages, if the broker has positions.
    pub position_before: Option<String>,
    /// The position from which the flow continues.
    pub position_after: Option<String>,
}

impl BrokerLoss {
    /// Returns the warning that the flow shows.
    pub fn reason(&self) -> Reason {
        Reason::new(Code::Gap, self.detail.as_str())
    }

    /// Returns the loss if the flow may continue after it, and otherwise the reason for stopping.
    fn allowed_by(self, on_gap: OnGap) -> Result<BrokerLoss, Reason> {
        match on_gap {
            OnGap::Continue => Ok(self),
            OnGap::Stop => Err(Reason::new(
                Code::PositionLost,
                format!("{}; to record this gap and continue, set `on_gap: continue`", self.detail),
            )),
        }
    }
}

/// Recognises the words that `tenure flow seek` accepts in place of a position.
fn named_start(position: &str) -> Option<BrokerStart> {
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

fn position_lost(detail: String) -> Reason {
    Reason::new(Code::PositionLost, detail)
}
