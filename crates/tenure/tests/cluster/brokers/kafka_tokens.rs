//! Logins at a real Kafka broker that expire while a flow reads.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use axum::{Json, Router, routing::post};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use tenure_testbed::kafka::{self, KafkaCluster};
use tokio::net::TcpListener;

use super::{Topic, messages, reading, runs, stores};
use crate::support::{
    cluster::{TIMEOUT, figure},
    node::Node,
};

const TOKEN_SECONDS: i64 = 10;
/// The state of an open connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// Returns an unsigned JWT, whose expiry Kafka's default validator enforces.
fn token(seconds: i64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time after 1970").as_secs() as i64;
    let parts = [json!({ "alg": "none" }), json!({ "sub": kafka::USER, "iat": now - 60, "exp": now + seconds })];
    parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string()) + ".").concat()
}

/// Starts a token endpoint. Returns its URL, and the number of tokens that it has issued.
async fn endpoint() -> (String, Arc<AtomicU32>) {
    let (listener, issued) = (TcpListener::bind("127.0.0.1:0").await.expect("a port"), Arc::new(AtomicU32::new(0)));
    let (url, count) = (format!("http://{}/token", listener.local_addr().expect("an address")), Arc::clone(&issued));
    let issue = move || {
        count.fetch_add(1, Ordering::Relaxed);
        let body = json!({ "access_token": token(TOKEN_SECONDS), "token_type": "Bearer", "expires_in": TOKEN_SECONDS });
        std::future::ready(Json(body))
    };
    tokio::spawn(axum::serve(listener, Router::new().route("/token", post(issue))).into_future());
    (url, issued)
}

fn document(feed: &Topic, sasl: &Value) -> Value {
    let Topic::Kafka(cluster, _) = feed else { unreachable!() };
    feed.flow(
        &json!({ "brokers": cluster.sasl_brokers(), "tls": true, "tls_ca": cluster.certificates().ca, "sasl": sasl }),
    )
}

/// Returns the local address of each open connection to `server`.
fn clients_of(server: &str) -> BTreeSet<String> {
    let port: u16 = server.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let (table, remote) =
        (fs::read_to_string("/proc/net/tcp").expect("the connections"), format!("0100007F:{port:04X}"));
    let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    rows.filter(|row| row[2] == remote && row[3] == ESTABLISHED).map(|row| row[1].to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_that_expire_are_renewed_on_the_open_connection() {
    // No other test may connect to this cluster.
    let cluster = Arc::new(KafkaCluster::start(1));
    cluster.create_topic("feed", 1, &[]);
    let (feed, (url, issued)) = (Topic::Kafka(Arc::clone(&cluster), "feed".into()), endpoint().await);
    let oauth2 = json!({ "url": url, "client_id": "acme", "client_secret": { "value": "made-up" } });
    let fetching = json!({ "mechanism": "oauthbearer", "oauth2": oauth2, "extensions": { "logicalCluster": "lkc-1" } });
    let scram = json!({ "mechanism": "scram-sha-512", "user": kafka::USER, "password": { "value": kafka::PASSWORD } });
    let nodes =
        [reading(&document(&feed, &fetching)).await, reading(&document(&feed, &scram)).await, Node::start().await];
    let replace_file = || nodes[2].write("token", token(TOKEN_SECONDS) + "\n");
    replace_file();
    nodes[2].apply(&document(&feed, &json!({ "mechanism": "OAUTHBEARER", "token": { "file": "token" } }))).await;
    runs(&nodes[2]).await;

    let (connections, started, mut last) = (clients_of(&cluster.sasl_brokers()[0]), Instant::now(), 0);
    assert_eq!(connections.len(), nodes.len());
    let first = issued.load(Ordering::Relaxed);
    while issued.load(Ordering::Relaxed) < first + 3 || started.elapsed().as_secs() <= 2 * TOKEN_SECONDS as u64 {
        assert!(started.elapsed() < TIMEOUT, "the flow requests no new tokens: {}", nodes[0].view().await);
        replace_file();
        feed.publish(messages(last + 1..=last + 20));
        last += 20;
        // This pause sets the rate of the messages.
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    for node in &nodes {
        replace_file();
        stores(node, 1..=last).await;
        assert_eq!(node.view().await["last_error"], Value::Null);
    }
    assert_eq!(clients_of(&cluster.sasl_brokers()[0]), connections, "no flow has connected again");
    let (seconds, tokens) = (started.elapsed().as_secs(), issued.load(Ordering::Relaxed));
    figure(format!("{tokens} tokens in {seconds} s: {last} messages, 0 lost, 0 doubled, 0 reconnects"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_token_is_explained_and_not_shown() {
    let keys = [("AWS_ACCESS_KEY_ID", "AKIDEXAMPLE"), ("AWS_SECRET_ACCESS_KEY", "made-up-secret")];
    let (node, feed, expired) = (Node::start_with(&keys, "").await, Topic::kafka(), token(-30));
    let bearer = |token: &str| json!({ "mechanism": "oauthbearer", "token": { "value": token } });
    let iam = json!({ "mechanism": "aws-msk-iam", "region": "eu-west-1" });
    for (sasl, expected) in [
        (bearer(&expired), "invalid_token"),
        (bearer(&format!("Bearer {expired}")), "without `Bearer`"),
        (json!({ "mechanism": "oauthbearer" }), "either `token` or `oauth2`"),
        // Kafka accepts the form of the message, and refuses only the token, which is not a JWT.
        (iam.clone(), "invalid_token\"}; check `region`"),
    ] {
        node.write("flow.json", document(&feed, &sasl).to_string());
        let (code, output) = node.cli("try flow.json --records 1 --timeout 60s");
        assert!(code != 0 && output.contains(expected) && !output.contains(&expired), "{sasl}: {output}");
    }
    let restricted = Node::start_with(&keys, "[flow-access]\nenv = [\"TOKEN\"]").await;
    restricted.apply(&document(&feed, &iam)).await;
    restricted.reports("add AWS_ACCESS_KEY_ID to `env`").await;
}
