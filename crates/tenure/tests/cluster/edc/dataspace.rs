//! A dataspace with two participants, each with a real EDC control plane.
//!
//! The provider's data plane is a Tenure cluster. With the older API the consumer needs no data plane, so the test
//! receives or fetches the data itself. With DPS the consumer has a Tenure cluster too, which stores records in SQLite.

use std::{
    fs,
    path::{Path, PathBuf},
};

use axum::{Json, Router, extract, routing::post};
use reqwest::Method;
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{
    control_plane::{ControlPlane, Side, Signalling},
    issuer,
    rig::{data_plane::DataPlane, endpoints::Endpoints},
};

/// The number of records in a finite transfer.
pub(super) const ROWS: u64 = 20_000;
/// The header and the value that a provider must send with the data that it pushes to the test's receiver.
pub(super) const RECEIVER_KEY: (&str, &str) = ("authorization", "made-up-receiver-key");
/// The name and the value of the only secret that the provider's assets can name.
pub(super) const ASSET_SECRET: (&str, &str) = ("backend-client", "made-up-backend-secret");
const NODES: usize = 3;

pub(super) struct Dataspace {
    pub(super) api: Signalling,
    pub(super) provider: ControlPlane,
    pub(super) consumer: ControlPlane,
    /// The Tenure clusters, starting with the provider's.
    pub(super) data_planes: Vec<(Side, DataPlane)>,
    pub(super) endpoints: Endpoints,
    /// The consumer's SQLite file.
    database: PathBuf,
}

impl Dataspace {
    /// Starts all programs, and waits until the data planes have registered themselves.
    pub(super) async fn start(dir: &Path, api: Signalling, class_path: &str) -> Dataspace {
        let (endpoints, database) = (Endpoints::start().await, dir.join("consumer.db"));
        let secrets = dir.join("secrets");
        fs::create_dir(&secrets)
            .and_then(|()| fs::write(secrets.join(ASSET_SECRET.0), ASSET_SECRET.1))
            .expect("a secret");
        let mut settings = vec![(Side::Provider, provider_settings(api, &endpoints.url, &secrets).await)];
        if api == Signalling::Dps {
            settings.push((Side::Consumer, consumer_settings(&endpoints.url, &database)));
        }
        // Tenure starts first, so it must keep trying to register until its control plane is up.
        let mut data_planes = Vec::new();
        for (side, settings) in settings {
            data_planes.push((side, DataPlane::embedded(&dir.join(side.name()), NODES, &settings).await));
        }
        let start = |side| ControlPlane::start(dir, side, api, class_path);
        let (provider, consumer) = tokio::join!(start(Side::Provider), start(Side::Consumer));
        provider.wait_for_registration().await;
        provider.offer_everything().await;
        if api == Signalling::Dps {
            consumer.wait_for_registration().await;
            consumer.call(Method::PUT, "dataplanes", Some(file_receiver(&endpoints.url).await)).await;
        }
        Dataspace { api, provider, consumer, data_planes, endpoints, database }
    }

    pub(super) fn control_plane(&self, side: Side) -> &ControlPlane {
        match side {
            Side::Provider => &self.provider,
            Side::Consumer => &self.consumer,
        }
    }

    /// Returns the numbers of the records that the consumer's data plane has stored for a dataset.
    pub(super) fn stored_rows(&self, dataset: &str) -> Vec<u64> {
        let database = Connection::open_with_flags(&self.database, OpenFlags::SQLITE_OPEN_READ_ONLY);
        let database = database.expect("the consumer's database");
        let mut query = database.prepare("SELECT seq FROM received WHERE dataset = ?").expect("the consumer's table");
        let rows = query.query_map([dataset], |row| row.get::<_, i64>(0)).expect("the rows");
        rows.map(|seq| seq.expect("a number").unsigned_abs()).collect()
    }
}

/// Returns the name of each record profile, whether it is finite, and its own settings. EDC 0.15.1 allows only one
/// hyphen in a name.
fn record_profiles() -> impl Iterator<Item = (String, bool, &'static str)> {
    let kinds = [("Endless", false, ""), ("Finite", true, ""), ("Async", false, "answer = 'when-running'\n")];
    kinds.into_iter().flat_map(|(kind, is_finite, settings)| {
        ["PUSH", "PULL"].map(|direction| (format!("{kind}-{direction}"), is_finite, settings))
    })
}

async fn provider_settings(api: Signalling, endpoints: &str, secrets: &Path) -> String {
    // With DPS, pushes also fail while a node of the consumer is dead. That must not last long enough to be reported.
    let fail_after = if api == Signalling::Legacy { "10s" } else { "45s" };
    let mut settings =
        format!("http-data = true\nfail-after = '{fail_after}'\nsecrets.dir = '{}'\n", secrets.display());
    settings += &match api {
        Signalling::Legacy => {
            let url = Side::Provider.url("control");
            format!(
                "[dps.register]\nurl = '{url}/v1/dataplanes'\napi = 'legacy'\nendpoint = 'BALANCER'\nevery = '2s'\n"
            )
        }
        Signalling::Dps => {
            let url = Side::Provider.url("signaling");
            format!("control-plane = '{url}'\n{}{}", dps_registration(Side::Provider), issuer::start().await)
        }
    };
    for (name, is_finite, own) in record_profiles() {
        let last = if is_finite { format!("&last={ROWS}") } else { String::new() };
        settings += &format!(
            "[dps.profile.{name}]\n{own}send.codec.ndjson.position = '/seq'\nsend.source.finite = {is_finite}\n\
             send.source.http.url = '{endpoints}/rows/{{topic}}?from={{position|0}}{last}'\n"
        );
    }
    settings
}

fn consumer_settings(endpoints: &str, database: &Path) -> String {
    let mut settings = dps_registration(Side::Consumer);
    for (name, is_finite, own) in record_profiles() {
        settings += &format!(
            "[dps.profile.{name}]\n{own}[dps.profile.{name}.receive]\n\
             codec.ndjson.position = {{ at = '/seq', order = 'increasing' }}\n\
             sink.sqlite = {{ path = '{}', table = 'received', columns = {{ dataset.param = 'dataset', seq = '/seq' }} }}\n",
            database.display()
        );
        if name.ends_with("PULL") {
            settings += &format!("pull.finite = {is_finite}\n");
        }
    }
    settings
        + &format!(
            "[dps.profile.HttpData-PULL.receive]\npull.finite = true\ncodec.bytes = {{}}\nsink.http.url = '{endpoints}/in'\n"
        )
}

fn dps_registration(side: Side) -> String {
    let url = side.url("management");
    format!("[dps.register]\nurl = '{url}/v4/dataplanes'\napi = 'dps'\nendpoint = 'BALANCER'\nevery = '2s'\n")
}

/// Starts the consumer's data plane for `HttpData-PUSH`, and returns its registration. It only hands out the address of
/// the test's receiver. Tenure cannot take this role, because it accepts only records from a provider that pushes.
async fn file_receiver(endpoints: &str) -> Value {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("its address"));
    let key = json!({ "@type": "EndpointProperty", "name": RECEIVER_KEY.0, "value": RECEIVER_KEY.1 });
    let address = json!({
        "@type": "DataAddress", "endpointType": "HttpData", "endpoint": format!("{endpoints}/in"), "endpointProperties": [key],
    });
    let answer = move |extract::Path(path): extract::Path<String>| async move {
        let state = if path == "prepare" { "PREPARED" } else { "STARTED" };
        Json(json!({ "messageId": path, "dataFlowId": path, "state": state, "dataAddress": address }))
    };
    tokio::spawn(axum::serve(listener, Router::new().route("/{*path}", post(answer))).into_future());
    json!({ "dataplaneId": "files", "endpoint": endpoint, "transferTypes": ["HttpData-PUSH"], "profiles": ["HttpData-PUSH"] })
}
