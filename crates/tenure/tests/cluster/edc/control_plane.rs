//! A real EDC control plane with in-memory stores and mock identities, and a client of its management API.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::rig::{
    self, NAMESPACE,
    java::{FRUGAL, Jvm},
};
use crate::support::cluster::TIMEOUT;

/// EDC's web contexts. Each one has its own port, counted from the first port of the control plane.
const CONTEXTS: [&str; 5] = ["management", "protocol", "control", "signaling", "version"];

/// The name of a version of the Dataspace Protocol, and the end of its URL.
pub(super) type Protocol = (&'static str, &'static str);
const PROTOCOL_2025: Protocol = ("dataspace-protocol-http:2025-1", "/2025-1");

/// The API over which a control plane drives its data plane.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Signalling {
    /// The older API, as in EDC 0.15.1.
    Legacy,
    /// Data Plane Signaling, as in EDC 0.18.
    Dps,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Side {
    Provider,
    Consumer,
}

impl Side {
    /// Returns the participant's ID.
    pub(super) fn name(self) -> &'static str {
        match self {
            Side::Provider => "provider",
            Side::Consumer => "consumer",
        }
    }

    /// Returns the port of one of the [`CONTEXTS`]. The ports are fixed, because the test has its own network.
    fn port(self, context: &str) -> usize {
        1100 + 100 * self as usize + CONTEXTS.iter().position(|it| *it == context).expect("a context")
    }

    /// Returns the base URL of one of the [`CONTEXTS`] of this side's control plane.
    pub(super) fn url(self, context: &str) -> String {
        format!("http://127.0.0.1:{}/{context}", self.port(context))
    }

    fn settings(self) -> String {
        let contexts = CONTEXTS.map(|it| format!("web.http.{it}.port={}\nweb.http.{it}.path=/{it}\n", self.port(it)));
        format!(
            "edc.participant.id={}\nweb.http.port={}\nweb.http.path=/api\n{}\
             edc.dsp.callback.address={}\nedc.control.endpoint={}\nweb.http.signaling.public.uri={}\n\
             edc.transfer.state-machine.iteration-wait-millis=200\n\
             edc.negotiation.state-machine.iteration-wait-millis=200\n",
            self.name(),
            self.port(CONTEXTS[0]) - 1,
            contexts.concat(),
            self.url("protocol"),
            self.url("control"),
            self.url("signaling"),
        )
    }
}

pub(super) struct ControlPlane {
    pub(super) jvm: Jvm,
    side: Side,
    api: Signalling,
    dir: PathBuf,
    class_path: String,
    settings: String,
    protocol: Protocol,
    http: reqwest::Client,
}

impl ControlPlane {
    pub(super) async fn start(dir: &Path, side: Side, api: Signalling, class_path: &str) -> ControlPlane {
        ControlPlane::start_with(dir, side, (api, PROTOCOL_2025), class_path, "").await
    }

    /// Starts a control plane that has further `settings`.
    pub(super) async fn start_with(
        dir: &Path,
        side: Side,
        (api, protocol): (Signalling, Protocol),
        class_path: &str,
        settings: &str,
    ) -> ControlPlane {
        let (settings, class_path) = (side.settings() + settings, class_path.to_owned());
        let jvm = Jvm::edc(&dir.join(format!("{}.log", side.name())), FRUGAL, &class_path, &settings).await;
        ControlPlane { jvm, side, api, dir: dir.to_owned(), class_path, settings, protocol, http: rig::client() }
    }

    /// Kills the control plane and starts it again. It forgets everything, including its data planes.
    pub(super) async fn restart(&mut self) {
        self.jvm.kill();
        let log = self.dir.join(format!("{}-restarted.log", self.side.name()));
        self.jvm = Jvm::edc(&log, FRUGAL, &self.class_path, &self.settings).await;
    }

    pub(super) async fn get(&self, path: &str) -> Value {
        self.call(Method::GET, path, None).await
    }

    /// Posts a JSON-LD object of the given type.
    pub(super) async fn post(&self, path: &str, kind: &str, mut body: Value) -> Value {
        body["@type"] = kind.into();
        body["@context"] = match self.api {
            Signalling::Legacy => json!({ "@vocab": NAMESPACE }),
            Signalling::Dps => json!(["https://w3id.org/edc/connector/management/v2"]),
        };
        self.call(Method::POST, path, Some(body)).await
    }

    /// Sends a request to the management API, and repeats it while EDC's state machine has locked the entity.
    pub(super) async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Value {
        let version = if self.api == Signalling::Legacy { "v3" } else { "v4" };
        let (url, start) = (format!("{}/{version}/{path}", self.side.url("management")), Instant::now());
        loop {
            let request = self.http.request(method.clone(), &url).header("content-type", "application/json");
            let response = request.body(body.as_ref().map(Value::to_string).unwrap_or_default()).send().await;
            let response = response.unwrap_or_else(|error| panic!("{method} {url}: {error:?}"));
            let (status, text) = (response.status(), response.text().await.expect("a body"));
            if status.is_success() {
                return serde_json::from_str(&text).unwrap_or_default();
            }
            let is_locked = status == StatusCode::CONFLICT && text.contains("leased");
            assert!(is_locked && start.elapsed() < TIMEOUT, "{method} {url}: {status} {text}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Repeats `attempt` until it succeeds. Its error describes what is still missing.
    pub(super) async fn poll<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
        let start = Instant::now();
        loop {
            match attempt().await {
                Ok(found) => return found,
                Err(why) => assert!(start.elapsed() < TIMEOUT, "timed out at the {}: {why}", self.side.name()),
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Waits until Tenure has registered itself, and EDC can select it.
    pub(super) async fn wait_for_registration(&self) {
        self.wait_for_data_plane("tenure").await;
    }

    pub(super) async fn wait_for_data_plane(&self, id: &str) {
        let ready = if self.api == Signalling::Legacy { "AVAILABLE" } else { "REGISTERED" };
        self.poll(async || {
            let all = self.get("dataplanes").await;
            let is_there = all.as_array().into_iter().flatten().any(|it| it["@id"] == id && it["state"] == ready);
            if is_there { Ok(()) } else { Err(format!("{id} is not {ready}: {all}")) }
        })
        .await;
    }

    /// Offers all assets, including later ones, to everybody.
    pub(super) async fn offer_everything(&self) {
        let policy = json!({ "@id": "open", "policy": self.policy(json!({ "@type": "Set" })) });
        self.post("policydefinitions", "PolicyDefinition", policy).await;
        let all = json!({ "@id": "all", "accessPolicyId": "open", "contractPolicyId": "open", "assetsSelector": [] });
        self.post("contractdefinitions", "ContractDefinition", all).await;
    }

    /// Creates an asset whose address has the given properties. The address's type is `HttpData` by default.
    pub(super) async fn add_asset(&self, id: &str, mut address: Value) {
        if address["type"].is_null() {
            address["type"] = "HttpData".into();
        }
        let mut asset = json!({ "@id": id, "properties": { "name": id } });
        match self.api {
            Signalling::Legacy => asset["dataAddress"] = address,
            Signalling::Dps => {
                asset["dataplaneMetadata"] = json!({ "@type": "DataplaneMetadata", "properties": address })
            }
        }
        self.post("assets", "Asset", asset).await;
    }

    /// Negotiates a contract for one of the provider's assets, and returns the agreement's ID.
    pub(super) async fn negotiate(&self, asset: &str) -> Value {
        let request = json!({ "@id": asset, "counterPartyId": Side::Provider.name() });
        let dataset = self.post_for_provider("catalog/dataset/request", "DatasetRequest", request).await;
        let offer = dataset.pointer("/hasPolicy/0/@id").or(dataset.pointer("/odrl:hasPolicy/@id"));
        let offer = json!({ "@type": "Offer", "@id": offer, "assigner": Side::Provider.name(), "target": asset });
        let request = json!({ "policy": self.policy(offer) });
        let start = async || {
            text(&self.post_for_provider("contractnegotiations", "ContractRequest", request.clone()).await["@id"])
        };
        let mut id = start().await;
        self.poll(async || {
            let mut negotiation = self.get(&format!("contractnegotiations/{id}")).await;
            if negotiation["state"] == "FINALIZED" {
                return Ok(negotiation["contractAgreementId"].take());
            }
            // On a busy machine, the two control planes can refuse each other's messages with status 409 and give up.
            // Tenure takes no part in a negotiation.
            if negotiation["state"] == "TERMINATED" {
                id = start().await;
            }
            Err(format!("the negotiation is not finalised: {negotiation}"))
        })
        .await
    }

    /// Posts a request that makes this control plane contact the provider.
    pub(super) async fn post_for_provider(&self, path: &str, kind: &str, mut body: Value) -> Value {
        body["counterPartyAddress"] = (Side::Provider.url("protocol") + self.protocol.1).into();
        body["protocol"] = self.protocol.0.into();
        self.post(path, kind, body).await
    }

    /// Waits until this control plane has a transfer that belongs to the other side's transfer `theirs`. Returns its ID.
    pub(super) async fn transfer_for(&self, theirs: &str) -> String {
        let filter =
            json!({ "@type": "Criterion", "operandLeft": "correlationId", "operator": "=", "operandRight": theirs });
        self.poll(async || {
            let found =
                self.post("transferprocesses/request", "QuerySpec", json!({ "filterExpression": [filter] })).await;
            found
                .get(0)
                .map(|transfer| text(&transfer["@id"]))
                .ok_or_else(|| format!("no transfer belongs to {theirs}"))
        })
        .await
    }

    fn policy(&self, mut policy: Value) -> Value {
        if self.api == Signalling::Legacy {
            policy["@context"] = "http://www.w3.org/ns/odrl.jsonld".into();
        }
        policy
    }
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned()
}
