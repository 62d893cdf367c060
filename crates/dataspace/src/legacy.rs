//! EDC's older signalling API, at `/v1/dataflows`. Its requests are translated into the signals of Data Plane
//! Signaling, so both APIs follow the same rules.
//!
//! The messages are compacted JSON-LD. They are read by the local names of their fields, which is enough for every
//! context that EDC uses.

use axum::{
    Json,
    http::{Method, StatusCode},
    response::{IntoResponse as _, Response},
};
use serde_json::{Value, json};
use tenure_api::problem::Problem;
use tenure_control::transfer::{
    InvalidTransfer, TransferApi,
    profile::TransferDirection,
    rules::{NewTransfer, Signal, Verb},
};
use tenure_document::percent;

use crate::{
    auth::Caller,
    calls::require_method,
    create::TransferRequest,
    data_address::DataAddress,
    message::{EDC_NAMESPACE, Message, hashed, local},
    own_endpoint::{HTTP_ENDPOINT_TYPE, OwnEndpoint},
    plane::DataPlane,
    problems::{bad_message, no_such_route},
};

/// The namespace of data addresses in EDC 0.15 and earlier.
const DSPACE_V0_8: &str = "https://w3id.org/dspace/v0.8/";

impl DataPlane {
    /// Handles a request. `path` holds the segments after `/v1/dataflows`.
    pub(crate) async fn legacy_reply(
        &self,
        caller: Caller,
        method: &Method,
        path: &[&str],
        message: &Message,
    ) -> Result<Response, Problem> {
        let (id, name, verb) = match *path {
            [] | ["start" | "prepare"] => {
                require_method(method, false)?;
                return self.legacy_start(caller, path == ["prepare"], message).await;
            }
            [id, "start"] => (id, "start", Verb::Resume(None)),
            [id, "suspend"] => (id, "suspend", Verb::Suspend),
            [id, "terminate"] => (id, "terminate", Verb::Terminate),
            [id, "state"] => (id, "state", Verb::Status),
            _ => return Err(no_such_route()),
        };
        require_method(method, name == "state")?;
        let id = percent::decoded(id);
        let done = self.signal(&id, name, legacy_signal(caller, verb)).await?;
        Ok(match name {
            "start" => started(self.own_endpoint(&id, &done), DSPACE_V0_8),
            "state" => {
                let context = json!({ "@vocab": EDC_NAMESPACE });
                Json(json!({ "@context": context, "@type": "DataFlowState", "state": done.state })).into_response()
            }
            _ => StatusCode::NO_CONTENT.into_response(),
        })
    }

    /// Starts a transfer, or resumes it.
    async fn legacy_start(&self, caller: Caller, is_prepare: bool, written: &Message) -> Result<Response, Problem> {
        let message = written.with_local_names();
        let kind = message.text(&["@type"]).ok().flatten().map(local);
        if is_prepare || kind == Some("DataFlowProvisionMessage") {
            return Err(bad_message(
                "provisioning is not supported; register this data plane without destinationProvisionTypes".to_owned(),
            ));
        }
        let id = message.required(&["processId"]).map_err(bad_message)?;
        let has_endpoint = self.control_planes.has_endpoint(caller.0.as_deref()).await;
        let new = self.legacy_transfer(id, &message, has_endpoint).await.map(Box::new).map_err(InvalidTransfer);
        let done = self.signal(id, "start", legacy_signal(caller, Verb::Create(digest(&message), new))).await?;
        Ok(started(self.own_endpoint(id, &done), address_namespace(&message)))
    }

    async fn legacy_transfer(&self, id: &str, message: &Message, has_endpoint: bool) -> Result<NewTransfer, String> {
        if let Some(name) = message.members.keys().find(|name| name.to_ascii_lowercase().contains("responsechannel")) {
            return Err(format!("{name}: response channels are not supported"));
        }
        let profile = match message.text(&["transferTypeDestination"])? {
            Some(destination) => format!("{destination}-{}", message.required(&["flowType"])?),
            None => message.required(&["transferTypeDestination", "transferType"])?.to_owned(),
        };
        let address = |name, place| Ok::<_, String>(message.object(name, place)?.map(|it| it.with_local_names()));
        let source = address("sourceDataAddress", "sourceDataAddress.")?.unwrap_or_default();
        // A pull request has a destination too, but that is only a placeholder.
        let destination = address("destinationDataAddress", "destinationDataAddress.")?
            .filter(|_| TransferDirection::of(&profile) == Some(TransferDirection::Push))
            .map(|it| DataAddress::of(&it, &it.endpoint_properties("destinationDataAddress: ")?));
        self.builder()
            .new_transfer(TransferRequest {
                api: TransferApi::Legacy,
                id,
                profile,
                provides: true,
                dataset: message.required(&["datasetId"])?,
                agreement: message.required(&["agreementId"])?,
                // In this API, `participantId` names the other party.
                counterparty: message.required(&["participantId"])?,
                participant: None,
                partner_number: message.partner_number()?,
                consumer_did: message.consumer_did(),
                asset_type: source.text(&["endpointType"]).ok().flatten(),
                asset: source.endpoint_properties("sourceDataAddress: ")?,
                destination: destination.transpose()?,
                callback: message.text(&["callbackAddress"])?,
                has_endpoint,
            })
            .await
    }
}

fn legacy_signal(Caller(control_plane): Caller, verb: Verb) -> Signal {
    Signal { message: None, verb, api: TransferApi::Legacy, control_plane }
}

/// Hashes the parts of a start message that define the transfer. The order of an address's properties does not matter.
fn digest(message: &Message) -> String {
    let fields = ["datasetId", "agreementId", "participantId", "transferType", "transferTypeDestination", "flowType"];
    let addresses = ["sourceDataAddress", "destinationDataAddress"].map(|name| {
        let address = message.object(name, "").ok()??.with_local_names();
        Some(address.endpoint_properties("").ok()?.members)
    });
    let mut content = json!([fields.map(|name| message.member(name)), addresses]);
    content.sort_all_objects();
    hashed(&content.to_string())
}

/// Returns the namespace of the fields of the request's source address. The control plane understands an address in the
/// response only in that namespace, which differs between releases of EDC.
fn address_namespace(message: &Message) -> &str {
    let find = || {
        let fields = message.member("sourceDataAddress")?.as_object()?;
        let prefix = fields.keys().find_map(|key| key.strip_suffix("endpointType"))?;
        let Some(short) = prefix.strip_suffix(':') else { return Some(prefix).filter(|it| !it.is_empty()) };
        let context = message.member("@context")?;
        let contexts = context.as_array().map_or(std::slice::from_ref(context), Vec::as_slice);
        contexts.iter().find_map(|context| context[short].as_str())
    };
    find().unwrap_or(DSPACE_V0_8)
}

/// Builds the response to a start. For a pull transfer, it has the endpoint reference.
fn started(endpoint: Option<OwnEndpoint>, namespace: &str) -> Response {
    let context = json!({ "@vocab": EDC_NAMESPACE, "dspace": namespace });
    let mut response = json!({ "@context": context, "@type": "DataFlowResponseMessage", "provisioning": false });
    if let Some(endpoint) = endpoint {
        let property = |(name, value): (String, String)| -> Value {
            json!({ "@type": "dspace:EndpointProperty", "dspace:name": name, "dspace:value": value })
        };
        response["dataAddress"] = json!({
            "@type": "dspace:DataAddress",
            "dspace:endpointType": HTTP_ENDPOINT_TYPE,
            "dspace:endpointProperties": Vec::from_iter(endpoint.with_full_names().map(property)),
        });
    }
    Json(response).into_response()
}
