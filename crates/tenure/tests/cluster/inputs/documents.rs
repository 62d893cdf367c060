//! Tests of `tenure check` and `tenure explain` with unusual flow documents.

use serde_json::json;

use super::node::{Node, flow};

async fn check(name: &str, text: impl ToString) -> (i32, String) {
    let node = Node::start().await;
    node.write(name, text.to_string());
    node.cli(&format!("check {name}"))
}

#[tokio::test]
async fn thousands_of_flows_may_share_yaml_anchors() {
    let first =
        "- { id: a, source: &s { tcp: { address: 'h:1' } }, codec: &c { lines: {} }, sink: &k { stdout: {} } }\n";
    let others: String = (0..15_000).map(|n| format!("- {{ id: a{n}, source: *s, codec: *c, sink: *k }}\n")).collect();
    let (code, output) = check("flows.yaml", first.to_owned() + &others).await;
    assert_eq!(code, 0, "{output:.500}");
}

#[tokio::test]
async fn the_explain_command_recognises_a_position_that_is_sent_in_a_request_header() {
    let node = Node::start().await;
    for (kind, url) in [("http", "http://h/"), ("websocket", "ws://h/")] {
        let source = json!({ kind: { "url": url, "headers": { "x-from": "{position|0}" } } });
        node.write("flow.json", flow(source, json!({ "position": "/seq" }), json!({})).to_string());
        let (_, output) = node.cli("explain flow.json");
        assert!(output.contains("exactly once") && !output.contains("does not send its position"), "{output}");
    }
}
