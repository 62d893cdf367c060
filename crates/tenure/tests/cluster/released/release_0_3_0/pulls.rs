//! Pull transfers of assets during an upgrade.

use rustix::process::Signal;
use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::{NEW, OLD, VERSION};
use crate::support::{
    cluster::{TIMEOUT, program, released, until},
    gateways::{Gateways, start_message},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_addresses_and_tokens_of_0_3_0_keep_working_and_the_gateway_waits_for_the_upgrade() {
    let backend = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", "file");
    });
    let (asset, mut gateways) =
        (json!({ "baseUrl": backend.url("http") }), Gateways::of(&[released(VERSION), program(), program()]).await);
    let issued = [gateways.pull(OLD, "old", asset.clone()).await, gateways.pull(NEW, "new", asset.clone()).await];
    assert_eq!([&issued[0].path, &issued[1].path], ["/data/dps.old", "/data/dps.new"]);
    let all_are_served = async |gateways: &Gateways| {
        for (access, server) in issued.iter().flat_map(|access| [(access, OLD), (access, NEW)]) {
            until("the asset is served", TIMEOUT, async || gateways.get(server, access, "").await.1 == "file").await;
        }
    };
    all_are_served(&gateways).await;
    let proxied = start_message("proxied", json!({ "baseUrl": backend.url("http"), "proxyPath": "true" }));
    let (status, problem) = gateways.signal(NEW, "start", &proxied).await;
    assert!(status == 409 && problem["detail"].to_string().contains("proxy options"), "{status} {problem}");

    gateways.fleet.signal(OLD, Signal::TERM).unwrap();
    gateways.fleet.process(OLD).unwrap().end_within(TIMEOUT).await.unwrap().expect("the node exits");
    gateways.fleet.kill(OLD).unwrap();
    gateways.fleet.plan_mut(OLD).program = program();
    gateways.start_node(OLD).await;
    all_are_served(&gateways).await;
    let access = gateways.started(OLD, &proxied).await;
    assert_eq!(gateways.get(NEW, &access, "/a").await, (200, "file".to_owned()));
    gateways.tell(NEW, "old", "terminate").await;
    assert_eq!(gateways.get(NEW, &issued[0], "").await.0, 410);
}
