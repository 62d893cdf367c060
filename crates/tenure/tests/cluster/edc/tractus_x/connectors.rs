//! The runtimes of Tractus-X: the control planes of two participants, and the data plane that Tenure replaces.

use std::path::Path;

use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::{vault, wallet};
use crate::edc::{
    control_plane::{ControlPlane, Protocol, Side, Signalling, text},
    rig::{
        self,
        java::{self, FRUGAL, Jvm},
    },
};

const PROTOCOL: Protocol = ("dataspace-protocol-http", "");
const COMMAND: &str = "cargo xtask test --full tractus_x";
/// The ID and the public port of Tractus-X's data plane.
pub(super) const OLD_DATA_PLANE: (&str, u16) = ("old", 1401);

pub(super) struct Participants {
    pub(super) provider: ControlPlane,
    pub(super) consumer: ControlPlane,
}

/// The IDs of one transfer.
pub(super) struct Transfer {
    pub(super) at_provider: String,
    pub(super) at_consumer: String,
}

impl Participants {
    pub(super) async fn start(dir: &Path) -> Participants {
        tokio::join!(wallet::start(), vault::start());
        let class_path = java::class_path("TENURE_TRACTUS_X_CONTROL_PLANE", COMMAND);
        let start = async |side: Side| {
            let settings = format!(
                "{}{}web.http.catalog.port={}\nedc.catalog.cache.execution.enabled=false\n\
                 edc.data.plane.selector.state-machine.iteration-wait-millis=200\n",
                wallet::settings(side.name()),
                vault::settings(side.name()),
                1310 + side as u16
            );
            vault::put(side.name(), wallet::CLIENT_SECRET, "made-up".into());
            ControlPlane::start_with(dir, side, (Signalling::Legacy, PROTOCOL), &class_path, &settings).await
        };
        let (provider, consumer) = tokio::join!(start(Side::Provider), start(Side::Consumer));
        provider.offer_everything().await;
        Participants { provider, consumer }
    }

    /// Requests a transfer under an agreement. It is a push if it has a destination.
    pub(super) async fn request(&self, agreement: &Value, destination: Option<Value>) -> Transfer {
        let mut request = json!({ "contractId": agreement, "transferType": "HttpData-PULL" });
        if let Some(destination) = destination {
            request["transferType"] = format!("{}-PUSH", text(&destination["type"])).into();
            request["dataDestination"] = destination;
        }
        let created = self.consumer.post_for_provider("transferprocesses", "TransferRequest", request).await;
        let at_consumer = text(&created["@id"]);
        Transfer { at_provider: self.provider.transfer_for(&at_consumer).await, at_consumer }
    }

    /// Waits until the consumer has the transfer in the given state.
    pub(super) async fn wait_for(&self, transfer: &Transfer, state: &str) {
        let attempt = async || {
            let found = self.consumer.get(&format!("transferprocesses/{}", transfer.at_consumer)).await;
            let is_there = found["state"] == state || found["state"] == "DEPROVISIONED" && state != "STARTED";
            let at_provider = self.provider.get(&format!("transferprocesses/{}", transfer.at_provider)).await;
            if is_there {
                Ok(())
            } else {
                Err(format!("the transfer is not {state}: {found}; provider: {at_provider}"))
            }
        };
        self.consumer.poll(attempt).await;
    }

    /// Returns the consumer's endpoint reference. With `renews`, its control plane first renews a token that has expired.
    pub(super) async fn reference(&self, transfer: &Transfer, renews: bool) -> Value {
        self.wait_for(transfer, "STARTED").await;
        let id = &transfer.at_consumer;
        let is_stored = async || {
            let all = self.consumer.post("edrs/request", "QuerySpec", json!({})).await;
            if all.to_string().contains(id) { Ok(()) } else { Err(format!("{id} has no reference: {all}")) }
        };
        self.consumer.poll(is_stored).await;
        self.consumer.get(&format!("edrs/{id}/dataaddress?auto_refresh={renews}")).await
    }

    /// Makes the consumer's control plane renew the token, and returns the new endpoint reference.
    pub(super) async fn refresh(&self, transfer: &Transfer) -> Value {
        self.consumer.call(Method::POST, &format!("edrs/{}/refresh", transfer.at_consumer), None).await
    }
}

/// Acts as the consumer's application.
pub(super) async fn read(reference: &Value) -> (StatusCode, String) {
    let request = rig::client().get(text(&reference["endpoint"]));
    let response = request.header("authorization", text(&reference["authorization"])).send().await.expect("a response");
    (response.status(), response.text().await.expect("a body"))
}

/// Starts Tractus-X's own data plane for the provider. Consumers reach it at `public_url`.
pub(super) async fn old_data_plane(dir: &Path, public_url: &str) -> Jvm {
    let (key, (id, port)) =
        (rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"), OLD_DATA_PLANE);
    let [private, public] = [key.serialize_pem(), key.public_key_pem()].map(|pem| pem.replace('\n', "\\n"));
    let settings = format!(
        "{}edc.participant.id=provider\nedc.component.id={id}\nedc.runtime.id={id}\nedc.hostname=127.0.0.1\n\
         web.http.port=1402\nweb.http.path=/api\nweb.http.control.port=1403\nweb.http.control.path=/control\n\
         web.http.public.port={port}\nweb.http.public.path=/api/public\ntx.edc.dpf.consumer.proxy.port=1404\n\
         edc.dataplane.api.public.baseurl={public_url}\ntx.edc.dataplane.token.refresh.endpoint={public_url}/token\n\
         edc.dpf.selector.url={}/v1/dataplanes\n\
         edc.transfer.proxy.token.signer.privatekey.alias=signing.key\nsigning.key={private}\n\
         edc.transfer.proxy.token.verifier.publickey.alias=public\n\
         edc.iam.publickeys.own.id=public\nedc.iam.publickeys.own.value={public}\n",
        wallet::settings("provider"),
        Side::Provider.url("control"),
    );
    let class_path = java::class_path("TENURE_TRACTUS_X_DATA_PLANE", COMMAND);
    Jvm::edc(&dir.join("old-data-plane.log"), FRUGAL, &class_path, &settings).await
}
