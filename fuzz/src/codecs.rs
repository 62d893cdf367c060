//! Feeds: whatever an upstream sends, in whatever chunks, becomes the same records, in bounded memory.

use tenure_codec::{
    decoder::{Decoded, Decoder, MAX_POSITION_BYTES, Mark, PositionKind},
    record::{Batch, MAX_REJECTED_BYTES, Position, Rejected},
};
use tenure_document::flow::{Document, Spec};

use crate::{draw::Draw, memory};

const PREFIX: &str = r#""prefix": "\\d+|.*?: ""#;

/// Text lines.
pub(crate) fn lines(data: &[u8]) {
    codec(data, "lines", "");
}

/// JSON lines with positions, and with a prefix.
pub(crate) fn ndjson(data: &[u8]) {
    codec(data, "ndjson", r#""position": {"at": "/seq", "order": "increasing"},"#);
    thread_local! {
        /// Decoders share a compiled pattern, so this one saves a compilation for each input.
        static PREFIXED: Decoder = Decoder::new(&spec(&format!(r#"{{"ndjson": {{{PREFIX}}}}}"#)), None);
    }
    PREFIXED.with(|_| codec(data, "ndjson", &format!("{PREFIX},")));
}

fn codec(data: &[u8], name: &str, options: &str) {
    let mut draw = Draw::new(data);
    let max_line = 1 + draw.below(64) as u32;
    let sizes: Vec<usize> = (0..4).map(|_| 1 + draw.below(64)).collect();
    let spec = spec(&format!(r#"{{"{name}": {{{options} "max_line": {max_line}}}}}"#));
    let whole = decoded(&spec, [draw.rest()]);
    let chunks = || Chunks { rest: draw.rest(), sizes: &sizes, next: 0 };
    is_bounded(&spec, chunks(), max_line);
    assert_eq!(decoded(&spec, chunks()), whole, "the borders of chunks mean nothing");
    let (records, batch) = &whole;
    let (rows, rejected) = records.iter().fold((0, 0), |(rows, rejected), of| (rows + of.rows, rejected + of.rejected));
    assert_eq!((batch.rows.len(), batch.rejected.len()), (rows, rejected));
    assert!(batch.rows.iter().all(|row| row.iter().len() == COLUMNS));
    assert!(batch.position.as_ref().is_none_or(|at| at.0.len() <= MAX_POSITION_BYTES && !at.0.contains('\0')));
    batch.rejected.iter().for_each(sound);
}

/// What a decoder remembers of its records: their names, up to 64 of 64 bytes, and the highest position.
const REMEMBERED: isize = 16 * 1024;

/// What the sink of [`spec`] wants of each record.
const COLUMNS: usize = 4;

fn spec(codec: &str) -> Spec {
    let [seq, first, odd] = if codec.contains("lines") { [""; 3] } else { ["/seq", "/a/0", "/~0~1"] };
    let json = format!(
        r#"{{"id": "a", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {codec}, "sink": {{"sqlite": {{"path": "x",
            "table": "t", "columns": {{"seq": "{seq}", "first": "{first}", "odd": "{odd}", "raw": ""}}}}}}}}"#
    );
    serde_json::from_str::<Document>(&json).expect("a document").check().expect("a spec")
}

pub(crate) fn decoded<'d>(spec: &Spec, chunks: impl IntoIterator<Item = &'d [u8]>) -> (Vec<Decoded>, Batch) {
    let (mut decoder, mut batch) = (Decoder::new(spec, None), Batch::default());
    let mut records = Vec::new();
    for mut chunk in chunks {
        records.extend(std::iter::from_fn(|| decoder.next(&mut chunk, &mut batch)));
        assert!(chunk.is_empty(), "a chunk is used up");
    }
    records.extend(decoder.end_record(&mut batch));
    assert_eq!(decoder.splitter.unfinished(), 0);
    (records, batch)
}

/// Between two chunks no more is held than the longest line, or what is kept of a longer one; the highest
/// position is held beside it.
pub(crate) fn is_bounded<'d>(spec: &Spec, chunks: impl IntoIterator<Item = &'d [u8]>, max_line: u32) {
    let mut decoder = Decoder::new(spec, None);
    let before = memory::held();
    for mut chunk in chunks {
        let mut batch = Batch::default();
        while decoder.next(&mut chunk, &mut batch).is_some() {
            batch = Batch::default();
        }
        drop(batch);
        // A buffer that grows may have room for twice as much as is in it.
        let most = 2 * MAX_REJECTED_BYTES.max(max_line as usize + 1) + MAX_POSITION_BYTES;
        let held = memory::held() - before;
        assert!(held <= most as isize, "{held} bytes are held; at most {most} are expected");
        let arrived = decoder.splitter.unfinished();
        assert!(arrived > 0 || held <= REMEMBERED, "{held} bytes are held between lines");
    }
}

fn sound(rejected: &Rejected) {
    assert!(rejected.raw.len() <= MAX_REJECTED_BYTES && !rejected.error.is_empty());
    assert_eq!(rejected.raw.len() as u64, rejected.length.min(MAX_REJECTED_BYTES as u64));
}

/// Cuts bytes into chunks of these sizes, over and over.
pub(crate) struct Chunks<'d> {
    pub(crate) rest: &'d [u8],
    pub(crate) sizes: &'d [usize],
    pub(crate) next: usize,
}

impl<'d> Iterator for Chunks<'d> {
    type Item = &'d [u8];

    fn next(&mut self) -> Option<&'d [u8]> {
        if self.rest.is_empty() {
            return None;
        }
        let size = self.sizes[self.next % self.sizes.len()];
        self.next += 1;
        let (chunk, rest) = self.rest.split_at(size.min(self.rest.len()));
        self.rest = rest;
        Some(chunk)
    }
}

/// How positions compare: a strict order among numbers, and among texts.
pub(crate) fn position(data: &[u8]) {
    let mut draw = Draw::new(data);
    let kind = if draw.chance(128) { PositionKind::Number } else { PositionKind::Text };
    let [a, b, c] = [draw.text(), draw.text(), draw.text()];
    let above = |x: &str, y: &str| Mark { kind, text: x.into() }.is_above(&Position(y.into()));
    let is_number = |text: &String| text.trim() == text && serde_json::from_str::<serde_json::Number>(text).is_ok();
    let numbers = [&a, &b, &c].into_iter().all(is_number);
    if kind == PositionKind::Number && !numbers {
        return;
    }
    assert!(!above(&a, &a));
    is_known_when_it_comes_again(kind, [&a, &b, &c]);
    assert!(!(above(&a, &b) && above(&b, &a)), "{a} and {b} are above each other");
    // The positions of a feed have one form: they differ only in their numbers, between the same separators.
    let form = |text: &str| {
        let mut form: Vec<u8> = text.bytes().map(|b| if b.is_ascii_digit() { b'0' } else { b }).collect();
        form.dedup_by(|one, other| (*one, *other) == (b'0', b'0'));
        form
    };
    let is_plain = !a.contains(|c: char| c.is_ascii_alphabetic() || c == ':') && a.matches('-').count() < 2;
    let has_one_form = kind != PositionKind::Text || is_plain && [&b, &c].iter().all(|text| form(text) == form(&a));
    assert!(!(has_one_form && above(&a, &b) && above(&b, &c)) || above(&a, &c), "{a} > {b} > {c}");
    if let (PositionKind::Number, Ok(x), Ok(y)) = (kind, a.parse::<i128>(), b.parse::<i128>()) {
        assert_eq!(above(&a, &b), x > y, "{a} and {b}");
    }
}

/// Positions that increase: what came is a repeat when it comes again.
fn is_known_when_it_comes_again(kind: PositionKind, texts: [&str; 3]) {
    let spec = spec(r#"{"ndjson": {"position": {"at": "/seq", "order": "increasing"}}}"#);
    let (mut decoder, mut batch) = (Decoder::new(&spec, None), Batch::default());
    for text in texts.into_iter().filter(|text| text.len() <= MAX_POSITION_BYTES && !text.contains('\0')) {
        let value =
            if kind == PositionKind::Number { text.to_owned() } else { serde_json::Value::from(text).to_string() };
        let line = format!("{{\"seq\":{value}}}\n");
        let [_, again] = [(); 2].map(|()| decoder.next(&mut line.as_bytes(), &mut batch).expect("a record"));
        assert_eq!(again.rows, 0, "{text} is new when it comes again");
    }
}

pub(crate) fn line_seeds() -> Vec<Vec<u8>> {
    let feed = "grüß dich\r\n\r\nhalf \nlong long long long long\nlast".as_bytes();
    vec![[&[20, 3, 1, 9, 2], feed].concat(), [&[63, 1, 1, 1, 1], feed].concat()]
}

pub(crate) fn ndjson_seeds() -> Vec<Vec<u8>> {
    let feed = concat!(
        "{\"seq\":1,\"a\":[1.5]}\r\n\n{\"seq\":\"x\",\"~/\":{\"b\":null}}\n{\"seq\":2}\n{\"seq\":-1e3}\n[1\n",
        "{\"seq\":[]}\n{\"\\u0073eq\":18446744073709551616}\n\"\u{fc}\"\n{\"seq\":1,\"seq\":3}\n42[1]\n\u{fc}: {}"
    );
    vec![[&[63, 3, 1, 9, 2], feed.as_bytes()].concat(), [&[30, 63, 63, 63, 63], feed.as_bytes()].concat()]
}

pub(crate) fn position_seeds() -> Vec<Vec<u8>> {
    [
        "\x001\x002\x003",
        "\x001e2\x00100\x0099.5",
        "\x00-0.0\x000e7\x001e-400",
        "\u{1}abc\x00abd\x00b",
        "\x0018446744073709551616\x001.8446744073709551617e19\x001e99999999999999999999",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}
