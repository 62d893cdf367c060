//! Tests of the usage page, of the order of problems, and of the dashboard with a customer's token and below a path.

use std::{
    io::{self, Write as _},
    net::TcpStream,
};

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::{MARKUP, assert_no_browser_errors, assert_no_markup, click, protected::ProtectedNode};
use crate::support::{
    cluster::TIMEOUT,
    node::{Node, flow, records},
    page::Page,
};

fn flow_of(customer: &str, id: &str, source: Value) -> Value {
    let mut document = flow(source, json!({}), json!({ "seq": "/seq" }));
    (document["id"], document["labels"]) = (json!(id), json!({ "customer": customer }));
    document
}

/// Starts a reverse proxy that serves the node below `/tenure/`, and nothing else.
fn below_a_path(node: &Node) -> Upstream {
    let address = node.api.address();
    Upstream::start(move |mut client| {
        let head = client.request();
        let Some(rest) = head.strip_prefix("GET /tenure/") else { return client.respond("404 Not Found", "") };
        let lines = rest.lines().filter(|line| !line.is_empty() && !line.starts_with("Connection:"));
        let request = format!("GET /{}\r\nConnection: close\r\n\r\n", Vec::from_iter(lines).join("\r\n"));
        let mut server = TcpStream::connect(address).expect("the node listens");
        server.write_all(request.as_bytes()).expect("the request is sent");
        let _closed = io::copy(&mut server, &mut client.into_stream());
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn below_a_path_the_dashboard_shows_usage_and_the_worst_problem_first() {
    let (node, upstream) = (Node::start().await, Upstream::sending(records(1..=1200)));
    for (customer, id) in [("acme", "a1"), ("acme", "a2"), (MARKUP, "b1")] {
        node.apply(&flow_of(customer, id, upstream.tcp())).await;
    }
    for id in ["down1", "down2"] {
        node.apply(&flow_of("acme", id, json!({ "tcp": { "address": "127.0.0.1:1" } }))).await;
    }
    node.apply(&flow_of("acme", "no-secret", json!({ "ingest": { "token": { "env": "UNSET" } } }))).await;
    node.rows("seq", 3600).await;
    let proxy = below_a_path(&node);
    let mut page = Page::open(&format!("{}tenure/", proxy.url("http"))).await;
    page.shows("problems", &["down2", "no-secret"], TIMEOUT).await;
    let problems = page.text("problems").await;
    assert!(problems.find("no-secret") < problems.find("down1"), "{problems}");
    page.shows("activity", &["placed"], TIMEOUT).await;

    click(&mut page, "#pages [href='#page=usage']").await;
    page.shows("usage", &["3,600 records", "acme", "2,400", MARKUP, "1,200"], TIMEOUT).await;
    assert_no_markup(&mut page).await;
    assert_no_browser_errors(&page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_customer_sees_only_its_own_flows_and_no_buttons() {
    let (node, upstream) =
        (ProtectedNode::start_with("--label customer=acme").await, Upstream::sending(records(1..=7)));
    let flows = [flow_of("acme", "a1", upstream.tcp()), flow_of("globex", "globex-1", upstream.tcp())];
    node.host.write("flows.json", json!(flows).to_string());
    node.run("apply -f flows.json");
    let mut page = node.page("flow=a1").await;
    page.shows("headline", &["1 flow running"], TIMEOUT).await;
    page.shows("panel", &["7 since the last start", "Latest events"], TIMEOUT).await;
    assert_eq!(page.eval("document.querySelectorAll('[data-action], [data-seek]').length").await, 0);
    click(&mut page, "#pages [href='#page=usage']").await;
    page.shows("usage", &["7 records"], TIMEOUT).await;
    let text = page.eval("document.body.textContent").await.to_string();
    assert!(["globex", "n1"].iter().all(|name| !text.contains(name)), "{text}");
    // The page learns the kind of its token from the first responses.
    page.complaints.retain(|complaint| !["/v1/nodes", "/v1/cluster"].iter().any(|path| complaint.contains(path)));
    assert_no_browser_errors(&page);
}
