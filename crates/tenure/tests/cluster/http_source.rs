//! Tests of HTTP sources against servers that cut streams short, redirect and return errors.

use std::{thread, time::Duration};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;
use tokio::time::sleep;

use crate::support::cluster::{Bed, OBSERVATION_PERIOD, TIMEOUT, figure, until};

const EVENTS: &str = "200 OK\r\nContent-Type: text/event-stream; charset=utf-8";
/// Used instead of a status line to make the server hang without responding.
const HANGS: &str = "";
/// The terminating chunk of a chunked body.
const END: &str = "0\r\n\r\n";

/// Starts an HTTP server. `respond` returns the status and headers for a request, and the pieces of its chunked body,
/// which are sent one at a time.
fn chunked(respond: impl Fn(&str) -> (String, Vec<String>) + Send + Sync + 'static) -> Upstream {
    Upstream::start(move |mut client| {
        let (head, pieces) = respond(&client.request());
        if head == HANGS {
            return client.wait();
        }
        client.send(format!("HTTP/1.1 {head}\r\nTransfer-Encoding: chunked\r\n\r\n"));
        for piece in pieces {
            client.send(piece);
            thread::sleep(Duration::from_millis(10));
        }
    })
}

/// Returns the server's URL without a path.
fn origin(upstream: &Upstream) -> String {
    format!("http://{}", upstream.address)
}

fn chunk(text: &str) -> String {
    format!("{:x}\r\n{text}\r\n", text.len())
}

/// Returns the number that follows `text` in the request, or 0 if there is none.
fn number_after(text: &str, request: &str) -> u64 {
    request.split_once(text).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

fn flow(id: &str, http: Value, codec: Value, number: &str) -> Value {
    let sink =
        json!({ "url": { "env": "PG_URL" }, "table": id, "columns": { "n": { "at": number, "type": "bigint" } } });
    json!({ "id": id, "source": { "http": http }, "codec": { "ndjson": codec }, "sink": { "postgres": sink } })
}

/// Waits for at least `least` rows, asserts that they are numbered 1, 2, 3 and so on, and returns their count.
async fn counts_to(bed: &Bed, table: &str, least: usize) -> usize {
    let (database, sql) = (bed.database().await, format!("SELECT n FROM {table} ORDER BY n"));
    until(table, TIMEOUT, async || database.query(&sql, &[]).await.is_ok_and(|rows| rows.len() >= least)).await;
    let numbers: Vec<i64> = database.query(&sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect();
    assert_eq!(numbers, Vec::from_iter(1..=numbers.len() as i64), "{table}");
    assert!(database.query("SELECT FROM tenure_rejected", &[]).await.unwrap().is_empty());
    numbers.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_record_is_stored_once_despite_truncated_streams_and_killed_holders() {
    let upstream = chunked(|request| {
        let is_events = request.contains("text/event-stream");
        let last = number_after(if is_events { "last-event-id: " } else { "after=" }, request);
        let record = |n| {
            if is_events {
                format!(":\r\nid: {n}\r\ndata: {{\"n\": {n}}}\r\n\r\n")
            } else {
                format!("{{\"n\": {n}}}\n")
            }
        };
        let mut pieces: Vec<String> = (last + 1..=last + 31).map(|n| chunk(&record(n))).collect();
        // Every response ends in the middle of a record. Most responses still end with a terminating chunk, as they do
        // when a load balancer cuts a stream. The others lack that chunk.
        let cut = record(last + 32);
        pieces.push(chunk(&cut[..cut.len() - 2]));
        pieces.extend((last % 5 != 1).then(|| END.to_owned()));
        (if is_events { EVENTS } else { "200 OK" }.to_owned(), pieces)
    });
    let mut bed = Bed::new(1, 2, &FeedPlan::new(1)).await;
    // These flows do not declare an order for their positions, so they cannot detect and drop duplicates. They avoid
    // duplicate rows only by resuming with the correct request.
    let events =
        |id| flow(id, json!({ "url": origin(&upstream), "events": true }), json!({ "position": "/id" }), "/data/n");
    let url = origin(&upstream) + "?after={position|0}";
    let lines = |id| flow(id, json!({ "url": url }), json!({ "position": "/n" }), "/n");
    let (api, names) = (bed.api(), ["e1", "e2", "e3", "l1", "l2", "l3"]);
    api.apply(&names.map(|id| if id.starts_with('e') { events(id) } else { lines(id) })).await.unwrap();
    for id in names {
        counts_to(&bed, id, 100).await;
    }
    let flows = bed.flows().await;
    assert_eq!(bed.of(&flows, 0).len(), 2, "flows of both kinds are on the other nodes");
    bed.kill(1);
    bed.kill(2);
    let mut rows = 0;
    for id in names {
        rows += counts_to(&bed, id, counts_to(&bed, id, 0).await + 70).await;
    }
    figure(format!("{} cut streams, 2 killed holders: {rows} rows, every id once", upstream.requests().len()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_headers_and_credentials_follow_a_redirect_only_to_the_same_origin() {
    let foreign = chunked(|request| {
        let n = number_after("last-event-id: ", request) + 1;
        (EVENTS.to_owned(), vec![chunk(&format!("retry: 200\nid: {n}\ndata: {n}\n\n")), END.to_owned()])
    });
    let elsewhere = origin(&foreign);
    let own = chunked(move |request| {
        let to = if request.starts_with("GET /v1/old") { "new" } else { &elsewhere };
        (format!("307 Temporary Redirect\r\nLocation: {to}"), Vec::new())
    });
    let mut bed = Bed::without_nodes(&["--reach", "127.0.0.1"], &FeedPlan::new(1));
    bed.add("all").await;
    let url = origin(&own).replace("//", "//me:p%40@") + "/v1/old";
    let http = json!({ "url": url, "events": true, "headers": { "X-Key": { "value": "MARKER" } } });
    let applied = bed.api().put(&flow("moved", http, json!({ "position": "/id" }), "/data")).await.unwrap();
    assert!(!applied.to_string().contains("MARKER"));
    counts_to(&bed, "moved", 3).await;
    assert!(own.requests()[1].starts_with("GET /v1/new "));
    assert!(
        own.requests().iter().all(|it| it.contains("x-key: MARKER") && it.contains("authorization: Basic bWU6cEA="))
    );
    assert!(foreign.requests().iter().all(|it| !it.contains("x-key") && !it.contains("authorization")));
    figure(format!("the other server received {:?}", foreign.requests()[1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_polling_flow_keeps_its_fencing_token_across_polls() {
    let upstream = chunked(|request| match number_after("after=", request) {
        6 => ("204 No Content".to_owned(), Vec::new()),
        last => {
            // The filter drops every item of the second page.
            let item = |at: u64| json!({ "at": at, "n": if at > 4 { at - 2 } else { at }, "wanted": last != 2 });
            let page = format!("{:#}", json!({ "items": [item(last + 1), item(last + 2)] }));
            (
                "200 OK\r\nContent-Type: application/json".to_owned(),
                vec![chunk(&page[..9]), chunk(&page[9..]), END.to_owned()],
            )
        }
    });
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let http = |every| json!({ "url": format!("{}/?after={{position|0}}", origin(&upstream)), "every": every });
    let polled = |id, every| {
        flow(id, http(every), json!({ "each": "/items", "position": "/at", "where": { "/wanted": true } }), "/n")
    };
    bed.api().apply(&[polled("often", "1s"), polled("seldom", "1h")]).await.unwrap();
    let before = bed.even().await;
    until("polling continues after an empty response", TIMEOUT, async || upstream.requests().len() > 5).await;
    assert_eq!((counts_to(&bed, "often", 4).await, counts_to(&bed, "seldom", 2).await), (4, 2));
    assert!(bed.flows().await.values().all(|it| it.state == "running" && it.token == before[&it.id].token));
    bed.api().tell("seldom", "suspend").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unusable_http_response_is_explained_in_the_reason_of_the_flow() {
    const RESPONSES: [(&str, bool, &str); 9] = [
        ("204 No Content", true, "source_ended"),
        ("401 Unauthorized", true, "responded with 401 Unauthorized (no {x-key})"),
        ("200 OK\r\nContent-Type: text/html", true, "responded with text/html"),
        (EVENTS, false, "`events: true`"),
        ("200 OK\r\nContent-Encoding: br", false, "responded with the encoding br"),
        ("302 Found\r\nLocation: /5", false, "redirects more than 5 times"),
        ("200 OK\r\nContent-Type: application/json", false, "raise the codec's max_line"),
        (HANGS, true, "connected, but no response within 10s"),
        ("200 OK", false, "set `every` if this URL is meant to be polled"),
    ];
    let upstream = chunked(|request| {
        (RESPONSES[number_after("GET /", request) as usize].0.to_owned(), vec![chunk("no MARKER"), END.to_owned()])
    });
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let api = bed.api();
    for (n, (_, events, expected)) in RESPONSES.into_iter().enumerate() {
        let mut http = json!({ "url": format!("{}/{n}", origin(&upstream)), "events": events, "headers": { "x-key": { "value": "MARKER" } } });
        http["every"] = json!(expected.contains("max_line").then_some("1s"));
        let id = format!("f{n}");
        api.put(&flow(&id, http, json!({ "max_line": 5 }), "/n")).await.unwrap();
        until(expected, TIMEOUT, async || api.flow(&id).await.unwrap()["reason"].to_string().contains(expected)).await;
    }
    let times = || upstream.requests().iter().filter(|request| request.starts_with("GET /0")).count();
    sleep(OBSERVATION_PERIOD).await;
    assert_eq!(times(), 1);
    api.tell("f0", "restart").await.unwrap();
    until("a restart sends one more request", TIMEOUT, async || times() == 2).await;
}
