//! Tests of a store whose database is slow, throttles or rejects requests, and of servers whose cluster secret has
//! changed.

use std::{
    collections::BTreeSet,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Json, Router,
    body::Bytes,
    http::{HeaderMap, StatusCode},
};
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_identity::http;
use tenure_testbed::{dynamodb::DynamoDbLocal, proxy::FaultProxy, server::Postgres};
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

use crate::support::cluster::{Bed, TIMEOUT, figure, program, until};
use crate::support::tokens::signed_with;

const FEEDS: usize = 6;

/// Runs a command, and returns its standard output followed by its standard error.
fn output(command: &mut Command) -> String {
    let output = command.output().expect("the program runs");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

/// Waits until `tenure cluster status` shows this text.
async fn status_shows(bed: &Bed, node: usize, text: &str) {
    let (server, begin) = (format!("http://{}", bed.fleet.api(node).address()), Instant::now());
    loop {
        let status = output(Command::new(program()).args(["cluster", "status", "--server", &server]));
        if status.contains(text) {
            return;
        }
        assert!(begin.elapsed() < TIMEOUT, "{text:?} is missing in:\n{status}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Applies the flow document that reads test feed number `feed`. Retries until the request succeeds.
async fn apply(bed: &mut Bed, feed: usize) {
    let (api, document) = (bed.api(), bed.document(feed));
    until("the flow is applied", TIMEOUT, || async { api.put(&document).await.is_ok() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_store_writes_cause_no_reconnects_if_they_finish_within_the_rpc_timeout() {
    const TIMING: &[&str] = &["--session-ttl", "30s", "--session-valid", "20s", "--rpc-timeout", "4s"];
    let store = Postgres::start();
    let url = store.database();
    let mut bed = Bed::in_database(url.clone(), TIMING, &FeedPlan::new(FEEDS + 1));
    bed.add("all").await;
    bed.add("all").await;
    bed.run_feeds(0..FEEDS).await;
    let connections =
        || store.sql(&url, "SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'tenure/%' ORDER BY pid");
    let (before, since) = (connections(), bed.server.now());
    store.sql(
        &url,
        "CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END'; \
         CREATE TRIGGER slowly BEFORE INSERT OR UPDATE ON tenure_journal FOR EACH ROW EXECUTE FUNCTION slowly()",
    );

    apply(&mut bed, FEEDS).await;
    bed.even().await;
    assert_eq!(connections(), before, "no connection was replaced");
    assert_eq!(bed.left_since(since), BTreeSet::new(), "no feed lost its reader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_tolerates_a_slow_store_database_if_the_session_ttl_is_raised() {
    let store = Postgres::start();
    let link = FaultProxy::start(store.port());
    let url = link.url(&store.database());
    let mut bed = Bed::in_database(url, &["--session-ttl", "30s"], &FeedPlan::new(FEEDS + 1));
    bed.add("all").await;
    bed.add("worker").await;
    let frozen = bed.add("all").await;
    bed.run_feeds(0..FEEDS).await;
    let before = bed.even().await;
    let orphaned = bed.of(&before, frozen);

    let (logins, begin) = (link.connections(), Instant::now());
    link.set_round_trip(Duration::from_secs(1));
    // A frozen process keeps its ports open, so its flows move only when its lease expires.
    bed.fleet.freeze(frozen).expect("the process is stopped");
    apply(&mut bed, FEEDS).await;
    let after = bed.even().await;
    figure(format!(
        "with responses after 1 s, a new flow and those of a frozen node run after {:.1?}",
        begin.elapsed()
    ));
    for (id, flow) in before.iter().filter(|(id, _)| !orphaned.contains(*id)) {
        assert_eq!(after[id].token, flow.token, "the session that holds {id} was kept");
    }
    assert!(logins > 0);
    assert_eq!(link.connections(), logins, "no node logged in again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_status_shows_the_latest_error_from_the_store_database() {
    let store = Postgres::start();
    let url = store.database();
    store.sql(&url, "CREATE ROLE keeper LOGIN SUPERUSER");
    let mut bed = Bed::in_database(url.replace("postgres@", "keeper@"), &[], &FeedPlan::new(1));
    let node = bed.add("all").await;

    store.sql(&url, "ALTER ROLE keeper NOLOGIN");
    store.sql(&url, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'keeper'");
    status_shows(&bed, node, "is not permitted to log in").await;

    store.sql(&url, "DROP TABLE tenure_journal; ALTER ROLE keeper LOGIN");
    status_shows(&bed, node, "does not exist").await;
    let logged = || async { bed.fleet.plan_of(node).last_words(usize::MAX).contains("does not exist") };
    until("the new error is logged", TIMEOUT, logged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_is_not_ready_if_its_secret_differs_from_that_of_the_running_servers() {
    let [old, new, third] = ["a", "b", "c"].map(|letter| format!("0123456789abcdefghijklmnopqrstuvwxyz-{letter}"));
    let store = Postgres::start();
    let mut bed = Bed::in_database(store.database(), &[], &FeedPlan::new(1));
    let plan = |bed: &mut Bed, secret: &str| {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).env.push(("TENURE_SECRET".to_owned(), secret.to_owned()));
        node
    };
    let first = plan(&mut bed, &old);
    bed.start(first).await;

    let changed = plan(&mut bed, &new);
    bed.fleet.start(changed).expect("the process starts");
    let (client, url) =
        (http::plain().build().expect("a client"), format!("http://{}/readyz", bed.fleet.api(changed).address()));
    let token = signed_with(&new).expect("a token");
    until("/readyz names the cause and the fix", TIMEOUT, || async {
        let Ok(response) = client.get(&url).bearer_auth(&token).send().await else { return false };
        assert!(!response.status().is_success(), "a server with another secret is ready");
        response.text().await.is_ok_and(|text| {
            text.contains("secret differs from that of the running server") && text.contains("NEW OLD")
        })
    })
    .await;

    // Follow the documented rotation: first give every server both secrets, then only the new one.
    let both = plan(&mut bed, &format!("{new} {old}"));
    bed.start(both).await;
    assert!(!bed.fleet.api(changed).is_ready().await, "the first server still rejects the new secret");
    bed.kill(first);
    bed.fleet.ready(changed, TIMEOUT).await.expect("all running servers accept the new secret");

    // Killed servers leave their lease rows in the database. Those rows must not prevent a server with a different
    // secret from starting.
    bed.kill(both);
    bed.kill(changed);
    let last = plan(&mut bed, &third);
    bed.start(last).await;
}

/// How the proxy in front of DynamoDB Local handles requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Mode {
    #[default]
    Forward,
    Throttle,
    InternalError,
    DenyTransactions,
    /// Reports the table as a global table with this consistency mode.
    Global(&'static str),
}

#[derive(Default)]
struct DynamoDbProxy {
    mode: Mutex<Mode>,
    /// The operation and parameters of each request.
    requests: Mutex<Vec<(String, Value)>>,
}

impl DynamoDbProxy {
    /// Starts the proxy. Returns the proxy, a cluster, and the index of the cluster's only node. The node is configured
    /// to use the proxy, but has not been started.
    async fn with_cluster(local: &DynamoDbLocal) -> (Arc<DynamoDbProxy>, Bed, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = listener.local_addr().expect("an address");
        let proxy = Arc::new(DynamoDbProxy::default());
        let (serving, url, client) = (Arc::clone(&proxy), local.url(), http::plain().build().expect("a client"));
        let router = Router::new().fallback(async move |headers: HeaderMap, body: Bytes| {
            let (status, response) = serving.respond(client.post(&url), headers, body).await;
            (status, Json(response))
        });
        tokio::spawn(async move { axum::serve(listener, router).await });

        let store = format!("dynamodb://tenure?region=eu-west-1&endpoint=http://{endpoint}");
        let mut bed = Bed::in_database(store, &[], &FeedPlan::new(1));
        let node = bed.plan("all");
        let keys = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "local".to_owned()));
        bed.fleet.plan_mut(node).env.extend(keys);
        (proxy, bed, node)
    }

    async fn respond(&self, forward: reqwest::RequestBuilder, headers: HeaderMap, body: Bytes) -> (StatusCode, Value) {
        let target = headers["x-amz-target"].to_str().expect("text");
        let operation = target.rsplit('.').next().expect("an operation").to_owned();
        self.requests.lock().unwrap().push((operation.clone(), serde_json::from_slice(&body).expect("JSON")));
        let mode = *self.mode.lock().unwrap();
        let error = |status, name: &str| (status, json!({ "__type": format!("x#{name}"), "message": "by the test" }));
        match mode {
            Mode::Throttle => return error(StatusCode::BAD_REQUEST, "ThrottlingException"),
            Mode::InternalError => return error(StatusCode::INTERNAL_SERVER_ERROR, "InternalServerError"),
            Mode::DenyTransactions if operation == "TransactWriteItems" => {
                return error(StatusCode::BAD_REQUEST, "AccessDeniedException");
            }
            Mode::Forward | Mode::DenyTransactions | Mode::Global(_) => (),
        }
        let response = forward.headers(headers).body(body).send().await.expect("DynamoDB Local responds");
        let (status, mut response) = (response.status(), response.json::<Value>().await.expect("JSON"));
        if let (Mode::Global(consistency), Some(table)) = (mode, response.get_mut("Table")) {
            table["MultiRegionConsistency"] = json!(consistency);
            table["Replicas"] = json!([{ "RegionName": "eu-west-2" }]);
        }
        (status, response)
    }

    fn set(&self, mode: Mode) {
        *self.mode.lock().unwrap() = mode;
    }

    async fn requests_per_second(&self) -> f64 {
        let count = || self.requests.lock().unwrap().len();
        let (before, begin) = (count(), Instant::now());
        sleep(Duration::from_secs(3)).await;
        (count() - before) as f64 / begin.elapsed().as_secs_f64()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_increase_its_request_rate_while_dynamodb_is_failing() {
    /// Requests per second from an idle node: five polls of the leases, five polls of the log, and two requests to
    /// renew its lease (a write and a read). The rate is lower if the test machine is busy.
    const IDLE_REQUEST_RATE: f64 = 12.0;
    let local = DynamoDbLocal::start();
    let (proxy, mut bed, node) = DynamoDbProxy::with_cluster(&local).await;
    bed.start(node).await;
    for (mode, error) in [(Mode::Throttle, "ThrottlingException"), (Mode::InternalError, "InternalServerError")] {
        proxy.set(mode);
        // The node deliberately retries quickly at first, so check only the second measurement of the request rate.
        let (first, later) = (proxy.requests_per_second().await, proxy.requests_per_second().await);
        figure(format!(
            "{mode:?}: {first:.1} requests a second at first, then {later:.1}; {IDLE_REQUEST_RATE} at rest"
        ));
        assert!(later <= IDLE_REQUEST_RATE * 1.25, "{mode:?}: {later:.1} requests a second");
        status_shows(&bed, node, error).await;
    }
    proxy.set(Mode::Forward);
    apply(&mut bed, 0).await;
    bed.even().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_dynamodb_permission_is_named_in_the_log_and_the_status() {
    let local = DynamoDbLocal::start();
    let (proxy, mut bed, node) = DynamoDbProxy::with_cluster(&local).await;
    bed.start(node).await;
    proxy.set(Mode::DenyTransactions);
    let (api, document) = (bed.api(), bed.document(0));
    let is_named = || async { api.put(&document).await.is_err_and(|error| error.to_string().contains("AccessDenied")) };
    until("the response to a change names the error", TIMEOUT, is_named).await;
    // The node reports the error only while it is trying to write, so keep sending writes in the background.
    tokio::spawn(async move {
        while api.put(&document).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    });
    status_shows(&bed, node, "AccessDeniedException").await;
    let log = || bed.fleet.plan_of(node).last_words(usize::MAX);
    until("the error is logged", TIMEOUT, || async { log().contains("AccessDeniedException") }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strongly_consistent_dynamodb_global_table_is_rejected() {
    let local = DynamoDbLocal::start();
    let (proxy, mut bed, node) = DynamoDbProxy::with_cluster(&local).await;
    proxy.set(Mode::Global("EVENTUAL"));
    bed.start(node).await;
    let created = proxy.requests.lock().unwrap().iter().find(|(operation, _)| operation == "CreateTable").cloned();
    assert_eq!(created.expect("the table was created").1["DeletionProtectionEnabled"], true);
    let log = bed.fleet.plan_of(node).last_words(usize::MAX);
    assert!(log.contains("a global table with replicas in eu-west-2"), "{log}");

    bed.kill(node);
    proxy.set(Mode::Global("STRONG"));
    bed.fleet.start(node).expect("the process starts");
    let status = bed.fleet.process(node).expect("a process").end_within(TIMEOUT).await.expect("its status");
    let log = bed.fleet.plan_of(node).last_words(5);
    assert!(status.is_some_and(|status| !status.success()) && log.contains("MultiRegionConsistency STRONG"), "{log}");
}

#[test]
fn the_printed_iam_policy_uses_the_aws_partition_of_the_configured_region() {
    for (region, partition) in [("eu-west-1", "aws"), ("us-gov-west-1", "aws-us-gov"), ("cn-north-1", "aws-cn")] {
        let schema = output(Command::new(program()).args(["schema", "store", "dynamodb"]).env("AWS_REGION", region));
        assert!(schema.contains(&format!("\"arn:{partition}:dynamodb:")), "{schema}");
        assert!(schema.contains("--deletion-protection-enabled"), "{schema}");
    }
}
