//! Tests of the messages that a flow sends to its upstream.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::node::{Node, flow};

#[tokio::test]
async fn a_flow_warns_if_an_automatic_reply_rule_discards_messages_that_contain_data() {
    const PING: &str = "{\"ping\":1,\"time\":1700000000}\n";
    const EVENT: &str = "{\"envelope_id\":\"e\",\"payload\":{\"seq\":1}}\n";
    // The flows without a position in their hello are live feeds.
    for (hello, sent, is_data) in [("LIVE\n", PING, false), ("LIVE\n", EVENT, true), ("{position|0}\n", EVENT, true)] {
        let upstream = Upstream::sending(sent.repeat(200));
        let answers = json!([
            { "to": { "at": "/ping" }, "send": r#"{"pong":{/ping}}"# },
            { "to": { "at": "/envelope_id" }, "send": r#"{"envelope_id":{/envelope_id}}"# },
        ]);
        let source = json!({ "tcp": { "address": upstream.address.to_string(), "hello": hello, "answers": answers } });
        let document = flow(source, json!({ "position": "/payload/seq" }), json!({ "seq": "/payload/seq" }));
        let node = Node::running(&document).await;
        node.until("every message is counted", async || {
            let view = node.view().await;
            view["rates"]["unwanted"] == 200 && view["rates"]["bytes"] == 200 * sent.len()
        })
        .await;
        if is_data {
            assert_eq!(node.reports("were acknowledged and not stored").await["code"], "notice");
        } else {
            assert_eq!(node.view().await["reason"], Value::Null);
        }
    }
}
