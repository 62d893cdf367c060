//! The replicas of one data plane, either EDC's or Tenure's, with their state in one PostgreSQL database. Both get the
//! same requests of EDC's older signalling API.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_testbed::server::Postgres;

use crate::{
    rig::{
        self, NAMESPACE,
        data_plane::{DataPlane, SECRET_PATH},
        endpoints::{Endpoints, SOURCE_KEY},
        java::{self, Jvm},
    },
    support::cluster::{TIMEOUT, until},
};

const MAX_REPLICAS: usize = 3;
/// The first of the ports of EDC's replicas. The ports are fixed, because the benchmark has its own network.
const FIRST_PORT: usize = 1100;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    Edc,
    Tenure,
}

/// What a transfer carries.
#[derive(Clone, Copy)]
pub(crate) enum Payload {
    /// A file of this many bytes, with the transfer type `HttpData-PUSH`.
    File(u64),
    /// Endless numbered records, with a Tenure profile that resumes from a position.
    Records,
}

enum Processes {
    Edc(Vec<Jvm>),
    Tenure(Box<DataPlane>),
}

pub(crate) struct Replicas<'b> {
    processes: Processes,
    postgres: &'b Postgres,
    database: String,
    dir: PathBuf,
    endpoints: Endpoints,
    http: reqwest::Client,
    started: usize,
}

impl<'b> Replicas<'b> {
    /// Starts `count` replicas on a new database, with the product's default settings.
    pub(crate) async fn start(
        product: Product,
        count: usize,
        dir: &Path,
        postgres: &'b Postgres,
        endpoints: &Endpoints,
    ) -> Replicas<'b> {
        let database = postgres.database();
        let dir = dir.join(database.rsplit('/').next().expect("the database's name"));
        let processes = match product {
            Product::Edc => fs::create_dir(&dir).map(|()| Processes::Edc(Vec::new())).expect("a directory"),
            Product::Tenure => {
                let settings = format!(
                    "http-data = true\n[dps.profile.Records-PUSH.send]\ncodec.ndjson.position = '/seq'\n\
                     source.http.url = '{}/rows/{{dataset}}?from={{position|0}}'\n",
                    endpoints.url
                );
                Processes::Tenure(Box::new(DataPlane::plan(&dir, MAX_REPLICAS, Some(&database), &settings).await))
            }
        };
        let (endpoints, http) = (endpoints.clone(), rig::client());
        let mut replicas = Replicas { processes, postgres, database, dir, endpoints, http, started: 0 };
        for _ in 0..count {
            replicas.add().await;
        }
        replicas
    }

    /// Starts another replica, and waits until it is ready.
    pub(crate) async fn add(&mut self) {
        let replica = self.started;
        self.started += 1;
        match &mut self.processes {
            Processes::Tenure(plane) => plane.start(replica).await,
            Processes::Edc(jvms) => {
                let (_, database) = self.database.split_once('@').expect("a user name in the URL");
                let settings = format!(
                    "edc.runtime.id={replica}
                     web.http.port={}
                     web.http.control.port={}
                     web.http.control.path=/control
                     edc.dpf.selector.url={}/in/selector
                     edc.transfer.proxy.token.signer.privatekey.alias=unused
                     edc.transfer.proxy.token.verifier.publickey.alias=unused
                     edc.datasource.default.url=jdbc:postgresql://{database}
                     edc.datasource.default.user=postgres
                     edc.datasource.default.password=unused
                     edc.sql.schema.autocreate=true",
                    FIRST_PORT + MAX_REPLICAS + replica,
                    FIRST_PORT + replica,
                    self.endpoints.url,
                );
                let class_path = java::class_path("TENURE_EDC_DATA_PLANE", "cargo xtask bench edc");
                jvms.push(Jvm::edc(&self.dir.join(format!("{replica}.log")), &[], &class_path, &settings).await);
            }
        }
    }

    pub(crate) fn kill(&mut self, replica: usize) {
        match &mut self.processes {
            Processes::Edc(jvms) => jvms[replica].kill(),
            Processes::Tenure(plane) => plane.kill(replica),
        }
    }

    pub(crate) fn process_id(&mut self, replica: usize) -> u32 {
        match &mut self.processes {
            Processes::Edc(jvms) => jvms[replica].id(),
            Processes::Tenure(plane) => plane.fleet.process(replica).expect("a process").id(),
        }
    }

    /// Returns the replica that runs a transfer.
    pub(crate) async fn owner(&mut self, name: &str) -> usize {
        match &mut self.processes {
            Processes::Tenure(plane) => plane.wait_for(&[name], "running").await[name],
            Processes::Edc(_) => {
                // 150 is the code of the state STARTED.
                let query =
                    format!("SELECT runtime_id FROM edc_data_plane WHERE process_id = '{name}' AND state = 150");
                let owner = || self.postgres.sql(&self.database, &query).parse().ok();
                until("the transfer has an owner", TIMEOUT, async || owner().is_some()).await;
                owner().expect("an owner")
            }
        }
    }

    /// Starts a push from the source to the receiver that have the given name. The name is also the transfer's ID.
    pub(crate) async fn push(&self, replica: usize, name: &str, payload: Payload) {
        let url = &self.endpoints.url;
        let (kind, source) = match payload {
            Payload::File(bytes) => ("HttpData", format!("{url}/file/{name}?bytes={bytes}")),
            Payload::Records => ("Records", url.clone()),
        };
        let message = json!({
            "processId": name, "agreementId": "agreement", "datasetId": name, "participantId": "consumer",
            "transferTypeDestination": kind, "flowType": "PUSH", "properties": {},
            "callbackAddress": format!("{url}/in/control"),
            "sourceDataAddress": address(&[("baseUrl", &source), ("authKey", SOURCE_KEY.0), ("authCode", SOURCE_KEY.1)]),
            "destinationDataAddress": address(&[("baseUrl", &format!("{url}/in/{name}"))]),
        });
        self.post(replica, "start", "DataFlowStartMessage", message)
            .await
            .unwrap_or_else(|why| panic!("{name}: {why}"));
    }

    /// Terminates a transfer. Returns the status and the body of the response if the request is refused.
    pub(crate) async fn terminate(&self, replica: usize, name: &str) -> Result<(), String> {
        self.post(replica, &format!("{name}/terminate"), "DataFlowTerminateMessage", json!({})).await
    }

    /// Sends a request, and repeats it while EDC refuses it because a replica has locked the transfer's row.
    async fn post(&self, replica: usize, path: &str, kind: &str, mut message: Value) -> Result<(), String> {
        let base = match &self.processes {
            Processes::Edc(_) => format!("127.0.0.1:{}/control", FIRST_PORT + replica),
            Processes::Tenure(plane) => format!("{}/{SECRET_PATH}", plane.listeners[replica]),
        };
        message["@type"] = kind.into();
        message["@context"] = json!({ "@vocab": NAMESPACE, "dspace": "https://w3id.org/dspace/v0.8/" });
        let (url, start) = (format!("http://{base}/v1/dataflows/{path}"), Instant::now());
        loop {
            let response = self.http.post(&url).json(&message).send().await.expect("a response");
            let (status, text) = (response.status(), response.text().await.expect("a body"));
            if status.is_success() {
                return Ok(());
            }
            if !text.contains("lease") || start.elapsed() > TIMEOUT {
                return Err(format!("{status} {text}"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn address(properties: &[(&str, &str)]) -> Value {
    let properties = Vec::from_iter(properties.iter().map(|(name, value)| {
        json!({ "@type": "dspace:EndpointProperty", "dspace:name": format!("{NAMESPACE}{name}"), "dspace:value": value })
    }));
    json!({ "@type": "dspace:DataAddress", "dspace:endpointType": "HttpData", "dspace:endpointProperties": properties })
}
