//! Turns the body of an authenticated request into the bytes that the codec reads, or refuses the entire body.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{HeaderMap, header::CONTENT_TYPE};
use tenure_codec::{compression::decompress_message, conversion::Converter};
use tenure_document::flow::{
    Spec,
    spec::{BinaryFormat, Codec, Compression, DEFAULT_MAX_MESSAGE_BYTES, RecordFraming},
};
use tenure_net::http::{charset, content_compression};
use tenure_system::encoding::to_utf8;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::{BodyRejection, IngestRequest, Ingested};
use crate::admission;

/// Maximum total size of one flow's decompressed bodies that are waiting for its pipeline.
const MAX_UNPACKED_BYTES_PER_FLOW: usize = 32 * 1024 * 1024;
/// Maximum total size of the decompressed bodies that are waiting on one node.
const MAX_UNPACKED_BYTES: usize = 256 * 1024 * 1024;

/// Limits how many request bodies are decompressed or validated at once. Either task occupies a CPU core, and
/// validating a body uses up to five times the body's size in memory.
static ADMISSIONS: Semaphore = Semaphore::const_new(2);
static NODE_BUDGET: Semaphore = Semaphore::const_new(MAX_UNPACKED_BYTES);

/// One flow's memory budget for decompressed bodies, which the API's budgets for uploads do not cover. One permit is
/// one byte.
#[derive(Clone)]
pub(super) struct UnpackBudget(Arc<Semaphore>);

/// A decompressed body that holds its memory reservation until it is dropped.
struct Unpacked {
    bytes: Bytes,
    _reservation: (OwnedSemaphorePermit, SemaphorePermit<'static>),
}

impl AsRef<[u8]> for Unpacked {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl UnpackBudget {
    pub(super) fn new() -> UnpackBudget {
        UnpackBudget(Arc::new(Semaphore::new(MAX_UNPACKED_BYTES_PER_FLOW)))
    }

    fn reserve(&self, bytes: Bytes) -> Option<Bytes> {
        // Converting the character set can make a body larger than the flow's entire budget.
        let length = bytes.len().min(MAX_UNPACKED_BYTES_PER_FLOW) as u32;
        let own = Arc::clone(&self.0).try_acquire_many_owned(length).ok()?;
        Some(Bytes::from_owner(Unpacked { bytes, _reservation: (own, NODE_BUDGET.try_acquire_many(length).ok()?) }))
    }
}

/// Converts the body to UTF-8 if its byte order mark or `Content-Type` indicates another encoding.
fn as_utf8(body: Bytes, headers: &HeaderMap) -> Bytes {
    let named = headers.get(CONTENT_TYPE).and_then(|value| charset(value.to_str().ok()?));
    to_utf8(&body, named).map_or(body, Bytes::from)
}

/// Converts the body to UTF-8, unless the codec needs its original bytes.
fn for_codec(codec: &Codec, body: Bytes, headers: &HeaderMap) -> Bytes {
    let is_xml_text = codec.binary_format() == Some(&BinaryFormat::Xml)
        && !matches!(codec.framing(), Some(RecordFraming::LengthPrefix(_)));
    let is_converted = !codec.reads_raw_bytes() || is_xml_text && !shows_xml_encoding(&body);
    if is_converted { as_utf8(body, headers) } else { body }
}

/// True if the codec finds the encoding of an XML document without a header, or if the document is in UTF-8.
fn shows_xml_encoding(body: &[u8]) -> bool {
    let declaration = body.strip_prefix(b"<?xml").and_then(|rest| rest.split(|byte| *byte == b'>').next());
    // UTF-16 and UTF-32 have a NUL in their first character.
    body.iter().take(4).any(|byte| *byte == 0)
        || declaration.is_some_and(|text| text.windows(8).any(|word| word == b"encoding"))
        || std::str::from_utf8(body).is_ok()
}

/// Decompresses, converts and validates the request's body.
pub(super) async fn prepare(
    spec: &Arc<Spec>,
    budget: &UnpackBudget,
    converter: Option<Arc<dyn Converter>>,
    request: &IngestRequest,
) -> Result<Bytes, Ingested> {
    let IngestRequest { headers, body, .. } = request;
    let convert = |body| for_codec(&spec.codec, body, headers);
    let compression = content_compression(headers).map_err(|_| {
        let why = "the Content-Encoding is not supported; use one of gzip, deflate and zstd, or no compression";
        Ingested::Refused(BodyRejection::UnknownEncoding(why.to_owned()))
    })?;
    let body = match compression.filter(|_| !body.is_empty()) {
        Some(format) => {
            let packed = body.clone();
            budget.reserve(convert(in_turn(move || unpack(format, &packed)).await?)).ok_or(Ingested::Busy)?
        }
        None => convert(body.clone()),
    };
    if admission::is_needed(spec, &body) {
        let (spec, headers, body) = (Arc::clone(spec), headers.clone(), body.clone());
        in_turn(move || admission::admit(&spec, converter, &headers, &body)).await?;
    }
    Ok(body)
}

/// Runs CPU-intensive work on the blocking thread pool, once it is this request's turn.
async fn in_turn<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BodyRejection> + Send + 'static,
) -> Result<T, Ingested> {
    let turn = ADMISSIONS.acquire().await;
    // The work continues if the sender disconnects, so the work holds the permit.
    let done = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    done.await.map_err(|_| Ingested::NotHere)?.map_err(Ingested::Refused)
}

fn unpack(format: Compression, body: &[u8]) -> Result<Bytes, BodyRejection> {
    match decompress_message(format, body, DEFAULT_MAX_MESSAGE_BYTES) {
        // Release the spare capacity, which the budget does not count.
        Ok(bytes) => Ok(bytes.into_boxed_slice().into()),
        Err(rejected) if rejected.error.is_too_large() => {
            Err(BodyRejection::TooLarge(format!("{}; send smaller bodies", rejected.error)))
        }
        Err(rejected) => Err(BodyRejection::Corrupt(rejected.error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_charset_of_a_request_applies_to_xml_that_does_not_show_its_encoding() {
        let codec: Codec = serde_json::from_str(r#"{"ndjson": {"decode": "xml"}}"#).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, "text/xml; charset=windows-1251".parse().unwrap());
        let converted = |body: &'static [u8]| for_codec(&codec, Bytes::from_static(body), &headers);
        assert_eq!(converted(b"<a>\xe4\xe0</a>"), "<a>да</a>".as_bytes());
        for body in [&b"<?xml version='1.0' encoding='latin1'?><a>\xe4</a>"[..], b"\xff\xfe\0\0<\0\0\0"] {
            assert_eq!(converted(body), body);
        }
    }

    #[test]
    fn a_flow_cannot_queue_more_decompressed_bytes_than_its_budget() {
        let (budget, body) = (UnpackBudget::new(), Bytes::from(vec![0; MAX_UNPACKED_BYTES_PER_FLOW / 2 + 1]));
        let queued = budget.reserve(body.clone()).unwrap();
        assert!(budget.reserve(body.clone()).is_none());
        assert!(UnpackBudget::new().reserve(body.clone()).is_some(), "another flow is not affected");
        drop(queued);
        assert!(budget.reserve(body).is_some());
    }
}
