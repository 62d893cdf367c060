//! Tests of the `ingest` source. A 2xx response means that the entire request body has been stored.

use serde_json::json;

use super::node::{Node, flow, increasing, ingest, records};

#[tokio::test]
async fn a_large_array_is_stored_completely_or_refused_completely() {
    let array: Vec<_> = (0..10_000).map(|seq| json!({ "seq": seq, "text": "x".repeat(280) })).collect();
    let bodies = [serde_json::to_string(&array).unwrap(), serde_json::to_string_pretty(&array).unwrap()];
    let node = Node::running(&flow(ingest(), json!({ "each": "" }), json!({ "seq": "/seq" }))).await;
    for (body, rows) in bodies.iter().zip([10_000, 20_000]) {
        assert_eq!((node.post(body.clone()).await.0, node.select("seq", "t").len()), (204, rows));
    }

    let node = Node::running(&flow(ingest(), json!({}), json!({ "seq": "/seq" }))).await;
    let (status, problem) = node.post(records([1]) + &bodies[0]).await;
    assert!(status == 413 && problem.contains("max_line"), "{status} {problem}");
    assert_eq!((node.select("seq", "t").len(), node.rejected().len()), (0, 0));
}

#[tokio::test]
async fn webhooks_that_overtake_each_other_are_stored_and_a_retry_is_not() {
    let node = Node::running(&flow(ingest(), increasing(), json!({ "seq": "/seq" }))).await;
    for seq in [1, 3, 2, 2, 4, 3] {
        assert_eq!(node.post(records([seq])).await.0, 204);
    }
    assert_eq!(node.select("seq", "t"), ["1", "3", "2", "4"]);
}

#[tokio::test]
async fn an_array_without_each_is_rejected_and_is_no_row_of_nulls() {
    let node = Node::running(&flow(ingest(), json!({}), json!({ "a": "/a" }))).await;
    assert_eq!(node.post(r#"[{"a":1},{"a":2}]"#).await.0, 204);
    assert_eq!(node.select("a", "t"), [""; 0]);
    assert!(node.rejected()[0].ends_with(r#"`each: ""` in the codec: [{"a":1},{"a":2}]"#), "{:?}", node.rejected());
}

#[tokio::test]
async fn each_body_has_its_own_line_ends() {
    let node = Node::running(&flow(ingest(), json!({}), json!({ "seq": "/seq" }))).await;
    for end in ["\r", "\n", "\0", "\r\n", "\x1e", "\n"] {
        assert_eq!(node.post(records([1, 2]).replace('\n', end)).await.0, 204);
    }
    assert_eq!((node.select("seq", "t").concat(), node.rejected().len()), ("12".repeat(6), 0));
}

#[tokio::test]
async fn a_filter_compares_numbers_as_they_are_written() {
    let node = Node::start().await;
    let document = "id: f\nsource: { ingest: { token: { env: TOKEN } } }\n\
                    codec: { ndjson: { where: { /code: [00700, 5.0] } } }\n\
                    sink: { sqlite: { path: feeds.db, table: t, columns: { code: /code } } }";
    node.write("flow.yaml", document);
    assert_eq!(node.cli("apply -f flow.yaml").0, 0);
    assert_eq!(node.post("{\"code\":\"00700\"}\n{\"code\":700}\n{\"code\":5}\n").await.0, 204);
    assert_eq!(node.select("code", "t"), ["00700", "5"]);
}

#[tokio::test]
async fn the_last_of_two_equal_keys_wins_as_the_manual_says() {
    let node = Node::running(&flow(ingest(), json!({}), json!({ "a": "/a" }))).await;
    assert_eq!((node.post(r#"{"a":1,"a":2}"#).await.0, node.select("a", "t")), (204, vec!["2".to_owned()]));
}
