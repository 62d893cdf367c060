//! The command line of the previous release against a node of this one.

use std::{
    net::TcpListener,
    path::Path,
    process::{Command, Output},
};

use serde_json::{Value, json};
use tenure_fleet::{
    documents::{self, Way},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};

use super::VERSION;
use crate::support::{
    cluster::{Bed, TIMEOUT, released},
    person::run_from_a_file,
};

/// Runs the released program, asserts its exit code, and returns its output.
pub(super) fn run(server: &str, line: &str, code: i32) -> String {
    let words = line.split_whitespace();
    let Output { status, stdout, stderr } = Command::new(released(VERSION))
        .args(words)
        .args(["--server", server])
        .output()
        .expect("the released program runs");
    let said = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    assert_eq!(status.code(), Some(code), "tenure {line}: {said}");
    said
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flow_and_node_commands_work_against_a_new_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut fleet = Fleet::new(Path::new(env!("CARGO_BIN_EXE_tenure")), dir.path());
    let n1 = fleet.plan(&[], &[]).expect("a plan");
    fleet.start(n1).expect("it starts");
    fleet.ready(n1, TIMEOUT).await.expect("it serves");
    let server = format!("http://{}", fleet.api(n1).address());
    let ask = |line: &str, code: i32| run(&server, line, code);

    let feeds = FeedServer::start(&FeedPlan::new(2)).expect("feeds");
    let sink = documents::sqlite(&dir.path().join("feeds.db"));
    let flows = [0, 1].map(|feed| documents::flow(&feeds, feed, Way::Tcp, &sink).to_string());
    let file = dir.path().join("flows.ndjson");
    std::fs::write(&file, flows.join("\n")).expect("the documents are written");
    let file = file.display();

    assert!(ask(&format!("check {file}"), 0).contains("2 documents"));
    assert!(ask(&format!("explain {file}"), 0).contains("f000: tcp -> ndjson -> sqlite"));
    assert!(ask(&format!("apply -f {file}"), 0).contains("2 created"));
    assert!(ask(&format!("apply -f {file}"), 0).contains("2 unchanged"));
    while !["f000", "f001"].iter().all(|flow| ask("flow ls --state running", 0).contains(flow)) {
        fleet.check().expect("the node lives");
    }
    let shown: Value = serde_json::from_str(&ask("flow show f000 --output json", 0)).expect("JSON");
    assert_eq!((&shown["node"], &shown["spec"]["id"]), (&json!("n1"), &json!("f000")));
    assert!(ask("flow why f000", 0).contains("f000 is running on n1"));
    ask("plan", 0);
    assert!(ask("node ls", 0).contains("n1"));
    assert!(ask("cluster status", 0).contains("ok"));

    ask("flow suspend f000", 0);
    assert!(ask("flow ls --state suspended", 0).contains("f000"));
    ask("flow resume f000", 0);
    ask("flow restart f001", 0);
    ask("flow move f001 --to n1", 0);
    ask("node cordon n1", 0);
    ask("node uncordon n1", 0);
    feeds.stop_production();
    ask("flow terminate f000 f001", 0);
    let verified: Value =
        serde_json::from_str(&ask(&format!("verify -f {file} --sequence seq --per feed --output json"), 0))
            .expect("JSON");
    assert_eq!(verified["sinks"][0]["flows"].as_array().map(Vec::len), Some(2), "{verified}");

    ask("flow suspend f000", 4);
    ask("flow rm f000", 0);
    ask("flow show f000", 3);
    ask("flow move f001", 2);
    let nobody = TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("its address");
    run(&format!("http://{nobody}"), "node ls", 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_catalog_gap_and_export_commands_work_against_a_new_server() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(2)).await;
    run_from_a_file(&mut bed, 2).await;
    let (server, dir) = (format!("http://{}", bed.api().address()), bed.fleet.dir().display());
    for (line, expected) in [
        ("cluster wait", ""),
        ("cluster members", "n1"),
        ("node show n1", env!("CARGO_PKG_VERSION")),
        ("catalog ls", "customers"),
        ("catalog show customers", "2 flows"),
        (&format!("catalog check {dir}/customers.json"), "0 bad rows"),
        ("flow tail c.1 --records 1", "seq"),
        ("flow rejected c.1", "no rejected records"),
        ("flow seek c.1 1 --yes", "c.1"),
        ("flow history c.1", "c.1"),
        ("flow acknowledge c.1", "c.1"),
        ("usage --by flow", "c.1"),
        ("events --since 1h", "c.1"),
        (&format!("cluster export -f {dir}/export.json"), "2 flows"),
        (&format!("cluster import -f {dir}/export.json"), "2 unchanged"),
    ] {
        let output = run(&server, line, 0);
        assert!(output.contains(expected), "tenure {line}: {output}");
    }
}
