//! Translates a control plane's request into a [`Signal`], and the signal's outcome into a response.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{Method, StatusCode, Uri},
};
use serde_json::Value;
use tenure_connect::{percent, secret::is_same};
use tenure_core::{
    director::BaseUrl,
    flow::spec::Secret,
    transfer::{
        profile::{OpenEnd, PushAddress},
        rules::{Denial, NewTransfer, Signal, Verb},
    },
};
use tracing::info;

use super::message::{DataAddress, Message, flow_id, hashed, own_address, status};
use crate::{
    api::{
        backend::{SignalError, TransferBackend},
        problem::Problem,
        request,
    },
    config::DpsConfig,
};

const READY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct DataPlane {
    pub(super) backend: Arc<dyn TransferBackend>,
    pub(super) config: DpsConfig,
    pub(super) stop_timeout: Duration,
}

pub(super) async fn reply(
    State(plane): State<Arc<DataPlane>>,
    method: Method,
    uri: Uri,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let (id, verb) = plane.route(uri.path()).ok_or_else(no_such_route)?;
    if method != if verb == "status" { Method::GET } else { Method::POST } {
        return Err(Problem::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method_not_allowed",
            "use GET for status, and POST for all other requests",
        ));
    }
    let message = Message::parse(&request::body(body).await?).map_err(bad_message)?;
    plane.wait_for_cluster_state().await?;
    let (id, wanted) = plane.read(id, verb, &message).await?;
    let message_key =
        message.text(&["messageId"]).map_err(bad_message)?.map(|message| format!("{verb} {id} {message}"));
    let (flow, signal) = (flow_id(&id), Signal { message: message_key.as_deref().map(hashed), verb: wanted });
    let done =
        plane.backend.signal(flow.clone(), signal, plane.stop_timeout).await.map_err(|not| failure(not, &id, verb));
    // Log the failure here, because the control plane's own report usually gives little detail about why it terminated
    // a transfer.
    let done = done
        .inspect_err(|problem| info!(%flow, verb, why = problem.detail, "a request from the control plane failed"))?;
    let mut reply = status(&message_key.unwrap_or_else(|| format!("{verb} {id}")), &id, done.state);
    if let Some((token, url)) = done.token.zip(plane.config.url.as_ref()) {
        reply["dataAddress"] = own_address(&done.profile, &format!("{url}/data/{flow}"), &token);
    }
    Ok(Json(reply))
}

impl DataPlane {
    /// Parses a path into the transfer ID, if there is one, and the verb. The path may contain `/dataflows` twice,
    /// because some control planes append that segment to an endpoint that already ends with it.
    fn route<'p>(&self, path: &'p str) -> Option<(Option<String>, &'p str)> {
        let mut segments = path.split('/').filter(|segment| !segment.is_empty());
        if self.config.path.as_ref().is_some_and(|secret| !is_same(segments.next().unwrap_or_default(), secret)) {
            return None;
        }
        match segments.collect::<Vec<_>>()[..] {
            ["dataflows", verb @ ("prepare" | "start")] | ["dataflows", "dataflows", verb @ ("prepare" | "start")] => {
                Some((None, verb))
            }
            ["dataflows", id, verb] | ["dataflows", "dataflows", id, verb] => Some((Some(percent::decoded(id)), verb)),
            _ => None,
        }
    }

    /// Waits until the cluster state is loaded. Until then, a server that has just started does not know which ports
    /// the other nodes use or which Tenure release they run.
    async fn wait_for_cluster_state(&self) -> Result<(), Problem> {
        let mut revisions = self.backend.read_model().revisions();
        let known = tokio::time::timeout(READY_TIMEOUT, revisions.wait_for(|at| at.0 > 0)).await;
        known.map(drop).map_err(|_| Problem::unavailable("this server has not joined its cluster yet"))
    }

    async fn read(&self, id: Option<String>, verb: &str, message: &Message) -> Result<(String, Verb), Problem> {
        let Some(id) = id else {
            message.required(&["messageId"]).map_err(bad_message)?;
            let id = message.required(&["dataFlowId", "processId"]).map_err(bad_message)?;
            let new = self.new_transfer(id, verb == "start", message).await;
            return Ok((id.to_owned(), Verb::Create(message.digest(verb), new.map(Box::new))));
        };
        let verb = match verb {
            "started" => Verb::Started,
            "suspend" => Verb::Suspend,
            "terminate" => Verb::Terminate,
            "completed" => Verb::Completed,
            "status" => Verb::Status,
            "resume" => match message.data_address().map_err(bad_message)? {
                Some(address) => Verb::Resume(Some(self.push_address(address).await)),
                None => Verb::Resume(None),
            },
            _ => return Err(no_such_route()),
        };
        Ok((id, verb))
    }

    async fn new_transfer(&self, id: &str, provides: bool, message: &Message) -> Result<NewTransfer, String> {
        if matches!(id, "." | "..") {
            return Err("dataFlowId cannot be used as a URL path segment".to_owned());
        }
        let name = message.required(&["profile", "transferType"])?;
        let known = || {
            format!("profile: unknown profile {name:?}; the configured profiles are {:?}", self.config.profiles.keys())
        };
        let profile = self.config.profiles.get(name).ok_or_else(known)?;
        let end = if provides {
            let address = message.data_address()?.ok_or("dataAddress is missing; a push transfer requires one")?;
            OpenEnd::To(self.push_address(address).await?.sink_in(name)?)
        } else {
            let random = || getrandom::u64().map(|bits| format!("{bits:016x}")).map_err(|error| error.to_string());
            OpenEnd::From(Secret::Value(random()? + &random()?))
        };
        let [dataset, agreement, counterparty] =
            ["datasetId", "agreementId", "counterPartyId"].map(|name| message.required(&[name]));
        let own = [("dataset", dataset?), ("agreement", agreement?), ("counterparty", counterparty?), ("transfer", id)];
        let metadata = message.object("metadata", "metadata.")?;
        let value = |name: &str| {
            own.iter()
                .find(|(it, _)| *it == name)
                .map(|(_, it)| (*it).to_owned())
                .or_else(|| metadata.as_ref()?.property(name))
        };
        let document = profile.flow(flow_id(id), end, value)?;
        let callback = if document.source.finite && self.config.control_plane.is_none() {
            Some(self.callback(message).await?)
        } else {
            None
        };
        Ok(NewTransfer { id: id.to_owned(), profile: name.to_owned(), callback, document })
    }

    async fn push_address(&self, DataAddress { endpoint, authorization }: DataAddress) -> Result<PushAddress, String> {
        self.check_address("dataAddress.endpoint", &endpoint).await?;
        Ok(PushAddress { is_https: endpoint.starts_with("https://"), sink: self.config.sink(endpoint, authorization) })
    }

    async fn callback(&self, message: &Message) -> Result<BaseUrl, String> {
        let url = message
            .text(&["callbackAddress"])?
            .ok_or("there is no address to notify when this transfer completes: set dps.control-plane")?;
        let url = BaseUrl::new(url).map_err(|why| format!("callbackAddress: {why}"))?;
        self.check_address("callbackAddress", url.as_str()).await.map(|()| url)
    }
}

/// Converts the error from handling a control plane's request into an error response. If the status is 5xx, the
/// listener closes the connection instead of sending the response.
fn failure(not: SignalError, id: &str, verb: &str) -> Problem {
    let conflict = |code, detail: String| Problem::new(StatusCode::CONFLICT, code, detail);
    match not {
        SignalError::Denied(Denial::Unknown) => {
            Problem::new(StatusCode::NOT_FOUND, "transfer_not_found", format!("there is no transfer {id:?}"))
        }
        SignalError::Denied(Denial::Taken) => {
            conflict("transfer_exists", format!("transfer {id:?} already exists with different content"))
        }
        SignalError::Denied(Denial::NotIn(state)) => {
            conflict("wrong_state", format!("the {verb} request is not allowed, because transfer {id:?} is {state}"))
        }
        SignalError::Denied(Denial::Invalid(why)) => bad_message(why),
        SignalError::Refused(failure) => failure.into(),
        // Respond now instead of waiting for the flow to stop. The control plane treats the transfer as terminated
        // regardless of the response.
        SignalError::StopPending if verb == "terminate" => conflict(
            "stop_pending",
            format!("the sink of transfer {id:?} has not confirmed that the transfer has stopped"),
        )
        .changed("the stop is still in progress"),
        SignalError::StopPending => Problem::unavailable("the stop is not confirmed yet"),
        SignalError::Unavailable => Problem::unavailable("the store cannot accept writes"),
    }
}

fn bad_message(detail: String) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, "bad_message", detail)
}

fn no_such_route() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "path_not_found", "this signaling endpoint has no such route")
        .hint("register the endpoint http://HOST:PORT/SECRET/dataflows, where SECRET is dps.path if that is set")
}
