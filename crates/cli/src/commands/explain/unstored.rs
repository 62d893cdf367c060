//! Explains the flows for which Tenure stores no position by design: those with the `bytes` codec or a `serve` sink.

use tenure_document::flow::{FlowGuarantees, Spec, guarantees::sends_position, spec::PositionStore};

/// Returns the delivery guarantee and its reason, or `None` for any other kind of flow.
pub(super) fn data(spec: &Spec) -> Option<String> {
    let (guarantee, because) = match (spec.copies_body(), spec.sink.capabilities().position) {
        (true, PositionStore::Reader) => (
            "each request gets the source's response from the first byte, and a response that is incomplete is aborted",
            "nothing is stored, and each reader causes its own request to the source",
        ),
        (true, _) if spec.source.finite => (
            "at least once: a takeover, a move, a retry or a resume sends the body again from the first byte",
            "bytes have no position; an interrupted request is aborted, and only a 2xx response after the entire body \
             completes the flow",
        ),
        (true, _) => (
            "depends on the feed: a takeover, a move, a retry or a resume starts a new request to the receiver, from \
             the first byte of a new response",
            "bytes have no position, so the upstream decides what a new response repeats or skips",
        ),
        (_, PositionStore::Reader) if spec.codec.position().is_some() && sends_position(spec) => (
            "no record is lost, if the reader reconnects with the position of its last record as Last-Event-ID",
            "nothing is stored, and the source is opened at the position that each reader sends",
        ),
        (_, PositionStore::Reader) => (
            "depends on the feed: records that the upstream sends while no reader is connected may be lost",
            "nothing is stored, and a reader can resume only if the codec has a `position` and the source uses \
             {position}",
        ),
        _ => return None,
    };
    Some(format!("{guarantee}\nbecause {because}"))
}

/// Returns the notes about the flow, or `None` for any other kind of flow.
pub(super) fn notes(spec: &Spec, promise: FlowGuarantees) -> Option<Vec<String>> {
    let is_bytes = spec.copies_body();
    let is_served = spec.sink.capabilities().position == PositionStore::Reader;
    let notes = [
        (is_served && !is_bytes, "the flow serves one reader at a time, and a new reader replaces the previous one"),
        (
            is_served && !is_bytes,
            "records that the codec cannot read are not sent, and are kept in `rejected/` in the data directory of \
             the node; the response for a finite feed is aborted at such a record",
        ),
        (
            is_bytes,
            "a source's response with neither Content-Length nor chunked encoding counts as complete when the upstream \
             closes the connection, even if the upstream was killed",
        ),
    ];
    let notes = notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
    let of_sink = if is_served { spec.sink.settings().notes(spec) } else { Vec::new() };
    (is_bytes || is_served)
        .then(|| of_sink.into_iter().chain(notes).chain(super::source_notes(spec, promise)).collect())
}
