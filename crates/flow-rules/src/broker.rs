//! Messages that a broker has lost before a flow read them.
//!
//! A source reports lost messages as a [`BrokerLoss`]. The loss becomes a rejected record, so it is committed together
//! with the position that skips those messages.

use std::time::Duration;

use tenure_document::flow::{Reason, reason::Code, spec::OnGap};

/// How long a running flow shows the warning `gap` after a loss.
pub const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(600);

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
    /// Returns the loss if the flow may continue after it, and otherwise the reason for stopping.
    pub fn allowed_by(self, on_gap: OnGap) -> Result<BrokerLoss, Reason> {
        match on_gap {
            OnGap::Continue => Ok(self),
            OnGap::Stop => Err(Reason::new(
                Code::PositionLost,
                format!("{}; to record this gap and continue, set `on_gap: continue`", self.detail),
            )),
        }
    }
}
