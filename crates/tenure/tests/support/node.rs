//! One node in a directory of its own, with one flow named `f` that writes to the SQLite table `t`.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};
use tenure_fleet::{
    client::Api,
    process::{NodePlan, NodeProcess},
};
use tenure_testbed::port::free_address;

pub(crate) use super::cluster::program;
use super::{cluster::TIMEOUT, tokens::token_for};

/// The value of the node's `TOKEN` environment variable.
pub(crate) const TOKEN: &str = "made-up-token-4711";

/// Returns the document of flow `f`, which writes to the table `t`.
pub(crate) fn flow(source: Value, ndjson: Value, columns: Value) -> Value {
    let sink = json!({ "sqlite": { "path": "feeds.db", "table": "t", "columns": columns } });
    json!({ "id": "f", "source": source, "codec": { "ndjson": ndjson }, "sink": sink })
}

pub(crate) fn ingest() -> Value {
    json!({ "ingest": { "token": { "env": "TOKEN" } } })
}

pub(crate) fn increasing() -> Value {
    json!({ "position": { "at": "/seq", "order": "increasing" } })
}

/// Returns one NDJSON record for each sequence number.
pub(crate) fn records(numbers: impl IntoIterator<Item = u64>) -> String {
    numbers.into_iter().map(|seq| format!("{{\"seq\":{seq}}}\n")).collect()
}

pub(crate) struct Node {
    process: NodeProcess,
    pub(crate) plan: NodePlan,
    pub(crate) api: Api,
    dir: tempfile::TempDir,
}

impl Node {
    pub(crate) async fn start() -> Node {
        Node::start_with(&[], "").await
    }

    /// Starts a node with additional environment variables and with `config` as its `tenure.toml`.
    pub(crate) async fn start_with(env: &[(&str, &str)], config: &str) -> Node {
        Node::launch(program(), env, config).await
    }

    /// Starts a node with another binary, such as that of an earlier release.
    pub(crate) async fn start_as(program: PathBuf) -> Node {
        Node::launch(program, &[], "").await
    }

    async fn launch(program: PathBuf, env: &[(&str, &str)], config: &str) -> Node {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("tenure.toml"), config).expect("the configuration is written");
        let env = env.iter().chain(&[("TOKEN", TOKEN)]).map(|(name, value)| (name.to_string(), value.to_string()));
        let plan = NodePlan {
            program,
            dir: Some(dir.path().to_owned()),
            name: "n1".to_owned(),
            data: dir.path().join("data"),
            log: dir.path().join("log"),
            api: free_address(),
            peer: free_address(),
            join: Vec::new(),
            extra: Vec::new(),
            env: env.collect(),
        };
        let (process, api) = (plan.start().expect("the node starts"), Api::at(plan.api).with_timeout(TIMEOUT));
        let signer = plan.clone();
        let node = Node { process, plan, api: api.with_tokens(move || token_for(&signer)), dir };
        node.until("the node is ready", async || node.api.is_ready().await).await;
        node
    }

    /// Starts a node and applies the given flow.
    pub(crate) async fn running(document: &Value) -> Node {
        let node = Node::start().await;
        node.apply(document).await;
        node
    }

    /// Kills the node and starts `program` on the same data directory.
    pub(crate) async fn restart_as(&mut self, program: PathBuf) {
        self.process.kill().expect("the node is killed");
        self.plan.program = program;
        self.process = self.plan.start().expect("the node starts");
        self.until("the node is ready again", async || self.api.is_ready().await).await;
    }

    pub(crate) fn signal(&mut self, signal: rustix::process::Signal) {
        self.process.signal(signal).expect("the signal is sent");
        if signal == rustix::process::Signal::STOP {
            tenure_testbed::processes::wait_until_frozen(self.process.id());
        }
    }

    /// Starts a node under the resource limits given by these `prlimit` options.
    pub(crate) async fn limited(options: &str) -> Node {
        let mut node = Node::start().await;
        node.write("script", format!("#!/bin/sh\nexec prlimit --core=0 {options} '{}' \"$@\"\n", program().display()));
        // Write the executable from a separate process. If this process wrote it, another test's child process could
        // inherit the open file descriptor. Running the executable would then fail, because it would still be open for
        // writing.
        let installed = Command::new("install").args(["script", "limited"]).current_dir(&node.dir).status();
        assert!(installed.expect("install runs").success());
        node.restart_as(node.path("limited")).await;
        node
    }

    /// Returns the node's peak resident memory in MiB.
    pub(crate) fn peak_memory(&self) -> u64 {
        self.process_status("VmHWM:") / 1024
    }

    /// Returns the number that follows `label` in the kernel's status of the node's process. Sizes are in KiB.
    pub(crate) fn process_status(&self, label: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id())).expect("the node's status");
        let value = status.lines().find_map(|line| line.strip_prefix(label)).expect("the node is alive");
        value.trim_end_matches("kB").trim().parse().expect("a number")
    }

    pub(crate) async fn apply(&self, document: &Value) {
        self.api.put(document).await.expect("the flow is accepted");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Atomically replaces a file in the node's directory.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path("new"), content).expect("the file is written");
        fs::rename(self.path("new"), self.path(name)).expect("the file is renamed");
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.plan.log).expect("the log")
    }

    /// Runs a `tenure` command with the same resource limits as the node. Returns the command's exit code and all of
    /// its output.
    pub(crate) fn cli(&self, line: &str) -> (i32, String) {
        let mut command = Command::new(&self.plan.program);
        command.args(line.split_whitespace()).env("TENURE_SERVER", self.plan.api.to_string()).current_dir(&self.dir);
        let output = command.envs(self.plan.env.iter().cloned()).output().expect("the command runs");
        (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
    }

    pub(crate) async fn post(&self, body: impl Into<Vec<u8>>) -> (u16, String) {
        self.post_with(TOKEN, body).await
    }

    /// Waits until the flow is running and POSTs `body` to it. Returns the status and body of the response.
    pub(crate) async fn post_with(&self, token: &str, body: impl Into<Vec<u8>>) -> (u16, String) {
        self.until("the flow runs", async || self.view().await["state"] == "running").await;
        let _or_is_there = tenure_system::tls::provider().install_default();
        let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().expect("a client");
        let request = client.post(format!("http://{}/data/f", self.plan.api));
        let response = request.bearer_auth(token).body(body.into()).send().await.expect("the node responds");
        (response.status().as_u16(), response.text().await.expect("a body"))
    }

    pub(crate) async fn view(&self) -> Value {
        self.api.flow("f").await.unwrap_or_default()
    }

    /// Waits until the flow's reason or its last error has a detail text that contains `expected`. Returns the one that
    /// matched.
    pub(crate) async fn reports(&self, expected: &str) -> Value {
        let mut found = None;
        self.until(&format!("the flow reports {expected:?}"), async || {
            let view = self.view().await;
            let is_match = |reason: &&Value| reason["detail"].as_str().is_some_and(|detail| detail.contains(expected));
            found = [&view["reason"], &view["last_error"]].into_iter().find(is_match).cloned();
            found.is_some()
        })
        .await;
        found.unwrap_or_default()
    }

    /// Returns a column of the sink as text, or an empty list if the table does not exist yet.
    pub(crate) fn select(&self, column: &str, table: &str) -> Vec<String> {
        let read = || {
            let sink = Connection::open_with_flags(self.path("feeds.db"), OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            let mut query = sink.prepare(&format!("SELECT coalesce(cast({column} AS text), 'NULL') FROM {table}"))?;
            query.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()
        };
        read().unwrap_or_default()
    }

    pub(crate) fn rejected(&self) -> Vec<String> {
        self.select("error || ': ' || cast(raw AS text)", "tenure_rejected")
    }

    /// Waits until at least `count` rows are stored, and returns their values in `column`.
    pub(crate) async fn rows(&self, column: &str, count: usize) -> Vec<String> {
        self.until(&format!("{count} rows are stored"), async || self.select(column, "t").len() >= count).await;
        self.select(column, "t")
    }

    pub(crate) async fn until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let start = Instant::now();
        while !condition().await {
            if start.elapsed() > TIMEOUT {
                let (rows, view) = (self.select("1", "t").len(), self.view().await);
                panic!("timed out waiting until {what}; {rows} rows; {view}\n{}", self.plan.last_words(10));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
