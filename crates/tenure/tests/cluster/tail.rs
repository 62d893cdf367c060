//! Tests `tenure flow tail` and the dashboard's live records against real nodes.

use std::{
    io::{BufRead as _, BufReader},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use crate::support::{
    cluster::{Bed, TIMEOUT, program, until},
    node::{Node, TOKEN, flow, ingest, records},
    page::Page,
    person::says,
};

/// A running `tenure flow tail f --output json`. Its output is read only on demand, so it blocks in between.
struct Viewer {
    process: Child,
    lines: Receiver<Value>,
}

impl Viewer {
    /// Starts the command, and waits until it is attached to the flow's holder.
    fn attached(node: SocketAddr, options: &[&str]) -> Viewer {
        let mut command = Command::new(program());
        command.args(["flow", "tail", "f", "--output", "json", "--server", &node.to_string()]).args(options);
        let mut process = command.stdout(Stdio::piped()).spawn().expect("the command starts");
        let (output, (sender, lines)) = (process.stdout.take().expect("a pipe"), sync_channel::<Value>(0));
        thread::spawn(move || {
            let mut lines = BufReader::new(output).lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(serde_json::from_str(&line).expect("a line of JSON")))
        });
        let viewer = Viewer { process, lines };
        viewer.wait_for("attached", "");
        viewer
    }

    /// Returns the next line of the given kind that contains `text`.
    fn wait_for(&self, kind: &str, text: &str) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        let next = || self.lines.recv_timeout(deadline.checked_duration_since(Instant::now())?).ok();
        let found = std::iter::from_fn(next).find(|line| line["kind"] == kind && line.to_string().contains(text));
        found.unwrap_or_else(|| panic!("no line of the kind {kind} contains {text:?}"))
    }
}

impl Drop for Viewer {
    fn drop(&mut self) {
        drop((self.process.kill(), self.process.wait()));
    }
}

/// Starts an upstream that sends `text` ten times a second, for as long as a test may take.
fn repeating(text: impl Into<String>) -> Upstream {
    let text = text.into();
    Upstream::start(move |mut client| {
        client.line();
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            client.send(&text);
            thread::sleep(Duration::from_millis(100));
        }
    })
}

fn tcp(upstream: &Upstream, hello: &str) -> Value {
    json!({ "tcp": { "address": upstream.address.to_string(), "hello": hello } })
}

/// Applies the flow `f`, which writes to PostgreSQL, and waits until it runs.
async fn run_flow(bed: &mut Bed, upstream: &Upstream) {
    let columns = json!({ "seq": { "at": "/seq", "type": "bigint" } });
    let sink = json!({ "postgres": { "url": { "env": "PG_URL" }, "table": "t", "columns": columns } });
    let document = json!({ "id": "f", "source": tcp(upstream, "HELLO\n"), "codec": { "ndjson": {} }, "sink": sink });
    bed.api().put(&document).await.expect("the flow is accepted");
    bed.even().await;
}

async fn move_to(bed: &mut Bed, node: &str) {
    if bed.flows().await["f"].node.as_deref() != Some(node) {
        says(bed, &format!("flow move f --to {node}"), 0, "requested");
    }
    let api = bed.api();
    until(&format!("f runs on {node}"), TIMEOUT, || async {
        api.flow("f").await.is_ok_and(|flow| flow["state"] == "running" && flow["node"] == node)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tail_keeps_showing_records_when_the_flow_restarts_or_moves() {
    let upstream = repeating("{\"seq\":1}\n{\"seq\":\"two\",\"unmapped\":2}\nthree\n");
    let mut bed = Bed::new(1, 2, &FeedPlan::new(1)).await;
    run_flow(&mut bed, &upstream).await;
    move_to(&mut bed, "n2").await;
    let connections = upstream.requests().len();

    let mut viewer = Viewer::attached(bed.fleet.api(2).address(), &[]);
    assert_eq!(viewer.wait_for("record", ":1}")["record"], r#"{"seq":1}"#);
    assert!(viewer.wait_for("rejected", "three")["error"].as_str().is_some_and(|error| error.contains("JSON")));
    let by_table = viewer.wait_for("rejected", "two");
    assert!(by_table["error"].as_str().is_some_and(|error| error.contains("seq")), "{by_table}");
    let raw = Viewer::attached(bed.fleet.api(2).address(), &["--raw"]);
    for kind in ["record", "rejected"] {
        assert_eq!(raw.wait_for(kind, "two")["record"], r#"{"seq":"two","unmapped":2}"#);
    }
    drop(raw);
    assert_eq!(upstream.requests().len(), connections, "watching opens no connection to the upstream");

    says(&mut bed, "flow restart f", 0, "restarting");
    viewer.wait_for("connecting", "");
    viewer.wait_for("record", "");
    move_to(&mut bed, "n1").await;
    assert_eq!(viewer.wait_for("attached", "moved from n2 to n1")["node"], "n1");
    viewer.wait_for("record", "");

    // The viewer is connected to n3, which then becomes the holder too. Neither connection may block its shutdown.
    move_to(&mut bed, "n3").await;
    viewer.wait_for("attached", "moved from n1 to n3");
    bed.end(2, Signal::TERM).await;
    bed.assert_handed_over(2);
    bed.start(2).await;
    viewer.wait_for("attached", "watching flow f");
    viewer.wait_for("record", "");

    says(&mut bed, "flow suspend f", 0, "suspended");
    viewer.wait_for("ended", "flow f is suspended");
    assert!(viewer.process.wait().expect("the command exits").success());
    says(&mut bed, "flow tail f", 4, "flow f is suspended");
    says(&mut bed, "flow tail missing", 3, "flow_not_found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_tail_client_does_not_block_the_flow() {
    const RECORDS: u64 = 30_000;
    let node = Node::running(&flow(ingest(), json!({}), json!({ "seq": "/seq" }))).await;
    let viewer = Viewer::attached(node.plan.api, &[]);
    assert_eq!(node.post(records(0..RECORDS)).await.0, 204);
    node.rows("seq", RECORDS as usize).await;
    let (mut shown, mut skipped) = (0, 0);
    while shown + skipped < RECORDS {
        let line = viewer.lines.recv_timeout(TIMEOUT).expect("another line");
        shown += u64::from(line["kind"] == "record");
        skipped += line["count"].as_u64().unwrap_or_default();
    }
    assert!(shown > 0 && skipped > 0 && shown + skipped == RECORDS, "{shown} shown, {skipped} skipped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tail_prints_records_without_control_characters_or_secrets() {
    let upstream = repeating(format!("\u{1b}[2Jwelcome {TOKEN}\n"));
    let document = json!({
        "id": "f",
        "params": { "key": { "env": "TOKEN" } },
        "source": tcp(&upstream, "AUTH {key}\n"),
        "codec": { "lines": {} },
        "sink": { "stdout": {} },
    });
    let node = Node::running(&document).await;
    let (code, output) = node.cli("flow tail f --records 3");
    let records: Vec<&str> = output.lines().filter(|line| !line.starts_with("note: ")).collect();
    assert_eq!((code, records), (0, vec![r"\u{1b}[2Jwelcome {key}"; 3]), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raw_tail_prints_each_of_the_upstreams_records_with_its_outcome() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        let start = Instant::now();
        for seq in (1_u64..).take_while(|_| start.elapsed() < TIMEOUT) {
            let trade = format!("{{\"type\":\"trade\",\"price\":5,\"seq\":{seq}}}\n");
            client.send(format!("{trade}{trade}{{\"login\":\"{TOKEN}\"}}\n")).send(b"\x1b[2JK\xf6ln\n");
            thread::sleep(Duration::from_millis(100));
        }
    });
    let ndjson = json!({ "position": { "at": "/seq", "order": "increasing" }, "where": { "/type": "trade" } });
    let mut document = flow(tcp(&upstream, "AUTH {key} FROM {position|0}\n"), ndjson, json!({ "seq": "/seq" }));
    document["params"] = json!({ "key": { "env": "TOKEN" } });
    let node = Node::running(&document).await;
    let (code, output) = node.cli("flow tail f --raw --records 8");
    assert_eq!(code, 0, "{output}");
    for (start, end) in [
        (r#"accepted: {"type":"trade","price":5,"seq":"#, "}"),
        (r#"repeated: {"type":"trade","price":5,"seq":"#, "}"),
        ("filtered: ", r#"{"login":"{key}"}"#),
        ("rejected (not UTF-8", r"): \u{1b}[2JK\xf6ln"),
    ] {
        let count = output.lines().filter(|line| line.starts_with(start) && line.ends_with(end)).count();
        assert_eq!(count, 2, "{start}...{end} in {output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_shows_the_latest_records_of_a_flow_as_plain_text() {
    const MARKUP: &str = "<img src=x onerror=alert(1)>";
    let upstream = repeating(format!("{{\"note\":\"{MARKUP}\",\"unmapped\":1}}\n").repeat(5) + "<b>bold</b>\n");
    let node = Node::running(&flow(tcp(&upstream, "HELLO\n"), json!({}), json!({ "note": "/note" }))).await;
    let mut page = Page::open(&format!("http://{}/#flow=f", node.plan.api)).await;
    page.shows("rate", &["Peak", "records/s"], TIMEOUT).await;
    assert_eq!(page.eval("document.querySelector('#rate path').getAttribute('d')[0]").await, "M");
    assert_eq!(page.text("tail").await.trim(), "Live records Raw Watch records");

    let click = "document.querySelector('#tail button').click()";
    page.eval(click).await;
    page.shows("tail", &["Stop watching", MARKUP, "Rejected:", "<b>bold</b>"], TIMEOUT).await;
    // The first line is a notice. Once it has left the list, more records have arrived than the list keeps.
    let is_past_start = "!document.getElementById('tail').textContent.includes('watching flow f')";
    node.until("the list is full", async || page.eval(is_past_start).await == true).await;
    assert_eq!(page.eval("document.querySelectorAll('#tail li').length").await, 50);
    assert_eq!(page.eval("document.querySelectorAll('#tail img, #tail b').length").await, 0);
    page.eval(click).await;
    page.shows("tail", &["Watch records", MARKUP], TIMEOUT).await;

    page.eval(click).await;
    page.shows("tail", &["Stop watching", MARKUP], TIMEOUT).await;
    assert!(!page.text("tail").await.contains("unmapped"));
    page.eval("document.querySelector('#tail input').click()").await;
    page.shows("tail", &["Stop watching", "Accepted", MARKUP, "unmapped"], TIMEOUT).await;
    assert_eq!(node.cli("flow suspend f").0, 0);
    page.shows("tail", &["Watch records", "flow f is suspended"], TIMEOUT).await;
    assert!(page.complaints.is_empty(), "{:?}", page.complaints);
}
