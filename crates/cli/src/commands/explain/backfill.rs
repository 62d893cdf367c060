//! Explains how a flow fills its gaps.

use tenure_document::flow::{Replay, Spec, spec::BackfillDirection};

use crate::commands::show;

/// Returns the guarantee of a feed that cannot resume, if the flow has `backfill`.
pub(super) fn data(spec: &Spec, replay: Replay) -> Option<String> {
    let text = "every record is stored once, as long as the history has it\nbecause the flow fills each gap from the \
        history, and the table's unique key skips repeated records";
    spec.backfill.as_ref().filter(|_| replay != Replay::Resumes).map(|_| text.to_owned())
}

/// Returns the entry `backfill`, if the flow has that section.
pub(super) fn entry(spec: &Spec) -> Option<(&'static str, String)> {
    let settings = spec.backfill.as_ref()?;
    let direction = if settings.direction == BackfillDirection::Forward { "forward" } else { "backward" };
    let (scale, margin) = (if settings.is_timed() { "time" } else { "position" }, show::span(settings.margin()));
    let text = format!(
        "{margin} after a gap that is `missing` or `unknown`, the flow reads the history {direction} by {scale}\nthe gap \
         becomes `backfilled` only if the history has records at or beyond both of its ends, and the table's unique key \
         skips the records that are already stored"
    );
    Some(("backfill", text))
}
