//! CSV: every line is counted, however the stream is cut into chunks, and quoted fields arrive unchanged.

use serde_json::{Value, json};
use tenure_codec::record::Cell;

use crate::{draw::Draw, framing::Trial};

pub(crate) fn csv(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (trial, delimiter, names) = (Trial::draw(&mut draw), [",", ";", "\t"][draw.below(3)], draw.below(3));
    let feed = draw.rest();
    let fields = if names == 0 { &[][..] } else { &["a", "b", "c"] };
    let options = json!({
        "fields": fields,
        "header": names < 2,
        "delimiter": delimiter,
        "position": { "at": "/a", "session": "/c", "order": "increasing" },
        "where": { "/b": [null, 1, "x"] },
    });
    let (counted, batch) = trial.run(&trial.spec("csv", options, &["/a", "/c", ""]).expect("a spec"), feed);
    for row in batch.rows.iter() {
        assert!(matches!(row.cell(2), Cell::Json(json) if serde_json::from_str::<Value>(json).is_ok()));
    }
    let lines = feed.split(|byte| matches!(byte, b'\r' | b'\n'));
    let lines = lines.filter(|line| line.len() > trial.max_line || !line.trim_ascii().is_empty()).count();
    assert!(counted <= lines);
    assert!(counted == lines || names == 0 || feed.contains(&b'"'), "every line is counted");
    survives_quoting(trial, &String::from_utf8_lossy(feed), delimiter);
}

/// Writes parts of `text` as quoted fields, and checks that the same parts are read.
fn survives_quoting(mut trial: Trial, text: &str, delimiter: &str) {
    (trial.max_line, trial.charset) = (1 << 20, None);
    let parts: Vec<&str> =
        text.split('\0').filter(|part| part.len() < 1000 && part.matches(['\r', '\n']).count() < 99).collect();
    let feed: String = parts.iter().map(|part| format!("1{delimiter}\"{}\"\r\n", part.replace('"', "\"\""))).collect();
    let spec = trial.spec("csv", json!({ "fields": ["a", "b"], "delimiter": delimiter }), &["/b"]).expect("a spec");
    let (_, batch) = trial.run(&spec, feed.as_bytes());
    let expected = parts.iter().map(|part| [if part.is_empty() { Cell::Null } else { Cell::Text(part) }]);
    assert_eq!(batch.rows, expected.collect());
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let feed = b"\xef\xbb\xbftitle\r\na,B,\"c\"\r\n1,x,2\r\n2,,\"a\r\n\"\"b\",4\n,,\n3,1,\"open\n4,1,K\xf6ln\n5,1,\"z\"\n6;7;8";
    (0..3).map(|names| [&[99, names, 0, 2, 30, 0, names], &feed[..]].concat()).collect()
}
