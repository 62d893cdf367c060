//! Columns with an `epoch` or a `format`: any value becomes a valid time or a rejected record, with any format.

use serde_json::{Value, json};
use tenure_codec::{
    decoder::Decoder,
    record::{Batch, Cell},
};
use tenure_document::{
    flow::{Document, Spec},
    text::is_unprintable,
};

use crate::draw::Draw;

const UNITS: [&str; 4] = ["s", "ms", "us", "ns"];
const ISO_FORMATS: [&str; 2] = ["%FT%T%.f%z", "%F"];

/// The input is a format, a value and an optional time of day, separated by NUL. The value is also read in every unit.
pub(crate) fn times(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (format, value, time) = (draw.text(), draw.text(), draw.text());
    let mut formatted = json!({ "at": "/v", "format": format });
    if !time.is_empty() {
        formatted["time_at"] = json!("/t");
    }
    let epochs = UNITS.map(|unit| json!({ "at": "/v", "epoch": unit }));
    let mut local = formatted.clone();
    local["time_zone"] = json!("America/New_York");
    let iso = json!({ "at": "/v", "time_zone": "Australia/Lord_Howe" });
    for spec in epochs.into_iter().chain([formatted, local, iso]).filter_map(spec) {
        if let Some(iso) = converted(&spec, &json!({ "v": value, "t": time })) {
            assert_is_iso(&iso);
        }
    }
}

/// Asserts that a converted time is read back unchanged as ISO 8601.
fn assert_is_iso(iso: &str) {
    let format = ISO_FORMATS[usize::from(iso.len() == "2026-01-05".len())];
    let spec = spec(json!({ "at": "/v", "format": format })).expect("the format is valid");
    assert_eq!(converted(&spec, &json!({ "v": iso })).as_deref(), Some(iso));
}

/// Returns `None` if the column is invalid.
fn spec(column: Value) -> Option<Spec> {
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "c": column } } });
    let flow = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": {} }, "sink": sink });
    serde_json::from_value::<Document>(flow).expect("a document").check().ok()
}

/// Returns the stored time, or `None` if the record is rejected.
fn converted(spec: &Spec, record: &Value) -> Option<String> {
    let mut batch = Batch::default();
    let decoded = Decoder::new(spec, None).next(&mut format!("{record}\n").as_bytes(), &mut batch).expect("a line");
    assert_eq!((decoded.rows + decoded.rejected, batch.rows.len() + batch.rejected.len()), (1, 1));
    assert!(batch.rejected.iter().all(|it| it.error.len() < 4096 && !it.error.contains(is_unprintable)));
    batch.rows.iter().next().map(|row| match row.cell(0) {
        Cell::Text(iso) => iso.to_owned(),
        other => panic!("{other:?} is not a time"),
    })
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    [
        "%Y-%m-%d %H:%M:%S%.f %z %Z\x002022-12-29 18:22:32.318353 +0000 UTC",
        "%Y/%m/%d %H:%M:%S%.f\x002008/11/28\x0023:48:18.611",
        "%a, %e %B %y %I:%M %p %Z\x00Mon, 5 JANUARY 26 3:04 pm GMT",
        "%FT%T,%f%:z\x009999-12-31T23:59:60,9999995-00:30",
        "%b %e %T %Z\x00Nov  1 01:30:00 EST",
        "%d %b %I:%M %p\x0029 Sept 3:04\u{202f}PM",
        "%F %R\x002026-10-04 24:00",
        "%Y%j\x002024366",
        "%d.%m.%Y\x00-1.767625445123456500E+9",
    ]
    .map(Vec::from)
    .into()
}
