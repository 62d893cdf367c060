use proptest::{collection::vec, prelude::*};
use serde_json::{Value, json};
use tenure_document::flow::Document;

use crate::decoder::{Frame, FrameDefect, FrameSplitter, keyed_hash::HashKey, steps_tests::table};

fn splitter(mut codec: Value, remove: &[&str], hash: &[&str]) -> FrameSplitter {
    codec["redact"] = json!({ "remove": remove, "hash": hash, "key": hash.first().map(|_| json!({ "env": "K" })) });
    let mut splitter = FrameSplitter::new(&table(&codec, &json!({ "raw": "" })));
    splitter.hash_with("key");
    splitter
}

/// Returns the frame for a line, and whether it is intact.
fn redacted(splitter: &mut FrameSplitter, line: &str) -> (String, bool) {
    let line = format!("{line}\n");
    let frame = splitter.next(&mut line.as_bytes()).unwrap();
    (String::from_utf8(frame.bytes.into_owned()).unwrap(), frame.defect.is_none())
}

#[test]
fn a_pointer_matches_at_any_depth_unless_it_is_anchored() {
    for (pointer, message, expected) in [
        ("/e", r#"{"e":1,"a":[{"b":2.50,"e":{"x":1}}],"\u0065":2}"#, r#"{"a":[{"b":2.50}]}"#),
        ("/u/n", r#"{"u":[{"n":1},[{"n":2}]],"p":{"n":3,"u":{"n":4}}}"#, r#"{"u":[{},[{}]],"p":{"n":3,"u":{}}}"#),
        ("^/e", r#"[{"e":1,"a":{"e":2}}]"#, r#"[{"a":{"e":2}}]"#),
        ("/u/*/n", r#"{"u":{"7":{"n":1,"m":2}},"n":3}"#, r#"{"u":{"7":{"m":2}},"n":3}"#),
        ("/u/*/n", r#"{"u":{"id":2,"n":"A"},"n":3}"#, r#"{"u":{"id":2},"n":3}"#),
        ("^/*/u/*/*/n", r#"{"u":{"n":1,"m":[{"n":2}]},"n":3}"#, r#"{"u":{"m":[{}]},"n":3}"#),
        ("/u/*", r#"[{"u":"A"},{"u":"[x] A"},{"u":"[1]"}]"#, r#"[{"u":null},{"u":null},{"u":"[null]"}]"#),
        ("^/*/1", r#"[[1,"x",3],[4,"y"]]"#, r#"[[1,null,3],[4,null]]"#),
        ("/p/e", r#"{"p":"{\"e\":1,\"a\":2}","q":"[INFO] e"}"#, r#"{"p":"{\"a\":2}","q":"[INFO] e"}"#),
        ("/e", r#"{ "a": 1 }"#, r#"{ "a": 1 }"#),
    ] {
        assert_eq!(redacted(&mut splitter(json!({}), &[pointer], &[]), message), (expected.to_owned(), true));
    }
}

#[test]
fn a_string_is_cut_only_if_it_is_invalid_json_with_a_redacted_member() {
    let mut splitter = splitter(json!({}), &["/user/phone", "/tags/554"], &["/email"]);
    for (note, cut_to) in [
        (r#"[Bug] the "email" field is not saved"#, None),
        (r#"{"user": ?, "emails": 2}"#, None),
        (r#"{"x":NaN,"email" : "a"}"#, Some(r#"{"x":"#)),
        (r#"{"x":NaN,"y":"{\"email\":\"a\"}"}"#, Some(r#"{"x":"#)),
        (r#"{"x":NaN,"554":"secret"}"#, Some(r#"{"x":"#)),
        (r#"{"user":{"phone":1}} and more"#, Some(r#"{"user":{}}"#)),
    ] {
        let expected = json!({ "note": cut_to.map_or(note.to_owned(), |start| format!("{start}...[cut by redact]")) });
        assert_eq!(redacted(&mut splitter, &json!({ "note": note }).to_string()), (expected.to_string(), true));
    }
}

#[test]
fn a_hash_depends_only_on_the_key_and_the_value() {
    let hash = HashKey::new("key").hash("7");
    let (text, _) =
        redacted(&mut splitter(json!({}), &["/x"], &["/e"]), r#"{"e":[7,"7","\u0037",null,{"a":7,"x":7}]}"#);
    assert_eq!(text, json!({ "e": [hash, hash, hash, null, { "a": hash }] }).to_string());
}

#[test]
fn an_empty_string_and_a_nil_element_are_not_hashed() {
    assert_eq!(redacted(&mut splitter(json!({}), &[], &["/e"]), r#"{"e":""}"#).0, r#"{"e":""}"#);
    let xml = splitter(json!({ "decode": "xml" }), &[], &["/e"]);
    let hash = HashKey::new("key").hash("x");
    let message = json!({ "e": [{ "@xsi:nil": "true" }, { "@xsi:nil": "x" }] }).to_string();
    let frame = xml.redacted(Frame { bytes: message.as_bytes().into(), defect: None });
    assert_eq!(&*frame.bytes, json!({ "e": [{ "@xsi:nil": "true" }, { "@xsi:nil": hash }] }).to_string().as_bytes());
}

#[test]
fn the_unreadable_part_of_a_message_is_not_kept() {
    let mut splitter = splitter(json!({ "max_line": 40 }), &["/e"], &["/h"]);
    for (message, expected) in [
        (r#"{"a":1,"e":"secret",oops "secret"}"#, r#"{"a":1"#),
        (r#"{"a":1}{"e":"secret"}"#, r#"{"a":1}"#),
        (r#""secret"}"#, ""),
        ("ERROR secret", ""),
        (r#""secret""#, ""),
        (r#"{"a":1,"h":"secret secret secret secret secret"}"#, r#"{"a":1,"h":"#),
    ] {
        let (text, is_intact) = redacted(&mut splitter, message);
        assert!(text.starts_with(expected) && !text.contains("secret") && !is_intact, "{text}");
    }
    assert!(splitter.next(&mut &br#"{"a":1,"e":"sec"#[..]).is_none() && splitter.head().is_empty());
    assert_eq!(&*splitter.cut_off().unwrap().bytes, br#"{"a":1"#);
    assert_eq!(&*splitter.defective(br#"{"e":"secret","a"#.into(), FrameDefect::Oversized(99)).bytes, b"{");
    assert_eq!(&*splitter.next(&mut &b"{\"e\":\"secret\xff\"}\n"[..]).unwrap().bytes, b"");
}

#[test]
fn the_error_of_a_converter_is_not_kept() {
    let splitter =
        FrameSplitter::new(&table(&json!({ "decode": "xml", "redact": { "remove": ["/e"] } }), &json!({ "raw": "" })));
    let defect = FrameDefect::Unconverted("expected `</secret>`, but `</e>` was found".into());
    let frame = splitter.defective(b"<e><secret></e>".into(), defect);
    let Some(FrameDefect::Undecodable(error)) = frame.defect else { panic!("{frame:?}") };
    assert!(frame.bytes.is_empty() && error.contains("cannot be converted") && !error.contains("secret"), "{error}");
}

#[test]
fn the_prefix_and_the_charset_of_a_message_are_kept() {
    let mut prefixed = splitter(json!({ "prefix": "42" }), &["/e"], &[]);
    assert_eq!(redacted(&mut prefixed, r#"42["a",{"e":1}]"#), (r#"42["a",{}]"#.to_owned(), true));
    assert_eq!(redacted(&mut prefixed, r#"43{"e":1}"#), (String::new(), true));
    // The second byte of this character is that of a backslash.
    let line = b"{\"a\":\"\x95\x5c\",\"e\":1}\n";
    let frame = splitter(json!({ "charset": "shift_jis" }), &["/e"], &[]).next(&mut &line[..]).unwrap();
    assert_eq!(&*frame.bytes, b"{\"a\":\"\x95\x5c\"}");
}

#[test]
fn hashes_cannot_multiply_the_size_of_a_message() {
    let message = json!({ "h": vec![1; 400_000] }).to_string();
    let (text, is_intact) = redacted(&mut splitter(json!({}), &[], &["/h"]), &message);
    assert!(!is_intact && text.len() < 18 << 20);
}

#[test]
fn a_redaction_that_cannot_work_is_refused() {
    for (redact, expected) in [
        (json!({}), "names no field"),
        (json!({ "hash": ["/e"] }), "requires a secret `key`"),
        (json!({ "remove": ["email"] }), "is not a pointer to a field"),
        (json!({ "remove": ["/1"] }), "would match in every array"),
        (json!({ "hash": ["/seq"], "key": { "env": "K" } }), "would change the codec's `position`"),
        (json!({ "remove": ["^/data/user"] }), "would remove a value that the column c needs"),
        (json!({ "hash": ["/data/kind"], "key": { "env": "K" } }), "would change a value that `where` tests"),
    ] {
        let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "c": "/user/name" } } });
        let codec = json!({ "ndjson": { "each": "/data", "where": { "/kind": 1 }, "position": "/meta/seq", "redact": redact } });
        let flow = json!({ "id": "f", "source": { "tcp": { "address": "h:1" } }, "codec": codec, "sink": sink });
        let problems = serde_json::from_value::<Document>(flow).unwrap().check().err().into_iter().flatten();
        assert!(String::from_iter(problems.map(|it| it.to_string())).contains(expected), "{expected}");
    }
}

fn without_e(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_e).collect(),
        Value::Object(members) => members.iter().filter(|it| it.0 != "e").map(|(k, v)| (k, without_e(v))).collect(),
        other => other.clone(),
    }
}

proptest! {
    #[test]
    fn a_removed_value_is_in_no_prefix_of_a_message(
        message in Just(json!(1)).prop_recursive(4, 32, 4, |inner| prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            vec(("[a-e]", inner), 0..4).prop_map(|members| {
                members.into_iter().map(|(name, it)| (name.clone(), if name == "e" { json!(["#", it]) } else { it })).collect()
            }),
        ]),
    ) {
        let message = json!([message]);
        let (mut splitter, text) = (splitter(json!({}), &["/e"], &[]), message.to_string());
        prop_assert_eq!(redacted(&mut splitter, &text), (without_e(&message).to_string(), true));
        for end in 1..text.len() {
            prop_assert!(!redacted(&mut splitter, &text[..end]).0.contains('#'));
        }
    }
}
