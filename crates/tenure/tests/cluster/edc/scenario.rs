//! Takes every kind of transfer through its whole life, with nodes killed between the steps. All transfers take each
//! step together, because most of a step's time is spent waiting for a dead node's session to expire.

use std::{path::Path, time::Instant};

use futures_util::future::join_all;
use reqwest::StatusCode;

use super::{
    control_plane::{Side, Signalling},
    dataspace::Dataspace,
    rig::{self, data_plane::SECRET_PATH},
    transfer::{Case, Transfer},
    typical_assets,
};
use crate::support::cluster::{OBSERVATION_PERIOD, TIMEOUT, figure, until};

/// An ordinary transfer of a file.
const FILE: Case = Case { profile: "HttpData-PUSH", is_finite: true, driver: Side::Consumer };

fn cases(api: Signalling) -> Vec<Case> {
    let mut kinds =
        vec![("Endless-PUSH", false), ("Endless-PULL", false), ("Finite-PUSH", true), ("Finite-PULL", true)];
    kinds.extend([true, false].into_iter().flat_map(|it| [("HttpData-PUSH", it), ("HttpData-PULL", it)]));
    if api == Signalling::Dps {
        kinds.extend([("Async-PUSH", false), ("Async-PULL", false)]);
    }
    let both =
        |(profile, is_finite)| [Side::Provider, Side::Consumer].map(|driver| Case { profile, is_finite, driver });
    kinds.into_iter().flat_map(both).collect()
}

pub(super) async fn run(dir: &Path, api: Signalling, class_path: &str) {
    let (start, mut space) = (Instant::now(), Dataspace::start(dir, api, class_path).await);
    if api == Signalling::Legacy {
        // These share the control planes, which are slow to start. They run first, because they check the list of assets.
        typical_assets::run(dir, &space).await;
    }
    let requests = cases(api).into_iter().map(|case| {
        let length = if case.is_finite { "finite" } else { "endless" };
        let name = format!("{}-{length}-by-{}", case.profile, case.driver.name()).to_lowercase();
        Transfer::request(&space, name, case, &[])
    });
    let transfers = join_all(requests).await;
    let all = Vec::from_iter(&transfers);
    expect_delivery(&mut space, &all).await;

    let mut kills = kill_every_holder(&mut space, &all).await;
    // EDC 0.18 cannot resume a transfer whose data address arrived in a notification. It does not record which side
    // owns that address, so neither control plane sends the address again.
    let resumable = Vec::from_iter(all.iter().copied().filter(|it| !it.case.profile.starts_with("Async")));
    stop_with_a_dead_holder(&mut space, &resumable, "suspend", "SUSPENDED").await;
    for transfer in &resumable {
        transfer.send(&space, "resume").await;
    }
    expect_delivery(&mut space, &all).await;
    kills += kill_every_holder(&mut space, &all).await;

    let (finite, endless): (Vec<&Transfer>, Vec<&Transfer>) = all.iter().partition(|it| it.case.is_finite);
    stop_with_a_dead_holder(&mut space, &endless, "terminate", "TERMINATED").await;
    kills += 2 * space.data_planes.len();
    join_all(finite.iter().map(|transfer| complete(&space, transfer))).await;
    for transfer in &all {
        let Case { profile, is_finite, driver } = transfer.case;
        let (length, summary) = (if is_finite { "finite" } else { "endless" }, transfer.verify(&space));
        figure(format!("{profile:<13} {length:<7} driven by the {}: {summary}", driver.name()));
    }

    tokio::join!(an_unsupported_asset_is_refused(&space), a_missing_file_is_reported(&space));
    if api == Signalling::Dps {
        both_planes_require_a_token(&space, all[0]).await;
    }
    a_restarted_control_plane_gets_its_data_plane_back(&mut space).await;
    figure(format!("{} transfers passed, with {kills} nodes killed, in {:.0?}", all.len(), start.elapsed()));
}

/// Returns the IDs that the transfers have in one side's Tenure cluster.
fn ids<'t>(transfers: &[&'t Transfer], side: Side) -> Vec<&'t str> {
    transfers.iter().filter(|it| it.has_flow(side)).map(|it| it.id(side)).collect()
}

/// Waits until the transfers are started, and new data has arrived for each of them.
async fn expect_delivery(space: &mut Dataspace, transfers: &[&Transfer]) {
    for transfer in transfers {
        transfer.wait_for(space, "STARTED").await;
    }
    for (side, plane) in &mut space.data_planes {
        plane.wait_for(&ids(transfers, *side), "running").await;
    }
    let before = Vec::from_iter(transfers.iter().map(|transfer| transfer.progress(space)));
    for (transfer, before) in transfers.iter().zip(before) {
        until(&format!("{} delivers", transfer.name), TIMEOUT, async || transfer.progress(space) > before).await;
    }
}

/// Makes every transfer lose its holder on each side, and checks that it goes on. Returns the number of kills.
async fn kill_every_holder(space: &mut Dataspace, transfers: &[&Transfer]) -> usize {
    let mut kills = 0;
    for (side, plane) in &mut space.data_planes {
        kills += plane.kill_every_holder(&ids(transfers, *side)).await;
    }
    expect_delivery(space, transfers).await;
    kills
}

/// Kills a holder on each side, and at once suspends or terminates the transfers. Checks that they stay stopped, even
/// after the node is back.
async fn stop_with_a_dead_holder(space: &mut Dataspace, transfers: &[&Transfer], verb: &str, state: &str) {
    let mut dead = Vec::new();
    for (side, plane) in &mut space.data_planes {
        let ids = ids(transfers, *side);
        let holder = plane.wait_for(&ids, "running").await[ids[0]];
        plane.kill(holder);
        dead.push(holder);
    }
    for transfer in transfers {
        transfer.send(space, verb).await;
    }
    for transfer in transfers {
        transfer.wait_for(space, state).await;
    }
    for (side, plane) in &mut space.data_planes {
        plane.wait_for(&ids(transfers, *side), &state.to_lowercase()).await;
    }
    for transfer in transfers {
        transfer.assert_no_access(space, state).await;
    }
    let before = Vec::from_iter(transfers.iter().map(|transfer| transfer.progress(space)));
    for ((_, plane), node) in space.data_planes.iter_mut().zip(dead) {
        plane.start(node).await;
    }
    tokio::time::sleep(OBSERVATION_PERIOD).await;
    for (transfer, before) in transfers.iter().zip(before) {
        assert_eq!(transfer.progress(space), before, "{} delivers although it is {state}", transfer.name);
    }
}

/// Lets a finite source reach its end, and waits until the transfer has ended at both control planes.
async fn complete(space: &Dataspace, transfer: &Transfer) {
    space.endpoints.release(&transfer.name);
    if !transfer.is_fetched_by_test(space) {
        transfer.wait_for(space, "COMPLETED").await;
        return;
    }
    let has_ended = async || space.endpoints.deliveries(&transfer.name).iter().any(|it| it.checksum.is_some());
    until(&format!("{} is read to its end", transfer.name), TIMEOUT, has_ended).await;
    transfer.send(space, "terminate").await;
    transfer.wait_for(space, "TERMINATED").await;
}

async fn an_unsupported_asset_is_refused(space: &Dataspace) {
    let transfer = Transfer::request(space, "unsupported".to_owned(), FILE, &[("madeUp", "true")]).await;
    let detail = transfer.wait_for(space, "TERMINATED").await;
    assert!(space.endpoints.reads(&transfer.name).is_empty());
    assert!(detail.contains("madeUp"), "{detail}");
    figure("an asset with an unknown property: terminated at both control planes, with the name of the property");
}

async fn a_missing_file_is_reported(space: &Dataspace) {
    let transfer = Transfer::request(space, "missing".to_owned(), FILE, &[("path", "no/such/file")]).await;
    if space.api == Signalling::Legacy {
        let detail = transfer.wait_for(space, "TERMINATED").await;
        assert!(detail.contains("source_failed"), "{detail}");
        return figure(format!("a missing file: `fail` terminated the transfer with {detail}"));
    }
    // EDC only logs the notification.
    let is_report =
        |line: &str| ["Errored", transfer.id(Side::Provider), "source_failed"].iter().all(|it| line.contains(it));
    until("EDC logs the error", TIMEOUT, async || space.provider.jvm.output().lines().any(is_report)).await;
    figure("a missing file: EDC logged `errored`");
}

/// The provider's planes have exchanged OAuth2 tokens all along. This checks that neither accepts a request without one.
async fn both_planes_require_a_token(space: &Dataspace, transfer: &Transfer) {
    let (http, id, port) = (rig::client(), transfer.id(Side::Provider), space.data_planes[0].1.port);
    let status = http.get(format!("http://127.0.0.1:{port}/{SECRET_PATH}/dataflows/{id}/status"));
    let notification = http.post(format!("{}/transfers/{id}/dataflow/errored", Side::Provider.url("signaling")));
    for request in [status, notification.json(&serde_json::json!({ "error": "made up" }))] {
        assert_eq!(request.send().await.expect("a response").status(), StatusCode::UNAUTHORIZED);
    }
    figure("OAuth2 at the provider: both directions work with a token, and answer 401 without one");
}

async fn a_restarted_control_plane_gets_its_data_plane_back(space: &mut Dataspace) {
    space.provider.restart().await;
    space.provider.wait_for_registration().await;
    space.provider.offer_everything().await;
    let transfer = Transfer::request(space, "after-restart".to_owned(), FILE, &[]).await;
    transfer.wait_for(space, "STARTED").await;
    complete(space, &transfer).await;
    figure(format!("after a restart of the control plane: registered again; {}", transfer.verify(space)));
}
