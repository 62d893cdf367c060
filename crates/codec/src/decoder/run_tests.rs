//! Compares decoding in runs with decoding one record at a time.

use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};
use tenure_document::flow::Document;

use super::*;
use crate::record::Rejected;

const NO_LIMIT: BatchLimit = BatchLimit { rows: usize::MAX, bytes: usize::MAX };

/// One line of a feed. Most kinds end a run.
#[derive(Clone, Copy, Debug)]
enum Line {
    Next,
    /// The record that was sent this many positions ago.
    Repeat(u64),
    /// Another record with the position that was sent this many positions ago.
    Late(u64),
    Skip,
    Filtered,
    /// A filtered record with a much higher position.
    Foreign,
    Nulls,
    Stray,
    Padded(&'static str, &'static str),
    Other(&'static [u8]),
    Reconnect,
}

fn any_line() -> impl Strategy<Value = Line> {
    let padding = select(vec![("", "\r"), (" ", ""), ("", " "), ("\x1e", ""), ("\u{feff}", ""), ("", "\r\r")]);
    let other = select(vec![
        &b""[..],
        b"{}",
        b"[1]",
        b"{oops}",
        b"{\"v\":1}",
        b"{\"t\":\"pong\"}",
        b"{\"v\":\"\xe9\"}",
        b"{\"v\":\"this line is longer than the 64 bytes that the codec allows\"}",
    ]);
    prop_oneof![
        500 => Just(Line::Next),
        4 => (0..200_u64).prop_map(Line::Repeat),
        3 => (0..200_u64).prop_map(Line::Late),
        6 => select(vec![Line::Skip, Line::Filtered, Line::Nulls, Line::Stray]),
        3 => padding.prop_map(|(before, after)| Line::Padded(before, after)),
        3 => other.prop_map(Line::Other),
        1 => select(vec![Line::Reconnect, Line::Foreign]),
    ]
}

fn any_spec() -> impl Strategy<Value = Spec> {
    let positions = [Value::Null, json!("/n")]
        .into_iter()
        .chain(["increasing", "increasing", "consecutive"].map(|order| json!({ "at": "/n", "order": order })))
        .chain([json!({ "at": "/n", "order": "increasing", "session": "/t" })]);
    let table = |columns| json!({ "table": "t", "columns": columns });
    let routed = json!([
        { "table": "a", "where": { "/t": "a" }, "columns": { "v": "/v" } },
        { "table": "b", "where": { "/t": "b" }, "columns": { "n": "/n" } },
    ]);
    let sinks = vec![
        table(json!({ "n": "/n", "v": "/v" })),
        table(json!({ "v": "/v", "all": "" })),
        table(json!({ "all": "" })),
        table(json!({ "at": { "meta": "received_at" }, "size": { "at": "/v", "expr": "size(value)" } })),
        json!({ "tables": routed }),
    ];
    let charsets = vec![Value::Null, Value::Null, json!("latin1"), json!("gbk")];
    (select(positions.collect::<Vec<_>>()), any::<bool>(), select(sinks), select(charsets)).prop_map(
        |(position, has_filter, sink, charset)| {
            let filter = if has_filter { json!({ "/t": "a" }) } else { json!({}) };
            spec(json!({ "position": position, "where": filter, "charset": charset, "max_line": 64 }), sink)
        },
    )
}

fn spec(mut codec: Value, mut sink: Value) -> Spec {
    sink["path"] = json!("x");
    codec.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    let document = json!({
        "id": "a", "source": { "tcp": { "address": "x:1" } }, "codec": { "ndjson": codec },
        "sink": { "sqlite": sink },
    });
    serde_json::from_str::<Document>(&document.to_string()).unwrap().check().unwrap()
}

/// Returns the bytes of each connection. `quote` surrounds the positions.
fn connections(lines: &[Line], quote: &str) -> Vec<Vec<u8>> {
    let record = |n: u64, kind: &str, value: &str| format!(r#"{{"t":"{kind}","n":{quote}{n}{quote},"v":{value}}}"#);
    let usual = |n| record(n, "a", "\"\u{e9}\"");
    let (mut all, mut n) = (vec![Vec::new()], 900);
    for line in lines {
        n += u64::from(matches!(line, Line::Next | Line::Skip | Line::Filtered | Line::Nulls | Line::Padded(..)));
        let text = match *line {
            Line::Next => usual(n).into_bytes(),
            Line::Repeat(ago) => usual(n - ago).into_bytes(),
            Line::Late(ago) => record(n - ago, "a", "2").into_bytes(),
            Line::Filtered => record(n, "b", "1").into_bytes(),
            Line::Foreign => record(n + 50, "b", "1").into_bytes(),
            Line::Nulls => record(n, "a", "null").into_bytes(),
            Line::Stray => format!(r#"{{"t":"a","n":"id-{n}","v":1}}"#).into_bytes(),
            Line::Padded(before, after) => format!("{before}{}{after}", usual(n)).into_bytes(),
            Line::Other(bytes) => bytes.to_vec(),
            Line::Skip => continue,
            Line::Reconnect => {
                all.push(Vec::new());
                continue;
            }
        };
        all.last_mut().unwrap().extend(text.into_iter().chain(*b"\n"));
    }
    all
}

/// Decodes a read. Returns its counts, and the number of rows that came from runs, which are used only with a `limit`.
fn read(decoder: &mut Decoder, mut input: &[u8], batch: &mut Batch, limit: Option<BatchLimit>) -> (Decoded, usize) {
    let (mut total, mut in_runs) = (Decoded::default(), 0);
    while let Some(decoded) = decoder.next(&mut input, batch) {
        total += decoded;
        if let Some(limit) = limit.filter(|_| decoder.frames.accepts_run())
            && let Some(mut lines) = decoder.splitter.plain_lines(input)
        {
            let run = decoder.frames.decode_run(&mut lines, batch, limit);
            total += run.decoded;
            (input, in_runs) = (&input[run.bytes..], in_runs + run.decoded.rows);
        }
    }
    (total, in_runs)
}

/// Returns everything that can affect later records.
fn state(decoder: &mut Decoder) -> String {
    let backoff = std::mem::take(&mut decoder.frames.records.run_backoff);
    let state = format!("{decoder:?}");
    decoder.frames.records.run_backoff = backoff;
    state
}

fn originals(batch: &Batch) -> Vec<Rejected> {
    (0..batch.rows.len()).map(|row| Rejected::of_row("", b"", &batch.rows, row)).collect()
}

proptest! {
    #[test]
    fn runs_give_the_same_rows_positions_rejections_and_counts_as_single_records(
        spec in any_spec(),
        lines in vec(any_line(), 0..600),
        quote in select(vec!["", "\""]),
        read_bytes in 200..12_000_usize,
        limit in (1..400_usize, 1..40_000_usize).prop_map(|(rows, bytes)| BatchLimit { rows, bytes }),
        stored in select(vec![None, Some(Position("950".into()))]),
    ) {
        let (mut single, mut in_runs) = (Decoder::new(&spec, stored.clone()), Decoder::new(&spec, stored));
        for connection in connections(&lines, quote) {
            single.reconnect(None);
            in_runs.reconnect(None);
            for (unix_micros, input) in (0..).zip(connection.chunks(read_bytes)) {
                for decoder in [&mut single, &mut in_runs] {
                    decoder.frames.arrive(Arrival { unix_micros, metadata: None });
                }
                let (mut expected, mut batch) = (Batch::default(), Batch::default());
                let counts = read(&mut in_runs, input, &mut batch, Some(limit)).0;
                prop_assert_eq!(counts, read(&mut single, input, &mut expected, None).0);
                prop_assert_eq!((originals(&batch), batch.weight()), (originals(&expected), expected.weight()));
                prop_assert_eq!(batch, expected);
                prop_assert_eq!(state(&mut in_runs), state(&mut single));
            }
        }
    }
}

/// Returns a decoder that is past the start of its connection, and the next 200 lines of `line`.
fn after_greeting(line: impl Fn(usize) -> Line) -> (Decoder, Vec<u8>) {
    let sink = json!({ "table": "t", "columns": { "v": "/v" } });
    let spec = spec(json!({ "position": { "at": "/n", "order": "increasing" } }), sink);
    let greeting = connections(&[Line::Next; 20], "").concat();
    let lines = Vec::from_iter([Line::Next; 20].into_iter().chain((0..200).map(line)));
    let mut decoder = Decoder::new(&spec, None);
    read(&mut decoder, &greeting, &mut Batch::default(), None);
    (decoder, connections(&lines, "").concat().split_off(greeting.len()))
}

#[test]
fn a_run_takes_all_ordinary_records_of_a_read_that_fit_into_the_batch() {
    let (mut decoder, input) = after_greeting(|_| Line::Next);
    let mut batch = Batch::default();
    read(&mut decoder, &input, &mut batch, None);
    let ten_rows = batch.weight() / 20;
    for (limit, rows) in
        [(NO_LIMIT, 199), (BatchLimit { rows: 50, ..NO_LIMIT }, 49), (BatchLimit { bytes: ten_rows, ..NO_LIMIT }, 10)]
    {
        let (mut decoder, input) = after_greeting(|_| Line::Next);
        assert_eq!(read(&mut decoder, &input, &mut Batch::default(), Some(limit)).1, rows, "{limit:?}");
    }
}

#[test]
fn runs_are_rarely_tried_while_many_records_are_unusual() {
    let (mut decoder, input) = after_greeting(|line| if line % 4 == 3 { Line::Repeat(0) } else { Line::Next });
    let (decoded, in_runs) = read(&mut decoder, &input, &mut Batch::default(), Some(NO_LIMIT));
    assert_eq!((decoded.rows, decoded.repeated), (150, 50));
    assert!((1..=8).contains(&in_runs), "{in_runs} rows came from runs");
}
