//! Checks a POST body before any of it is accepted, to ensure that the flow can store every record in full, either as a
//! row or as a rejected record.

use std::sync::Arc;

use hyper::HeaderMap;
use tenure_codec::{
    conversion::Converter,
    decoder::{Arrival, Decoder},
    record::{Batch, MAX_REJECTED_PER_FLOW},
};
use tenure_document::flow::Spec;

/// Maximum size of a body that a flow with a database sink accepts without checking it. A body this small can be stored
/// in full, even if all of its records are rejected.
const MAX_UNCHECKED_BYTES: usize = 16 * 1024;

/// The reason why a request body is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BodyRejection {
    /// A record or the body is too large to be kept in full.
    TooLarge(String),
    /// The body has unreadable records, and the sink cannot keep them as rejected records.
    Unreadable(String),
    /// The body's `Content-Encoding` is not supported.
    UnknownEncoding(String),
    /// The body is not valid data of its `Content-Encoding`.
    Corrupt(String),
}

/// Whether the body must be checked. False if [`admit`] is certain to accept it.
pub(crate) fn is_needed(spec: &Spec, body: &[u8]) -> bool {
    !body.is_empty() && (body.len() > MAX_UNCHECKED_BYTES || spec.sink.database().is_none())
}

/// Checks a body by decoding it as the flow would, and discards the rows.
pub(crate) fn admit(
    spec: &Spec,
    converter: Option<Arc<dyn Converter>>,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<(), BodyRejection> {
    let (mut decoder, mut batch, mut rejected) = (Decoder::new(spec, None), Batch::default(), 0);
    decoder.splitter.convert_with(converter);
    // Only the size of the hashes matters here.
    decoder.splitter.hash_with("");
    // Columns with headers or the time of arrival count towards the size of the rows. All times have the same length.
    decoder.frames.arrive(Arrival { unix_micros: 1, metadata: Some(headers) });
    let mut check = |batch: &mut Batch, line: usize| {
        let all = std::mem::take(batch).rejected;
        rejected += all.len();
        if let Some(cut) = all.iter().find(|it| !it.is_complete()) {
            let why = tenure_codec::stored_error::parse_stored_error(&cut.error).cause;
            let fix = "send smaller records, or set `each` or a higher `max_line` in the codec";
            return Err(BodyRejection::TooLarge(format!("record {line}: {why}; {fix}")));
        }
        match all.first() {
            Some(first) if spec.sink.database().is_none() => {
                Err(BodyRejection::Unreadable(format!("record {line}: {}", first.error)))
            }
            Some(first) if rejected > MAX_REJECTED_PER_FLOW / 2 => Err(BodyRejection::Unreadable(format!(
                "more than {} records would be rejected: {}",
                MAX_REJECTED_PER_FLOW / 2,
                first.error
            ))),
            _ => Ok(()),
        }
    };
    if decoder.message(body, &mut batch).is_some() {
        return check(&mut batch, 1);
    }
    let (mut rest, mut line) = (body, 1);
    loop {
        if decoder.next(&mut rest, &mut batch).is_some() {
            check(&mut batch, line)?;
            line += 1;
        } else if !decoder.release_lines() {
            break;
        }
    }
    decoder.end_record(&mut batch);
    check(&mut batch, line)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_document::flow::Document;

    use super::*;

    #[test]
    fn headers_stored_in_columns_count_towards_the_size_limit_of_a_request_body() {
        let flow = json!({
            "id": "a",
            "source": { "ingest": { "token": { "env": "T" } } },
            "codec": { "ndjson": { "each": "" } },
            "sink": { "sqlite": { "path": "f", "table": "t", "columns": { "raw": "", "kind": { "header": "x-kind" } } } },
        });
        let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
        let body = json!(vec!["x".repeat(100); 12_000]).to_string();
        let admitted = |length| {
            let headers = HeaderMap::from_iter([("x-kind".parse().unwrap(), "k".repeat(length).parse().unwrap())]);
            admit(&spec, None, &headers, body.as_bytes())
        };
        assert_eq!(admitted(10), Ok(()));
        assert!(matches!(admitted(4_000), Err(BodyRejection::TooLarge(_))));
    }
}
