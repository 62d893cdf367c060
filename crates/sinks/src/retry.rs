//! The exception to the rule that a write fails after a few seconds, and the flow's next attempt repeats it.

use tenure_core::flow::{Document, backlog::is_live, guarantees::sends_position};

/// True if a failed write could lose or repeat records, because the flow has no backlog and cannot resume. Examples are
/// MQTT messages with QoS 0, and a finite feed without a position.
pub(crate) fn must_keep_batch(flow: &Document) -> bool {
    !is_live(flow) && !sends_position(flow)
}
