//! Tests that the readers of `serve` sinks and the feeds of the same host do not delay each other.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::serve::{TOKEN, serve};
use crate::support::{
    cluster::TIMEOUT,
    node::{Node, flow, records},
};

#[tokio::test]
async fn a_client_download_is_not_delayed_while_other_flows_back_off_from_the_same_host() {
    // The delay is longer than the test's timeouts. After a 429 or a 503, a node would shorten it for other flows.
    let upstream = Upstream::start(|mut client| match client.request().starts_with("GET /healthy ") {
        true => client.respond("200 OK", records([1])),
        false => client.respond("403 Forbidden\r\nretry-after: 3600", ""),
    });
    let http = |path: &str| json!({ "url": upstream.url("http") + path });
    let node = Node::start().await;
    let _already_installed = tenure_system::tls::provider().install_default();
    let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().unwrap();
    let read = async |id: &str| {
        let request = client.get(format!("http://{}/data/{id}", node.plan.api)).bearer_auth(TOKEN);
        request.send().await.expect("the request is not delayed").status().as_u16()
    };
    for (id, path, codec) in [("a", "busy", "bytes"), ("b", "busy", "ndjson"), ("c", "healthy", "bytes")] {
        let source = json!({ "http": http(path), "finite": true });
        node.apply(&json!({ "id": id, "source": source, "codec": { codec: {} }, "sink": serve() })).await;
        node.until("the flow runs", async || node.api.flow(id).await.is_ok_and(|it| it["state"] == "running")).await;
    }
    assert_eq!([read("a").await, read("b").await, read("a").await, read("c").await], [502, 502, 502, 200]);

    // The readers' errors have not delayed these feeds, but the feeds' own errors pause the host for all feeds.
    for id in ["f", "g"] {
        let mut feed = flow(json!({ "http": http("busy") }), json!({}), json!({}));
        feed["id"] = json!(id);
        node.apply(&feed).await;
        let is_refused = |flow: Value| flow.to_string().contains("403 Forbidden");
        node.until("the feed is refused", async || node.api.flow(id).await.is_ok_and(is_refused)).await;
    }
    assert_eq!(read("c").await, 200);
}
