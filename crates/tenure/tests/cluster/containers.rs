//! Tests of running in a container: a node takes its name and zone from the ECS task metadata, and shuts down
//! even if a sink hangs.

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use axum::{Router, routing::get};
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::{client::Api, documents::TABLE, feeds::FeedPlan};
use tenure_testbed::port::free_address;
use tokio::net::TcpListener;

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

const FEEDS: usize = 30;

/// The table stays locked until the node has exited. The benchmark `failover` measures how long that takes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ephemeral_server_shuts_down_even_if_its_sink_hangs() {
    let mut bed = Bed::with_arguments(&["all"; 3], &["--ephemeral"], &FeedPlan::new(FEEDS)).await;
    bed.run_feeds(0..FEEDS).await;
    let mut database = bed.database().await;
    let hold = database.transaction().await.expect("a transaction");
    hold.batch_execute(&format!("LOCK TABLE {TABLE} IN ACCESS EXCLUSIVE MODE")).await.expect("nobody can write now");
    let watcher = bed.database().await;
    until("every node's commits wait for the table", TIMEOUT, || async {
        let waiting = watcher.query_one("SELECT count(*) FROM pg_locks WHERE NOT granted", &[]).await;
        waiting.expect("a count").get::<_, i64>(0) >= 3
    })
    .await;

    let signalled_at = Instant::now();
    bed.fleet.signal(2, Signal::TERM).expect("the signal is sent");
    let ended = bed.fleet.process(2).expect("a process").end_within(TIMEOUT).await.expect("its status");
    let took = signalled_at.elapsed();
    figure(format!("a server whose sink hangs exited {took:.1?} after SIGTERM"));
    let output = bed.fleet.plan_of(2).last_words(20);
    assert!(ended.is_some_and(|status| status.success()), "{output}");
    bed.fleet.kill(2).expect("nothing is left of it");
    let cluster = bed.fleet.cluster().await.expect("the others answer");
    assert!(!cluster.voters().contains(&"n3".to_owned()), "the server is still a Raft voter\n{output}");

    hold.rollback().await.expect("the table is free");
    bed.even().await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}

/// The way that the mock metadata service responds.
#[derive(Clone, Copy, PartialEq, Debug)]
enum MetadataBehaviour {
    Responds,
    Hangs,
    SendsGarbage,
}

/// Starts a mock metadata service that describes a Fargate task. Returns the URL to pass to the node.
async fn metadata(behaviour: MetadataBehaviour) -> String {
    let task = json!({
        "Cluster": "default", "TaskARN": "arn:aws:ecs:us-west-2:111122223333:task/default/158d1c8083dd49d6b527399fd6414f5c",
        "AvailabilityZone": "us-west-2d", "LaunchType": "FARGATE",
        "Containers": [{ "Name": "tenure", "Networks": [{ "NetworkMode": "awsvpc", "IPv4Addresses": ["127.0.0.1"] }] }],
    });
    let respond = move || async move {
        match behaviour {
            MetadataBehaviour::Responds => task.to_string(),
            MetadataBehaviour::Hangs => std::future::pending().await,
            MetadataBehaviour::SendsGarbage => "<html>".to_owned(),
        }
    };
    let port = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}/v4/1", port.local_addr().expect("its address"));
    let service = Router::new().route("/v4/1/task", get(respond));
    tokio::spawn(async move { axum::serve(port, service).await });
    url
}

/// A node process that was started without `--name`. It is killed when dropped.
struct Nameless(Child);

impl Drop for Nameless {
    fn drop(&mut self) {
        self.0.kill().expect("it is killed");
        self.0.wait().expect("it ends");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_takes_its_name_and_zone_from_ecs_metadata_if_it_is_available() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = Vec::new();
    for behaviour in [MetadataBehaviour::Responds, MetadataBehaviour::Hangs, MetadataBehaviour::SendsGarbage] {
        let (api, peer) = (free_address(), free_address());
        let log = dir.path().join(format!("{behaviour:?}.log"));
        let node = Command::new(env!("CARGO_BIN_EXE_tenure"))
            .args(["demo", "--child-of", &std::process::id().to_string(), "--", "up", "--log-format", "json", "--data"])
            .arg(dir.path().join(format!("{behaviour:?}")))
            .args(["--api", &api.to_string(), "--peer", &peer.to_string()])
            .env("ECS_CONTAINER_METADATA_URI_V4", metadata(behaviour).await)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log).expect("a log"))
            .spawn()
            .expect("the node starts");
        nodes.push((behaviour, Api::at(api), log, Nameless(node)));
    }
    for (behaviour, api, log, _node) in nodes {
        let (api, output) =
            (api.with_timeout(Duration::from_secs(2)), || std::fs::read_to_string(&log).expect("its log"));
        until("the node serves", TIMEOUT, || api.is_ready()).await;
        let body = api.call(reqwest::Method::GET, "/v1/nodes", None).await.expect("the nodes");
        let nodes: Value = serde_json::from_str(&body).expect("JSON");
        let node = &nodes["nodes"][0];
        let knows = node["name"] == "158d1c8083dd" && node["labels"]["zone"] == "us-west-2d";
        assert_eq!(knows, behaviour == MetadataBehaviour::Responds, "{node}");
        assert_eq!(
            output().contains("cannot fetch the ECS task metadata"),
            behaviour != MetadataBehaviour::Responds,
            "{behaviour:?}: {}",
            output()
        );
        // With `--log-format json` every line must be JSON, including output that does not come from the logger.
        let lines: Vec<Value> = output().lines().map(|line| serde_json::from_str(line).expect(line)).collect();
        let is_up =
            |line: &Value| line["fields"]["message"].as_str().is_some_and(|output| output.contains("is up, API on"));
        assert!(lines.iter().any(is_up), "{lines:?}");
    }
}
