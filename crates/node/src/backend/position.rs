//! Checks whether a flow can seek to another position, keep its position, replay its rejected records,
//! or fill a range from its history.

use serde_json::Value;
use tenure_codec::decoder::{MAX_POSITION_BYTES, compare_positions, time_of};
use tenure_control::store_entry::{Desired, Flow};
use tenure_document::{
    flow::{Document, broker_position::MAX_BROKER_POSITION_BYTES, spec::Sink},
    text::is_unprintable,
};
use tenure_flow_rules::{
    gap::{BackfillRequest, SinkTime},
    scope::{PositionChange, PositionEffect},
};

use super::BackendError;

/// Checks that a flow can resume from `position`.
///
/// # Errors
/// Fails with the cause if the flow has no position that could be changed, or if `position` is not valid for the flow.
pub fn check_seek(flow: &Flow, position: &str) -> Result<(), BackendError> {
    let Document { id, source, codec, sink, .. } = &*flow.document;
    let refused = |why: &str| Err(BackendError::WrongState(format!("cannot change the position of {id}: {why}")));
    let invalid = |why: &str| Err(BackendError::Invalid(format!("the position {why}")));
    if flow.transfer.is_some() {
        return refused("it is a dataspace transfer, and the other participant would lose or repeat records");
    }
    if !flow.document.has_position() {
        return refused("the flow has no position; set `position` in its `ndjson` codec");
    }
    let max_bytes = if source.capabilities().keeps_position { MAX_BROKER_POSITION_BYTES } else { MAX_POSITION_BYTES };
    let has_session = codec.position().is_some_and(|field| field.session().is_some());
    match sink {
        Sink::Stdout(_) => refused("a `stdout` sink keeps no position"),
        Sink::Serve(_) => refused("with a `serve` sink, the reader keeps the position and sends it when it connects"),
        _ if position.trim().is_empty() => {
            invalid(&format!("is empty; to discard the position, run `tenure flow restart {id} --from-start`"))
        }
        _ if position.len() > max_bytes => invalid(&format!("is longer than {max_bytes} bytes")),
        _ if position.contains(is_unprintable) => invalid("contains a control character"),
        _ if has_session && serde_json::from_str::<[Value; 2]>(position).is_err() => invalid(
            r#"must be a JSON array of a session and a position, such as ["2026-03-01",100], because the flow sets `position.session`"#,
        ),
        _ => source.check_position(position, None).map(drop).map_err(|error| BackendError::Invalid(error.to_string())),
    }
}

/// Predicts what applying `document` does to the position of `flow`. `keep` says whether the user asks to carry the
/// position over.
///
/// # Errors
/// Fails if the user asks to keep a position that cannot be kept.
pub fn position_change(flow: &Flow, document: &Document, keep: bool) -> Result<Option<PositionChange>, BackendError> {
    let Some(change) = flow.position_change(document, keep) else { return Ok(None) };
    if keep && change.effect == PositionEffect::StartsAgain {
        return Err(BackendError::Invalid(format!(
            "cannot keep the position of {}, because {change}; to continue from a known position, suspend the flow, \
             apply the document without --keep-positions, run `tenure flow seek`, and resume the flow",
            document.id
        )));
    }
    Ok(Some(change))
}

/// Reads the range that a user wants filled, at the time `now`.
///
/// # Errors
/// Fails if the flow has no `backfill`, or if the ends are not two ascending positions or times, as its `by` requires.
pub fn backfill_request(
    document: &Document,
    [from, to]: [&str; 2],
    now: SinkTime,
) -> Result<BackfillRequest, BackendError> {
    let Some(settings) = &document.backfill else {
        let id = &document.id;
        return Err(BackendError::WrongState(format!("{id} has no history to read; add `backfill` to its document")));
    };
    let point = |name: &str, text: &str| {
        let expected = match settings.is_timed() {
            true => match if text == "now" { Some(now) } else { time_of(text) } {
                Some(time @ 0..) if time <= now => return Ok(time.to_string()),
                Some(_) => "a time between 1970 and now",
                None => "a time such as 2026-03-01T12:00:00Z, a number since 1970, or now",
            },
            false if text.is_empty() || text.len() > MAX_POSITION_BYTES || text.contains(is_unprintable) => {
                "a position"
            }
            false => return Ok(text.to_owned()),
        };
        Err(BackendError::Invalid(format!("`{name}` must be {expected}")))
    };
    let (from, to) = (point("from", from.trim())?, point("to", to.trim())?);
    let is_number = |text: &str| text.parse::<serde_json::Number>().is_ok();
    let order = match settings.is_timed() {
        true => Some(from.parse::<i64>().ok().cmp(&to.parse().ok())),
        false => compare_positions(document, &from, &to).filter(|_| is_number(&from) == is_number(&to)),
    };
    match order {
        Some(order) if order.is_le() => Ok(BackfillRequest { id: now, from, to }),
        Some(_) => Err(BackendError::Invalid("`from` is after `to`; swap them".to_owned())),
        None => Err(BackendError::Invalid(
            "`from` and `to` must be positions of the feed, because `backfill.by` is `position`".to_owned(),
        )),
    }
}

/// Checks that a flow can replay its rejected records now.
///
/// # Errors
/// Fails if the flow's sink is not a database, or if the flow is not meant to run.
pub fn check_replay(flow: &Flow) -> Result<(), BackendError> {
    let why = match flow.desired {
        _ if flow.document.sink.database().is_none() => "has no database sink, so it cannot replay rejected records",
        Desired::Run => return Ok(()),
        Desired::Suspended | Desired::Terminated => "is suspended or terminated; resume it first",
    };
    Err(BackendError::WrongState(format!("{} {why}", flow.document.id)))
}
