//! Pull transfers of assets during an upgrade.

use rustix::process::Signal;
use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::VERSION;
use crate::support::{
    cluster::{TIMEOUT, program, released, until},
    gateways::{Gateways, start_message},
    partner::Partner,
};

/// The new server starts first, so that it is the coordinator, which registers the cluster.
const NEW: usize = 0;
const OLD: usize = 1;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_release_serves_the_transfers_that_the_other_one_has_started() {
    let backend = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", "file");
    });
    let control_plane = Partner::at("127.0.0.1").await;
    let settings = format!(
        "tokens.did-over-http = true\n[dps.register]\nurl = '{}/planes'\napi = 'legacy'\nendpoint = '{0}'\nevery = '100ms'",
        control_plane.url
    );
    let mut gateways = Gateways::launch(&[program(), released(VERSION), program()], &settings).await;
    let asset = json!({ "baseUrl": backend.url("http"), "proxyPath": "true" });
    // This consumer would get a token that expires if no old server had to accept it.
    let start = |id| {
        let mut message = start_message(id, asset.clone());
        message["counterPartyId"] = "did:web:127.0.0.1%3A9".into();
        message
    };
    let issued = [gateways.started(OLD, &start("old")).await, gateways.started(NEW, &start("new")).await];
    let offers_s3 = async || {
        let mut registrations = control_plane.posts("planes").into_iter().filter(|(_, body)| !body.is_empty());
        registrations.next_back().map(|(_, body)| body.contains("AmazonS3"))
    };
    until("S3 is not registered", TIMEOUT, async || offers_s3().await == Some(false)).await;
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
    until("S3 is registered", TIMEOUT, async || offers_s3().await == Some(true)).await;
    assert!(gateways.started(OLD, &start("later")).await.token.starts_with("ey"), "not a JSON Web Token");
    gateways.tell(NEW, "old", "terminate").await;
    assert_eq!(gateways.get(NEW, &issued[0], "").await.0, 410);
}
