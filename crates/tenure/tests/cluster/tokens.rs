//! Tests API tokens and their revocation in clusters on loopback that have a secret.

use std::{fs, path::PathBuf, process::Command};

use reqwest::{Method, Response};
use serde_json::json;
use tempfile::TempDir;
use tenure_fleet::fleet::Fleet;
use tenure_identity::http;

use crate::support::{
    cluster::{TIMEOUT, program, released, until},
    node::{TOKEN, flow, ingest, records},
    tokens::token_for,
};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

struct Cluster {
    fleet: Fleet,
    dir: TempDir,
}

impl Cluster {
    /// Starts a node for each role and program. The last node runs the flow `f`, which has an `ingest` source.
    async fn start(nodes: &[(&str, PathBuf)]) -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        let mut cluster = Cluster { fleet: Fleet::new(&program(), dir.path()).with_tokens(token_for), dir };
        let env =
            [("TENURE_SECRET", SECRET), ("TOKEN", TOKEN)].map(|(name, value)| (name.to_owned(), value.to_owned()));
        for (number, (role, program)) in nodes.iter().enumerate() {
            let node =
                cluster.fleet.plan(&["--role", role, "--label", &format!("number={number}")], &env).expect("a plan");
            let plan = cluster.fleet.plan_mut(node);
            (plan.program, plan.dir) = (program.clone(), Some(cluster.dir.path().to_owned()));
            cluster.restart(node).await;
        }
        cluster.run_flow_on(nodes.len() - 1).await;
        cluster
    }

    async fn run_flow_on(&self, node: usize) {
        let mut document = flow(ingest(), json!({}), json!({ "seq": "/seq" }));
        document["placement"] = json!({ "require": { "number": node.to_string() } });
        let api = self.fleet.api(0);
        api.put(&document).await.expect("the flow is accepted");
        let runs = async || {
            api.flow("f").await.is_ok_and(|it| it["state"] == "running" && it["node"] == self.fleet.name(node))
        };
        until("the flow runs", TIMEOUT, runs).await;
    }

    async fn restart(&mut self, node: usize) {
        self.fleet.start(node).expect("the process starts");
        self.fleet.ready(node, TIMEOUT).await.expect("the node is ready");
    }

    /// Runs a command on the machine of `node`, checks its exit code, and returns its output.
    #[track_caller]
    fn run_as(&self, program: PathBuf, node: usize, line: &str, code: i32) -> String {
        let mut command = Command::new(program);
        command.args(line.split(' ')).env("TENURE_SECRET", SECRET).current_dir(&self.dir);
        let output = command.env("TENURE_API", self.fleet.plan_of(node).api.to_string()).output().expect("it runs");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
        assert_eq!(output.status.code(), Some(code), "tenure {line}: {text}");
        text
    }

    #[track_caller]
    fn run(&self, node: usize, line: &str) -> String {
        self.run_as(program(), node, line, 0)
    }

    /// Sends a request, without credentials if `token` is empty.
    async fn send(&self, node: usize, token: &str, method: Method, path: &str) -> reqwest::Result<Response> {
        let client = http::plain().timeout(TIMEOUT).build().expect("a client");
        let request = client.request(method, format!("http://{}{path}", self.fleet.plan_of(node).api));
        let request = if path.starts_with("/data/") { request.body(records([1])) } else { request };
        let request = if token.is_empty() { request } else { request.bearer_auth(token) };
        request.send().await
    }

    /// Returns the status of a GET request, or 0 if there is no response.
    async fn status(&self, node: usize, token: &str, path: &str) -> u16 {
        self.send(node, token, Method::GET, path).await.map_or(0, |response| response.status().as_u16())
    }

    /// Asserts that the server `node` passes a record on to the flow's holder.
    async fn assert_ingests(&self, node: usize) {
        let response = self.send(node, TOKEN, Method::POST, "/data/f").await.expect("a response");
        assert!(response.status().is_success(), "{:?}", response.text().await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_reaches_every_node_and_survives_a_restart_and_an_import() {
    let mut cluster = Cluster::start(&[("all", program()), ("all", program()), ("worker", program())]).await;
    let [revoked, other] = ["ci", "other"].map(|name| cluster.run(0, &format!("token {name}")));
    let mut streams = Vec::new();
    for node in cluster.fleet.all() {
        assert_eq!(cluster.status(node, "", "/v1/flows").await, 401);
        for (method, path) in [(Method::GET, "/v1/events"), (Method::POST, "/v1/flows/f/tail")] {
            streams
                .push(cluster.send(node, &revoked, method, path).await.and_then(Response::error_for_status).unwrap());
        }
    }

    cluster.run(2, "token ci --revoke");
    let replacement = cluster.run(0, "token ci");
    let assert_enforced = async |cluster: &Cluster| {
        for node in cluster.fleet.all() {
            for (token, expected) in [(&revoked, 401), (&other, 200), (&replacement, 200)] {
                for path in ["/v1/flows", "/metrics"] {
                    assert_eq!(cluster.status(node, token, path).await, expected, "{node} {path} {token}");
                }
            }
        }
    };
    assert_enforced(&cluster).await;
    for stream in streams {
        stream.bytes().await.expect("the stream ends");
    }

    // These are the names in the tokens that nodes and commands sign for themselves.
    for name in ["n1", "command-line"] {
        cluster.run(0, &format!("token {name} --revoke"));
    }
    cluster.assert_ingests(0).await;
    let list = cluster.run(0, "token --revoked");
    assert!(list.lines().count() == 4 && list.contains("\nci "), "{list}");

    cluster.fleet.all().for_each(|node| cluster.fleet.kill(node).expect("the node is killed"));
    for node in cluster.fleet.all() {
        cluster.restart(node).await;
    }
    assert_enforced(&cluster).await;

    cluster.run(0, "cluster export -f export.json");
    let target = Cluster::start(&[("all", program())]).await;
    fs::copy(cluster.dir.path().join("export.json"), target.dir.path().join("export.json")).expect("the export");
    target.run(0, "flow rm f");
    target.run(0, "cluster import -f export.json");
    assert_enforced(&target).await;
    target.run(0, "token ci --reinstate");
    assert_eq!(target.status(0, &revoked, "/v1/flows").await, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_quorum_does_not_accept_a_token_that_was_revoked_in_its_absence() {
    let mut cluster = Cluster::start(&[("all", program()), ("all", program()), ("all", program())]).await;
    cluster.fleet.voters(3, TIMEOUT).await.expect("all servers vote");
    let [revoked, monitor] = ["ci", "prometheus --read-only"].map(|name| cluster.run(0, &format!("token {name}")));
    assert_eq!(cluster.status(2, &revoked, "/v1/flows").await, 200);
    cluster.fleet.kill(2).expect("the node is killed");
    let api = cluster.fleet.api(0);
    until("the token is revoked", TIMEOUT, async || api.call(Method::PUT, "/v1/revocations/ci", None).await.is_ok())
        .await;

    cluster.fleet.kill(1).expect("the node is killed");
    let records = "/v1/flows/f/rejected";
    until("the store is unavailable", TIMEOUT, async || cluster.status(0, &revoked, records).await == 503).await;
    for path in ["/v1/flows", "/metrics"] {
        assert_eq!([cluster.status(0, &revoked, path).await, cluster.status(0, &monitor, path).await], [401, 200]);
    }
    assert!(cluster.run(0, "flow ls").contains("\nf "), "the command line on a node keeps working");

    cluster.fleet.kill(0).expect("the node is killed");
    cluster.fleet.start(2).expect("the process starts");
    until("the node listens", TIMEOUT, async || cluster.status(2, "", "/healthz").await == 200).await;
    for path in ["/v1/flows", "/metrics"] {
        assert_eq!(cluster.status(2, &revoked, path).await, 503, "{path}");
    }
    cluster.restart(1).await;
    until("the node knows the revocation", TIMEOUT, async || cluster.status(2, &revoked, "/v1/flows").await == 401)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_release_0_5_0_work_beside_new_ones_until_a_token_is_revoked() {
    let old = || released("0.5.0");
    let mut cluster =
        Cluster::start(&[("all", program()), ("all", old()), ("worker", old()), ("worker", program())]).await;
    // Each release forwards records to the other one, and each worker relays requests to the new server.
    cluster.assert_ingests(1).await;
    cluster.run_flow_on(2).await;
    cluster.assert_ingests(0).await;
    assert_eq!([cluster.status(2, "", "/v1/flows").await, cluster.status(0, "", "/v1/flows").await], [200, 401]);
    assert!(cluster.run(3, "flow ls").contains("\nf "));
    // Release 0.5.0 checks a token with labels even on loopback.
    let customer = cluster.run(0, "token acme --read-only --label customer=acme");
    assert_eq!(
        [cluster.status(1, &customer, "/v1/flows").await, cluster.status(1, &customer, "/v1/nodes").await],
        [200, 403]
    );

    let token = cluster.run_as(old(), 0, "token ci", 0);
    assert_eq!(cluster.status(0, &token, "/v1/flows").await, 200);
    for (node, cause) in [(0, "n2 (release 0.5.0), n3 (release 0.5.0) cannot read"), (1, "runs an older release")] {
        let refusal = cluster.run_as(program(), node, "token ci --revoke", 4);
        assert!(refusal.contains(cause), "{refusal}");
    }

    for node in [1, 2] {
        cluster.fleet.plan_mut(node).program = program();
        cluster.restart(node).await;
    }
    cluster.run(0, "token ci --revoke");
    assert_eq!(cluster.status(1, &token, "/v1/flows").await, 401);

    cluster.fleet.plan_mut(2).program = old();
    cluster.fleet.start(2).expect("the process starts");
    let api = cluster.fleet.api(0);
    let is_refused = async || {
        api.call(Method::GET, "/v1/cluster", None).await.is_ok_and(|it| it.contains("accept revoked API tokens"))
    };
    until("the old node is refused", TIMEOUT, is_refused).await;
    cluster.run(0, "token ci --reinstate");
    cluster.restart(2).await;
}
