//! Tests of common host conditions: a low limit on open files, a log pipe that nothing reads, and a closed terminal.

use std::{
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tenure_fleet::{
    client::{Api, FlowInfo},
    documents::{self, Way},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};
use tenure_testbed::port::free_address;
use tokio::time::sleep;

/// Timeout for every wait in this file. A passing test never comes close to it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Shell commands that redirect standard error to a full pipe that is never read. The process that holds the pipe exits
/// with the node.
const FULL_PIPE: &str = "exec 2> >(exec tail --pid=$$ -f /dev/null); timeout 0.3 cat /dev/zero >&2";

/// Nodes that are each started from a shell with a custom set-up.
struct Hosts {
    fleet: Fleet,
    dir: tempfile::TempDir,
}

impl Hosts {
    fn new() -> Hosts {
        let dir = tempfile::tempdir().expect("a directory");
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/hosts/prepared.sh");
        Hosts { fleet: Fleet::new(&program, dir.path()), dir }
    }

    /// Starts a node from a shell that first runs `prepare`, and waits until the node is ready.
    async fn add(&mut self, prepare: &str, extra: &[&str]) -> usize {
        let env = [("PREPARE", prepare), ("NODE", env!("CARGO_BIN_EXE_tenure"))];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let node = self.fleet.plan(extra, &env).expect("a plan");
        self.fleet.start(node).expect("the process starts");
        self.fleet.ready(node, TIMEOUT).await.expect("the node serves");
        node
    }

    fn api(&self, node: usize) -> Api {
        self.fleet.api(node).with_timeout(Duration::from_secs(5))
    }

    async fn run(&self, node: usize, flows: &[Value]) {
        let applied = self.api(node).apply(flows).await.expect("the flows are applied");
        assert_eq!((applied.applied, applied.failed), (flows.len() as u64, 0), "{:?}", applied.first_failure());
    }

    fn sink(&self) -> Value {
        documents::sqlite(&self.dir.path().join("feeds.db"))
    }

    fn feeds(&self, server: &FeedServer, count: usize) -> Vec<Value> {
        (0..count).map(|feed| documents::flow(server, feed, Way::Tcp, &self.sink())).collect()
    }

    /// Sends a signal that should shut the node down gracefully, and waits for a successful exit.
    async fn shut_down(&mut self, node: usize, signal: Signal) {
        self.fleet.signal(node, signal).expect("the signal is sent");
        let process = self.fleet.process(node).expect("a process");
        let ended = process.end_within(TIMEOUT).await.expect("a status");
        assert_eq!(ended.map(|status| status.code()), Some(Some(0)), "{}", self.fleet.plan_of(node).last_words(20));
        // Remove the process from the fleet, so that `check` does not report the exit as a crash.
        self.fleet.kill(node).expect("nothing is left of it");
    }

    fn output(&self, node: usize) -> String {
        self.fleet.plan_of(node).last_words(1000)
    }
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the number of running flows and the reasons of the waiting ones.
async fn states(api: &Api) -> (usize, Vec<Value>) {
    let flows = api.flows().await.expect("the API answers");
    let running = flows.values().filter(|flow| flow.state == "running").count();
    let reason = |flow: &FlowInfo| flow.reason.clone().unwrap_or_default();
    (running, flows.values().filter(|flow| flow.state == "waiting").map(reason).collect())
}

#[tokio::test]
async fn a_node_raises_its_open_file_limit_but_exec_commands_keep_the_original_limit() {
    let mut hosts = Hosts::new();
    let config = hosts.dir.path().join("tenure.toml");
    std::fs::write(&config, "[exec.limit]\ncommand = [\"sh\", \"-c\", \"ulimit -Sn; exec sleep 600\"]\n").unwrap();
    let server = FeedServer::start(&FeedPlan::new(150)).expect("a feed server");
    let node = hosts.add("ulimit -Sn 128", &["--config", config.to_str().unwrap()]).await;
    hosts.run(node, &hosts.feeds(&server, 150)).await;
    let file = hosts.dir.path().join("limit.db");
    let command = json!({
        "id": "limit", "source": { "exec": { "name": "limit" } }, "codec": { "lines": {} },
        "sink": { "sqlite": { "path": &file, "table": "said", "columns": { "line": "" } } },
    });
    hosts.run(node, &[command]).await;
    until("all of them run", async || states(&hosts.api(node)).await.0 == 151).await;
    until("the command's limit is the shell's", async || {
        let output = rusqlite::Connection::open(&file)
            .and_then(|db| db.query_row("SELECT line FROM said", [], |row| row.get::<_, String>(0)));
        output.is_ok_and(|output| output.trim() == "128")
    })
    .await;
    hosts.shut_down(node, Signal::TERM).await;
}

#[tokio::test]
async fn a_node_runs_only_as_many_flows_as_its_open_file_limit_allows() {
    let mut hosts = Hosts::new();
    let server = FeedServer::start(&FeedPlan::new(320)).expect("a feed server");
    let node = hosts.add("ulimit -n 300", &[]).await;
    hosts.run(node, &hosts.feeds(&server, 320)).await;
    until("each runs or waits", async || {
        let (running, waiting) = states(&hosts.api(node)).await;
        running > 100 && running + waiting.len() == 320
    })
    .await;
    let (_, waiting) = states(&hosts.api(node)).await;
    assert!(
        waiting.len() > 320 - 225,
        "a quarter of the 300 descriptors is reserved, but only {} flows are waiting",
        waiting.len()
    );
    for reason in &waiting {
        assert_eq!(reason["code"], "paced", "{reason}");
        let detail = reason["detail"].as_str().unwrap_or_default();
        assert!(detail.contains("limit of 300 open files") && detail.contains("LimitNOFILE="), "{detail}");
    }

    // Many idle API connections must leave enough file descriptors for the store. Closing the connections must free the
    // descriptors that they used.
    let api = hosts.fleet.api(node).address();
    let crowd: Vec<TcpStream> = (0..200).filter_map(|_| TcpStream::connect(api).ok()).collect();
    assert_eq!(crowd.len(), 200, "the kernel accepts the connections");
    drop(crowd);
    until("the API answers again", async || hosts.api(node).flows().await.is_ok()).await;

    // Another node can still connect to this node, and takes over the flows for which this node has too few file
    // descriptors.
    let other = hosts.add("", &["--role", "worker"]).await;
    until("the other node runs its share", async || {
        let flows = hosts.api(node).flows().await.expect("the API answers");
        let there = |flow: &&FlowInfo| flow.node.as_deref() == Some(hosts.fleet.name(other)) && flow.state == "running";
        flows.values().filter(there).count() == 160
    })
    .await;

    let stopped = hosts.fleet.api(node).tell(server.name(0), "suspend").await;
    assert!(stopped.is_ok(), "{stopped:?}");
    hosts.shut_down(node, Signal::TERM).await;
}

#[tokio::test]
async fn the_api_still_responds_when_flows_need_more_sqlite_files_than_the_node_can_open() {
    let mut hosts = Hosts::new();
    let server = FeedServer::start(&FeedPlan::new(260)).expect("a feed server");
    let node = hosts.add("ulimit -n 300", &[]).await;
    let flow = |feed| {
        let file = hosts.dir.path().join(format!("{feed}.db"));
        documents::flow(&server, feed, Way::Tcp, &documents::sqlite(&file))
    };
    hosts.run(node, &(0..260).map(flow).collect::<Vec<_>>()).await;
    until("each runs or waits", async || {
        let (running, waiting) = states(&hosts.api(node)).await;
        running > 30 && running + waiting.len() == 260
    })
    .await;
    for flow in 0..20 {
        let stopped = hosts.fleet.api(node).tell(server.name(flow), "suspend").await;
        assert!(stopped.is_ok(), "{flow}: {stopped:?}");
    }
    hosts.shut_down(node, Signal::TERM).await;
}

#[tokio::test]
async fn a_node_whose_log_pipe_is_closed_or_full_still_hands_over_its_flows_at_shutdown() {
    let mut hosts = Hosts::new();
    let server = FeedServer::start(&FeedPlan::new(6)).expect("a feed server");
    let first = hosts.add("", &[]).await;
    hosts.run(first, &hosts.feeds(&server, 6)).await;
    // Test two broken log pipes. For the first node, the process that reads the log exits. For the second node, that
    // process stays alive but never reads.
    for prepare in ["exec 2> >(head -n 1)", FULL_PIPE] {
        let node = hosts.add(prepare, &["--role", "worker"]).await;
        let name = hosts.fleet.name(node).to_owned();
        let api = hosts.api(first);
        let on_it = async || {
            let flows = api.flows().await.expect("the API answers");
            let on_it = flows.values().filter(|flow| flow.node.as_ref() == Some(&name)).count();
            (on_it, flows.values().all(|flow| flow.state == "running"))
        };
        until("it has its share", async || on_it().await == (3, true)).await;
        hosts.shut_down(node, Signal::TERM).await;
        assert_eq!(on_it().await.0, 0, "the node's flows are handed over before it exits: {prepare}");
    }
}

#[tokio::test]
async fn sighup_shuts_down_a_node_that_runs_in_a_terminal() {
    let mut hosts = Hosts::new();
    let node = hosts.add("exec 0<>/dev/ptmx", &[]).await;
    hosts.shut_down(node, Signal::HUP).await;
    assert!(hosts.output(node).contains("finished handing over this node's flows"), "{}", hosts.output(node));

    let mut hosts = Hosts::new();
    let node = hosts.add("exec 0<>/dev/ptmx; trap '' HUP", &[]).await;
    hosts.fleet.signal(node, Signal::HUP).unwrap();
    // The node must survive the SIGHUP. No sleep is needed before checking, because the node receives the signal before
    // it receives this request.
    assert!(hosts.api(node).is_ready().await);
    hosts.shut_down(node, Signal::TERM).await;
    // The node has exited, so its log is complete.
    assert!(!hosts.output(node).contains("SIGHUP"), "{}", hosts.output(node));
}

#[tokio::test]
async fn a_node_without_a_terminal_logs_and_ignores_sighup() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let (api, peer) = (free_address(), free_address());
    let child_of = std::process::id().to_string();
    // `setsid` starts a new session without a controlling terminal, wherever this test runs.
    let mut node = Command::new("env")
        .args([
            "--default-signal=HUP",
            "setsid",
            env!("CARGO_BIN_EXE_tenure"),
            "demo",
            "--child-of",
            &child_of,
            "--",
            "up",
            "--data",
        ])
        .arg(dir.path().join("data"))
        .args(["--api", &api.to_string(), "--peer", &peer.to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let signal = |signal| kill_process(Pid::from_raw(node.id().cast_signed()).unwrap(), signal).unwrap();
    let output = || std::fs::read_to_string(&log).unwrap();
    let serving = Api::at(api).with_timeout(Duration::from_secs(2));
    until("it serves", async || serving.is_ready().await).await;
    signal(Signal::HUP);
    until("the node logs the SIGHUP", async || output().contains("ignoring SIGHUP")).await;
    assert!(serving.is_ready().await);
    signal(Signal::TERM);
    assert_eq!(node.wait().unwrap().code(), Some(0), "{}", output());
}
