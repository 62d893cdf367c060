//! Messages that hold many records: each record is counted once, and no message fills the memory.

use tenure_codec::{
    decoder::{Decoded, Decoder},
    record::Batch,
};
use tenure_document::{flow::Document, text::is_unprintable};

const FLOW: &str = r#"{"id": "a", "source": {"websocket": {"url": "ws://h/"}},
    "codec": {"ndjson": {"each": "/r", "where": {"/skip": null}, "position": {"at": "/seq", "order": "increasing"}}},
    "sink": {"sqlite": {"path": "x", "table": "t", "columns": {
        "record": "", "shared": "^/m", "day": {"at": "/day", "date_order": "dmy"}}}}}"#;

/// The byte 0xFF, which no UTF-8 text has, ends a message.
pub(crate) fn messages(data: &[u8]) {
    let spec = serde_json::from_str::<Document>(FLOW).expect("a document").check().expect("a spec");
    let mut decoder = Decoder::new(&spec, None);
    for mut message in data.split(|byte| *byte == 0xff) {
        let mut batch = Batch::default();
        let decoded = decoder.message(message, &mut batch).unwrap_or_else(|| {
            let mut all = Decoded::default();
            while let Some(line) = decoder.next(&mut message, &mut batch) {
                all += line;
            }
            all += decoder.end_record(&mut batch).unwrap_or_default();
            all
        });
        assert_eq!((batch.rows.len(), batch.rejected.len()), (decoded.rows, decoded.rejected));
        assert_eq!((batch.position.is_some(), decoder.splitter.unfinished()), (decoded.has_moved, 0));
        let notice = decoder.frames.symptom().and_then(|symptom| symptom.notice(std::time::Duration::MAX, true));
        assert!(notice.is_none_or(|notice| !notice.detail.contains(is_unprintable)));
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let messages = [
        r#"{"m": "BTC", "r": [{"seq": "9-a", "day": "05.01.2026"}, {"seq": "10-a", "day": "5/1/26"}, {"skip": 1}]}"#,
        r#"{"r": [{"seq": "9-b", "day": "Mon 13. 1. 2026 10:30"}, {"seq": "2026-01-01T00:00:00.25Z"}, [1]]}"#,
        "{\"ok\": false, \"error\": \"\u{9b}2J\"}",
    ];
    let multiplying =
        format!(r#"{{"m":"{}","r":[{}{{"seq":1}}]}}"#, "x".repeat(100_000), r#"{"seq":1},"#.repeat(5_000));
    vec![messages.map(str::as_bytes).join(&0xff), multiplying.into_bytes()]
}
