//! Every connector checks the address that a catalog's row has chosen, when it connects.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::{Value, json, value::to_raw_value};
use tenure_connector::{sink::SinkOpener as _, source::Opener as _};
use tenure_document::{
    flow::{
        Document,
        spec::{RowField, Sink, Source},
    },
    host::Zone,
    load::Template,
};
use tenure_net::reach::ApprovedNetworks;
use tenure_sinks::registry::Sinks;
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_testbed::upstream::Upstream;

use crate::support::{eventually, world};

/// Returns the parts of a template in which the row chooses a server, after the key of the connector and whether this
/// build has it.
fn templates() -> Vec<(&'static str, bool, Value)> {
    let params = json!({ "port": "${port}" });
    let login = json!([{ "request": { "url": "http://localhost:{port}/", "save": { "t": "/t" } } }]);
    let sink = |key: &str, url: &str, table: &str, columns: &str| json!({ "sink": { key: { "url": { "value": url }, table: "t", columns: { "raw": "" } } } });
    vec![
        ("tcp", true, json!({ "source": { "tcp": { "address": "localhost:${port}" } } })),
        (
            "websocket",
            true,
            json!({ "params": params, "source": { "websocket": { "url": "ws://localhost:{port}/" } } }),
        ),
        ("http", true, json!({ "params": params, "source": { "http": { "url": "http://localhost:{port}/" } } })),
        (
            "exec",
            true,
            json!({ "params": params, "source": { "login": login, "exec": { "name": "true", "hello": "{t}" } } }),
        ),
        (
            "kafka",
            cfg!(feature = "kafka"),
            json!({ "source": { "kafka": { "brokers": "localhost:${port}", "topic": "t" } } }),
        ),
        (
            "nats",
            cfg!(feature = "nats"),
            json!({ "source": { "nats": { "url": "nats://localhost:${port}", "stream": "s" } } }),
        ),
        (
            "mqtt",
            cfg!(feature = "mqtt"),
            json!({ "source": { "mqtt": { "url": "mqtt://localhost:${port}", "topics": ["t"] } } }),
        ),
        ("postgres", true, sink("postgres", "postgres://u@localhost:${port}/d", "table", "columns")),
        ("mysql", cfg!(feature = "mysql"), sink("mysql", "mysql://u@localhost:${port}/d", "table", "columns")),
        (
            "mongodb",
            cfg!(feature = "mongodb"),
            sink("mongodb", "mongodb://localhost:${port}/d", "collection", "fields"),
        ),
    ]
}

fn flow(parts: &Value, port: u16) -> Document {
    let mut flow = json!({ "id": "${id}", "source": { "tcp": { "address": "unused.invalid:1" } },
                           "codec": { "ndjson": {} }, "sink": { "stdout": {} } });
    flow.as_object_mut().unwrap().extend(parts.as_object().unwrap().clone());
    let catalog = serde_json::from_value(json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": flow }));
    let row = to_raw_value(&json!({ "id": "f", "port": port })).unwrap();
    Template::new(&catalog.unwrap()).unwrap().fill(1, &row).next().unwrap().unwrap()
}

/// Connects to the flow's database if it has one, and otherwise to its source. Returns the error.
async fn connect(flow: Document, networks: ApprovedNetworks) -> String {
    let spec = Arc::new(flow.check().unwrap());
    if spec.sink.database().is_some() {
        let sinks = Sinks::new("tenure/test/1", world()).reaching(networks);
        return format!("{:?}", sinks.read_fences(vec![(spec.id.clone(), spec)]).await);
    }
    let sources = Sources::new(ExecList::new([("true".to_owned(), vec!["true".to_owned()])])).reaching(networks);
    sources.open(&spec, None).await.err().map(|reason| reason.detail).unwrap_or_default()
}

#[test]
fn every_connector_is_tested_here_unless_a_row_cannot_choose_its_server() {
    // An `http` sink lists its URL, but accepts only a database's URL from a row.
    let without_server = ["ingest", "http", "s3", "serve", "sqlite", "stdout"];
    let tested = BTreeSet::from_iter(templates().into_iter().map(|(key, ..)| key));
    for info in Source::ALL.iter().chain(Sink::ALL).filter(|info| !tested.contains(info.key)) {
        let has_server = info.row_fields.iter().any(|(_, it)| matches!(it, RowField::Server(_) | RowField::Connection));
        assert!(without_server.contains(&info.key) && !has_server, "add {} to `templates`", info.key);
    }
}

#[tokio::test]
async fn a_name_from_a_row_that_resolves_to_loopback_is_refused_unless_it_is_approved_or_in_reach() {
    let loopback = ApprovedNetworks::new(vec!["127.0.0.0/8".parse().unwrap()], Vec::new());
    for (key, _, parts) in templates().into_iter().filter(|(_, is_built, _)| *is_built) {
        // `Public` stands for a name that has moved since its approval.
        for (approved, networks, is_allowed) in [
            (None, ApprovedNetworks::default(), false),
            (Some(Zone::Public), ApprovedNetworks::default(), false),
            (Some(Zone::Loopback), ApprovedNetworks::default(), true),
            (None, loopback.clone(), true),
        ] {
            let service = Upstream::start(drop);
            let mut flow = flow(&parts, service.address.port());
            flow.row_hosts.iter_mut().for_each(|host| host.approved = approved);
            if is_allowed {
                let connecting = tokio::spawn(connect(flow, networks));
                eventually(&format!("{key} connects"), || service.connections() > 0).await;
                connecting.abort();
            } else {
                let error = connect(flow, networks).await;
                assert!(error.contains("its address is loopback") && service.connections() == 0, "{key}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn a_backfill_checks_the_host_of_a_row_too() {
    let service = Upstream::start(drop);
    let history = json!({ "url": "http://localhost:{port}/?from={gap.position}" });
    let sink = json!({ "sqlite": { "path": "f.db", "table": "t", "key": ["seq"], "on_conflict": "skip", "columns": { "seq": "/seq" } } });
    let codec = json!({ "ndjson": { "position": { "at": "/seq", "order": "increasing" } } });
    let parts = json!({ "params": { "port": "${port}" }, "codec": codec, "sink": sink, "backfill": { "http": history, "codec": { "ndjson": { "position": "/seq" } } } });
    let spec = flow(&parts, service.address.port()).check().unwrap();
    let value = |text| tenure_document::flow::spec::GapValue { text, unix_millis: None };
    let history = Arc::new(spec.history_request(value("1"), value("2")).unwrap());
    let error = Sources::new(ExecList::default()).open(&history, None).await.err().unwrap();
    assert!(error.detail.contains("its address is loopback") && service.connections() == 0, "{error}");
}

#[tokio::test]
async fn a_private_upstream_cannot_send_a_flow_on_to_another_private_address() {
    let service = Upstream::start(drop);
    let (http, ws) = (service.url("http"), service.url("ws"));
    let upstream = Upstream::start(move |mut client| match client.request() {
        head if head.starts_with("GET /ticket") => client.respond("200 OK", json!({ "url": ws }).to_string()),
        _ => client.respond(&format!("307 Temporary Redirect\r\nLocation: {http}"), ""),
    });
    let login =
        json!([{ "request": { "url": format!("http://{}/ticket", upstream.address), "save": { "at": "/url" } } }]);
    for source in [
        json!({ "http": { "url": upstream.url("http") } }),
        json!({ "websocket": { "url": upstream.url("ws") } }),
        json!({ "login": login, "websocket": { "url": "{at}" } }),
    ] {
        let error = connect(flow(&json!({ "source": source }), 1), ApprovedNetworks::default()).await;
        assert!(error.contains("start the nodes with --reach") && service.connections() == 0, "{source}: {error}");
    }
}
