//! Tests a host that tells some of its flows to wait.

use serde_json::json;
use tenure_testbed::upstream::Upstream;

use crate::support::node::{Node, flow, records};

/// The unit tests of `tenure_net::upstreams` check the exact delays.
#[tokio::test]
async fn a_retry_after_header_for_one_flow_does_not_block_other_flows_on_the_same_host() {
    let upstream = Upstream::start(|mut client| match client.request().starts_with("GET /limited ") {
        true => client.respond("429 Too Many Requests\r\nretry-after: 3600", ""),
        false => client.respond("200 OK", records([1])),
    });
    let reading = |id: &str, path: &str| {
        let source = json!({ "http": { "url": upstream.url("http") + path }, "finite": true });
        let mut document = flow(source, json!({}), json!({ "seq": "/seq" }));
        document["id"] = json!(id);
        document
    };
    let node = Node::running(&reading("f", "limited")).await;
    node.reports("429 Too Many Requests").await;
    node.apply(&reading("f2", "limited")).await;
    node.until("the second flow has sent its request", async || upstream.requests().len() == 2).await;
    node.apply(&reading("g", "free")).await;
    assert_eq!(node.rows("seq", 1).await, ["1"]);

    assert_eq!(node.reports("refused this flow and asked it to wait").await["code"], "paced");
    assert_eq!(upstream.requests().len(), 3);
}
