//! Converts server-sent events to JSON lines. Does no I/O, and the output does not depend on how the input is split.

use std::time::Duration;

use serde::de::IgnoredAny;
use tenure_connector::source::{Chunk, End};

/// Upper limit for the `retry` delay that a server requests.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// A parser for an event stream. An event is emitted only when its terminating blank line arrives.
#[derive(Default)]
pub(crate) struct Events {
    /// Maximum number of bytes kept for a line or an event. An event that reaches this size is later rejected as too
    /// long.
    max_bytes: usize,
    /// Whether an event without an ID inherits the previous event's ID. False with `order: increasing`, because the
    /// inherited ID would cause the event to be dropped as a duplicate.
    inherits_id: bool,
    line: Vec<u8>,
    has_begun: bool,
    after_cr: bool,
    id: Vec<u8>,
    kind: Vec<u8>,
    data: Vec<u8>,
    /// Whether the current event has an `id` field, which may be empty.
    has_id: bool,
    /// Whether the flow uses the event ID as its position. If so, an event that has an ID but no data also advances the
    /// position.
    pub(crate) resumes_by_id: bool,
    /// The delay that the server asked clients to wait before each reconnect.
    pub(crate) retry: Option<Duration>,
}

impl Events {
    /// Creates a parser. Events without an ID inherit `last_id`; pass `None` to disable inheritance.
    pub(crate) fn new(max_line: usize, last_id: Option<&str>) -> Events {
        Events {
            max_bytes: max_line + 16,
            inherits_id: last_id.is_some(),
            id: last_id.unwrap_or_default().into(),
            ..Events::default()
        }
    }

    /// Parses `bytes`, and passes each completed event to `take` as a JSON line.
    pub(crate) fn read(&mut self, mut bytes: &[u8], take: &mut dyn FnMut(Chunk<'_>)) {
        while let [first, rest @ ..] = bytes {
            if std::mem::take(&mut self.after_cr) && *first == b'\n' {
                bytes = rest;
                continue;
            }
            let end = memchr::memchr2(b'\r', b'\n', bytes);
            append(&mut self.line, &bytes[..end.unwrap_or(bytes.len())], self.max_bytes);
            let Some(end) = end else { return };
            (self.after_cr, bytes) = (bytes[end] == b'\r', &bytes[end + 1..]);
            let line = std::mem::take(&mut self.line);
            let line = line.strip_prefix("\u{feff}".as_bytes()).filter(|_| !self.has_begun).unwrap_or(&line);
            self.has_begun = true;
            if line.is_empty() { self.dispatch(take) } else { self.field(line) }
        }
    }

    /// Parses one field. A comment is a field with an empty name, and is ignored.
    fn field(&mut self, line: &[u8]) {
        let (name, value) = memchr::memchr(b':', line).map_or((line, &[][..]), |at| (&line[..at], &line[at + 1..]));
        let value = value.strip_prefix(b" ").unwrap_or(value);
        match name {
            b"data" => [value, b"\n"].into_iter().for_each(|part| append(&mut self.data, part, self.max_bytes)),
            b"event" => self.kind = value.to_vec(),
            b"id" if !value.contains(&0) => (self.id, self.has_id) = (value.to_vec(), true),
            b"retry" => {
                let millis = String::from_utf8_lossy(value).parse();
                self.retry =
                    millis.map_or(self.retry, |millis| Some(Duration::from_millis(millis).min(MAX_RETRY_DELAY)));
            }
            _ => (),
        }
    }

    fn dispatch(&mut self, take: &mut dyn FnMut(Chunk<'_>)) {
        let (kind, mut data) = (std::mem::take(&mut self.kind), std::mem::take(&mut self.data));
        let has_data = data.pop().is_some();
        if has_data {
            let mut record = br#"{"id":"#.to_vec();
            if self.id.is_empty() {
                record.extend(b"null")
            } else {
                quote(&self.id, &mut record)
            }
            record.extend(br#","event":"#);
            quote(if kind.is_empty() { b"message" } else { &kind }, &mut record);
            record.extend(br#","data":"#);
            match serde_json::from_slice::<IgnoredAny>(&data) {
                // Valid JSON has line breaks only between tokens, so they can be replaced with spaces.
                Ok(_) => record.extend(data.iter().map(|byte| if *byte == b'\n' { b' ' } else { *byte })),
                Err(_) => quote(&data, &mut record),
            }
            record.extend(b"}\n");
            take(Chunk { bytes: &record, end: End::Open });
        }
        // Report the event's ID as a position, without a record, if the event has no data or its ID is empty. An empty
        // ID clears the flow's position. With `order: increasing`, an empty ID is ignored instead.
        let is_position = if self.id.is_empty() { self.inherits_id } else { !has_data };
        if std::mem::take(&mut self.has_id) && self.resumes_by_id && is_position {
            take(Chunk { bytes: &self.id, end: End::Position });
        }
        if !self.inherits_id {
            self.id.clear();
        }
    }
}

fn append(to: &mut Vec<u8>, bytes: &[u8], max_bytes: usize) {
    to.extend(&bytes[..bytes.len().min(max_bytes - to.len())]);
}

/// Writes `text` as a JSON string. Works on bytes, so that invalid UTF-8 reaches the codec and is rejected unchanged.
fn quote(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for byte in text {
        match byte {
            b'"' | b'\\' => out.extend([b'\\', *byte]),
            b'\n' => out.extend(b"\\n"),
            0..0x20 => out.extend(format!("\\u{byte:04x}").bytes()),
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn records(stream: &str, piece: usize, last_id: Option<&str>) -> Vec<String> {
        let (mut events, mut all) = (Events::new(100, last_id), Vec::new());
        let mut take = |record: Chunk<'_>| all.push(String::from_utf8_lossy(record.bytes).trim_end().to_owned());
        stream.as_bytes().chunks(piece).for_each(|bytes| events.read(bytes, &mut take));
        all
    }

    #[test]
    fn server_sent_events_are_converted_to_records_with_any_line_ending() {
        let stream =
            "\u{feff}data\n\n: hi\n\nid:7\nevent: trade\ndata: {\"p\":\ndata: 1.50}\n\ndata:  a\"\ndata:b\n\ndata: 8\n";
        let wanted = [
            r#"{"id":"6","event":"message","data":""}"#,
            r#"{"id":"7","event":"trade","data":{"p": 1.50}}"#,
            r#"{"id":"7","event":"message","data":" a\"\nb"}"#,
        ];
        for ending in ["\n", "\r", "\r\n"] {
            assert_eq!(records(&stream.replace('\n', ending), 1, Some("6")), wanted, "{ending:?}");
        }
        assert!(records(stream, 1, None)[2].starts_with(r#"{"id":null,"#));
    }

    #[test]
    fn an_oversized_event_is_truncated_to_slightly_more_than_the_size_limit() {
        for long in [format!("data: {}\n", "1".repeat(9999)), "data: 1\n".repeat(9999)] {
            let found = records(&format!("{long}\ndata: 2\n\n"), 7, None);
            assert!((101..300).contains(&found[0].len()) && found[1].ends_with(":2}"), "{found:?}");
        }
    }

    #[test]
    fn an_event_with_an_id_but_no_data_updates_the_position() {
        let (mut events, mut positions) = (Events { resumes_by_id: true, ..Events::new(100, Some("6")) }, Vec::new());
        events.read(b"id: 7\ndata: a\n\nid: 100\n\n: hi\n\nid\ndata: b\n\nid: 101\n", &mut |chunk| {
            positions.extend((chunk.end == End::Position).then(|| chunk.bytes.to_vec()));
        });
        assert_eq!(positions, [&b"100"[..], b""]);
    }

    proptest! {
        #[test]
        fn any_stream_yields_valid_json_regardless_of_how_it_is_split_into_chunks(stream in "(data:|id:|event:|[\r\n]|[\r\n\"\\\\ 1,{}\t\0ü]){0,40}", piece in 1..9_usize) {
            let whole = records(&stream, 999, Some(""));
            prop_assert!(whole.iter().all(|record| serde_json::from_str::<serde_json::Value>(record).is_ok()), "{whole:?}");
            prop_assert_eq!(records(&stream, piece, Some("")), whole);
        }
    }
}
