//! Checks a new position pointer before the flow stores anything.
//!
//! A flow whose pointer has changed has no position, so it reads its feed from the start. If the pointer is mistyped,
//! the flow would store every record again, and would do so after each reconnect.

use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::{supervisor::Exit, symptom::MAX_GREETING_RECORDS};

use super::{FeedStage, Parts, Writer};

impl Writer {
    /// True if the next batch must wait for a record with a position, because it may contain only a greeting.
    ///
    /// # Errors
    /// Returns the pipeline's result if no such record can follow. The caller must discard what it has read.
    pub(in crate::pipeline) fn awaits_position(&mut self, stage: FeedStage, parts: &Parts) -> Result<bool, Exit> {
        let intake = &mut self.intake;
        intake.needs_position &= intake.pending.position.as_ref().is_none_or(|position| position.0.is_empty());
        if !intake.needs_position {
            return Ok(false);
        }
        let is_past_greeting = intake.waiting() as u64 > MAX_GREETING_RECORDS || intake.is_full();
        match self.ending.as_deref() {
            None if !is_past_greeting && !stage.awaits_commit() => Ok(true),
            Some(Exit::Stopped) => Err(Exit::Stopped),
            None | Some(_) => {
                let pointer = parts.spec.codec.position().map(|position| position.pointer()).unwrap_or_default();
                let detail = format!(
                    "the first records have no position at the new pointer {pointer:?}, and were not stored, because \
                     the table may already have them; correct the pointer, or run `tenure flow restart --from-start` \
                     to store them anyway"
                );
                Err(Exit::Failed(Reason::new(Code::NoPosition, detail)))
            }
        }
    }
}
