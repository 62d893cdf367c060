//! Reads the start of an error response, so that a reason can quote it.

use hyper::HeaderMap;
use tenure_codec::compression::Decompressor;
use tenure_net::{
    error_response::{ERROR_BODY_TIMEOUT, MAX_ERROR_BODY_BYTES},
    http::{HttpBody, content_compression},
};

/// Maximum number of bytes to read from a compressed error response. A zstd block of up to this size yields no data
/// until it is complete.
const MAX_COMPRESSED_ERROR_BYTES: usize = 128 * 1024;

/// Returns the start of the body, decompressed if necessary. The result is empty if the body cannot be decompressed.
pub(crate) async fn start(headers: &HeaderMap, mut body: HttpBody) -> Vec<u8> {
    let format = match content_compression(headers) {
        Ok(Some(format)) => format,
        Ok(None) => return body.read_prefix(MAX_ERROR_BODY_BYTES, ERROR_BODY_TIMEOUT).await,
        Err(_) => return Vec::new(),
    };
    let compressed = body.read_prefix(MAX_COMPRESSED_ERROR_BYTES, ERROR_BODY_TIMEOUT).await;
    let (mut decompressor, mut text) = (Decompressor::new(format), Vec::new());
    decompressor.push(&compressed);
    while text.len() < MAX_ERROR_BODY_BYTES
        && let Ok(Some(more)) = decompressor.step()
    {
        text.extend_from_slice(more);
    }
    text
}
