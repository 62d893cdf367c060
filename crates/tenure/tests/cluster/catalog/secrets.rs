//! Tests that a flow's secret is sent to the flow's upstream and is never exposed anywhere else, even when the cluster
//! secret changes.

use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::feeds::FeedPlan;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    time::timeout,
};

use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    person::{MARKER, assert_sealed, becomes, customers, run_from_a_file, says, shows, tenure, write},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_in_a_url_is_redacted_when_the_upstream_echoes_it_in_an_error() {
    let bed = &mut Bed::with_roles(&["server", "worker"], &FeedPlan::new(1)).await;
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ws://{}/v1?v=2#top", upstream.local_addr().unwrap());
    let row = json!([{ "feed_id": 1, "url": url, "feed": "a&b=%41 ü", "api_key": format!("{MARKER}/+") }]);
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", row) } }));
    catalog["flow"]["params"]["url"] = json!("${url}");
    catalog["flow"]["params"]["own"] = json!("x=%41&y= ");
    catalog["flow"]["source"] = json!({ "websocket": { "url": "{url}?{own}&feed={feed}&key={key}" } });
    catalog["flow"]["sink"]["postgres"]["url"] = json!({ "value": bed.url });
    write(bed, "customers.json", catalog);
    says(bed, "apply -f customers.json", 0, "1 flow");

    let mut stream = BufReader::new(timeout(TIMEOUT, upstream.accept()).await.unwrap().unwrap().0);
    let mut request_line = String::new();
    stream.read_line(&mut request_line).await.unwrap();
    assert_eq!(
        request_line,
        format!("GET /v1?v=2&x=%41&y=%20&feed=a%26b%3D%2541%20%C3%BC&key={MARKER}%2F%2B HTTP/1.1\r\n")
    );
    let rejection = format!("HTTP/1.1 403 {MARKER}/+\r\ncontent-length: {}\r\n\r\n{request_line}", request_line.len());
    stream.write_all(rejection.as_bytes()).await.unwrap();
    let api = bed.api();
    until("the upstream's rejection is reported", TIMEOUT, || async {
        api.flow("c.1").await.unwrap()["last_error"].is_object()
    })
    .await;
    says(bed, "flow why c.1", 0, "403");
    says(bed, "cluster status", 0, "the keys are in the store unprotected");
    assert_sealed(bed);

    let mut shown = becomes(bed, "/v1/flows/c.1", json!({ "id": "c.1" })).await["spec"].take();
    assert_eq!([&shown["params"]["key"], &shown["sink"]["postgres"]["url"]], [&json!({ "sealed": "***" }); 2]);
    shown["id"] = json!("mine");
    assert_eq!(api.put(&shown).await.unwrap_err().status(), Some(422));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undeclared_credential_reaches_its_upstream_and_nothing_else() {
    let bed = &mut Bed::with_roles(&["all"], &FeedPlan::new(1)).await;
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let rows = json!([{ "feed_id": 1, "feed": "f", "code": format!("{MARKER}+1 ") }]);
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", rows) } }));
    catalog.as_object_mut().unwrap().remove("secrets");
    catalog["flow"]["params"] = json!({ "feed": "${feed}", "c": "${code}" });
    let url = format!("http://{}/{{feed}}?c={{c}}", upstream.local_addr().unwrap());
    catalog["flow"]["source"] = json!({ "http": { "url": url, "headers": { "Authorization": "Bearer {c}" } } });
    write(bed, "customers.json", &catalog);
    says(bed, "catalog check customers.json", 0, "1 row");
    says(bed, "apply -f customers.json", 0, "1 flow");

    let mut stream = BufReader::new(timeout(TIMEOUT, upstream.accept()).await.unwrap().unwrap().0);
    let mut request_line = String::new();
    stream.read_line(&mut request_line).await.unwrap();
    assert_eq!(request_line, format!("GET /f?c={MARKER}%2B1%20 HTTP/1.1\r\n"));
    let rejection = format!("HTTP/1.1 403 No\r\ncontent-length: {}\r\n\r\n{request_line}", request_line.len());
    stream.write_all(rejection.as_bytes()).await.unwrap();
    let api = bed.api();
    let is_reported = async || api.flow("c.1").await.unwrap()["last_error"].is_object();
    until("the upstream's rejection is reported", TIMEOUT, is_reported).await;

    catalog["flow"]["source"]["http"]["headers"]["X-Api-Key"] = json!(MARKER);
    write(bed, "customers.json", &catalog);
    let mut own = bed.document(0);
    own["source"] = json!({ "http": { "url": url.replace("?c={c}", ""), "headers": { "Cookie": MARKER } } });
    write(bed, "own.json", &own);
    // Each of these helpers fails if its output has the marker.
    for line in ["apply --dry-run -f customers.json", "apply -f customers.json", "apply -f own.json", "cluster export"]
    {
        says(bed, line, 0, "");
    }
    says(bed, "apply -f customers.json", 0, "unchanged");
    says(bed, "apply --dry-run -f own.json", 0, "1 unchanged");
    says(bed, "catalog history customers", 0, "applied version 2");
    let flow = becomes(bed, "/v1/flows/c.1", json!({ "id": "c.1" })).await;
    assert_eq!(flow["spec"]["params"], json!({ "feed": { "text": "f" }, "c": { "sealed": "***" } }));
    assert_sealed(bed);
}

/// Restarts every node with the given cluster secrets. Each node must then use them to decrypt the keys that protect
/// the flows' secrets.
async fn restart_with(bed: &mut Bed, secrets: &str) {
    for node in bed.fleet.awake() {
        bed.end(node, Signal::KILL).await;
    }
    write(bed, "secret", secrets);
    for node in bed.fleet.all() {
        bed.start(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotating_the_cluster_secret_does_not_restart_any_flow() {
    const ROWS: usize = 70;
    let [old, new] = ["o", "n"].map(|letter| letter.repeat(32));
    let bed = &mut Bed::with_roles(&[], &FeedPlan::new(ROWS + 1)).await;
    let (node, file) = (bed.plan("all"), write(bed, "secret", &old));
    bed.fleet.plan_mut(node).extra.extend(["--secret-file".to_owned(), file]);
    bed.start(node).await;
    run_from_a_file(bed, ROWS).await;
    let mut own = bed.document(ROWS);
    own["params"]["key"] = json!({ "value": MARKER });
    own["sink"]["postgres"]["table"] = json!("own");
    write(bed, "own.json", own);
    says(bed, "apply -f own.json", 0, "1 created");
    assert!(!tenure(bed, "cluster status").1.contains("unprotected"));
    bed.even().await;

    let since = bed.server.now();
    for (secrets, log_text) in
        [(format!("{new} {old}"), "saved a copy of the keys"), (new.clone(), "number of accepted secrets: 1")]
    {
        write(bed, "secret", secrets);
        until(log_text, TIMEOUT, || async { bed.fleet.plan_of(node).last_words(1000).contains(log_text) }).await;
    }
    says(bed, "cluster rekey", 0, "71 records");
    says(bed, "apply --dry-run -f own.json", 0, "1 unchanged");
    says(bed, "catalog read customers", 0, "70 rows, 70 flows\n");
    assert_eq!(bed.left_since(since).len(), 0);
    restart_with(bed, &new).await;
    bed.even().await;

    restart_with(bed, &old).await;
    becomes(bed, "/v1/flows/c.1", json!({ "condition": "needs_you" })).await;
    says(bed, "cluster rekey", 4, "this node's TENURE_SECRET cannot decrypt");
    says(bed, "cluster rekey --force", 0, "0 records");
    shows(bed, json!({ "running": ROWS })).await;
    assert_sealed(bed);
}
