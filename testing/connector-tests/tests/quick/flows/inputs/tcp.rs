//! Tests of TCP feeds: addresses, line endings, unusual positions, and the messages that a flow sends.

use serde_json::json;
use tenure_document::flow::reason::Code;
use tenure_testbed::upstream::Upstream;

use super::{Run, flow, increasing, records};

#[tokio::test]
async fn a_source_can_connect_to_an_ipv6_address_with_an_interface_suffix() {
    let upstream = Upstream::start_at("[::1]:0", |mut client| client.send(records([1])).wait());
    let source = json!({ "tcp": { "address": format!("[::1%lo]:{}", upstream.address.port()) } });
    let run = Run::start(&flow(source, json!({}), json!({ "seq": "/seq" })));
    assert_eq!(run.rows("seq", 1).await, ["1"]);
}

#[tokio::test]
async fn records_that_share_a_position_are_stored_once_each() {
    // Every position is shared by two records. On each connection, the upstream starts with the records at the stored
    // position. It closes the connection after sending only the first record of a later position.
    let upstream = Upstream::start(|mut client| {
        let numbers = (client.position() * 2..100).take(25);
        client.send(numbers.map(|n| format!("{{\"seq\":{},\"n\":{n}}}\n", n / 2)).collect::<String>());
    });
    let run = Run::start(&flow(upstream.tcp(), increasing(), json!({ "n": "/n" })));
    assert_eq!(run.rows("n", 100).await, (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
    assert_eq!(run.rejected(), [""; 0]);
}

#[tokio::test]
async fn text_positions_are_compared_in_natural_order() {
    let time = |n: u64| format!("2026-01-01T00:00:{:02}{}Z", n / 3, ["", ".25", ".5"][n as usize % 3]);
    let spellings: [fn(u64) -> String; 3] = [|n| format!("{n}-g1"), |n| format!("1700000000000-{n}"), time];
    for spelling in spellings {
        let feed: String = (1..=20).map(|n| format!("{{\"seq\":\"{}\"}}\n", spelling(n))).collect();
        let upstream = Upstream::sending(feed);
        let run = Run::start(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" })));
        assert_eq!(run.rows("seq", 20).await, (1..=20).map(spelling).collect::<Vec<_>>());
        assert_eq!(run.select("position", "tenure_flow_fence"), [spelling(20)]);
    }
}

#[tokio::test]
async fn plain_lines_may_end_with_a_carriage_return() {
    let upstream = Upstream::sending("one\rtwo\rthree\rfour");
    let mut document = flow(upstream.tcp(), json!({}), json!({ "line": "" }));
    document["codec"] = json!({ "lines": {} });
    assert_eq!(Run::start(&document).rows("line", 3).await, ["one", "two", "three"]);

    let upstream = Upstream::sending("MSH|1\rPID|1\nMSH|2\rPID|2\n");
    document["source"] = upstream.tcp();
    assert_eq!(Run::start(&document).rows("line", 2).await, ["MSH|1\rPID|1", "MSH|2\rPID|2"]);
}

#[tokio::test]
async fn a_position_with_a_line_break_cannot_inject_a_command_into_the_upstream_connection() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        client.send("{\"seq\":\"7\\nUNSUBSCRIBE all\"}\n");
    });
    let run = Run::start(&flow(upstream.tcp(), json!({ "position": "/seq" }), json!({ "seq": "/seq" })));
    assert_eq!(run.failure("contains a line break").await, Code::SourceFailed);
    run.failure("cannot send {position}").await;
    assert_eq!(upstream.requests(), ["FROM 0\n"]);
}

#[tokio::test]
async fn placeholders_are_filled_in_when_a_flow_sends_a_reply_or_keepalive() {
    // The first flow resumes. The second is a live feed, because its hello has no position.
    for (hello, expected) in [(r#"{"after":{position|null}}"#, "{\"after\":null}\n"), ("LIVE", "LIVE\n")] {
        let upstream = Upstream::start(|mut client| {
            client.line();
            client.send("{\"ping\":{\"t\":1},\"id\":\"17\"}\n").send(records([7]));
            while !client.line().is_empty() {}
        });
        let tcp = json!({
            "address": upstream.address.to_string(),
            "hello": [{ "send": hello }],
            "keepalive": { "every": "1s", "send": r#"{"seen":{position|null}}"# },
            "answers": [{ "to": { "at": "/ping" }, "send": r#"{"pong":{/ping},"id":{/id}}"# }],
        });
        let document = flow(json!({ "tcp": tcp }), json!({ "position": "/seq" }), json!({ "seq": "/seq" }));
        let run = Run::start(&document);
        let has_sent = |text: &str| upstream.requests().iter().any(|line| line.starts_with(text));
        run.until("the reply", || has_sent("{\"pong\"")).await;
        assert_eq!(upstream.requests()[0], expected);
        assert!(has_sent("{\"pong\":{\"t\":1},\"id\":\"17\"}\n"), "{:?}", upstream.requests());
        run.until("a keepalive has the position", || has_sent("{\"seen\":7}\n")).await;
    }
}

#[tokio::test]
async fn the_last_line_of_a_plain_text_feed_is_quoted_in_the_reason_after_a_disconnect() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        client.send("a\nb\nc\nd\nERR session expired\n");
    });
    let mut document = flow(upstream.tcp(), json!({}), json!({}));
    document["codec"] = json!({ "lines": {} });
    Run::start(&document).failure("its last message was: ERR session expired").await;
}
