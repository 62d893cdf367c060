//! Tests of `catalog try`, which tests a row before it is saved.

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::feeds::{FeedPlan, FeedServer};
use tenure_testbed::{port::free_port, upstream::Upstream};

use super::one_node::{apply, catalog, json_of, prints, shows, subscription};
use crate::support::{node::Node, person::MARKER};

#[tokio::test]
async fn a_row_is_tried_against_its_upstream_and_nothing_is_stored() {
    let (node, feeds) = (
        Node::start_with(&[], "reach = ['127.0.0.1']").await,
        FeedServer::start(&FeedPlan::new(2)).expect("a feed server"),
    );
    let mut catalog = catalog(&node, subscription(&feeds, "{position}\nAUTH {key}"), &[]);
    catalog["flow"]["source"]["tcp"]["address"] = json!("127.0.0.1:${port}");
    (catalog["flow"]["params"]["key"], catalog["secrets"]) = (json!("${key}"), json!(["key"]));
    apply(&node, &catalog, "");
    let mut row = json!({ "feed": "f001", "customer": "acme", "key": MARKER, "port": feeds.address().port() });

    node.write("row.json", row.to_string());
    let view = json_of(&node, "catalog try c row.json");
    assert_eq!((&view["error"], &view["flows"][0]["flow"]), (&Value::Null, &json!("f001")), "{view}");
    prints(&node, "catalog try c row.json", 0, &["f001 works, and would have stored 3 rows"]);

    row["port"] = json!(free_port());
    node.write("row.json", row.to_string());
    prints(&node, "catalog try c row.json", 1, &["refused"]);
    node.write("row.json", json!({ "feed": "f001", "customer": "acme", "key": MARKER }).to_string());
    prints(&node, "catalog try c row.json", 1, &["the row has no port"]);
    assert_eq!((node.api.flows().await.expect("the flows").len(), node.select("1", "t").len()), (0, 0));
}

#[tokio::test]
async fn the_flow_of_a_bad_row_is_not_found_and_the_error_names_the_cause() {
    let node = Node::start().await;
    let source = json!({ "tcp": { "address": "127.0.0.1:${port}", "hello": "{feed}\n" } });
    apply(&node, &catalog(&node, source, &["acme"]), "");
    shows(&node, "catalogs/c", json!({ "bad_rows": 1 })).await;
    let error = node.api.call(Method::GET, "/v1/flows/f000", None).await.expect_err("there is no such flow");
    assert!(error.status() == Some(404) && error.to_string().contains("the row has no port"), "{error}");
}

#[tokio::test]
async fn a_trial_sends_no_secret_that_a_flow_may_not_use() {
    let node =
        Node::start_with(&[("OTHER_KEY", MARKER)], "reach = ['127.0.0.1']\n[flow-access]\nenv = ['FEED_*']").await;
    let upstream = Upstream::start(|mut client| drop(client.line()));
    let mut catalog = catalog(&node, json!({ "tcp": { "address": "${address}", "hello": "{key}\n" } }), &[]);
    catalog["flow"]["params"]["key"] = json!({ "env": "OTHER_KEY" });
    apply(&node, &catalog, "");
    node.write("row.json", json!({ "feed": "f001", "customer": "acme", "address": upstream.address }).to_string());
    prints(&node, "catalog try c row.json", 1, &["OTHER_KEY is not allowed by `env`"]);
    assert_eq!(upstream.requests(), [""; 0]);
}
