//! Explains the flows for which Tenure stores no position by design: those with the `bytes` codec or a `serve` sink.

use tenure_core::flow::{
    Spec,
    guarantees::sends_position,
    spec::{Codec, Sink},
};

/// Returns the delivery guarantee and its reason, or `None` for any other kind of flow.
pub(super) fn data(spec: &Spec) -> Option<String> {
    let (guarantee, because) = match (&spec.codec, &spec.sink) {
        (Codec::Bytes(_), Sink::Serve(_)) => (
            "each request gets the source's response from the first byte, and a response that is incomplete is aborted",
            "nothing is stored, and each reader causes its own request to the source",
        ),
        (Codec::Bytes(_), _) if spec.source.finite => (
            "at least once: a takeover, a move, a retry or a resume sends the body again from the first byte",
            "bytes have no position; an interrupted request is aborted, and only a 2xx response after the entire body \
             completes the flow",
        ),
        (Codec::Bytes(_), _) => (
            "depends on the feed: a takeover, a move, a retry or a resume starts a new request to the receiver, from \
             the first byte of a new response",
            "bytes have no position, so the upstream decides what a new response repeats or skips",
        ),
        (codec, Sink::Serve(_)) if codec.position().is_some() && sends_position(spec) => (
            "no record is lost, if the reader reconnects with the position of its last record as Last-Event-ID",
            "nothing is stored, and the source is opened at the position that each reader sends",
        ),
        (_, Sink::Serve(_)) => (
            "depends on the feed: records that the upstream sends while no reader is connected may be lost",
            "nothing is stored, and a reader can resume only if the codec has a `position` and the source uses \
             {position}",
        ),
        _ => return None,
    };
    Some(format!("{guarantee}\nbecause {because}"))
}

/// Returns the notes about the flow, or `None` for any other kind of flow.
pub(super) fn notes(spec: &Spec) -> Option<Vec<String>> {
    let (is_bytes, is_served) = (matches!(spec.codec, Codec::Bytes(_)), matches!(spec.sink, Sink::Serve(_)));
    let notes = [
        (is_served, "the source is open only while a reader is connected; until then the flow shows `no_reader`"),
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
        (
            spec.source.exec.is_some(),
            "the command must be listed in the tenure.toml of every node that may run the flow; it is started for each \
             reader",
        ),
    ];
    let notes = notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
    (is_bytes || is_served).then(|| notes.collect())
}
