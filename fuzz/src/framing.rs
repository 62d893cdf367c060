//! Framing, charsets and `parse_json`: every frame is counted once, however the stream is cut into chunks.

use serde_json::{Value, json};
use tenure_codec::{
    decoder::{Decoder, MAX_POSITION_BYTES},
    record::Batch,
};
use tenure_document::flow::{Document, Spec};

use crate::{
    codecs::{Chunks, decoded, is_bounded},
    draw::Draw,
};

const DELIMITERS: [&str; 6] = ["\u{3}", "\n", "\r\n\r\n", "!!", "!#!#$", "!!#"];
const CHARSETS: [Option<&str>; 6] =
    [None, Some("utf-8"), Some("latin1"), Some("windows-1253"), Some("shift_jis"), Some("gb18030")];

/// The settings that all targets with a record codec draw from the first five bytes of their input.
pub(crate) struct Trial {
    pub(crate) max_line: usize,
    pub(crate) charset: Option<&'static str>,
    sizes: [usize; 3],
}

impl Trial {
    pub(crate) fn draw(draw: &mut Draw<'_>) -> Trial {
        let (max_line, charset) = (1 + draw.below(128), CHARSETS[draw.below(CHARSETS.len())]);
        Trial { max_line, charset, sizes: [(); 3].map(|()| 1 + draw.below(32)) }
    }

    pub(crate) fn spec(&self, kind: &str, mut options: Value, pointers: &[&str]) -> Option<Spec> {
        (options["max_line"], options["charset"]) = (json!(self.max_line), json!(self.charset));
        let columns: Value = pointers.iter().enumerate().map(|(at, pointer)| (format!("c{at}"), *pointer)).collect();
        let document = json!({
            "id": "a",
            "source": { "tcp": { "address": "h:1" } },
            "codec": { kind: options },
            "sink": { "sqlite": { "path": "x", "table": "t", "columns": columns } },
        });
        serde_json::from_str::<Document>(&document.to_string()).expect("a document").check().ok()
    }

    /// Decodes the feed at once and in chunks. Returns the number of records that were counted, and the batch.
    pub(crate) fn run(&self, spec: &Spec, feed: &[u8]) -> (usize, Batch) {
        let chunks = || Chunks { rest: feed, sizes: &self.sizes, next: 0 };
        // Caches that belong to the thread, or to the plan that all decoders share, are filled before memory is measured.
        let (_plan, whole) = (Decoder::new(spec, None), decoded(spec, [feed]));
        is_bounded(spec, chunks(), self.max_line as u32);
        assert_eq!(decoded(spec, chunks()), whole, "the result depends on chunk boundaries");
        let (all, batch) = whole;
        assert_eq!(batch.rows.len(), all.iter().map(|it| it.rows).sum::<usize>());
        assert_eq!(batch.rejected.len(), all.iter().map(|it| it.rejected).sum::<usize>());
        assert!(batch.position.as_ref().is_none_or(|at| at.0.len() <= MAX_POSITION_BYTES && !at.0.contains('\0')));
        (all.iter().map(|it| it.records()).sum(), batch)
    }
}

pub(crate) fn framing(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (trial, kind, is_json) = (Trial::draw(&mut draw), draw.below(DELIMITERS.len() + 8), draw.chance(128));
    let feed = draw.rest();
    let (framing, frames) = match kind.checked_sub(DELIMITERS.len()) {
        None => (json!({ "delimiter": DELIMITERS[kind] }), delimited(feed, DELIMITERS[kind].as_bytes())),
        Some(kind) => {
            let (bytes, order) = (1 << (kind / 2), ["big", "little"][kind % 2]);
            (json!({ "length_prefix": { "bytes": bytes, "order": order } }), prefixed(feed, bytes, order == "big"))
        }
    };
    let spec = if is_json {
        let options = json!({ "framing": framing, "parse_json": ["/a/b", "/a", ""], "position": "/a/seq" });
        trial.spec("ndjson", options, &["/a/b/0", ""])
    } else {
        trial.spec("lines", json!({ "framing": framing }), &[""])
    };
    let (counted, _) = trial.run(&spec.expect("a spec"), feed);
    let is_blank = |frame: &[u8]| frame.iter().all(|it| it.is_ascii_whitespace() || is_json && *it == 0x1e);
    let is_record = |(frame, length): &&(&[u8], u64)| {
        *length > trial.max_line as u64 || (frame.len() as u64) < *length || !is_blank(frame)
    };
    assert_eq!(counted, frames.iter().filter(is_record).count(), "every frame is counted once");
}

/// Returns the frames of a feed with their lengths.
fn delimited<'f>(mut feed: &'f [u8], delimiter: &[u8]) -> Vec<(&'f [u8], u64)> {
    let mut frames = Vec::new();
    while let Some(at) = feed.windows(delimiter.len()).position(|window| window == delimiter) {
        frames.push((&feed[..at], at as u64));
        feed = &feed[at + delimiter.len()..];
    }
    frames.push((feed, feed.len() as u64));
    frames
}

/// Returns the frames of a feed with their declared lengths. The last frame may be shorter than declared.
fn prefixed(mut feed: &[u8], bytes: usize, is_big: bool) -> Vec<(&[u8], u64)> {
    let mut frames = Vec::new();
    while let Some((prefix, rest)) = feed.split_at_checked(bytes) {
        let add = |length: u64, byte: &u8| length << 8 | u64::from(*byte);
        let length = if is_big { prefix.iter().fold(0, add) } else { prefix.iter().rfold(0, add) };
        let (frame, rest) = rest.split_at(length.min(rest.len() as u64) as usize);
        frames.push((frame, length));
        feed = rest;
    }
    frames
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let record = br#"{"a":"{\"seq\":1,\"b\":\"[2]\"}"}"#;
    let mut seeds = Vec::new();
    for is_json in [0, 255] {
        for (kind, delimiter) in DELIMITERS.iter().enumerate() {
            let feed = [&record[..], b"K\xf6ln!#", b"", b"\x83\x5c"].join(delimiter.as_bytes());
            seeds.push([&[99, kind as u8, 0, 2, 30, kind as u8, is_json], &feed[..]].concat());
        }
        seeds.push([&[99, 0, 0, 2, 30, 8, is_json, 0, record.len() as u8], &record[..], b"\0\0\0\x09cut"].concat());
    }
    seeds
}
