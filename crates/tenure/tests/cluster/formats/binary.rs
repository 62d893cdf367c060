//! Protobuf, MessagePack and XML from their reference encoders, through a running node.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;
use tokio_tungstenite::tungstenite::Message;

use super::wire::capped_node;
use crate::support::{
    cluster::figure,
    node::{Node, flow, ingest},
    samples::{MSGPACK, MSGPACK_JSON, PROTOBUF, PROTOBUF_JSON, XML, XML_JSON, protobuf, varint},
    websocket::upgrade,
};

const MIB: usize = 1024 * 1024;

fn document(source: Value, decode: &Value) -> Value {
    flow(source, json!({ "decode": decode }), json!({ "raw": "" }))
}

fn hex(bytes: &[u8]) -> String {
    hex::encode_upper(bytes)
}

#[tokio::test]
async fn each_format_gives_the_exact_values_through_every_kind_of_source() {
    for (decode, message, expected) in [
        (protobuf("shop.Order"), PROTOBUF, PROTOBUF_JSON),
        (json!("msgpack"), MSGPACK, MSGPACK_JSON),
        (json!("xml"), XML, XML_JSON),
    ] {
        let socket = Upstream::start(move |mut client| {
            let request = client.request();
            let mut socket = upgrade(client, &request, "");
            drop(socket.send(Message::text(r#"{"subscribed":true}"#)));
            drop(socket.send(Message::binary(message)));
            drop(socket.read());
        });
        let file = Upstream::start(move |mut client| {
            client.request();
            client.respond("200 OK", message);
        });
        let stream = Upstream::start(move |mut client| {
            client.send((message.len() as u32).to_be_bytes()).send(message).wait();
        });
        let node = Node::running(&document(json!({ "websocket": { "url": socket.url("ws") } }), &decode)).await;
        assert_eq!(node.rows("raw", 2).await, [r#"{"subscribed":true}"#, expected]);

        let polled = document(json!({ "http": { "url": file.url("http"), "every": "1h" } }), &decode);
        let mut framed = document(stream.tcp(), &decode);
        framed["codec"]["ndjson"]["framing"] = json!({ "length_prefix": { "bytes": 4 } });
        for (count, document) in (3..).zip([polled, framed]) {
            node.write("flow.json", document.to_string());
            let (code, output) = node.cli("try flow.json --records 1 --output json");
            assert!(code == 0 && output.contains("raw"), "{output}");
            node.apply(&document).await;
            assert_eq!(node.rows("raw", count).await[count - 1], expected);
        }
        assert_eq!(node.rejected(), [""; 0]);
    }
}

#[tokio::test]
async fn filters_columns_and_positions_apply_to_the_converted_message() {
    let settings = json!({ "decode": "xml", "each": "/feed/e", "where": { "/@type": "trade" }, "position": "/@n" });
    let node = Node::running(&flow(ingest(), settings, json!({ "n": "/@n", "venue": "^/feed/@venue" }))).await;
    for entries in [r#"<e n="1" type="trade"/><e n="2" type="quote"/>"#, r#"<e n="3" type="trade"><![CDATA[<]]></e>"#] {
        assert_eq!(node.post(format!("<feed venue='A&amp;B'>{entries}</feed>")).await.0, 204);
    }
    assert_eq!(node.rows("n || venue", 2).await, ["1A&B", "3A&B"]);
    node.until("the position is stored", async || node.view().await["position"] == "3").await;
}

#[tokio::test]
async fn a_binary_message_that_looks_like_white_space_is_not_skipped() {
    for (decode, message) in [(json!("msgpack"), " \n"), (protobuf("shop.Order"), "\n")] {
        let node = Node::running(&document(ingest(), &decode)).await;
        assert_eq!(node.post(message).await.0, 204);
        assert_eq!(node.select("hex(raw)", "tenure_rejected"), [hex(message.as_bytes())]);
    }
}

#[tokio::test]
async fn a_binary_message_that_is_cut_off_after_its_length_or_white_space_is_not_skipped() {
    for (start, hex) in [("\n ", "0A20"), ("", "")] {
        let stream = Upstream::start(move |mut client| {
            client.send(34_u32.to_be_bytes()).send(start);
        });
        let mut framed = document(stream.tcp(), &protobuf("shop.Order"));
        framed["codec"]["ndjson"]["framing"] = json!({ "length_prefix": { "bytes": 4 } });
        let node = Node::running(&framed).await;
        node.until("the start is rejected", async || !node.rejected().is_empty()).await;
        assert_eq!(node.select("hex(raw)", "tenure_rejected")[0], hex);
    }
}

#[tokio::test]
async fn a_blank_line_between_xml_documents_is_not_rejected() {
    let stream = Upstream::start(|mut client| {
        client.send(b"<a>1</a>\n \n<a>2</a>\n").wait();
    });
    let mut lines = document(stream.tcp(), &json!("xml"));
    lines["codec"]["ndjson"]["framing"] = json!({ "delimiter": "\n" });
    let node = Node::running(&lines).await;
    assert_eq!(node.rows("raw", 2).await, [r#"{"a":"1"}"#, r#"{"a":"2"}"#]);
    assert_eq!(node.rejected(), [""; 0]);
}

#[tokio::test]
async fn a_message_of_another_type_is_kept_byte_for_byte_and_can_be_replayed() {
    let node = Node::running(&document(ingest(), &protobuf("shop.Ordre"))).await;
    node.reports("has no message shop.Ordre; it has shop.Order").await;
    node.apply(&document(ingest(), &protobuf("shop.Order.Line"))).await;
    let only_token = b"\x3a\x03\n\0\xff";
    for message in [PROTOBUF, only_token] {
        assert_eq!(node.post(message).await.0, 204);
    }
    assert_eq!(node.select("hex(raw)", "tenure_rejected"), [hex(PROTOBUF), hex(only_token)]);
    assert!(node.select("error", "tenure_rejected")[1].contains("none of the fields of shop.Order.Line"));

    node.apply(&document(ingest(), &protobuf("shop.Order"))).await;
    let (code, output) = node.cli("flow rejected f --replay --yes");
    assert_eq!(code, 0, "{output}");
    assert_eq!(node.rows("raw", 2).await[0], PROTOBUF_JSON);
    assert_eq!(node.select("error", "tenure_rejected"), [""; 0]);
}

/// Returns a Protobuf field that contains `content`.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2][..], &varint(content.len()), content].concat()
}

#[tokio::test]
async fn a_gtfs_feed_of_ten_megabytes_is_stored_with_the_default_limits_under_a_memory_cap() {
    const TRIPS: usize = 14_000;
    let event = |number| field(number, &[&b"\x08\x3c\x10"[..], &varint(1_767_625_445)].concat());
    let stop = |at: u8| field(2, &[vec![8, at], event(2), event(3), field(4, b"de:0123"), vec![0x28, 0]].concat());
    let stops = Vec::from_iter((1..=20).flat_map(stop));
    let entity = |id: usize| field(2, &[field(1, format!("trip-{id:05}").as_bytes()), field(3, &stops)].concat());
    let feed = Vec::from_iter(field(1, &field(1, b"2.0")).into_iter().chain((0..TRIPS).flat_map(entity)));
    assert!(feed.len() > 10_000_000, "{}", feed.len());
    let upstream = Upstream::start(move |mut client| {
        client.request();
        client.respond("200 OK", &feed);
    });
    let descriptors = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/samples/kinds.desc");
    let decode = json!({ "protobuf": { "descriptors": descriptors, "message": "transit.FeedMessage" } });
    let source = json!({ "http": { "url": upstream.url("http"), "every": "1h" } });
    let columns = json!({
        "id": "/id", "version": "^/header/gtfs_realtime_version", "time": "/trip_update/stop_time_update/19/arrival/time",
    });
    let node = capped_node().await;
    node.apply(&flow(source, json!({ "decode": decode, "each": "/entity" }), columns)).await;
    let rows = node.rows("concat_ws(' ', id, version, time)", TRIPS).await;
    assert_eq!(rows, Vec::from_iter((0..TRIPS).map(|id| format!("trip-{id:05} 2.0 1767625445"))));
    assert_eq!(node.rejected(), [""; 0]);
    figure(format!("a GTFS feed of 10 MB is stored with a peak of {} MiB", node.peak_memory()));
}

#[tokio::test]
async fn a_message_stays_replayable_if_a_replay_rejects_its_json_and_that_is_too_large_to_keep() {
    let message = field(7, &vec![0; 12 * MIB]);
    let node = Node::running(&document(ingest(), &protobuf("shop.Order.Line"))).await;
    // On a busy machine, the response reports an unknown outcome before the node has stored such a large message.
    let response = node.post(message.clone()).await;
    assert!(matches!(response.0, 204 | 503), "{response:?}");
    node.until("the message is rejected", async || node.select("error", "tenure_rejected").len() == 1).await;
    let settings = json!({ "decode": protobuf("shop.Order"), "each": "/wrong" });
    node.apply(&flow(ingest(), settings, json!({ "raw": "^/seq" }))).await;
    node.cli("flow rejected f --replay --yes");
    assert_eq!(node.select("length(raw)", "tenure_rejected"), [message.len().to_string()]);
    assert!(node.select("error", "tenure_rejected")[0].contains("its JSON is rejected"));

    node.apply(&flow(ingest(), json!({ "decode": protobuf("shop.Order") }), json!({ "raw": "/seq" }))).await;
    node.cli("flow rejected f --replay --yes");
    assert_eq!(node.rows("raw", 1).await, ["0"]);
}

#[tokio::test]
async fn oversized_and_deeply_nested_messages_are_rejected_under_a_memory_cap() {
    let nested = |depth, wrap: &dyn Fn(&[u8]) -> Vec<u8>| (0..depth).fold(Vec::new(), |inner, _| wrap(&inner));
    let in_any = |inner: &[u8]| field(12, &[field(1, b"/shop.Order"), field(2, inner)].concat());
    let entities = "<!DOCTYPE a [<!ENTITY x SYSTEM 'file:///etc/passwd'>]><a>&x;</a>";
    let names: String = (0..20_000).map(|number| format!("<a{number}/>")).collect();
    let cases = [
        (
            protobuf("shop.Order"),
            vec![
                (nested(2_000, &|inner| field(13, inner)), "levels deep"),
                (nested(2_000, &in_any), "levels deep"),
                (b"\x42\x00".repeat(MIB), "would have more than"),
                (b"\x3a\xff\xff\xff\xff\x0f".to_vec(), "buffer underflow"),
            ],
        ),
        (
            json!("msgpack"),
            vec![
                (vec![0x91; MIB], "levels deep"),
                (b"\xdd\xff\xff\xff\xff".to_vec(), "ends in the middle"),
                ([&b"\xdd\x00\xe0\x00\x00"[..], &vec![0xc2; 14 * MIB]].concat(), "would have more than"),
                (vec![0; 17 * MIB], "exceeds"),
            ],
        ),
        (
            json!("xml"),
            vec![
                ("<a>".repeat(MIB).into(), "levels deep"),
                (entities.into(), "&x; is not supported"),
                (format!("<a>{names}</a>").into(), "different children"),
            ],
        ),
    ];
    let (node, mut expected) = (capped_node().await, Vec::new());
    for (decode, messages) in cases {
        expected.extend(messages.iter().map(|(_, cause)| *cause));
        let upstream = Upstream::start(move |mut client| {
            let request = client.request();
            let mut socket = upgrade(client, &request, "");
            messages.iter().for_each(|(message, _)| drop(socket.send(Message::binary(message.clone()))));
            drop(socket.read());
        });
        node.apply(&document(json!({ "websocket": { "url": upstream.url("ws") } }), &decode)).await;
        node.until("all are rejected", async || node.select("1", "tenure_rejected").len() >= expected.len()).await;
    }
    for (error, cause) in node.select("error", "tenure_rejected").iter().zip(&expected) {
        assert!(error.contains(cause), "{cause}: {error}");
    }
    figure(format!("{} hostile messages rejected with a peak of {} MiB", expected.len(), node.peak_memory()));
}
