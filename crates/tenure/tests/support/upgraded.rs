//! Starts a node of this release on data that an earlier release stored. The READMEs in `released/` describe the data.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Instant,
};

use reqwest::Method;
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};
use tenure_fleet::{client::Api, fleet::Fleet};
use tenure_identity::http;
use tokio::net::TcpListener;

use super::{
    cluster::{TIMEOUT, until},
    partner::Partner,
};

/// The last record of each feed when the fixtures were recorded.
pub(crate) const THEN: i64 = 40;
/// The last record of each feed after the upgrade.
pub(crate) const NOW: i64 = 60;

/// The releases that have a fixture for each connector.
pub(crate) const WITH_CONNECTOR_FIXTURES: [&str; 3] = ["0.3.0", "0.4.0", "0.5.0"];

const RECEIVER: &str = "127.20.0.1:9099";
const SIGNALING: &str = "http://127.20.0.1:9074/dataflows";

/// The directory with the fixtures of a release.
pub(crate) fn fixtures(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(version)
}

/// Extracts an archive of a release's data into a new directory.
pub(crate) fn extract(version: &str, archive: &str) -> tempfile::TempDir {
    let (files, dir) = (fixtures(version), tempfile::tempdir().expect("a directory"));
    let unpacked = Command::new("tar").arg("-xzf").arg(files.join(archive)).arg("-C").arg(dir.path()).status();
    assert!(unpacked.expect("tar is installed").success());
    dir
}

/// Like [`extract`], but adds a `tenure.toml` whose feeds end at record [`NOW`].
pub(crate) fn unpack(version: &str, archive: &str) -> tempfile::TempDir {
    let dir = extract(version, archive);
    let config = fs::read_to_string(fixtures(version).join("tenure.toml")).expect("the configuration");
    let longer = config.replace(&format!("-lt {THEN} "), &format!("-lt {NOW} "));
    assert_ne!(config, longer);
    fs::write(dir.path().join("tenure.toml"), longer).expect("the configuration is written");
    dir
}

/// Starts node `n1` in an unpacked directory and waits until it is ready.
pub(crate) async fn start_in(dir: &Path, env: &[(String, String)]) -> Fleet {
    let mut fleet = Fleet::new(Path::new(env!("CARGO_BIN_EXE_tenure")), dir).with_tokens(super::tokens::token_for);
    let node = fleet.plan(&[], env).expect("a plan");
    fleet.plan_mut(node).dir = Some(dir.to_owned());
    fleet.start(node).expect("the node starts");
    fleet.ready(node, TIMEOUT).await.expect("the node is ready");
    fleet
}

/// Checks that the node has exactly the flows in `flows.ndjson`, with the same documents, states and history.
pub(crate) async fn assert_same_flows(api: &Api, dir: &Path) {
    let recorded = fs::read_to_string(dir.join("flows.ndjson")).expect("the recorded flows");
    let recorded: Vec<Value> = recorded.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(api.flows().await.expect("the flows").len(), recorded.len());
    for then in &recorded {
        let id = then["id"].as_str().expect("an id");
        until(&format!("{id} is {}", then["state"]), TIMEOUT, || async {
            api.flow(id).await.is_ok_and(|now| now["state"] == then["state"])
        })
        .await;
        let now = api.flow(id).await.expect("the flow");
        for field in ["desired", "generation", "labels", "spec", "catalog", "transfer"] {
            assert_eq!(now[field], then[field], "{field} of {id}");
        }
        assert_keeps(&now["actions"], &then["actions"]);
        // Leave timestamps out of the comparison. The times of a flow's moves are kept only in memory, so they are lost
        // on restart.
        let stored = |one: &Value| ["epoch", "node", "why"].map(|field| one[field].clone());
        let past = |flow: &Value| Vec::from_iter(flow["past"].as_array().expect("a history").iter().map(stored));
        assert!(past(&now).starts_with(&past(then)), "{id} lost its history: {now}");
    }
}

/// Checks that `now` has every value of `then`. Objects may have gained fields, and a `detail` is only a description.
pub(crate) fn assert_keeps(now: &Value, then: &Value) {
    match (now, then) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, value) in fields.iter().filter(|(name, _)| *name != "detail") {
                assert_keeps(&now[name], value);
            }
        }
        (Value::Array(now), Value::Array(then)) if now.len() == then.len() => {
            now.iter().zip(then).for_each(|(now, then)| assert_keeps(now, then));
        }
        _ => assert_eq!(now, then),
    }
}

/// Returns a table's number of rows, its number of distinct `seq` values, and its highest `seq`. All are zero if the
/// table is missing.
pub(crate) fn rows(dir: &Path, table: &str) -> (i64, i64, i64) {
    let sql = format!("SELECT count(*), count(DISTINCT seq), max(seq) FROM {table}");
    sink(dir).query_row(&sql, [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).unwrap_or_default()
}

/// Waits until a table contains the last record, number [`NOW`]. Then checks that every record is stored exactly once.
pub(crate) async fn assert_complete(dir: &Path, table: &str) {
    until(&format!("{table} has record {NOW}"), TIMEOUT, async || rows(dir, table).2 == NOW).await;
    assert_eq!(rows(dir, table), (NOW, NOW, NOW), "{table} has each record once");
}

fn sink(dir: &Path) -> Connection {
    Connection::open_with_flags(dir.join("feeds.db"), OpenFlags::SQLITE_OPEN_READ_ONLY).expect("the sink")
}

/// Runs a command against the fleet's node and with its environment. Asserts that it succeeds, and returns its output.
pub(crate) fn succeeds(fleet: &Fleet, line: &str) -> String {
    let output = run(fleet, line);
    assert!(output.status.success(), "tenure {line}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

pub(crate) fn run(fleet: &Fleet, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(line.split_whitespace()).current_dir(fleet.dir()).envs(fleet.plan_of(0).env.clone());
    command.env("TENURE_SERVER", fleet.api(0).address().to_string()).output().expect("the command runs")
}

pub(crate) fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("a recorded file")).expect("JSON")
}

pub(crate) async fn get(api: &Api, path: &str) -> Value {
    serde_json::from_str(&api.call(Method::GET, path, None).await.expect("a response")).expect("JSON")
}

/// A node that was started on data from an earlier release, and the HTTP server that its HTTP sinks post to.
pub(crate) struct Upgraded {
    pub(crate) fleet: Fleet,
    receiver: Partner,
    http: reqwest::Client,
    dir: tempfile::TempDir,
}

impl Upgraded {
    /// Starts the node in a directory created by [`unpack`]. That directory lacks the file that the catalog reads, so
    /// the flows and their secrets can only come from the store.
    pub(crate) async fn start(dir: tempfile::TempDir, env: &[(String, String)]) -> Upgraded {
        // The fixtures use fixed network addresses, so only one test can use them at a time. Every test binds
        // `RECEIVER` first, which acts as a lock on all of the addresses.
        let start = Instant::now();
        let listener = loop {
            match TcpListener::bind(RECEIVER).await {
                Ok(listener) => break listener,
                Err(error) => assert!(start.elapsed() < TIMEOUT, "cannot listen on {RECEIVER}: {error}"),
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        };
        let receiver = Partner::on(listener);
        let http = http::plain().timeout(TIMEOUT).build().expect("a client");
        Upgraded { fleet: start_in(dir.path(), env).await, receiver, http, dir }
    }

    /// Checks that everything in the store is intact, and that each flow continues where it stopped.
    pub(crate) async fn assert_everything_continues(&self) {
        assert_same_flows(self.fleet.api(0), self.dir.path()).await;
        self.assert_flows_continue().await;
    }

    /// Checks that each flow continues where it stopped.
    pub(crate) async fn assert_flows_continue(&self) {
        self.assert_stored_with_key("sealed").await;
        self.assert_posted("posted", "key-of-posted").await;
        self.assert_transfers_continue().await;
        self.assert_catalog_continues().await;
    }

    /// Checks the transfer of EDC's older API, the pull transfer and the control plane's registration.
    pub(crate) async fn assert_additions_of_0_3_0_continue(&self) {
        self.assert_posted("legacy", "key-of-legacy").await;

        let address = self.recorded("pulled.json")["dataAddress"].take();
        let request = self.http.get(address["endpoint"].as_str().expect("a URL")).header("Last-Event-ID", THEN);
        let request = request.bearer_auth(address["endpointProperties"][0]["value"].as_str().expect("a token"));
        let mut response = request.send().await.and_then(|it| it.error_for_status()).expect("the token is valid");
        let expected: String = (THEN + 1..=NOW).map(|seq| format!("{{\"seq\":{seq},\"key\":\"pulled\"}}\n")).collect();
        let mut body = Vec::new();
        while body.len() < expected.len() {
            body.extend(response.chunk().await.expect("the body is read").expect("the feed stays open"));
        }
        assert_eq!(String::from_utf8_lossy(&body), expected);

        let removal = self.http.delete(SIGNALING.replace("dataflows", "controlplanes/edc")).send().await;
        assert_eq!(removal.expect("a response").status(), 204, "the registration exists");
    }

    /// Checks that the catalog's history, its pause and the holds are unchanged. Call this before any request that adds
    /// to the history.
    pub(crate) async fn assert_same_history_and_holds(&self) {
        let api = self.fleet.api(0);
        assert_keeps(&get(api, "/v1/catalogs/customers/history").await, &self.recorded("history.json"));
        assert_keeps(&get(api, "/v1/holds").await, &self.recorded("holds.json"));
        assert_eq!(get(api, "/v1/catalogs/customers").await["paused"], true);
    }

    /// Checks that the gateway serves its transfer, that the hold applies to a new flow, and that the catalog can
    /// return to its stored version.
    pub(crate) async fn assert_additions_of_0_4_0_continue(&self) {
        let (api, address) = (self.fleet.api(0), self.recorded("proxied.json")["dataAddress"].take());
        let request = self.http.get(format!("{}/a", address["endpoint"].as_str().expect("a URL")));
        let request = request.bearer_auth(address["endpointProperties"][0]["value"].as_str().expect("a token"));
        assert_eq!(request.send().await.expect("a response").status(), 200);
        assert_eq!(self.receiver.posts("asset/a")[0].0["authorization"], "key-of-asset");

        self.write_customers(&["acme", "globex", "initech", "umbrella"]);
        until("the catalog has created the flow", TIMEOUT, async || api.flow("c.umbrella").await.is_ok()).await;
        assert_eq!(get(api, "/v1/flows/c.umbrella").await["desired"], "suspended");
        succeeds(&self.fleet, "flow resume -l customer=umbrella");
        self.assert_stored_with_key("umbrella").await;

        succeeds(&self.fleet, "catalog rollback customers");
        until("the flow has the labels of version 1", TIMEOUT, async || {
            get(api, "/v1/flows/c.acme").await["labels"] == json!({ "customer": "acme" })
        })
        .await;
    }

    /// Atomically replaces the list that the catalog reads.
    fn write_customers(&self, ids: &[&str]) {
        let (dir, rows) = (self.dir.path(), String::from_iter(ids.iter().map(|id| format!("{id},key-of-{id}\n"))));
        fs::write(dir.join("customers.new"), format!("id,api_key\n{rows}")).expect("the list is written");
        fs::rename(dir.join("customers.new"), dir.join("customers.csv")).expect("the list is renamed");
    }

    async fn assert_catalog_continues(&self) {
        let (api, dir) = (self.fleet.api(0), self.dir.path());
        assert_eq!(get(api, "/v1/catalogs/customers").await["spec"], self.recorded("catalog.json")["spec"]);
        self.assert_stored_with_key("acme").await;

        let generation = async || api.flow("c.acme").await.expect("the flow")["generation"].take();
        let before = generation().await;
        self.write_customers(&["acme", "globex", "initech"]);
        self.assert_stored_with_key("initech").await;
        assert_eq!(generation().await, before, "an unchanged row does not change its flow");

        assert_eq!(rows(dir, "globex"), (THEN, THEN, THEN), "the flow is still suspended");
        api.tell("c.globex", "resume").await.expect("the flow resumes");
        self.assert_stored_with_key("globex").await;
    }

    async fn assert_transfers_continue(&self) {
        self.assert_posted("started", "Bearer key-of-started").await;
        assert_eq!(self.signal("start", &self.recorded("started.json")).await, "STARTED", "a repeated request");

        assert_eq!(self.receiver.numbers("suspended"), [0; 0]);
        assert_eq!(self.signal("suspended/resume", &json!({ "messageId": "third" })).await, "STARTED");
        self.assert_posted("suspended", "Bearer key-of-suspended").await;

        let status = self.http.get(format!("{SIGNALING}/terminated/status")).send().await.expect("a response");
        assert_eq!(status.json::<Value>().await.expect("JSON")["state"], "TERMINATED");
        assert_eq!(self.receiver.numbers("terminated"), [0; 0]);

        // Act as the data provider: post records with the bearer token that the release issued. Include the last ten
        // records from before the upgrade, which must not be stored twice.
        let address = self.recorded("prepared.json")["dataAddress"].take();
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let records: String = (THEN - 9..=NOW).map(|seq| format!("{{\"seq\":{seq}}}\n")).collect();
        let request = self.http.post(text(&address["endpoint"])).body(records);
        let response = request.bearer_auth(text(&address["endpointProperties"][0]["value"])).send().await;
        assert_eq!(response.expect("a response").status(), 204);
        assert_complete(self.dir.path(), "received").await;
    }

    /// Checks that a table has every record exactly once, and that the flow decrypted its secret key and passed it to
    /// the feed.
    async fn assert_stored_with_key(&self, table: &str) {
        assert_complete(self.dir.path(), table).await;
        let sql = format!("SELECT group_concat(DISTINCT key) FROM {table}");
        let keys: String = sink(self.dir.path()).query_row(&sql, [], |row| row.get(0)).expect("the keys");
        assert_eq!(keys, format!("key-of-{table}"));
    }

    /// Checks that an HTTP sink resumes from its checkpoint, and still sends the header whose value was stored as a
    /// sealed secret.
    async fn assert_posted(&self, path: &str, authorization: &str) {
        until(&format!("/{path} has record {NOW}"), TIMEOUT, async || self.receiver.numbers(path).contains(&NOW)).await;
        assert_eq!(self.receiver.numbers(path), Vec::from_iter(THEN + 1..=NOW), "/{path}");
        assert_eq!(self.receiver.posts(path)[0].0["authorization"], authorization);
    }

    /// Sends a signalling request as a control plane would, and returns the `state` field of the response.
    async fn signal(&self, path: &str, message: &Value) -> Value {
        let response = self.http.post(format!("{SIGNALING}/{path}")).json(message).send().await.expect("a response");
        let (status, mut body) = (response.status(), response.json::<Value>().await.expect("JSON"));
        assert_eq!(status, 200, "{path}: {body}");
        body["state"].take()
    }

    fn recorded(&self, file: &str) -> Value {
        read_json(&self.dir.path().join(file))
    }
}
