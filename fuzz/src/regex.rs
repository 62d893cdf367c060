//! The `regex` codec: any pattern is refused or works, and every line is counted once.

use serde_json::json;

use crate::{draw::Draw, framing::Trial};

const PATTERN: &str = r"^(?<a>\d+)(?: (?<b>.*))?$";

pub(crate) fn regex(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (trial, pattern, ignore) = (Trial::draw(&mut draw), draw.text(), draw.text());
    let feed = draw.rest();
    let spec = |pattern: &str, ignore: &str| {
        let options =
            json!({ "pattern": pattern, "ignore": ignore, "position": { "at": "/a", "order": "increasing" } });
        trial.spec("regex", options, &["/a", ""])
    };
    let spec = spec(&pattern, &ignore).or_else(|| spec(PATTERN, "^#")).expect("a spec");
    let lines = trial.spec("lines", json!({}), &[""]).expect("a spec");
    assert_eq!(trial.run(&spec, feed).0, trial.run(&lines, feed).0, "every line is counted once");
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let feed = b"# hello\r\n1 K\xf6ln\r\n\r\n2\n1 again\nother\n3 last";
    let seed = |pattern: &str| [&[99, 2, 0, 2, 30], pattern.as_bytes(), b"\0^#\0", feed].concat();
    [PATTERN, r"(?i)(?<a>[a-z]{1,3})|(x+)*\b", r"(?<a>[\w--\p{Lu}]+)(?-u:\b.)", "("].map(seed).into()
}
