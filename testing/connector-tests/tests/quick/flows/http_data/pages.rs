//! Tests the `http` source with `next`.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rusqlite::Connection;
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_connector::{stop::StopSignal, world::World as _};
use tenure_document::flow::OnLeaseLoss::RideThrough;
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sinks::registry::Sinks;
use tenure_testbed::upstream::Upstream;
use tokio::time::timeout;

use crate::{
    flows::sources::sources,
    support::{TIMEOUT, grant, spec, world},
};

const KEY: &str = "made/up+key";

/// Runs a finite flow until it ends. Returns its exit, and the stored numbers and position.
async fn run(api: &Upstream, next: &str, file: &Path, epoch: u64) -> (Exit, String, Option<String>) {
    let http = json!({ "url": format!("http://{}/items?key={{key}}&page=1", api.address), "next": next });
    let flow = json!({ "id": "f", "params": { "key": { "value": KEY } }, "source": { "http": http, "finite": true },
                       "codec": { "ndjson": { "each": "/items" } },
                       "sink": { "sqlite": { "path": file, "table": "t", "columns": { "n": "/n" } } } });
    let sinks = Arc::new(Sinks::new("tenure/test/1", world()));
    let connectors = Connectors::new(Setup { world: world(), opener: Arc::new(sources()), sinks });
    let grant = grant(RideThrough, epoch);
    grant.validity.set(world().now().after(TIMEOUT));
    let running = connectors.run(grant, spec(&flow.to_string()), StopSignal::new(), Arc::default(), Arc::new(drop));
    let exit = timeout(TIMEOUT, running).await.expect("the flow ends");
    let db = Connection::open(file).unwrap();
    let query = |sql| db.query_row(sql, [], |row| row.get::<_, Option<String>>(0)).unwrap();
    (exit, query("SELECT group_concat(n) FROM t").unwrap_or_default(), query("SELECT position FROM tenure_flow_fence"))
}

/// Starts an API with four pages, of which the second is empty. Its first response for the third page is an error.
fn api(in_header: bool) -> Upstream {
    let has_failed = AtomicBool::new(false);
    Upstream::start(move |mut client| {
        let head = client.request();
        let target = head.split(' ').nth(1).unwrap();
        let page: u64 = target.strip_prefix("/items?key=made%2Fup%2Bkey&page=").unwrap().parse().unwrap();
        if page == 3 && !has_failed.swap(true, Ordering::SeqCst) {
            return client.respond("500 Internal Server Error", "");
        }
        let host = tenure_testbed::upstream::header(&head, "host").unwrap();
        let start = if page == 1 { format!("http://{host}/items") } else { String::new() };
        let link = (page < 4).then(|| format!("{start}?key=made%2fup%2bkey&page={}", page + 1));
        let items = if page == 2 { json!([]) } else { json!([{ "n": page * 10 }, { "n": page * 10 + 1 }]) };
        let header =
            link.iter().filter(|_| in_header).map(|link| format!("\r\nLink: </>; rel=first, <{link}>; rel=next"));
        let body = json!({ "items": items, "next": link.as_ref().filter(|_| !in_header) });
        client.respond(&format!("200 OK{}", header.collect::<String>()), format!("{body:#}"));
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_reads_each_linked_page_once_although_it_fails_halfway() {
    for next in ["link", "/next"] {
        let (api, dir) = (api(next == "link"), TempDir::new().unwrap());
        let (exit, rows, position) = run(&api, next, &dir.path().join("db"), 1).await;
        assert!(matches!(exit, Exit::Failed(_)), "{exit:?}");
        assert_eq!((&*rows, position.as_deref()), ("10,11", Some("/items?key={key}&page=3")));
        let (exit, rows, _) = run(&api, next, &dir.path().join("db"), 2).await;
        assert_eq!((exit, &*rows, api.connections()), (Exit::Finished, "10,11,30,31,40,41", 5));
    }
}

fn serving(body: Value) -> Upstream {
    Upstream::start(move |mut client| {
        client.request();
        client.respond("200 OK", body.as_str().map_or_else(|| body.to_string(), str::to_owned));
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_whose_link_cannot_be_followed_never_completes_the_flow() {
    let page = |next: Value| json!({ "items": [{ "n": 1 }], "next": next });
    for (body, expected, stored) in [
        (page(json!("http://localhost:1/items")), "on another server, http://localhost:1;", ""),
        (page(json!("c2")), "has no URL at /next", ""),
        (page(json!(2)), "has no URL at /next", ""),
        (page(json!("?auth=key:made%2fup%2bkey")), "a part of a secret", ""),
        (page(json!(format!("?{}", "x".repeat(5000)))), "more than 4096 bytes", ""),
        (json!("{\"items\":[{\"n\":1}]}\n{\"items\":[]}"), "not one JSON value", ""),
        (json!({ "data": [{ "n": 1 }], "next": "?page=2" }), "not a page of records", ""),
        (json!({ "items": { "n": 1, "error": "busy" } }), "not a page of records", ""),
        (page(json!("?page=2")), "is requested again", "1,1"),
    ] {
        let dir = TempDir::new().unwrap();
        let (exit, rows, _) = run(&serving(body), "/next", &dir.path().join("db"), 1).await;
        assert!(matches!(&exit, Exit::Failed(reason) if reason.detail.contains(expected)), "{expected}: {exit:?}");
        assert_eq!(rows, stored, "{expected}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_page_that_links_to_itself_is_the_last_page() {
    let (api, dir) = (serving(json!({ "items": [], "next": "?after=7" })), TempDir::new().unwrap());
    let (exit, _, position) = run(&api, "/next", &dir.path().join("db"), 1).await;
    assert_eq!((exit, position.as_deref(), api.connections()), (Exit::Finished, Some("/items?after=7"), 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_is_not_stored_without_the_records_of_its_page() {
    for body in [&b"{\"error\":\"busy\"}"[..], b"{\"items\":[{\"n\":\"\xff\"}],\"more\":\n{\"items\":[]}\n}"] {
        let api = Upstream::start(move |mut client| {
            client.request();
            client.respond("200 OK\r\nLink: <?page=2>; rel=next", body);
        });
        let (exit, _, position) = run(&api, "link", &TempDir::new().unwrap().path().join("db"), 1).await;
        assert!(matches!(exit, Exit::Failed(_)) && position.is_none(), "{exit:?} {position:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_last_page_needs_neither_an_array_nor_a_declared_length() {
    let api = Upstream::start(|mut client| {
        client.request();
        client.send("HTTP/1.0 200 OK\r\n\r\n{\"items\":null,\"next\":null}");
    });
    assert_eq!(run(&api, "/next", &TempDir::new().unwrap().path().join("db"), 1).await.0, Exit::Finished);
}
