//! The wire format of notifications to a control plane, in both signalling APIs.

use axum::http::StatusCode;
use serde_json::{Value, json};
use tenure_config::DpsConfig;
use tenure_control::transfer::{
    TransferApi,
    notifications::{Notification, TransferEvent},
};
use tenure_document::{flow::reason::Code, percent};

use crate::{message::status, own_endpoint::OwnEndpoint};

/// Returns the path to append to the control plane's base URL, and the body to post there.
pub(crate) fn render(config: &DpsConfig, notification: &Notification) -> (String, Option<Value>) {
    let Notification { transfer, message, api, event, state, profile, flow, token, gateway, .. } = notification;
    let id = percent::component(transfer);
    // The control plane passes this text on to the other participant. It therefore has only the reason's code and
    // status, and not the details, which may name internal hosts.
    let error = match event {
        TransferEvent::Failed(code) => {
            let status = notification.failed_status.and_then(|status| StatusCode::from_u16(status).ok());
            let server =
                if matches!(code, Code::SinkRefuses | Code::SinkUnreachable) { "destination" } else { "source" };
            Some(match status {
                Some(status) => format!(
                    "the data plane's flow {flow} has failed with {}: the {server} responded with {status}",
                    code.as_str()
                ),
                None => format!("the data plane's flow {flow} keeps failing with {}", code.as_str()),
            })
        }
        TransferEvent::Prepared | TransferEvent::Started | TransferEvent::Completed => None,
    };
    if *api == TransferApi::Legacy {
        let verb = if error.is_some() { "fail" } else { "complete" };
        return (format!("/transferprocess/{id}/{verb}"), error.map(|error| json!({ "errorMessage": error })));
    }
    let verb = match event {
        TransferEvent::Prepared => "prepared",
        TransferEvent::Started => "started",
        TransferEvent::Failed(_) => "errored",
        TransferEvent::Completed => "completed",
    };
    let mut body = status(message, transfer, *state);
    if let Some(error) = error {
        body["error"] = error.into();
    }
    if let Some(endpoint) = OwnEndpoint::of(config, flow, token.as_ref(), gateway.as_ref()) {
        body["dataAddress"] = endpoint.data_address(profile);
    }
    (format!("/transfers/{id}/dataflow/{verb}"), Some(body))
}
