//! The decisions about backlogs. A backlog holds what a streaming feed has sent until the sink has stored it. A feed is
//! live if it cannot resume, so that Tenure has the only copy of the records that it has read.

mod handover;
mod overlap;
mod pace;
mod pause;
mod room;
mod shutdown;
mod status;

use std::{mem::discriminant, time::Duration};

use tenure_document::flow::{
    Document,
    guarantees::{sends_position, stops_on_lease_loss},
    spec::{Codec, Sink},
};

pub use self::{
    handover::{FirstClaim, ReaderOverlap, UnconfirmedWrite, WriteOutcome, doubtful_until},
    overlap::{POSITION_SEARCH_TIMEOUT, PositionSearch, skips_repeats},
    pace::ReadPace,
    pause::PauseDetector,
    room::{BacklogAdmission, BacklogPressure, Growth, LIMITED_FLOW_WEIGHT, WhenFull, has_room, time_until_full},
    shutdown::{HandoverStep, HandoverWatch},
    status::{BacklogStatus, LOSS_WARNING_PERIOD},
};

/// A flow's records count as delayed, and go to the spool, once a write has been in flight for this long.
pub const DELAY_THRESHOLD: Duration = Duration::from_millis(500);
/// Maximum delay before a flow whose reader is filling a backlog tries its sink again.
pub const MAX_WRITER_BACKOFF: Duration = Duration::from_secs(10);

/// True if the flow keeps reading into a backlog while its sink fails. Any other flow applies back pressure, because its
/// source waits for it.
pub fn has_backlog(flow: &Document) -> bool {
    let source = flow.source.capabilities();
    let is_read_on_demand = sends_position(flow) && (source.poll_interval.is_some() || source.keeps_position);
    // A second connection needs a reader that runs without a writer, even if the upstream waits for replies.
    let waits_for_commit = source.acknowledges && !source.drops_unread && flow.continuity.is_none();
    let is_sent_again = source.is_pushed || waits_for_commit || flow.source.finite;
    let can_fail = flow.sink.capabilities().is_fenced() || matches!(flow.sink, Sink::Http(_));
    !is_sent_again && !is_read_on_demand && !source.has_pages && can_fail && !flow.copies_body()
}

/// True if the flow has a backlog and cannot resume. A feed that resumes uses its backlog only after a write has failed.
pub fn is_live(flow: &Document) -> bool {
    has_backlog(flow) && !sends_position(flow)
}

/// True if a live feed's records need not pass through its backlog while the sink keeps up. The backlog is where two
/// connections are compared, responses are remembered, and records wait for a reply, a file or a rate limit.
pub fn may_bypass_backlog(flow: &Document) -> bool {
    let source = flow.source.capabilities();
    let is_plain_stream = source.poll_interval.is_none() && !source.acknowledges && !source.keeps_position;
    let waits = flow.sink.settings().writes_files() || flow.supervision.max_rate.is_some();
    is_live(flow) && is_plain_stream && !waits && flow.continuity.is_none()
}

/// True if only a forced stop may discard the flow's backlog. A feed that resumes, or an MQTT flow, can be removed
/// without force.
pub fn protects_backlog(flow: &Document) -> bool {
    !has_backlog(flow) || is_live(flow) && !flow.source.capabilities().keeps_position
}

/// True if a failed write could lose or repeat records, because the flow has no backlog and cannot resume. Examples are
/// an MQTT session, and a finite feed without a position. The sink then retries the write for much longer.
///
/// The sender of a pushed record repeats it after an error, so a write that succeeded later would store it twice.
pub fn must_keep_batch(flow: &Document) -> bool {
    !is_live(flow) && !sends_position(flow) && !flow.source.capabilities().is_pushed
}

/// True if the connection of the flow `old` can stay open when its document is replaced by `new`.
pub fn keeps_connection(old: &Document, new: &Document) -> bool {
    let (a, b) = (&old.codec, &new.codec);
    let splitting = |codec: &Codec| {
        let csv = if let Codec::Csv(csv) = codec {
            Some((csv.delimiter(), csv.header, csv.quotes, csv.trim, csv.ignore.clone()))
        } else {
            None
        };
        (discriminant(codec), codec.max_message(), codec.max_record(), codec.each().is_some(), csv)
    };
    let prefix = |codec: &Codec| match codec {
        Codec::Ndjson(json) if json.redact.is_some() => json.prefix.clone(),
        _ => None,
    };
    has_backlog(new)
        && is_live(old) == is_live(new)
        && (&old.params, &old.source, stops_on_lease_loss(old)) == (&new.params, &new.source, stops_on_lease_loss(new))
        && (splitting(a), a.framing(), a.charset()) == (splitting(b), b.framing(), b.charset())
        && a.binary_format() == b.binary_format()
        // A reader that redacts also depends on the codec's `prefix`.
        && (a.redaction(), prefix(a)) == (b.redaction(), prefix(b))
}
