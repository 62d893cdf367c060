//! The gateways of several servers while servers fail and transfers stop.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::future::join_all;
use reqwest::Method;
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use tenure_testbed::processes::send_signal;

use super::backend::Backend;
use crate::support::{
    cluster::{TIMEOUT, figure, until},
    gateways::Gateways,
};

/// Waits until a transfer's flow runs, and returns its holder.
async fn holder(gateways: &Gateways, flow: &str) -> usize {
    let view = async || gateways.fleet.api(0).flow(flow).await.unwrap_or_default();
    until("the flow runs", TIMEOUT, async || view().await["state"] == "running").await;
    gateways.fleet.number(view().await["node"].as_str().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_readers_see_no_failure_at_the_other_servers_when_the_holder_is_killed() {
    const READERS: usize = 200;
    let (mut gateways, backend) = (Gateways::start(3).await, Backend::start().await);
    let access = gateways.pull(0, "t", backend.asset("/api", json!({ "proxyPath": true }))).await;
    let victim = holder(&gateways, "dps.t").await;
    let (survivor, pid) = ((victim + 1) % 3, gateways.fleet.process(victim).unwrap().id());
    let (served, is_killed, is_stopping) = ([0; 3].map(Cell::new), Cell::new(false), Cell::new(false));
    let (has_stopped, late) = (Cell::new(false), Cell::new(0));

    // Each reader ends after a request that it sent after the terminate had returned, or when its server is gone.
    let reader = async |number: usize| loop {
        let (server, is_late) = (number % 3, has_stopped.get());
        let request = gateways.request(server, &access, Method::GET, &format!("/{number}"));
        let response = async { request.send().await?.error_for_status()?.text().await }.await;
        match response {
            Ok(body) => assert!(!is_late && body == format!("GET /api/{number} "), "late: {is_late}; {body}"),
            Err(_) if server == victim && is_killed.get() => return,
            Err(error) if is_late => {
                assert_eq!(error.status().map(|status| status.as_u16()), Some(410));
                return late.set(late.get() + 1);
            }
            Err(error) => {
                assert!(is_stopping.get(), "a request at server {server} failed: {error:?}");
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        }
        served[server].set(served[server].get() + 1);
    };
    let events = async {
        until("every server serves", TIMEOUT, async || served.iter().all(|count| count.get() >= READERS)).await;
        is_killed.set(true);
        send_signal(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL);
        let has_moved = async || {
            let flow = gateways.fleet.api(survivor).flow("dps.t").await.unwrap_or_default();
            flow["state"] == "running" && flow["node"] != gateways.fleet.name(victim)
        };
        until("the flow has another holder", TIMEOUT, has_moved).await;
        is_stopping.set(true);
        gateways.tell(survivor, "t", "terminate").await;
        has_stopped.set(true);
    };
    tokio::join!(join_all((0..READERS).map(reader)), events);
    let others = served.iter().map(Cell::get).sum::<usize>() - served[victim].get();
    figure(format!(
        "{READERS} readers: {others} requests served and 0 failed at the two other servers; after the terminate, {} \
         requests got 410 and 0 were served",
        late.get()
    ));
    assert_eq!(late.get(), (0..READERS).filter(|number| number % 3 != victim).count());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_cuts_off_open_responses_and_holds_on_a_server_that_is_cut_off() {
    let (mut gateways, backend) = (Gateways::start(3).await, Backend::start().await);
    let asset = backend.asset("/api", json!({ "proxyPath": true }));
    let (access, running) = (gateways.pull(0, "t", asset.clone()).await, gateways.pull(0, "u", asset).await);
    let holder = holder(&gateways, "dps.t").await;
    let open = join_all((0..3).map(|server| gateways.request(server, &access, Method::GET, "/endless").send())).await;
    gateways.tell(holder, "t", "suspend").await;
    let statuses = async || join_all((0..3).map(async |server| gateways.get(server, &access, "").await.0)).await;
    assert_eq!(statuses().await, [403; 3]);
    for response in open {
        assert!(!response.unwrap().text().await.unwrap_err().is_timeout());
    }
    gateways.tell(holder, "t", "resume").await;
    until("every server serves again", TIMEOUT, async || statuses().await == [200; 3]).await;

    // The holder confirms its own stop at once, so only the frozen server's gateway can delay the response.
    let (lonely, third) = ((holder + 1) % 3, (holder + 2) % 3);
    gateways.fleet.freeze(lonely).unwrap();
    gateways.tell(holder, "t", "terminate").await;
    let page = gateways.fleet.api(holder).call(Method::GET, "/v1/nodes", None).await.unwrap();
    let page: Value = serde_json::from_str(&page).unwrap();
    let is_live = |node: &Value| node["name"] == gateways.fleet.name(lonely) && !node["session"].is_null();
    assert!(!page["nodes"].as_array().unwrap().iter().any(is_live), "the stop did not wait for the session: {page}");

    let sent = backend.state().requests.len();
    [holder, third].into_iter().for_each(|server| gateways.fleet.freeze(server).unwrap());
    gateways.fleet.thaw(lonely).unwrap();
    let (stopped, unknown) = tokio::join!(gateways.get(lonely, &access, ""), gateways.get(lonely, &running, ""));
    assert!(matches!((stopped.0, unknown.0), (410 | 503, 503)), "{stopped:?} {unknown:?}");
    assert_eq!(backend.state().requests.len(), sent);
}

#[tokio::test]
async fn a_stop_closes_the_connections_of_a_consumer_that_does_not_read() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let access = gateways.pull(0, "t", backend.asset("/mebibytes/100000", json!({}))).await;
    // Without a timeout, so that only the server can close the connection.
    let (http, request) = gateways.request(0, &access, Method::GET, "").timeout(TIMEOUT * 10).build_split();
    let unread = http.execute(request.unwrap()).await.unwrap();
    let sent = async || gateways.fleet.api(0).flow("dps.t").await.unwrap()["rates"]["bytes"].as_u64();
    let (last, same) = (Cell::new(None), Cell::new(0));
    until("the buffers are full", TIMEOUT, async || {
        let now = sent().await;
        same.set(if now > Some(0) && last.replace(now) == now { same.get() + 1 } else { 0 });
        same.get() > 30
    })
    .await;
    assert_eq!(Arc::strong_count(&backend.state().downloads), 2);
    gateways.tell(0, "t", "terminate").await;
    until("the asset's connection is closed", TIMEOUT, async || Arc::strong_count(&backend.state().downloads) == 1)
        .await;
    assert!(unread.bytes().await.is_err());
}
