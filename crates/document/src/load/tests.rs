use super::*;

const GOOD: &str = "\
id: acme.trades
labels: { customer: acme, zone: eu }
params: { channel: BTC-USD }
source:
  tcp: { address: \"127.0.0.1:9001\", hello: \"SUBSCRIBE {channel} FROM {position}\\n\" }
codec: { ndjson: { position: /seq } }
sink:
  postgres: { url: { env: PG_URL }, table: trades, columns: { seq: /seq, price: /price, raw: \"\" } }
placement: { weight: 1, require: { zone: eu }, spread: customer }
supervision: { freshness: 30s, on_lease_loss: ride_through }
";

fn errors(text: &str) -> Vec<String> {
    LoadedDocuments::from_text("f.yaml", text).errors.iter().map(DocumentError::to_string).collect()
}

fn only(text: &str) -> String {
    let all = errors(text);
    assert_eq!(all.len(), 1, "{all:?}");
    all[0].clone()
}

fn codec_names() -> String {
    crate::flow::spec::Codec::ALL.iter().map(|info| info.key).collect::<Vec<_>>().join(", ")
}

#[test]
fn a_valid_example_document_is_parsed_with_its_id_and_location() {
    let all = LoadedDocuments::from_text("f.yaml", GOOD);
    assert_eq!(all.errors, []);
    assert_eq!(all.flows[0].spec.id.as_str(), "acme.trades");
    assert_eq!(all.flows[0].location.to_string(), "f.yaml:1:5");
}

#[test]
fn the_same_document_in_yaml_and_json_gives_the_same_spec() {
    let yaml = LoadedDocuments::from_text("f", GOOD).flows.pop().unwrap().spec;
    let json = serde_json::to_string_pretty(yaml.document()).unwrap();
    assert_eq!(LoadedDocuments::from_text("f", &json).flows.pop().unwrap().spec, yaml);
}

#[test]
fn each_document_error_gives_its_location_and_how_to_fix_it() {
    let codecs = codec_names();
    let changed = |from: &str, to: &str| {
        assert!(GOOD.contains(from), "{from}");
        only(&GOOD.replace(from, to))
    };
    let table = [
        (
            ("spread: customer", "spraed: customer"),
            "f.yaml:9:48: unknown key `spraed`; did you mean `spread`? Valid names: weight, require, spread",
        ),
        (
            ("source:", "sorce:"),
            "f.yaml:4:1: unknown key `sorce`; did you mean `source`? Valid names: id, labels, params, source, codec, sink, placement, supervision, continuity, backfill",
        ),
        (
            ("tcp:", "tpc:"),
            "f.yaml:5:3: unknown key `tpc`; did you mean `tcp`? Valid names: tcp, websocket, http, ingest, exec, mqtt, nats, kafka, login, readers, finite",
        ),
        (
            ("acme.trades", "Acme Trades"),
            "f.yaml:1:5: \"Acme Trades\" is not a valid flow ID: it must start with a-z or 0-9, contain only a-z, 0-9, '.', '_' or '-', and be 1 to 128 characters long",
        ),
        (
            ("ndjson:", "ndjsn:"),
            &*format!("f.yaml:6:10: unknown name `ndjsn`; did you mean `ndjson`? Valid names: {codecs}"),
        ),
        (("{ ndjson: { position: /seq } }", "ndjson"), "f.yaml:6:8: `ndjson` takes options; write { ndjson: {} }"),
        (
            ("{ ndjson: { position: /seq } }", "{ ndjson: {}, lines: {} }"),
            &*format!("f.yaml:6:22: expected a mapping with exactly one of {codecs}"),
        ),
        (
            ("{ ndjson: { position: /seq } }", "{}"),
            &*format!("f.yaml:6:8: expected a mapping with exactly one of {codecs}"),
        ),
        (("weight: 1", "weight: -1"), "f.yaml:9:22: placement.weight: -1 is out of range; it must be 1 to 1000000"),
        (("weight: 1", "weight: heavy"), "f.yaml:9:22: expected a whole number, found string \"heavy\""),
        (
            ("position: /seq", "position: seq"),
            "f.yaml:6:30: codec.ndjson.position: \"seq\" is not a JSON pointer; write one such as /seq, or \"\" for the whole record",
        ),
        (
            ("position: /seq", "position: { at: /seq, odrer: increasing }"),
            "f.yaml:6:42: unknown key `odrer`; did you mean `order`? Valid names: at, order, session",
        ),
        (
            ("position: /seq", "position: { at: /seq, order: rising }"),
            "f.yaml:6:49: expected opaque, increasing or consecutive",
        ),
        (
            ("seq: /seq, price", "seq: { at: /seq, typ: bigint }, price"),
            "f.yaml:8:80: unknown key `typ`; did you mean `type`? Valid names: at, type, param, date_order, epoch, format, time_at, time_zone, meta, header, level, base64, decimal, thousands, round, expr, with",
        ),
        (
            ("seq: /seq, price", "seq: 7, price"),
            "f.yaml:8:68: expected a JSON pointer such as /seq, or a mapping with at and type, found integer `7`",
        ),
        (
            ("{ env: PG_URL }", "postgres://u:p@h/d"),
            "f.yaml:8:20: a secret is given as { env: NAME }, { file: PATH } or { value: SECRET }",
        ),
        (
            ("table: trades", "table: 1st"),
            "f.yaml:8:44: sink.postgres.table: \"1st\" is not a table name: use at most 63 letters, digits and '_', and do not start with a digit",
        ),
        (("freshness: 30s", "freshness: 30"), "f.yaml:10:27: 30 has no unit; write 30s for seconds, or 30ms, 30m, 30h"),
        (
            ("freshness: 30s", "freshness: 30 s"),
            "f.yaml:10:27: \"30 s\" is not a duration; write one such as 500ms, 30s, 5m or 2h",
        ),
        (("channel: BTC-USD", "channel: 7"), "f.yaml:3:20: expected a string, found integer `7`; write it in quotes"),
        (
            ("127.0.0.1:9001", "tcp://h:1"),
            "f.yaml:5:19: source.tcp.address: \"tcp://h:1\" is not host:port; remove the scheme and ://",
        ),
        (("127.0.0.1:9001", "::1"), "f.yaml:5:19: source.tcp.address: \"::1\" is not host:port"),
        (("127.0.0.1:9001", "nowhere"), "f.yaml:5:19: source.tcp.address: \"nowhere\" is not host:port"),
        (("id: acme.trades", "# no id"), "f.yaml:2:1: the key `id` is missing"),
        (("params:", "labels:"), "f.yaml:3:1: the key `labels` is given twice"),
    ];
    for ((from, to), expected) in table {
        assert_eq!(changed(from, to), expected);
    }
}

#[test]
fn an_error_in_oauth2_or_hmac_settings_is_reported_with_its_location() {
    for (login, expected) in [
        ("{ oauth: {} }", "3:22: unknown name `oauth`; did you mean `oauth2`?"),
        ("{ oauth2: { clientid: a } }", "3:32: unknown key `clientid`; did you mean `client_id`?"),
        ("{ hmac: { key: hunter2 } }", "3:35: a secret is given as { env: NAME }"),
        ("{ hmac: { key: { env: K }, message: m, encoding: base46 } }", "3:69: unknown name `base46`; did you mean"),
        ("{ hmac: { key: { env: K }, message: m } }", "3:28: the key `encoding` is missing"),
        ("{ hmac: { key: { env: K }, message: m, encoding: hex }, x: y }", "3:20: the key `x` is beside `hmac`"),
        ("{ hmac: { key: { env: K }, message: '{t}', encoding: hex } }", "3:56: params.channel.hmac.message: {t}"),
    ] {
        let found = errors(&GOOD.replace("BTC-USD", login));
        assert!(found.iter().any(|error| error.starts_with(&format!("f.yaml:{expected}"))), "{found:?}");
    }
}

#[test]
fn a_syntax_error_is_reported_with_its_location() {
    assert!(
        only("id: a\nlabels: { a: 1\nsource: x\n").starts_with("f.yaml:3:"),
        "{}",
        only("id: a\nlabels: { a: 1\nsource: x\n")
    );
    let json = only("{\"id\": \"a\",\n \"source\": }");
    assert_eq!(json, "f.yaml:2:12: malformed JSON: expected value");
    assert!(only("just a sentence\n").starts_with("f.yaml:1:1: expected a mapping, found string"));
}

#[test]
fn an_invalid_document_does_not_prevent_loading_the_others_in_its_file() {
    let text = format!(
        "{GOOD}---\nid: b\nsource: {{}}\ncodec: {{ xml: {{}} }}\nsink: {{ stdout: {{}} }}\n---\n{}",
        GOOD.replace("acme.trades", "c")
    );
    let all = LoadedDocuments::from_text("f.yaml", &text);
    assert_eq!(all.flows.iter().map(|f| f.spec.id.as_str()).collect::<Vec<_>>(), ["acme.trades", "c"]);
    assert_eq!(all.flows[1].location.to_string(), "f.yaml:17:5");
    let messages: Vec<String> = all.errors.iter().map(DocumentError::to_string).collect();
    assert!(messages.len() == 2 && messages[0].starts_with("f.yaml:13:1: source: "), "{messages:?}");
    assert_eq!(messages[1], format!("f.yaml:14:10: unknown name `xml`; valid names: {}", codec_names()));
}

#[test]
fn a_yaml_or_json_list_is_loaded_as_separate_documents() {
    let one = "- { id: a, source: { tcp: { address: \"h:1\" } }, codec: { lines: {} }, sink: { stdout: {} } }\n";
    let all = LoadedDocuments::from_text("f.yaml", &format!("{one}{}", one.replace("id: a", "id: b")));
    assert_eq!((all.flows.len(), all.errors), (2, vec![]));
    let json = r#"[ {"id":"a","source":{"tcp":{"address":"h:1"}},"codec":{"lines":{}},"sink":{"stdout":{}}},
  {"id":"b","source":{"tcp":{"address":"h"}},"codec":{"lines":{}},"sink":{"stdout":{}}} ]"#;
    let all = LoadedDocuments::from_text("f.json", json);
    assert_eq!(all.flows.len(), 1);
    assert_eq!(all.errors[0].to_string(), "f.json:2:40: source.tcp.address: \"h\" is not host:port");
}

#[test]
fn ndjson_is_read_line_by_line() {
    let line = |id: &str, weight: i64| {
        format!(
            r#"{{"id":"{id}","source":{{"tcp":{{"address":"h:1"}}}},"codec":{{"lines":{{}}}},"sink":{{"stdout":{{}}}},"placement":{{"weight":{weight}}}}}"#
        )
    };
    let text = format!("{}\n{}\n{}\n", line("a", 1), line("b", -5), line("c", 2));
    let all = LoadedDocuments::from_text("f.ndjson", &text);
    assert_eq!(all.flows.len(), 2);
    assert_eq!(
        all.errors[0].to_string(),
        "f.ndjson:2:110: placement.weight: -5 is out of range; it must be 1 to 1000000"
    );
}

#[test]
fn a_list_is_rejected_where_a_single_document_is_expected() {
    let one = |id: &str| {
        serde_json::to_string(
            LoadedDocuments::from_text("f", &GOOD.replace("acme.trades", id)).flows[0].spec.document(),
        )
        .unwrap()
    };
    assert!(from_json("body", 1, &one("a")).is_ok());
    for list in [
        format!("[{},{}]", one("a"), one("b")),
        format!(" [{}]", one("a")),
        format!("# list\n- {}\n- {}", one("a"), one("b")),
    ] {
        let messages: Vec<String> =
            from_json("body", 7, &list).unwrap_err().iter().map(DocumentError::to_string).collect();
        assert_eq!(messages, ["body:7:1: expected one document, found a list"]);
    }
}

#[test]
fn json_errors_are_reported_even_if_the_document_has_a_character_that_yaml_forbids() {
    let json = |weight: &str| {
        format!(
            r#"{{"id":"a","params":{{"p":"{}"}},"source":{{"tcp":{{"address":"h:1"}}}},"codec":{{"lines":{{}}}},
"sink":{{"stdout":{{}}}},"placement":{{"weight":{weight}}}}}"#,
            '\u{7f}'
        )
    };
    let messages = |weight: &str| from_json("body", 1, &json(weight)).unwrap_err()[0].to_string();
    assert!(from_json("body", 1, &json("1")).is_ok());
    assert_eq!(messages("0"), "body:1:1: placement.weight: 0 is out of range; it must be 1 to 1000000");
    assert_eq!(messages("\"x\""), "body:2:46: invalid type: string \"x\", expected i64");
}

#[test]
fn a_duplicate_id_is_rejected_at_its_second_definition() {
    let mut all = LoadedDocuments::from_text("f.yaml", &format!("{GOOD}---\n{GOOD}"));
    all.remove_duplicates();
    assert_eq!(all.flows.len(), 1);
    assert_eq!(
        all.errors[0].to_string(),
        "f.yaml:12:5: the id acme.trades is defined twice; the first definition is at f.yaml:1:5"
    );
}

#[test]
fn all_validation_errors_of_a_document_are_reported_together() {
    let bad = GOOD.replace("weight: 1", "weight: 0").replace("127.0.0.1:9001", "x").replace("/price", "price");
    assert_eq!(errors(&bad).len(), 3);
}

#[test]
fn a_yaml_alias_bomb_is_rejected() {
    let mut text = String::from("id: a\nlabels: &l0 { a: x }\n");
    for n in 1..40 {
        let repeats = format!("*l{}, ", n - 1).repeat(10);
        text.push_str(&format!("x{n}: &l{n} [{repeats}]\n"));
    }
    assert!(!errors(&text).is_empty());
}

#[test]
fn an_error_snippet_underlines_the_misspelt_key() {
    let all = LoadedDocuments::from_text("f.yaml", &GOOD.replace("spread: customer", "spraed: customer"));
    let snippet = all.errors[0].snippet().unwrap();
    let (line, mark) = snippet.split_once('\n').unwrap().1.split_once('\n').unwrap();
    assert_eq!(line.find("spraed"), mark.find("^^^^^^"), "{snippet}");
}

#[test]
fn the_cost_of_reading_a_file_grows_linearly_with_its_number_of_documents() {
    let cpu_time =
        || std::time::Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)).unwrap();
    let cost = |count: usize| {
        let text: String =
            (0..count).map(|n| format!("{}---\n", GOOD.replace("acme.trades", &format!("f{n}")))).collect();
        let before = cpu_time();
        let mut all = LoadedDocuments::from_text("f.yaml", &text);
        all.remove_duplicates();
        assert_eq!((all.flows.len(), all.errors.len()), (count, 0));
        cpu_time() - before
    };
    let count = tenure_testbed::size::size(2_000, 10_000);
    let (tenth, all) = (cost(count / 10), cost(count));
    // With quadratic cost, the ratio would be 100.
    assert!(all < tenth * 40, "{all:?} for all documents, and {tenth:?} for a tenth of them");
}

#[test]
fn the_error_for_a_file_in_another_format_quotes_only_its_start() {
    let csv = "time,price\n".to_owned() + &"2026-01-01,1\n".repeat(1000);
    let messages = &LoadedDocuments::from_text("f.csv", &csv).errors[0].message;
    assert!(
        messages.contains("expected a mapping") && messages.contains("\"time,price ") && messages.len() < 200,
        "{messages}"
    );
}

/// Changes to [`GOOD`] that each cause exactly one error, and that touch different keys.
const TYPOS: [(&str, &str); 9] = [
    ("id: acme.trades", "id: Acme"),
    ("channel: BTC-USD", "channel: 7"),
    ("source:", "sorce:"),
    ("127.0.0.1:9001", "nowhere"),
    ("position: /seq", "position: { at: /seq, odrer: increasing }"),
    ("{ env: PG_URL }", "postgres://u:p@h/d"),
    ("price: /price", "price: price"),
    ("weight: 1", "weight: heavy"),
    ("freshness: 30s", "freshness: 30"),
];

#[test]
fn a_document_with_several_typos_gets_exactly_one_error_for_each_typo() {
    // An edit shifts the text after it on the same line, so compare line numbers and messages but not columns.
    let errors = |text: &str| -> std::collections::BTreeSet<(usize, String)> {
        LoadedDocuments::from_text("f", text).errors.into_iter().map(|it| (it.location.line, it.message)).collect()
    };
    let alone = TYPOS.map(|(from, to)| errors(&GOOD.replace(from, to)));
    assert!(alone.iter().all(|errors| errors.len() == 1), "{alone:?}");
    for mask in 0..1 << TYPOS.len() {
        let chosen = || (0..TYPOS.len()).filter(|index| mask & 1 << index != 0);
        let text = chosen().fold(GOOD.to_owned(), |text, index| text.replace(TYPOS[index].0, TYPOS[index].1));
        assert_eq!(errors(&text), chosen().flat_map(|index| alone[index].clone()).collect(), "{text}");
    }
}

#[test]
fn every_missing_key_is_reported() {
    let missing =
        |keys: &[&str]| Vec::from_iter(keys.iter().map(|key| format!("f.yaml:1:1: the key `{key}` is missing")));
    assert_eq!(errors("labels: {}"), missing(&["id", "source", "codec", "sink"]));
    assert_eq!(errors("catalog: c"), missing(&["from", "flow"]));
}

#[test]
fn all_errors_of_a_catalog_and_its_template_are_reported_in_one_run() {
    let text = "\
catalog: c
from: { file: { pth: feeds.csv } }
every: 30
flow:
  id: fixed
  source: { tcp: { adress: \"${host}:1\", hello: \"${key}\" } }
  codec: { ndjson: { position: seq } }
  sink: { sqlite: { path: f.db, table: 1st } }
  placement: { wieght: 1 }
";
    let lines: Vec<usize> = LoadedDocuments::from_text("f", text).errors.iter().map(|it| it.location.line).collect();
    assert_eq!(lines, [2, 3, 5, 6, 6, 7, 8, 9], "{:#?}", errors(text));
}

#[test]
fn validation_of_an_oversized_document_stops_after_a_few_errors() {
    let labels: String = (0..60_000).map(|n| format!("l{n}: [], ")).collect();
    let errors = errors(&GOOD.replace("zone: eu }\nparams", &format!("{labels} }}\nparams")));
    assert!((2..20).contains(&errors.len()), "{} errors", errors.len());
    assert!(errors.last().unwrap().contains("stopped checking this document"), "{errors:?}");
}

#[test]
fn unrelated_errors_with_similar_messages_are_reported_separately() {
    for changes in [
        [("127.0.0.1:9001", "nohost"), ("params:", "port: 5\nparams:")],
        [("table: trades", "table: 1st"), ("url:", "name: z, url:")],
        [("table: trades", "table: 1st"), ("zone: eu }\nparams", "a: [] }\nparams")],
        [("{channel}", "{nope}"), ("position: /seq", "position: { at: /seq, order: rising }")],
    ] {
        let found = errors(&changes.iter().fold(GOOD.to_owned(), |text, (from, to)| text.replace(from, to)));
        assert_eq!(found.len(), 2, "{found:?}");
    }
}

#[test]
fn a_misspelt_template_key_gets_a_suggestion_even_if_its_value_is_a_placeholder() {
    let source = r#"source: { tcp: { adress: "${address}" } }"#;
    let flow = format!("{{ id: \"c.${{id}}\", {source}, codec: {{ lines: {{}} }}, sink: {{ stdout: {{}} }} }}");
    let error = only(&format!("catalog: c\nfrom: {{ file: {{ path: f.csv }} }}\nflow: {flow}\n"));
    assert!(error.contains("did you mean `address`?"), "{error}");
}

#[test]
fn a_typo_in_the_continuity_settings_causes_exactly_one_error() {
    let text = "\
id: a
source: { tcp: { address: \"h:1\" } }
codec: { ndjson: {} }
sink: { sqlite: { path: f.db, table: t, on_conflict: skip } }
continuity: { mode: standby, window: 2m, renew_on: { at: /type } }
";
    assert_eq!(errors(text), [""; 0]);
    for (from, to, expected) in [
        ("continuity:", "continuty:", "did you mean `continuity`?"),
        ("standby", "standbye", "did you mean `standby`?"),
        ("mode: standby, ", "", "the key `mode` is missing"),
        ("{ mode: standby, window: 2m, renew_on: { at: /type } }", "overlap", "a mapping such as { mode: overlap }"),
        ("window:", "windw:", "did you mean `window`?"),
        ("2m", "120", "120 has no unit"),
        ("/type", "type", "5:58: continuity.renew_on.at: \"type\" is not a JSON pointer"),
        ("skip", "skp", "did you mean `skip`?"),
        (", on_conflict: skip", "", "5:1: continuity: records that both connections deliver would be stored twice"),
    ] {
        let error = only(&text.replace(from, to));
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(errors(&text.replace("mode: standby, ", "").replace("/type", "type")).len(), 2);
}

#[test]
fn an_unquoted_integer_of_more_than_64_bits_keeps_its_text() {
    for number in ["89014103211118510720", "0xdeadbeefdeadbeefdeadbeef"] {
        let all = LoadedDocuments::from_text("f.yaml", &GOOD.replace("customer: acme", &format!("customer: {number}")));
        assert_eq!(all.errors, []);
        assert_eq!(serde_json::to_value(all.flows[0].spec.document()).unwrap()["labels"]["customer"], number);
    }
}
