//! Sends every request of the OpenAPI document with a customer's token, to a server and through a worker.

use std::{collections::BTreeSet, time::Duration};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{command, says, write},
};

const SECRET: &str = "0123456789abcdef0123456789abcdef";
/// Every name that belongs to the other customer contains this word.
const OTHER: &str = "globex";

async fn send(bed: &Bed, node: usize, token: &str, method: Method, path: &str) -> (u16, String) {
    let _or_is_there = tenure_system::tls::provider().install_default();
    let client = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build().expect("a client");
    let request = client.request(method, format!("http://{}{path}", bed.fleet.api(node).address())).bearer_auth(token);
    let response = request.send().await.unwrap_or_else(|error| panic!("{path}: {error}"));
    (response.status().as_u16(), response.text().await.unwrap_or_else(|error| panic!("{path}: {error}")))
}

/// Returns the path with `value` for each of its parameters.
fn filled(path: &str, value: &str) -> String {
    Vec::from_iter(path.split('/').map(|part| if part.starts_with('{') { value } else { part })).join("/")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_route_shows_a_customer_anything_about_another_customer() {
    let bed = &mut Bed::without_nodes(&[], &FeedPlan::new(4));
    for role in ["all", "worker"] {
        let node = bed.plan(role);
        bed.fleet.plan_mut(node).env.push(("TENURE_SECRET".to_owned(), SECRET.to_owned()));
        bed.start(node).await;
    }
    for (feed, id) in ["acme", "globex", "globex-2", "globex-broken"].into_iter().enumerate() {
        let mut document = bed.document(feed);
        (document["id"], document["labels"]) =
            (json!(id), json!({ "customer": if feed == 0 { "acme" } else { OTHER } }));
        if feed == 3 {
            document["sink"]["postgres"]["url"] = json!({ "env": "globex_url" });
        }
        bed.api().put(&document).await.expect("the flow is applied");
    }
    let mut template = bed.document(1);
    template["id"] = json!("${id}");
    template["source"]["tcp"]["address"] = json!("${globex_address}");
    let rows = write(bed, "rows.json", json!([{ "id": "globex-bad-row" }]));
    write(bed, "catalog.json", json!({ "catalog": OTHER, "from": { "file": { "path": rows } }, "flow": template }));
    says(bed, "apply -f catalog.json", 0, "1 bad row");
    bed.all_read(3).await;
    bed.server.hang_up_all();
    let gaps = async || {
        bed.postgres.psql(&bed.url, "SELECT count(DISTINCT flow) FROM tenure_gaps").is_ok_and(|it| it.trim() == "3")
    };
    until("the flows have gaps", TIMEOUT, gaps).await;

    let token = command(bed, 0, "token acme --read-only --label customer=acme").env("TENURE_SECRET", SECRET).output();
    let token = String::from_utf8(token.expect("it runs").stdout).expect("text");
    let token = token.lines().find(|line| line.starts_with("tenure1.")).expect("a token");
    let document: Value =
        serde_json::from_str(&send(bed, 0, token, Method::GET, "/openapi.json").await.1).expect("JSON");
    let paths = document["paths"].as_object().expect("paths");
    let (mut open, mut requests) = (BTreeSet::new(), 0);
    for (node, (path, operations)) in [0, 1].into_iter().flat_map(|node| paths.iter().map(move |it| (node, it))) {
        for method in operations.as_object().expect("operations").keys() {
            let method: Method = method.to_uppercase().parse().expect("a method");
            let base = if path == "/v1/events" { "?follow=false&since=1h&" } else { "?" };
            let mut ask = async |value: &str, query: &str| {
                requests += 1;
                send(bed, node, token, method.clone(), &format!("{}{base}{query}", filled(path, value))).await
            };
            let (status, body) = ask("acme", "").await;
            assert!(!body.contains(OTHER), "{method} {path}: {body}");
            open.extend((status != 403).then(|| format!("{method} {path} {status}")));
            // Whatever names the other customer gets the same response as a name that does not exist.
            for query in ["", "label=customer%3DNAME", "flow=NAME", "catalog=NAME", "cursor=NAME", "node=NAME"] {
                for name in ["NAME", "NAME-bad-row"].into_iter().filter(|_| path.contains('{') || !query.is_empty()) {
                    let mut responses = Vec::new();
                    for word in [OTHER, "globez"] {
                        let (status, body) = ask(&name.replace("NAME", word), &query.replace("NAME", word)).await;
                        assert!(status != 200 || !body.contains(OTHER), "{method} {path}?{query}: {body}");
                        responses.push((status, (status != 200).then(|| body.replace(word, "NAME"))));
                    }
                    assert_eq!(responses[0], responses[1], "{method} {path}?{query}");
                }
            }
        }
    }
    figure(format!("{requests} requests to {} paths; open: {open:?}", paths.len()));
    let expected = [
        "/healthz",
        "/readyz",
        "/v1/availability",
        "/v1/events",
        "/v1/flows",
        "/v1/flows/{id}",
        "/v1/flows/{id}/gaps",
        "/v1/usage",
    ];
    assert_eq!(open, BTreeSet::from(expected.map(|path| format!("GET {path} 200"))));

    let read = async |path: &str| {
        serde_json::from_str::<Value>(&send(bed, 1, token, Method::GET, path).await.1).expect("JSON")
    };
    let (flows, usage) = (read("/v1/flows").await, read("/v1/usage?since=1d").await);
    assert_eq!(flows["flows"].as_array().map(Vec::len), Some(1), "{flows}");
    assert_eq!((&usage["records"], &usage["unread"]), (&usage["flows"][0]["records"], &json!([])), "{usage}");
    figure(read("/v1/availability").await);
    let listed = command(bed, 0, "flow ls").env("TENURE_TOKEN", token).output().expect("it runs");
    let listed = String::from_utf8_lossy(&listed.stdout);
    assert!(listed.contains("acme") && !listed.contains(OTHER), "{listed}");
    let ids = async |query: &str| {
        let (_, stream) = send(bed, 1, token, Method::GET, &format!("/v1/events?follow=false&{query}")).await;
        assert!(!stream.contains(&format!("{}:", bed.fleet.name(0))), "an ID counts all events: {stream}");
        Vec::from_iter(stream.lines().filter_map(|line| line.strip_prefix("id: ")).map(str::to_owned))
    };
    let all = ids("since=1h").await;
    assert!(all.len() > 2 && ids(&format!("after={}", all[1])).await.len() >= all.len() - 2, "{all:?}");
    assert_eq!(ids(&format!("after={}:0", bed.fleet.name(0))).await.len(), 1, "only `events.lost`");
    assert_eq!(send(bed, 0, token, Method::GET, "/metrics").await.0, 403);
}
