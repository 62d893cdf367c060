//! Recognises compression, encodings and binary formats in the bytes of a sample.

use tenure_codec::compression::decompress_message;
use tenure_connector::source::SourceCharset;
use tenure_document::flow::spec::{Compression, DEFAULT_MAX_MESSAGE_BYTES};

const BINARY: &str = "its data is binary, and is not compressed with gzip, deflate or zstd; for Protobuf or \
    MessagePack, write a document with `decode` in the ndjson codec";
const XML: &str = "it sends HTML, or a stream of XML; for such a stream, write a document with `decode: xml` and \
    `framing` in the ndjson codec";

/// Returns the compression that the first bytes of a stream name.
pub(super) fn stream_compression(start: &[u8]) -> Option<Compression> {
    match start {
        [0x1f, 0x8b, ..] => Some(Compression::Gzip),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Compression::Zstd),
        [0x78, 0x01 | 0x9c | 0xda, ..] => Some(Compression::Deflate),
        _ => None,
    }
}

/// Like [`stream_compression`], but also recognises deflate without a header.
pub(super) fn message_compression(message: &[u8]) -> Option<Compression> {
    let inflates_to_text = || {
        let inflated = decompress_message(Compression::Deflate, message, DEFAULT_MAX_MESSAGE_BYTES);
        inflated.is_ok_and(|bytes| !bytes.is_empty() && !is_binary(&bytes))
    };
    stream_compression(message).or_else(|| (is_binary(message) && inflates_to_text()).then_some(Compression::Deflate))
}

/// Returns the likely encoding of a stream or of messages, unless it is UTF-8. Fails if most of the data is neither
/// JSON nor lines of text.
pub(super) fn charset(stream: &[u8], messages: &[Vec<u8>]) -> Result<Option<&'static SourceCharset>, &'static str> {
    let parts = || messages.iter().map(Vec::as_slice).chain([stream]);
    let is_mostly = |test: fn(&[u8]) -> bool| {
        let (with, without): (Vec<_>, Vec<_>) = parts().partition(|part| test(part));
        with.concat().len() > without.concat().len()
    };
    if is_mostly(is_binary) {
        return Err(BINARY);
    }
    if is_mostly(is_markup) {
        return Err(XML);
    }
    // Text in UTF-8 may have a few damaged characters, or may be cut off within one.
    let chunks = || parts().flat_map(<[u8]>::utf8_chunks);
    let invalid = chunks().filter(|chunk| !chunk.invalid().is_empty()).count();
    let valid: usize = chunks().map(|chunk| chunk.valid().chars().filter(|c| !c.is_ascii()).count()).sum();
    Ok(SourceCharset::for_label(b"windows-1252").filter(|_| invalid > valid))
}

/// True if the data starts like XML, and not like a web page.
pub(super) fn is_xml(stream: &[u8], messages: &[Vec<u8>]) -> bool {
    let first = messages.first().map_or(stream, Vec::as_slice);
    let start = first[..first.len().min(512)].to_ascii_lowercase();
    is_markup(first) && !start.windows(5).any(|part| part == b"<html" || part == b" html")
}

fn is_binary(bytes: &[u8]) -> bool {
    // Colour codes, and the separators that the `ndjson` codec knows, occur in text.
    let is_control = |at: &usize| match bytes[*at] {
        b'\t' | b'\n' | b'\r' | 0x1b | 0x1e => false,
        0 => !bytes[..*at].ends_with(b"}"),
        byte => byte < b' ',
    };
    let controls = (0..bytes.len()).filter(is_control).count();
    let invalid: usize = bytes.utf8_chunks().map(|chunk| chunk.invalid().len()).sum();
    // These bytes start a map or an array of MessagePack, and no text.
    matches!(bytes.first(), Some(0x80..=0x9f)) || controls * 100 > bytes.len() || invalid * 4 > bytes.len()
}

fn is_markup(bytes: &[u8]) -> bool {
    let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).trim_ascii_start();
    matches!(text, [b'<', b'?' | b'!' | b'a'..=b'z' | b'A'..=b'Z', ..])
        && text.windows(2).any(|pair| matches!(pair, b"</" | b"/>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_data_and_markup_are_distinguished_from_text() {
        for (data, expected) in [
            (&b"\x82\xa1a\x21\xa1b\x22"[..], Err(BINARY)),
            (b"\x0a\x03BTC\x10\x07", Err(BINARY)),
            (b"<?xml version=\"1.0\"?><a/>", Err(XML)),
            (b"<TICKER>,<DATE>\nA,1\n", Ok(None)),
            (b"<34>Oct 11 22:14:15 host su: \x1b[1mfailed\n", Ok(None)),
            (b"K\xc3\xb6ln\nK\xc3", Ok(None)),
            (b"city\nK\xf6ln\n", Ok(Some("windows-1252"))),
        ] {
            assert_eq!(charset(data, &[]).map(|it| it.map(SourceCharset::name)), expected, "{data:?}");
        }
    }
}
