//! Pull transfers of assets during an upgrade.

use rustix::process::Signal;
use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::VERSION;
use crate::support::{
    cluster::{TIMEOUT, program, released, until},
    gateways::{Gateways, start_message},
};

const NEW: usize = 0;
const OLD: usize = 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_release_serves_the_transfers_that_the_other_one_has_started() {
    let backend = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", "file");
    });
    let nodes = [program(), released(VERSION), program()];
    let mut gateways = Gateways::launch(&nodes, "tokens.did-over-http = true").await;
    let asset = json!({ "baseUrl": backend.url("http"), "proxyPath": "true" });
    // This consumer gets a token that expires.
    let start = |id| {
        let mut message = start_message(id, asset.clone());
        message["counterPartyId"] = "did:web:127.0.0.1%3A9".into();
        message
    };
    let issued = [gateways.started(OLD, &start("old")).await, gateways.started(NEW, &start("new")).await];
    assert!(issued.iter().all(|access| access.token.starts_with("ey")), "not JSON Web Tokens");
    let all_are_served = async |gateways: &Gateways| {
        for (access, server) in issued.iter().flat_map(|access| [(access, OLD), (access, NEW)]) {
            until("the asset is served", TIMEOUT, async || gateways.get(server, access, "/a").await.1 == "file").await;
        }
    };
    all_are_served(&gateways).await;
    // The response to a stop waits for the confirmation of every gateway.
    for (id, server, other) in [("stopped-by-old", OLD, NEW), ("stopped-by-new", NEW, OLD)] {
        let access = gateways.pull(other, id, json!({ "baseUrl": backend.url("http") })).await;
        gateways.tell(server, id, "terminate").await;
        assert_eq!(gateways.get(other, &access, "").await.0, 410);
    }

    gateways.fleet.signal(OLD, Signal::TERM).unwrap();
    gateways.fleet.process(OLD).unwrap().end_within(TIMEOUT).await.unwrap().expect("the node exits");
    gateways.fleet.kill(OLD).unwrap();
    gateways.fleet.plan_mut(OLD).program = program();
    gateways.start_node(OLD).await;
    all_are_served(&gateways).await;
    gateways.tell(NEW, "old", "terminate").await;
    assert_eq!(gateways.get(NEW, &issued[0], "").await.0, 410);
}
