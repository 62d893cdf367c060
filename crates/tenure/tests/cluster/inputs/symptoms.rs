//! A flow that stores nothing useful reports the problem, and quotes what the upstream sent.

use std::{
    fs,
    io::Write as _,
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::node::{Node, TOKEN, flow, increasing, records};

const JSON: &str = "200 OK\r\ncontent-type: application/json";

fn polled(upstream: &Upstream) -> Value {
    json!({ "http": { "url": upstream.url("http"), "every": "1s" } })
}

fn responding_with(body: &'static str) -> Upstream {
    Upstream::start(move |mut client| {
        client.request();
        client.respond(JSON, body);
    })
}

#[tokio::test]
async fn an_error_body_with_status_200_is_quoted_in_the_flows_reason() {
    let upstream = responding_with(r#"{"ok": false, "error": "token_revoked"}"#);
    for codec in [json!({ "each": "/items" }), json!({})] {
        let node = Node::running(&flow(polled(&upstream), codec, json!({ "seq": "/seq" }))).await;
        node.reports("token_revoked").await;
        assert_eq!(node.select("seq", "t"), [""; 0]);
    }
}

#[tokio::test]
async fn a_flow_warns_if_its_rows_contain_only_nulls() {
    let upstream = Upstream::sending("{\"price\": null}\n".repeat(200));
    let node = Node::running(&flow(upstream.tcp(), json!({}), json!({ "price": "/price" }))).await;
    assert_eq!(node.reports(r#"the upstream sent: {"price": null}"#).await["code"], "notice");
}

#[tokio::test]
async fn a_feed_is_not_reported_as_quiet_if_its_records_arrive_but_are_not_stored() {
    let feeds = [
        ("rejected", "<html>maintenance</html>\n", "rejected", json!("bad_records")),
        ("filtered", "{\"seq\":1,\"type\":\"Trade\"}\n", "unwanted", json!("notice")),
        ("repeated", "{\"seq\":1,\"type\":\"trade\"}\n", "repeated", json!("repeats_only")),
    ];
    let (node, mut upstreams) = (Node::start().await, Vec::new());
    for &(id, line, ..) in &feeds {
        let upstream = Upstream::start(move |client| {
            let mut stream = client.into_stream();
            while stream.write_all(line.as_bytes()).is_ok() {
                sleep(Duration::from_millis(100));
            }
        });
        let mut document = flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }));
        document["id"] = json!(id);
        document["codec"]["ndjson"]["where"] = json!({ "/type": "trade" });
        document["supervision"] = json!({ "freshness": "3s" });
        node.apply(&document).await;
        upstreams.push(upstream);
    }
    // 90 records take longer than `freshness` plus the margin after which a server reports a silence itself.
    for (id, _, counter, code) in feeds {
        node.until(&format!("the flow {id} has the reason {code}"), async || {
            let view = node.api.flow(id).await.unwrap_or_default();
            view["rates"][counter].as_u64() >= Some(90) && view["reason"]["code"] == code
        })
        .await;
    }
    let (_, why) = node.cli("flow why rejected");
    assert!(why.contains("<html>maintenance</html>") && !why.contains("freshness"), "{why}");
}

#[tokio::test]
async fn a_position_field_that_is_missing_from_every_record_is_reported() {
    let upstream = Upstream::sending(records(1..=200));
    let codec = json!({ "position": { "at": "/number", "order": "increasing" } });
    let document = flow(upstream.tcp(), codec, json!({ "seq": "/seq" }));
    let node = Node::running(&document).await;
    node.write("flow.json", document.to_string());
    node.rows("seq", 200).await;

    let (code, verified) = node.cli("verify -f flow.json");
    assert!(code != 0 && verified.contains("without a position"), "{verified}");
    node.reports(r#"no value at the codec's `position`"#).await;
    let (_, explained) = node.cli("explain flow.json");
    assert!(explained.contains("no guarantee") && !explained.contains("exactly once"), "{explained}");
}

#[tokio::test]
async fn an_error_line_before_a_disconnect_is_quoted_in_the_reason() {
    for error_line in ["ERR invalid api key\n", "ERR invalid api key", "{\"error\":\"invalid api key\"}\n"] {
        let upstream = Upstream::start(move |mut client| {
            client.line();
            client.send(error_line);
        });
        let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq", "raw": "" }))).await;
        node.until("`flow why` quotes the upstream", async || node.cli("flow why f").1.contains("invalid api key"))
            .await;
        assert_eq!(node.select("seq", "t"), [""; 0]);
    }
}

#[tokio::test]
async fn a_finite_flow_with_an_http_sink_ends_as_incomplete_if_a_record_was_rejected() {
    let receiver = responding_with("");
    let config = "[exec.export]\ncommand = ['printf', '{\"seq\":1}\\nnot json\\n{\"seq\":2}\\n']";
    let node = Node::start_with(&[], config).await;
    let mut document = flow(json!({ "exec": { "name": "export" }, "finite": true }), json!({}), json!({}));
    document["sink"] = json!({ "http": { "url": receiver.url("http") } });
    node.apply(&document).await;
    node.until("the feed has ended", async || {
        matches!(node.view().await["reason"]["code"].as_str(), Some("completed" | "incomplete"))
    })
    .await;
    assert_eq!(node.view().await["reason"]["code"], "incomplete");
    let kept = fs::read_to_string(node.path("data/rejected/f.ndjson")).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&kept).unwrap()["raw"], "not json");

    // With an `ingest` source, the bad record is reported to the sender in a 422 response instead.
    document["source"] = super::node::ingest();
    let node = Node::running(&document).await;
    assert_eq!(node.post_with(TOKEN, "{}\nnot json\n").await.0, 422);
}

#[tokio::test]
async fn the_flow_list_shows_the_duration_of_the_current_problem_rather_than_the_entire_outage() {
    let (closing, healthy) = (Upstream::start(|mut client| drop(client.line())), Upstream::sending(records([1])));
    let mut document = flow(closing.tcp(), increasing(), json!({ "seq": "/seq" }));
    let node = Node::running(&document).await;
    // `flow ls` lists problems only if there are several flows.
    (document["id"], document["source"]) = (json!("healthy"), healthy.tcp());
    node.apply(&document).await;
    node.until("the outage has lasted 5 s", async || node.view().await["down_for_ms"].as_u64() >= Some(5000)).await;

    let changed = Instant::now();
    drop(closing);
    assert_eq!(node.cli("flow restart f").0, 0);
    let mut age = None;
    node.until("the new problem is listed with an age in seconds", async || {
        let (_, listed) = node.cli("flow ls");
        let rest = listed.split_once("Upstream is unreachable for ").map(|(_, rest)| rest);
        age = rest.and_then(|rest| rest.split_once("s:")?.0.parse::<u64>().ok());
        age.is_some()
    })
    .await;
    assert!(age <= Some(changed.elapsed().as_secs()), "{age:?} s after {:?}", changed.elapsed());
}

#[tokio::test]
async fn a_flow_warns_if_a_number_with_a_decimal_comma_is_stored_as_text() {
    let upstream = Upstream::sending("n;v\n1;1234,50\n");
    let (csv, columns) = (json!({ "header": true, "delimiter": ";" }), json!({ "v": { "at": "/v", "type": "real" } }));
    let mut document = flow(upstream.tcp(), json!({}), columns);
    document["codec"] = json!({ "csv": csv });
    let node = Node::running(&document).await;
    assert_eq!(node.rows("v", 1).await, ["1234,50"]);
    assert_eq!(node.reports("set `decimal: \",\"` on the column").await["code"], "notice");
}
