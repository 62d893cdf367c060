//! `tenure init`. Each document that it prints is checked, and is then tried against the same upstream.

use std::{io::Write as _, sync::Arc};

use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};
use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, header};
use tokio_tungstenite::tungstenite::Message;

use super::{Run, Workspace, records};
use crate::support::{node::Node, websocket::upgrade};

/// Runs `tenure init`, and returns its output and the report of `tenure try` for the first three records.
fn init_and_try(workspace: &Workspace, args: &[&str]) -> (Run, Value) {
    let init = workspace.run(&[&["init", "--records", "3"], args].concat());
    workspace.write("flow.yaml", &init.expect(0, &[]).stdout);
    workspace.run(&["check", "flow.yaml"]).expect(0, &["1 document, no errors"]);
    let report = workspace.run(&["try", "flow.yaml", "--records", "3", "--output", "json"]).expect(0, &[]).json();
    (init, report)
}

#[test]
fn init_infers_column_types_and_a_position_from_a_tcp_feed() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        for seq in 1..=3 {
            client.send(format!(
                "{{\"price\":{seq}.5,\"seq\":{seq},\"at\":\"2026-01-31T12:00:00Z\",\"buyer\":{{\"isMaker\":true}}}}\n"
            ));
        }
        client.wait();
    });
    let (workspace, url) = (Workspace::new(), upstream.url("tcp"));
    let (init, report) = init_and_try(&workspace, &[&url, "--hello", "FROM {position|0}"]);
    init.expect(0, &["position: { at: /seq, order: increasing }", "price: { at: /price, type: numeric }  # 1.5"]);
    init.expect(0, &["type: bigint", "type: timestamptz", "type: boolean"]).expect_none_of(&["note:", "continuity"]);
    assert_eq!(report["columns"], json!(["price", "seq", "at", "buyer_is_maker", "raw"]));
    assert_eq!((&report["position"], &report["warnings"]), (&json!("3"), &json!([])));
    assert_eq!(upstream.requests(), ["FROM 0\n"; 2]);

    workspace.run(&["init", &url, "--hello", "x", "--records", "3"]).expect(0, &["# continuity: { mode: overlap }"]);
    let json = workspace.run(&["init", &url, "--hello", "x", "--records", "3", "--id", "123", "--output", "json"]);
    workspace.try_flow(json.json(), &["--records", "3"]).expect(0, &["123 (tcp source", "Rows (3)"]);
}

#[tokio::test]
async fn init_does_not_assume_that_the_positions_of_a_live_feed_increase() {
    // The first connection is the sample. The second one closes, and the third one uses the same numbers again.
    let upstream = Upstream::start(|mut client| {
        let connection = client.number;
        let lines = (0..5).map(|id| format!("{}\n", json!({ "message_id": id, "trade": connection * 10 + id })));
        client.send(lines.collect::<String>());
        if connection != 1 {
            client.wait();
        }
    });
    let init = Workspace::new().run(&["init", &upstream.url("tcp"), "--records", "5", "--output", "json"]);
    let mut document = init.expect(0, &[]).json();
    assert_eq!(document["codec"]["ndjson"]["position"], json!({ "at": "/message_id", "order": "opaque" }));
    init.expect(0, &["If /message_id always increases", "add `order: increasing`"]);

    document["id"] = json!("f");
    document["sink"]["sqlite"]["table"] = json!("t");
    let node = Node::running(&document).await;
    assert_eq!(node.rows("trade", 10).await, ["10", "11", "12", "13", "14", "20", "21", "22", "23", "24"]);
}

#[test]
fn field_names_and_values_from_the_upstream_cannot_inject_yaml_or_control_characters() {
    let names =
        ["a\nsink: {}", "x\": 1 # y", "null", "*a, &b", "\u{1b}[2J\u{85}\u{2028}\u{ffff}", "a/b~c", "😀", "", "{k}"];
    let record: serde_json::Map<String, Value> =
        names.iter().map(|name| ((*name).to_owned(), json!(format!("{name}\nid: other")))).collect();
    let upstream = Upstream::sending(format!("{}\n", Value::from(record.clone())).repeat(3));
    let (init, report) = init_and_try(&Workspace::new(), &[&upstream.url("tcp")]);
    init.expect_none_of(&["\x1b", "\u{85}", "\u{2028}", "\nid: other"]);
    assert_eq!(report["flow"], "feed");
    assert_eq!(report["rows"][0].as_array().unwrap()[..names.len()], record.values().cloned().collect::<Vec<_>>());
}

#[test]
fn init_replaces_http_credentials_with_environment_variables() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        let is_allowed = header(&request, "authorization") == Some("Basic YWxpY2U6cEBzc3cwcmQ=")
            && header(&request, "x-api-key") == Some("header-secret")
            && request.starts_with("GET /v1/orders.json?limit=3&token=query-secret ");
        let items: Vec<Value> = (1..=3).rev().map(|id| json!({ "id": id, "link": "/?token=query-secret" })).collect();
        let body = serde_json::to_string_pretty(&json!({ "page": 1, "result": { "orders": items } })).unwrap();
        let status = if is_allowed { "200 OK" } else { "403 Forbidden" };
        client.respond(&format!("{status}\r\ncontent-type: application/json"), if is_allowed { body } else { request });
    });
    let workspace = Workspace::new()
        .with("FEED_USER", "alice")
        .with("FEED_PASSWORD", "p@ssw0rd")
        .with("FEED_TOKEN", "query-secret")
        .with("FEED_HEADER_X_API_KEY", "header-secret");
    let url = format!("http://alice:p%40ssw0rd@{}/v1/orders.json?limit=3&token=query-secret", upstream.address);
    let secrets = ["alice", "ssw0rd", "YWxpY2U6", "query-secret", "header-secret"];

    let (init, report) = init_and_try(&workspace, &[&url, "-H", "X-Api-Key: header-secret"]);
    init.expect(0, &["id: orders", "each: /result/orders", "every: 30s", "set FEED_"]).expect_none_of(&secrets);
    init.expect(0, &["key: [id]", "on_conflict: update"]);
    assert_eq!(report["counts"]["rows"], 3);
    workspace.run(&["try", "flow.yaml"]).expect(0, &["the next poll is due after the timeout"]);
    workspace.run(&["init", &url]).expect(1, &["403"]).expect_none_of(&secrets);
}

#[test]
fn init_uses_the_id_of_server_sent_events_as_the_position() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.send("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n: comment\n\n");
        for id in 7..=9 {
            client.send(format!("id: {id}\ndata: {{\"title\":\"t\"}}\n\n"));
        }
        client.wait();
    });
    let (init, report) = init_and_try(&Workspace::new(), &[&upstream.url("http")]);
    init.expect(0, &["events: true", "position: { at: /id }", "If /id always increases"]);
    assert_eq!((&report["columns"], &report["position"]), (&json!(["id", "event", "title", "raw"]), &json!("9")));
}

#[test]
fn init_splits_json_arrays_in_websocket_messages_into_records() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        let mut socket = upgrade(client, &request, "");
        drop(socket.read());
        for seq in 1..=3 {
            drop(socket.send(Message::text(json!([{ "seq": seq }]).to_string())));
        }
        drop(socket.read());
    });
    let (init, report) = init_and_try(&Workspace::new(), &[&upstream.url("ws"), "--hello", "{\"op\": \"subscribe\"}"]);
    init.expect(0, &["each: \"\""]);
    assert_eq!(report["rows"][2], json!([3, { "seq": 3 }]));
}

#[test]
fn init_warns_if_a_new_shape_arrives_at_the_end_of_the_sample() {
    let upstream = Upstream::start(|mut client| {
        let snapshots = "{\"type\":\"snapshot\",\"open\":1,\"close\":2}\n".repeat(18);
        client.send(snapshots + &"{\"type\":\"update\",\"bid\":1,\"ask\":2}\n".repeat(2)).wait();
    });
    let init = Workspace::new().run(&["init", &upstream.url("tcp"), "--records", "20"]);
    init.expect(0, &["/type: snapshot", "`where` may select the wrong one"]);
}

#[test]
fn init_describes_the_records_of_a_compressed_feed_that_starts_with_many_confirmations() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        let mut socket = upgrade(client, &request, "");
        let acks = (0..30).map(|id| json!({ "id": id, "type": "ack" }));
        let books = (0..4).map(|_| json!({ "type": "book", "bids": [], "asks": [] }));
        let trades = (0..25_u64).map(|n| json!({ "type": "trade", "price": 1.5, "ts": 1_767_625_445_000 + n }));
        for message in acks.chain(books).chain(trades) {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gzip.write_all(message.to_string().as_bytes()).unwrap();
            drop(socket.send(Message::binary(gzip.finish().unwrap())));
        }
        drop(socket.read());
    });
    let workspace = Workspace::new();
    let init = workspace.run(&["init", &upstream.url("ws")]);
    init.expect(0, &["compression: gzip", "/type: trade", "ts: { at: /ts, epoch: ms }", "filters out 34 of 59"]);
    workspace.write("flow.yaml", &init.stdout);
    let tried = workspace.run(&["try", "flow.yaml", "--records", "25", "--output", "json"]);
    assert!(tried.expect(0, &[]).json()["rows"][0].to_string().contains("2026-01-05T15:04:05.000000Z"));
    workspace.run(&["init", &upstream.url("ws"), "--records", "20"]).expect(1, &["only heartbeats and confirmations"]);
}

#[test]
fn init_reads_the_header_and_the_encoding_of_a_csv_file() {
    let upstream = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK\r\ncontent-type: text/csv", b"id;City Name\r\n1;K\xf6ln\r\n2;Bonn\r\n3;Ulm\r\n");
    });
    let (init, report) = init_and_try(&Workspace::new(), &[&upstream.url("http")]);
    init.expect(0, &["header: true", "id: { at: /id, type: bigint }"]);
    assert_eq!((&report["columns"], &report["rows"][0][1]), (&json!(["id", "city_name", "raw"]), &json!("Köln")));
}

#[test]
fn init_prints_no_document_that_cannot_read_the_sample() {
    let half_json = "{\"a\":1}\nsomething else\n".repeat(10);
    for (data, cause) in [
        ("\n\x03BTC\x10\x07\n".repeat(10), "its data is binary"),
        ("<trade><price>1</price></trade>\n".repeat(20), "a stream of XML"),
        (half_json, "rejects 10 of 20 sampled records: not JSON"),
    ] {
        let run = Workspace::new().run(&["init", &Upstream::sending(data).url("tcp"), "--records", "20"]);
        assert_eq!(run.expect(1, &[cause]).stdout, "");
    }
}

#[test]
fn init_chooses_the_lines_codec_for_a_plain_text_feed_over_tls() {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(issued.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(tenure_system::tls::provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![issued.cert.der().clone()], key).unwrap());
    let upstream = Upstream::start(move |client| {
        let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), client.into_stream());
        stream.write_all(b"one\r\ntwo\r\nthree\r\n").and_then(|()| stream.flush()).unwrap();
    });
    let url = format!("tls://{}", upstream.address);
    let workspace = Workspace::new();
    workspace.write("ca.pem", issued.cert.pem());
    let (init, report) = init_and_try(&workspace, &[&url, "--tls-ca", "ca.pem"]);
    init.expect(0, &["tls: true", "codec: { lines: {} }"]);
    assert_eq!(report["rows"], json!([["one"], ["two"], ["three"]]));
}

#[test]
fn init_prints_no_flow_document_if_the_feed_is_silent_or_the_url_is_invalid() {
    let (workspace, silent, slow) = (Workspace::new(), Upstream::sending(""), Upstream::sending(records(1..=1)));
    let run = workspace.run(&["init", &silent.url("tcp"), "--timeout", "2s"]);
    assert_eq!(run.expect(1, &["no data arrived", "--hello"]).stdout, "");
    workspace.run(&["init", &slow.url("tcp"), "--timeout", "2s"]).expect(0, &["a sample of 1 record"]);
    let empty = Upstream::sending("[]\n");
    workspace.run(&["init", &empty.url("tcp"), "--records", "1"]).expect(1, &["its list of records is empty"]);
    for url in ["me:hunter2@127.0.0.1", "tcp://me:hunter2@127.0.0.1:1", "http://me:hunter2/x@127.0.0.1/"] {
        workspace.run(&["init", url]).expect(2, &["the URL"]).expect_none_of(&["hunter2"]);
    }
}

/// Runs `tenure init` on an API that responds to each request's path and query with `respond`.
fn init_polled(respond: impl Fn(&str) -> String + Send + Sync + 'static) -> (Run, Value) {
    let upstream = Upstream::start(move |mut client| {
        let body = respond(client.request().split(' ').nth(1).unwrap_or_default());
        client.respond(
            &format!("200 OK\r\ncontent-type: application/{}", if body.starts_with('<') { "xml" } else { "json" }),
            body,
        );
    });
    init_and_try(&Workspace::new(), &[&upstream.url("http")])
}

#[test]
fn init_finds_the_key_and_the_paging_parameter_of_a_polled_list() {
    for (parameter, sign, expected) in [
        ("starting_after=b", r#""has_more":true"#, "{position??starting_after=$}"),
        ("pageToken=t", r#""nextPageToken":"t""#, "position: \"^/nextPageToken\""),
        ("startAt=2", r#""startAt":0,"total":4"#, "next: { parameter: startAt, counts: records }"),
        ("page=1", r#""page":0,"total":4"#, "?page=0"),
        ("page=2", r#""page":1,"total":4"#, "?page=1"),
        ("p=2", r#""next":"/?p=2""#, "next: /next"),
    ] {
        let (init, report) = init_polled(move |target| match target.ends_with(parameter) {
            true => r#"{"data":[{"id":"c","amount":3},{"id":"d","amount":4}]}"#.to_owned(),
            false => format!(r#"{{"data":[{{"id":"a","amount":1}},{{"id":"b","amount":2}}],"unit":"EUR",{sign}}}"#),
        });
        init.expect(0, &[expected, "rescan: true", "key: [id]", "on_conflict: update", "at: /amount, type: numeric"]);
        init.expect(0, &["are not stored: ", "/unit"]);
        assert_eq!(report["rows"][2][0], "c", "{parameter}");
        assert!(!report["warnings"].to_string().contains("check the"), "{}", report["warnings"]);
    }
    let (init, _) = init_polled(|_| r#"{"data":[{"id":1},{"id":2}],"has_more":true}"#.to_owned());
    init.expect(0, &["the field has_more indicates further pages"]).expect_none_of(&["rescan"]);
}

#[test]
fn init_uses_an_array_only_if_it_has_most_of_the_data() {
    let observation =
        r#"{"id":7,"dt":1767225600,"weather":[{"id":800}],"main":{"temp":21,"humidity":40},"name":"Berlin"}"#;
    let (init, _) = init_polled(|_| observation.to_owned());
    init.expect(0, &["at: /main/temp, type: numeric", "key: [dt]"]).expect_none_of(&["each:"]);
    let forecast = r#"{"hourly":{"time":["2026-01-01T00:00","2026-01-01T01:00"],"temperature":[21,21.4]}}"#;
    let (init, report) = init_polled(|_| forecast.to_owned());
    init.expect(0, &["type: timestamp }", "key: [hourly_time]"]);
    assert_eq!(report["rows"][1], json!(["2026-01-01T01:00", 21.4]));
}

#[cfg(feature = "decode")]
#[test]
fn init_reads_the_items_of_an_rss_feed() {
    let item = |id| format!("<item>\n<title>News</title>\n<guid isPermaLink=\"false\">{id}</guid>\n</item>\n");
    let (init, report) =
        init_polled(move |_| format!("<rss>\n<channel><title>T</title>{}{}</channel></rss>", item("a"), item("b")));
    init.expect(0, &["decode: xml", "each: /rss/channel/item", "key: [guid]", "/rss/channel/title"]);
    assert_eq!(report["counts"]["rows"], 2);
}
