//! Tests `tenure flow history`, `rejected` and `seek` through nodes that do not hold the flow.

use std::{
    fs,
    io::{Read as _, Write as _},
    process::Stdio,
    thread::sleep,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    node::{Node, flow, increasing, records},
    person::{command, on_terminal, write},
};

/// The worker that holds the flows. It alone has their SQLite file and their secret.
const HOLDER: usize = 2;
/// A worker that relays requests to the server, which is node 0.
const OTHER_WORKER: usize = 1;
/// The last record of the feed.
const LAST: u64 = 10;
/// The part of a history's JSON that marks an ongoing gap.
const ONGOING: &str = r#""ended_at":null"#;

/// Starts a server and two workers, each in a directory of its own. Only the holder gets the variable `SINK_URL`.
async fn three_nodes(url: &str) -> Bed {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    for role in ["all", "worker", "worker"] {
        let node = bed.plan(role);
        let dir = bed.fleet.dir().join(format!("host{node}"));
        fs::create_dir(&dir).expect("a directory");
        let plan = bed.fleet.plan_mut(node);
        plan.dir = Some(dir);
        if node == HOLDER {
            plan.extra.extend(["--label", "has=sink"].map(String::from));
            plan.env.push(("SINK_URL".to_owned(), url.to_owned()));
        }
        bed.start(node).await;
    }
    bed
}

/// Starts a feed that resumes after the requested position. Records 3 and 4 have a value that is not a number, and a
/// line that is not JSON follows record 4.
fn feed() -> Upstream {
    Upstream::start(|mut client| {
        for seq in client.position() + 1..=LAST {
            let value = if matches!(seq, 3 | 4) { json!("x") } else { json!(seq) };
            client.send(format!("{}\n", json!({ "seq": seq, "value": value })));
            if seq == 4 {
                client.send(b"\x1b[2J\xff\n");
            }
        }
        client.wait();
    })
}

fn document(id: &str, upstream: &Upstream, sink: &Value) -> Value {
    json!({
        "id": id,
        "labels": { "customer": "acme" },
        "source": upstream.tcp(),
        "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
        "sink": sink,
        "placement": { "require": { "has": "sink" } },
    })
}

/// Runs a command through a worker that does not hold the flow, and checks its exit code and output.
fn run(bed: &Bed, line: &str, code: i32, expected: &[&str]) -> String {
    let output = command(bed, OTHER_WORKER, line).output().expect("the command runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    figure(format!("$ tenure {line}\n{text}"));
    assert_eq!(output.status.code(), Some(code), "tenure {line}: {text}");
    expected.iter().for_each(|part| assert!(text.contains(part), "tenure {line}: no {part:?} in {text}"));
    text
}

/// Repeats a command until its JSON output satisfies `condition`, and returns that output.
async fn json_when(bed: &Bed, line: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let last = std::cell::RefCell::new(Value::Null);
    until(&format!("the expected output of `tenure {line}`"), TIMEOUT, || async {
        let output = command(bed, OTHER_WORKER, &format!("{line} --output json")).output().expect("the command runs");
        last.replace(serde_json::from_slice(&output.stdout).unwrap_or_default());
        condition(&last.borrow())
    })
    .await;
    last.into_inner()
}

fn has_gap(history: &Value, reason: &str, is_ongoing: bool) -> bool {
    let matches = |gap: &Value| gap["reason"] == reason && gap["ended_at"].is_null() == is_ongoing;
    history["gaps"].as_array().is_some_and(|gaps| gaps.iter().any(matches))
}

/// Uses every command on a flow whose sink accepts only numbers as `value`, until `fix` has returned the new sink.
/// `local_sink` is the same sink as the test's own process reaches it.
async fn every_command(bed: &mut Bed, sink: Value, fix: impl FnOnce() -> Value, local_sink: Value) {
    let upstream = feed();
    bed.api().put(&document("f", &upstream, &sink)).await.expect("the flow is accepted");
    write(bed, "f.json", document("f", &upstream, &local_sink));
    let verify = "verify -f f.json --sequence seq";

    json_when(bed, "flow rejected f", |page| page["total"] == 3).await;
    json_when(bed, "flow show f", |flow| flow["position"] == "10").await;
    json_when(bed, "flow history f", |history| history["availability"].is_number()).await;
    run(bed, "flow history f", 0, &["availability 100%", "no gaps", "does not reach back 24h"]);
    let listed = run(bed, "flow rejected f", 0, &[r"\u{1b}[2J\xff", "\"x\"", "3 rejected records"]);
    assert!(!listed.contains('\u{1b}'));
    let first = json_when(bed, "flow rejected f --limit 2", |page| page["next"].is_string()).await;
    let older = format!("flow rejected f --before {}", first["next"].as_str().expect("an ID"));
    let rest = json_when(bed, &older, Value::is_object).await;
    assert_eq!((rest["records"].as_array().map(Vec::len), &rest["next"]), (Some(1), &Value::Null), "{rest}");
    assert!(first["records"].as_array().expect("records").iter().all(|it| it["id"] != rest["records"][0]["id"]));
    run(bed, "flow rejected f --before x", 2, &["not the ID of a rejected record"]);

    assert_eq!(on_terminal(bed, "flow rejected f --replay", "n\n").0, 1);
    assert_eq!(upstream.requests().len(), 1, "a cancelled replay does not restart the flow");
    run(bed, "flow rejected f --replay", 0, &["reconnects", "0 replayed, 3 rejected again"]);
    let page = json_when(bed, "flow rejected f", Value::is_object).await;
    assert_eq!((&page["total"], &page["replay"]), (&json!(3), &Value::Null));

    // Once the column accepts text, only the line that is not JSON stays rejected.
    bed.api().put(&document("f", &upstream, &fix())).await.expect("the flow is accepted");
    run(bed, "flow rejected f --replay", 0, &["2 replayed, 1 rejected again"]);
    run(bed, verify, 0, &["10 rows: no violations"]);

    // A seek would extend the gap of the replays, which stays open until the silent feed has been connected for a while.
    let is_last_closed =
        |history: &Value| has_gap(history, "restarted", false) && !history.to_string().contains(ONGOING);
    json_when(bed, "flow history f", is_last_closed).await;
    let (code, asked) = on_terminal(bed, "flow seek f 7", "n\n");
    assert!(code == 1 && asked.contains("Move f back from position 10 to position 7?"), "{asked}");
    assert!(!upstream.requests().contains(&"FROM 7\n".to_owned()));
    run(bed, "flow seek f 7", 0, &["stored twice", "from position 10 to position 7"]);
    let history = json_when(bed, "flow history f", |history| has_gap(history, "seek", false)).await;
    let seek = history["gaps"].as_array().and_then(|gaps| gaps.last()).expect("a gap");
    assert_eq!((&seek["kind"], &seek["position_before"]), (&json!("planned"), &json!("10")), "{seek}");
    assert_eq!(seek["position_after"], "8", "{seek}");
    assert!(history["availability"].as_f64().is_some_and(|share| share < 1.0), "{history}");
    json_when(bed, verify, |report| report.to_string().contains(r#""rows":13"#)).await;
    run(bed, verify, 0, &["13 rows", "no violations"]);

    // The last holder of a suspended flow still reads its database.
    run(bed, "flow suspend f", 0, &[]);
    json_when(bed, "flow history f", |history| has_gap(history, "suspended", true)).await;
    run(bed, "flow rejected f", 0, &["1 rejected record"]);
    run(bed, "flow rejected f --replay", 4, &["resume it first"]);
    run(bed, "flow seek f 9", 0, &["when it is resumed"]);
    run(bed, "flow resume f", 0, &[]);
    let has_resumed = |history: &Value| has_gap(history, "suspended", false) && !history.to_string().contains(ONGOING);
    json_when(bed, "flow history f", has_resumed).await;
    assert_eq!(upstream.requests().last().map(String::as_str), Some("FROM 9\n"));
    run(bed, "flow history f --since 1h", 0, &["Position was changed", "10 -> 8", "Suspended", "availability"]);
    let all = json_when(bed, "flow history --label customer=acme", Value::is_object).await;
    assert!(all["flows"][0]["gaps"].as_u64() >= Some(3) && all["availability"].is_number(), "{all}");
    run(bed, "flow history -l customer=acme", 0, &["over 1 flow"]);

    // Without the holder, no node can read the database. That must not look like a flow without gaps or rejections.
    bed.end(HOLDER, Signal::TERM).await;
    let history = json_when(bed, "flow history f", |history| has_gap(history, "no_node", true)).await;
    assert!(history["availability"].is_null() && history["not_recorded"].to_string().contains("n3"), "{history}");
    run(bed, "flow history -l customer=acme", 0, &["unknown", "in a gap", "not included: 1 flow"]);
    run(bed, "flow rejected f", 5, &["cannot read the rejected records", "n3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_commands_work_on_a_sqlite_file_that_only_the_holder_can_access() {
    let bed = &mut three_nodes("").await;
    let sink =
        |path| json!({ "sqlite": { "path": path, "table": "t", "columns": { "seq": "/seq", "value": "/value" } } });
    let database = rusqlite::Connection::open(bed.fleet.dir().join("host2/f.db")).expect("a database");
    let table = "CREATE TABLE t (seq INTEGER, value TEXT);
        CREATE TRIGGER numbers BEFORE INSERT ON t WHEN NEW.value = 'x' BEGIN SELECT RAISE(ABORT, 'not a number'); END";
    database.execute_batch(table).expect("the table is created");
    let fix = move || {
        database.execute_batch("DROP TRIGGER numbers").expect("the trigger is dropped");
        sink("f.db")
    };
    every_command(bed, sink("f.db"), fix, sink("host2/f.db")).await;
    assert!(!bed.fleet.dir().join("host0/f.db").exists(), "a read creates no file");
}

#[cfg(feature = "mongodb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_commands_work_on_a_mongodb_database_that_only_the_holder_can_access() {
    let server = tenure_testbed::mongodb::MongoDb::replica_set();
    let url = format!("{}/feeds", server.url());
    let bed = &mut three_nodes(&url).await;
    let sink = |url: Value, is_strict: bool| {
        let value = if is_strict { json!({ "at": "/value", "type": "long" }) } else { json!("/value") };
        json!({ "mongodb": { "url": url, "collection": "t", "fields": { "seq": "/seq", "value": value } } })
    };
    let local_sink = sink(json!({ "file": write(bed, "url", &url) }), false);
    let from_env = || json!({ "env": "SINK_URL" });
    every_command(bed, sink(from_env(), true), || sink(from_env(), false), local_sink).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarting_a_flow_cancels_a_stalled_replay() {
    let (bed, upstream) = (&mut three_nodes("").await, feed());
    let sink = json!({ "sqlite": { "path": "f.db", "table": "t", "columns": { "seq": "/seq" } } });
    bed.api().put(&document("f", &upstream, &sink)).await.expect("the flow is accepted");
    json_when(bed, "flow show f", |flow| flow["position"] == "10").await;
    let database = rusqlite::Connection::open(bed.fleet.dir().join("host2/f.db")).expect("a database");
    database.execute_batch("ALTER TABLE t RENAME COLUMN seq TO other").expect("the column is renamed");

    let log = bed.fleet.dir().join("replay.log");
    let mut replay = command(bed, OTHER_WORKER, "flow rejected f --replay");
    replay.stdin(Stdio::null()).stderr(fs::File::create(&log).expect("a file"));
    let mut replay = replay.spawn().expect("the command starts");
    let prints = async |text: &str| {
        until(text, TIMEOUT, || async { fs::read_to_string(&log).is_ok_and(|log| log.contains(text)) }).await;
    };
    prints("(sink_refuses); still waiting").await;
    run(bed, "flow rejected f", 0, &["a replay is in progress, with 1 to go"]);
    bed.end(OTHER_WORKER, Signal::TERM).await;
    prints("cannot be reached").await;
    bed.start(OTHER_WORKER).await;
    run(bed, "flow restart f", 0, &[]);
    prints("was cancelled").await;
    assert_eq!(replay.wait().expect("the command exits").code(), Some(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_impossible_seek_or_replay_is_refused_with_an_explanation() {
    let (bed, upstream) = (&mut three_nodes("").await, Upstream::sending(records(1..=3)));
    let sqlite = json!({ "sqlite": { "path": "f.db", "table": "t", "columns": { "seq": "/seq" } } });
    let mut documents = [("f", &sqlite), ("plain", &sqlite), ("out", &json!({ "stdout": {} }))]
        .map(|(id, sink)| document(id, &upstream, sink));
    documents[1]["codec"] = json!({ "ndjson": {} });
    for document in &mut documents {
        document["source"]["tcp"]["hello"] = json!("GO\n");
        bed.api().put(document).await.expect("the flow is accepted");
    }
    json_when(bed, "flow show f", |flow| flow["position"] == "3").await;

    run(bed, "flow seek plain 1", 4, &["has no position"]);
    run(bed, "flow seek out 1", 4, &["keeps no position"]);
    run(bed, "flow seek f 1\u{1b}", 1, &["control character"]);
    run(bed, &format!("flow seek f {}", "9".repeat(5_000)), 1, &["longer than 4096 bytes"]);
    run(bed, "flow rejected out", 4, &["rejected/out.ndjson", "n3"]);
    run(bed, "flow rejected out --replay", 4, &["only a database"]);
    run(bed, "flow history out", 0, &["unknown", "`stdout` has none"]);
    run(bed, "flow history -l customer=nobody", 3, &["no flow matches"]);
    for line in ["flow history missing", "flow rejected missing", "flow seek missing 1"] {
        run(bed, line, 3, &["flow_not_found"]);
    }
    run(bed, "flow rejected f --replay", 0, &["nothing to replay"]);
    assert!(bed.api().flow("f").await.expect("the flow")["token"].to_string().ends_with(".0\""), "f has not restarted");

    let all = json_when(bed, "flow history -l customer=acme", |all| all["flows_not_recorded"] == 1).await;
    assert_eq!(all["flows"][0]["flow"], "out");
    run(bed, "flow seek f 100", 0, &["skips the records", "does not send its position"]);
    run(bed, "flow seek f -1", 0, &["to position -1"]);
}

#[tokio::test]
async fn a_seek_to_a_position_of_another_type_needs_force() {
    let upstream = Upstream::start(|mut client| {
        let last = if client.line() == "FROM 0\n" { 3 } else { 0 };
        client.send(records(1..=last)).wait();
    });
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    node.until("the position is reported", async || node.view().await["position"] == "3").await;
    let generation = node.view().await["generation"].clone();

    let (code, output) = node.cli("flow seek f 2026-03-01");
    let expected = "the position 2026-03-01 is a date or time, but the flow's stored position 3 is a number";
    assert!(code == 1 && output.contains(expected) && output.contains("--force"), "{output}");
    assert_eq!(node.view().await["generation"], generation);

    assert_eq!(node.cli("flow seek f 2026-03-01 --force").0, 0);
    node.until("the flow has reconnected", async || upstream.requests().len() == 2).await;
    assert_eq!(upstream.requests(), ["FROM 0\n", "FROM 2026-03-01\n"]);
}

#[tokio::test]
async fn a_seek_prints_the_exact_position_that_is_needed_to_undo_it() {
    const BEYOND_THE_FEED: u64 = 1_000_000;
    let upstream = Upstream::start(|mut client| {
        let first = client.position() + 1;
        let mut stream = client.into_stream();
        for seq in first..BEYOND_THE_FEED {
            if stream.write_all(records([seq]).as_bytes()).is_err() {
                return;
            }
            sleep(Duration::from_millis(10));
        }
        drop(stream.read_to_end(&mut Vec::new()));
    });
    let node = Node::running(&flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" }))).await;
    let stored = || node.select("seq", "t").len();
    node.until("the sink is ahead of the reported position", async || {
        let reported = node.view().await["position"].as_str().and_then(|it| it.parse::<usize>().ok());
        reported.is_some_and(|reported| stored() > reported + 10)
    })
    .await;

    let (_, output) = node.cli(&format!("flow seek f {BEYOND_THE_FEED}"));
    node.until("the flow has reconnected", async || upstream.requests().len() == 2).await;
    let last = stored();
    assert!(output.contains(&format!("forward from position {last} to position {BEYOND_THE_FEED}")), "{output}");
    assert!(!output.contains("has reported"), "{output}");

    assert_eq!(node.cli(&format!("flow seek f {last}")).0, 0);
    let rows = node.rows("seq", last + 10).await;
    assert_eq!(rows, Vec::from_iter((1..=rows.len()).map(|seq| seq.to_string())));
}
