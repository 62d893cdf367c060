//! Verifies the signature of a webhook: the HMAC-SHA256 of its body, exactly as it was sent.

use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD};
use hyper::HeaderMap;
use ring::{digest::SHA256_OUTPUT_LEN, hmac};
use tenure_document::flow::spec::{IngestSignature, IngestSignatureEncoding};

use super::IngestRequest;

/// Maximum size of a body that is verified on the caller's thread. A larger body would delay other tasks.
const MAX_INLINE_BYTES: usize = 64 * 1024;

/// True if the request has a well-formed signature. A request without one can be refused before its body is read.
pub fn has_signature(settings: &IngestSignature, headers: &HeaderMap) -> bool {
    presented(settings, headers).is_some()
}

/// Returns whether the request was signed with `key`, or `None` if the node is shutting down. The comparison takes
/// constant time.
pub(super) async fn verify(settings: &IngestSignature, key: &str, request: &IngestRequest) -> Option<bool> {
    let Some(signature) = presented(settings, &request.headers) else { return Some(false) };
    let (key, body) = (hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), request.body.clone());
    let check = move || hmac::verify(&key, &body, &signature).is_ok();
    if request.body.len() <= MAX_INLINE_BYTES { Some(check()) } else { tokio::task::spawn_blocking(check).await.ok() }
}

/// Decodes the signature in the request's header.
fn presented(settings: &IngestSignature, headers: &HeaderMap) -> Option<[u8; SHA256_OUTPUT_LEN]> {
    let value = headers.get(settings.header.as_str())?.to_str().ok()?.trim();
    let (prefix, text) = value.split_at_checked(settings.prefix.len())?;
    let text = prefix.eq_ignore_ascii_case(&settings.prefix).then_some(text.trim_start())?;
    let bytes = match settings.encoding {
        IngestSignatureEncoding::Hex => hex::decode(text).ok()?,
        IngestSignatureEncoding::Base64 => BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()?,
    };
    bytes.try_into().ok()
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use tenure_document::flow::spec::Secret;

    use super::*;

    /// The second test case of RFC 4231.
    const HEX: &str = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
    const BASE64: &str = "W9zBRr9gdU5qBCQmCJV1x1oAPwidJzmDnexYuWTsOEM=";

    async fn accepts(prefix: &str, encoding: IngestSignatureEncoding, value: &str) -> bool {
        let (header, prefix, secret) = ("X-Signature".to_owned(), prefix.to_owned(), Secret::Env("UNUSED".into()));
        let mut request = IngestRequest { body: "what do ya want for nothing?".into(), ..IngestRequest::default() };
        request.headers.insert("x-signature", HeaderValue::from_bytes(value.as_bytes()).unwrap());
        verify(&IngestSignature { header, prefix, secret, encoding }, "Jefe", &request).await.unwrap()
    }

    #[tokio::test]
    async fn a_signature_is_accepted_only_if_it_is_complete_and_in_the_configured_format() {
        use IngestSignatureEncoding::{Base64, Hex};
        for (prefix, encoding, value, expected) in [
            ("", Hex, HEX.to_owned(), true),
            ("sha256=", Hex, format!("sha256={HEX}"), true),
            ("sha256=", Hex, format!("sha256={HEX}").to_uppercase(), true),
            ("", Base64, BASE64.to_owned(), true),
            ("HMAC", Base64, format!("HMAC {}", BASE64.trim_end_matches('=')), true),
            ("sha256=", Hex, HEX.to_owned(), false),
            ("sha256=", Hex, format!("sha512={HEX}"), false),
            ("sha256=", Hex, "sha256=".to_owned(), false),
            ("sha256=", Hex, "sha256é".to_owned(), false),
            ("", Hex, HEX[..62].to_owned(), false),
            ("", Hex, format!("{HEX}00"), false),
            ("", Hex, HEX.replace("43", "44"), false),
            ("", Hex, BASE64.to_owned(), false),
            ("", Base64, BASE64.to_lowercase(), false),
        ] {
            assert_eq!(accepts(prefix, encoding, &value).await, expected, "{prefix:?} {value:?}");
        }
    }
}
