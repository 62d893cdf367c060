//! An end-to-end test on one machine, with three nodes, a director, a catalog, a transfer, an SQLite sink and a killed
//! node.

use std::{collections::BTreeSet, fs, path::Path};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::{
    balance::{count_sqlite, rows_sqlite},
    client::Api,
    documents::{self, TABLE},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};
use tenure_testbed::port::free_address;

use crate::support::{
    cluster::{TIMEOUT, until},
    federation::{Federation, TENURE},
    partner::Partner,
};

/// Number of feeds that the catalog lists. The test has one additional feed, which the dataspace transfer sends.
const LISTED: usize = 11;
const TRANSFER: &str = "dps.transfer";

/// Starts three servers that advertise to the director. Returns the servers, and the URLs at which they accept requests
/// from a dataspace control plane.
async fn start_nodes(dir: &Path, feeds: &FeedServer, director: &str) -> (Fleet, Vec<String>) {
    let mut fleet = Fleet::new(Path::new(TENURE), dir);
    let mut signaling = Vec::new();
    for number in 0..3 {
        let (config, listen, feeds) = (dir.join(format!("{number}.toml")), free_address(), feeds.address());
        let text = format!(
            r#"
            [dps]
            listen = "{listen}"
            reach = ["127.0.0.1/32"]
            [dps.profile.feed-push.send]
            source.tcp = {{ address = "{feeds}", hello = "SUBSCRIBE {{topic}} FROM {{position}}\n" }}
            codec.ndjson.position = "/seq"
            "#
        );
        fs::write(&config, text).unwrap();
        let node = fleet.plan(&["--config", config.to_str().unwrap(), "--directors", director], &[]).unwrap();
        fleet.start(node).unwrap();
        fleet.ready(node, TIMEOUT).await.unwrap();
        signaling.push(format!("http://{listen}/dataflows"));
    }
    fleet.voters(3, TIMEOUT).await.unwrap();
    (fleet, signaling)
}

async fn apply_catalog(api: &Api, dir: &Path, feeds: &FeedServer) {
    let list = dir.join("feeds.csv");
    fs::write(&list, Vec::from_iter(["feed"].into_iter().chain(feeds.names().take(LISTED))).join("\n")).unwrap();
    let mut template = documents::flow(feeds, 0, documents::Way::Tcp, &documents::sqlite(&dir.join("feeds.db")));
    (template["id"], template["params"]["feed"]) = (json!("${feed}"), json!("${feed}"));
    let catalog = json!({ "catalog": "feeds", "from": { "file": { "path": list } }, "flow": template });
    api.call(Method::PUT, "/v1/catalogs/feeds", Some(("application/json", catalog.to_string()))).await.unwrap();
}

/// Waits until all flows are running and the nodes that hold them are exactly `nodes`. Returns the node that holds the
/// transfer's flow, and the IDs of all flows on that node.
async fn running_on(fleet: &Fleet, nodes: &[usize]) -> (usize, Vec<String>) {
    let names = BTreeSet::from_iter(nodes.iter().map(|node| fleet.name(*node).to_owned()));
    let found = std::cell::OnceCell::new();
    until(&format!("all flows run on {names:?}"), TIMEOUT, async || {
        let flows = fleet.api(nodes[0]).flows().await.unwrap_or_default();
        let holders = Vec::from_iter(flows.values().filter(|it| it.state == "running").flat_map(|it| it.node.clone()));
        holders.len() == LISTED + 1 && BTreeSet::from_iter(holders) == names && found.set(flows).is_ok()
    })
    .await;
    let flows = found.into_inner().unwrap();
    let holder = flows[TRANSFER].node.clone();
    let held = flows.into_values().filter(|flow| flow.node == holder).map(|flow| flow.id).collect();
    (fleet.number(&holder.unwrap()).unwrap(), held)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_three_node_cluster_loses_no_records_when_a_node_is_killed() {
    let (dir, director) = (tempfile::tempdir().unwrap(), Federation::planned(1).started().await);
    let (feeds, receiver) = (FeedServer::start(&FeedPlan::new(LISTED + 1)).unwrap(), Partner::at("127.0.0.1").await);
    let (mut fleet, signaling) = start_nodes(dir.path(), &feeds, &director.urls[0]).await;
    let (database, sent_feed) = (dir.path().join("feeds.db"), feeds.name(LISTED));
    let signal = async |node: usize, path: &str, message: Value| {
        let response = director.http.post(format!("{}/{path}", signaling[node])).json(&message).send().await.unwrap();
        response.json::<Value>().await.unwrap()["state"].take()
    };

    apply_catalog(fleet.api(0), dir.path(), &feeds).await;
    let start = json!({
        "messageId": "1", "dataFlowId": "transfer", "profile": "feed-push", "participantId": "us", "counterPartyId": "them",
        "agreementId": "ag-1", "datasetId": "a1", "metadata": { "topic": sent_feed },
        "dataAddress": { "endpointType": "feed-push", "endpoint": format!("{}/data", receiver.url) },
    });
    assert_eq!(signal(1, "start", start).await, "STARTED");
    let (victim, held) = running_on(&fleet, &[0, 1, 2]).await;
    assert!(held.len() > 1, "the node holds flows of the catalog, too: {held:?}");
    let redirect =
        |fleet: &Fleet, node, flow: &str| format!("307 http://{}/v1/flows/{flow}", fleet.api(node).address());
    director.all_say(&format!("/v1/locate/{TRANSFER}"), &redirect(&fleet, victim, TRANSFER)).await;
    receiver.gets("data", 1).await;
    until("rows are stored", TIMEOUT, async || rows_sqlite(&database, TABLE) > Some(LISTED as u64)).await;

    fleet.kill(victim).unwrap();
    let survivors = fleet.awake();
    let (successor, moved) = running_on(&fleet, &survivors).await;
    for flow in moved {
        director.all_say(&format!("/v1/locate/{flow}"), &redirect(&fleet, successor, &flow)).await;
    }

    feeds.stop_production();
    let mut produced = feeds.produced();
    let last = produced.remove(sent_feed).unwrap() as i64;
    let balance = || count_sqlite(&database, &[TABLE], &produced).unwrap().balance();
    until("every record is stored", TIMEOUT, async || balance().lost == 0).await;
    assert!(balance().is_even(), "each record is stored once: {}", balance());
    until("the last record is posted", TIMEOUT, async || receiver.numbers("data").contains(&last)).await;
    // Compare as sets, because a transfer delivers at least once and may send duplicates.
    assert_eq!(BTreeSet::from_iter(receiver.numbers("data")), BTreeSet::from_iter(1..=last));
    assert_eq!(signal(survivors[0], "transfer/terminate", json!({ "messageId": "2" })).await, "TERMINATED");
}
