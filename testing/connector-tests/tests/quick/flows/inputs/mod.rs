//! Tests of awkward feeds, from a real socket through a pipeline into SQLite.

mod compressed;
mod csv;
mod documents;
mod http;
mod paging;
mod run;
mod tcp;
mod websocket;

use std::io::Write as _;

use serde_json::{Value, json};

use self::run::Run;

/// Returns the document of a flow that writes to the table `t`.
fn flow(source: Value, ndjson: Value, columns: Value) -> Value {
    let sink = json!({ "sqlite": { "path": "feeds.db", "table": "t", "columns": columns } });
    json!({ "id": "f", "source": source, "codec": { "ndjson": ndjson }, "sink": sink })
}

fn increasing() -> Value {
    json!({ "position": { "at": "/seq", "order": "increasing" } })
}

/// Returns one NDJSON record for each sequence number.
fn records(numbers: impl IntoIterator<Item = u64>) -> String {
    numbers.into_iter().map(|seq| format!("{{\"seq\":{seq}}}\n")).collect()
}

fn numbers(last: u64) -> Vec<String> {
    (1..=last).map(|seq| seq.to_string()).collect()
}

fn gzip(data: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data.as_ref()).unwrap();
    encoder.finish().unwrap()
}
