//! Open requests during an orderly shutdown.

use std::{
    cell::Cell,
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream};
use reqwest::{Body, RequestBuilder};
use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::client::Api;
use tenure_identity::http;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    time::sleep,
};

use super::backend::Backend;
use crate::support::{
    cluster::{TIMEOUT, figure, until},
    gateways::Gateways,
};

const READERS: usize = 200;
const UPLOADERS: usize = 10;
const INGEST_SENDERS: usize = 3;
/// An upload has this many lines, and pauses before each. It outlasts the time for which a server accepts new requests.
const LINES: usize = 30;
const LINE_INTERVAL: Duration = Duration::from_millis(150);
const LINE: &str = "{\"a\":1}\n";
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a TCP load balancer that passes each connection to the next ready server, and never tries a second one.
async fn balancer(servers: Vec<(Api, SocketAddr)>) -> (String, Arc<Mutex<Vec<SocketAddr>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, ready) = (format!("http://{}", listener.local_addr().unwrap()), Arc::new(Mutex::new(Vec::new())));
    let (probed, used) = (Arc::clone(&ready), Arc::clone(&ready));
    tokio::spawn(async move {
        loop {
            let checks = join_all(servers.iter().map(|(api, _)| api.is_ready())).await;
            *probed.lock().unwrap() = servers.iter().zip(checks).filter(|it| it.1).map(|it| it.0.1).collect();
            sleep(PROBE_INTERVAL).await;
        }
    });
    tokio::spawn(async move {
        for number in 0..usize::MAX {
            let (mut client, _) = listener.accept().await.unwrap();
            let ready = used.lock().unwrap().clone();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(ready[number % ready.len()]).await?;
                client.set_nodelay(true).and(server.set_nodelay(true))?;
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    (url, ready)
}

fn slow_body() -> Body {
    Body::wrap_stream(stream::iter(0..LINES).then(async |_| {
        sleep(LINE_INTERVAL).await;
        Ok::<_, Infallible>(LINE)
    }))
}

async fn body(request: RequestBuilder) -> String {
    let response = request.send().await.unwrap();
    let (status, body) = (response.status(), response.text().await.unwrap());
    assert!(status.is_success(), "{status} {body}");
    body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_in_a_rolling_restart_behind_a_balancer_that_follows_readiness() {
    let (mut gateways, backend) = (Gateways::start(3).await, Backend::start().await);
    let asset = backend.asset("/api", json!({ "proxyPath": true, "proxyMethod": true, "proxyBody": true }));
    let access = gateways.pull(0, "t", asset).await;
    let (source, sink) =
        (json!({ "ingest": { "token": { "value": "made-up-token-4711" } } }), format!("{}/count", backend.url));
    let flow = json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": { "http": { "url": sink } } });
    gateways.fleet.api(0).put(&flow).await.unwrap();
    until("the flow runs", TIMEOUT, async || gateways.fleet.api(0).flow("f").await.unwrap()["state"] == "running")
        .await;
    let address = |server: usize| gateways.urls[server].1.trim_start_matches("http://").parse().unwrap();
    let (url, ready) =
        balancer((0..3).map(|server| (gateways.fleet.api(server).clone(), address(server))).collect()).await;
    let all_are_ready =
        async || until("all servers are ready", TIMEOUT, async || ready.lock().unwrap().len() == 3).await;
    all_are_ready().await;

    let (counts, is_over) = ([0; 3].map(Cell::new), Cell::new(false));
    let client = async |number: usize| {
        let (http, endpoint) = (http::plain().timeout(TIMEOUT).build().unwrap(), format!("{url}{}", access.path));
        while !is_over.get() {
            let kind = if number < READERS {
                let request = http.get(format!("{endpoint}/{number}")).bearer_auth(&access.token);
                assert_eq!(body(request).await, format!("GET /api/{number} "));
                // The pause leaves the servers enough processor time to keep their sessions.
                sleep(LINE_INTERVAL).await;
                0
            } else if number < READERS + UPLOADERS {
                let request = http.post(format!("{endpoint}/count")).bearer_auth(&access.token).body(slow_body());
                assert_eq!(body(request).await, (LINES * LINE.len()).to_string());
                1
            } else {
                body(http.post(format!("{url}/data/f")).bearer_auth("made-up-token-4711").body(slow_body())).await;
                2
            };
            counts[kind].set(counts[kind].get() + 1);
        }
    };
    let restarts = async {
        for server in 0..3 {
            let before = counts[1].get();
            until("uploads complete", TIMEOUT, async || counts[1].get() >= before + UPLOADERS).await;
            gateways.fleet.signal(server, Signal::TERM).unwrap();
            let status = gateways.fleet.process(server).unwrap().end_within(TIMEOUT).await.unwrap();
            assert!(status.is_some_and(|status| status.success()), "{status:?}");
            gateways.start_node(server).await;
            all_are_ready().await;
        }
        is_over.set(true);
    };
    tokio::join!(join_all((0..READERS + UPLOADERS + INGEST_SENDERS).map(client)), restarts);
    let [reads, uploads, ingested] = counts.map(|count| count.get());
    figure(format!(
        "three restarts: {reads} requests of {READERS} readers, {uploads} slow uploads of {UPLOADERS} consumers and \
         {ingested} slow ingest requests succeeded, and 0 failed"
    ));
}
