//! Keeps the positions of filtered heartbeats out of the sink.
//!
//! An upstream may time its heartbeats for each connection. If the sink stored such a position, no other connection would
//! ever deliver it. A filtered record therefore moves the stored position only if it continues the feed's numbering.

use tenure_codec::{decoder::Decoded, record::Position};
use tenure_document::flow::Spec;
use tenure_flow_rules::gap::position_distance;

use crate::pipeline::{Parts, writer::Intake};

pub(super) struct HeartbeatFilter {
    /// The latest position that the decoder has returned.
    latest: Position,
    is_withheld: bool,
}

impl HeartbeatFilter {
    /// Returns `None` if the flow can store every position.
    pub(super) fn new(spec: &Spec, before: Option<Position>) -> Option<HeartbeatFilter> {
        let is_consecutive = spec.codec.position().is_some_and(|position| position.is_consecutive());
        (spec.drops_repeats_by_position() && spec.filters_records() && !is_consecutive)
            .then(|| HeartbeatFilter { latest: before.unwrap_or_default(), is_withheld: false })
    }

    /// Takes the position of the frame that was just decoded from the next batch, and returns the position to store.
    pub(super) fn position_to_store(
        &mut self,
        decoded: Decoded,
        intake: &mut Intake,
        parts: &Parts,
    ) -> Option<Position> {
        let Some(position) = intake.pending.position.take() else {
            // A new row does not move the decoder's position if a heartbeat has had the same one.
            let has_reached = self.is_withheld && decoded.rows > decoded.late && !decoded.lacks_position;
            self.is_withheld &= !has_reached;
            return has_reached.then(|| self.latest.clone());
        };
        let is_next =
            || position_distance(&self.latest.0, &position.0).is_some_and(|by| by <= decoded.filtered as i128);
        self.is_withheld = decoded.filtered > 0 && decoded.filtered == decoded.records() && !is_next();
        self.latest.set(&position.0);
        if self.is_withheld {
            intake.note_passed(position, parts);
            return None;
        }
        Some(position)
    }
}
