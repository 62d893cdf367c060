//! Translates a control plane's request into a [`Signal`], and the signal's outcome into a response.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    body::Body,
    extract::State,
    http::{Method, StatusCode, Uri, header::LOCATION},
    response::{IntoResponse as _, Response},
};
use tenure_api::{problem::Problem, request};
use tenure_control::transfer::{
    InvalidTransfer, TransferApi,
    address::RemoteAddress,
    rules::{Denial, NewTransfer, Signal, Verb},
};
use tenure_document::percent;
use tenure_node::backend::{SignalError, SignalOutcome};
use tenure_system::secret::is_same;
use tracing::{info, warn};

use crate::{
    auth::Caller,
    create::TransferRequest,
    data_address::DataAddress,
    message::{Message, flow_id, hashed, status},
    own_endpoint::OwnEndpoint,
    plane::DataPlane,
    problems::{bad_message, no_such_route},
    tokens,
};

const READY_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn reply(
    State(plane): State<Arc<DataPlane>>,
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
    body: Body,
) -> Result<Response, Problem> {
    let mut segments = uri.path().split('/').filter(|segment| !segment.is_empty());
    if plane.config.path.as_ref().is_some_and(|secret| !is_same(segments.next().unwrap_or_default(), secret)) {
        return Err(no_such_route());
    }
    // The path may contain `/dataflows` twice, because some control planes append that segment to an endpoint that
    // already ends with it.
    let (id, verb) = match segments.collect::<Vec<_>>()[..] {
        // After one failed check, EDC fails every new transfer for a minute. The check therefore succeeds even while the
        // cluster is briefly unavailable, because the requests that follow it are retried.
        ["v1", "dataflows", "check"] => {
            return require_method(&method, true).map(|()| StatusCode::NO_CONTENT.into_response());
        }
        ["v1", "dataflows", id, "trigger"] | ["dataflows", id, "trigger"] => {
            require_method(&method, false)?;
            return plane.trigger(&percent::decoded(id), caller).await;
        }
        ["v1", "dataflows", ref path @ ..] => {
            return plane.legacy_reply(caller, &method, path, &plane.message(body).await?).await;
        }
        ["dataflows", verb @ ("prepare" | "start")] | ["dataflows", "dataflows", verb @ ("prepare" | "start")] => {
            (None, verb)
        }
        ["dataflows", id, verb] | ["dataflows", "dataflows", id, verb] => (Some(percent::decoded(id)), verb),
        _ => return Err(no_such_route()),
    };
    require_method(&method, verb == "status")?;
    let message = plane.message(body).await?;
    let (id, wanted) = plane.read(id, verb, &message, &caller).await?;
    let message_key =
        message.text(&["messageId"]).map_err(bad_message)?.map(|message| format!("{verb} {id} {message}"));
    let has_refresh_token = matches!(wanted, Verb::Started(_) | Verb::Resume(_)) && message.has_refresh_token();
    let (message, creates) = (message_key.as_deref().map(hashed), matches!(wanted, Verb::Create(..)));
    let signal = Signal { message, verb: wanted, api: TransferApi::Dps, control_plane: caller.0 };
    let done = plane.signal(&id, verb, signal).await?;
    if has_refresh_token && done.lacks_renewal {
        let fix = match plane.config.tokens.key() {
            None => "set dps.tokens.key and dps.tokens.key-id, and start a new transfer",
            Some(_) => "start a new transfer whose prepare message has a participantId",
        };
        warn!(flow = %flow_id(&id), fix, "cannot renew the provider's token, so the transfer fails once that expires");
    }
    let mut reply = status(&message_key.unwrap_or_else(|| format!("{verb} {id}")), &id, done.state);
    if let Some(endpoint) = plane.own_endpoint(&id, &done) {
        reply["dataAddress"] = endpoint.data_address(&done.profile);
    }
    if creates && done.state.is_pending() {
        let location = format!("/dataflows/{}/status", percent::component(&id));
        return Ok((StatusCode::ACCEPTED, [(LOCATION, location)], Json(reply)).into_response());
    }
    Ok(Json(reply).into_response())
}

impl DataPlane {
    /// Reads a request's body, and waits until the server can handle the request.
    async fn message(&self, body: Body) -> Result<Message, Problem> {
        let message = Message::parse(&request::body(body).await?).map_err(bad_message)?;
        self.wait_for_cluster_state().await.map(|()| message)
    }

    /// Waits until the cluster state is loaded. Until then, a server that has just started does not know which ports
    /// the other nodes use or which Tenure release they run.
    pub(crate) async fn wait_for_cluster_state(&self) -> Result<(), Problem> {
        let mut revisions = self.backend.read_model().revisions();
        let known = tokio::time::timeout(READY_TIMEOUT, revisions.wait_for(|at| at.0 > 0)).await;
        known.map(drop).map_err(|_| Problem::unavailable("this server has not joined its cluster yet"))
    }

    /// Carries out a signal for the transfer `id`. `verb` is the name of the request, for use in errors.
    pub(crate) async fn signal(&self, id: &str, verb: &str, signal: Signal) -> Result<SignalOutcome, Problem> {
        let flow = flow_id(id);
        let done = self.backend.signal(flow.clone(), signal, self.stop_timeout).await;
        // Log the failure here, because the control plane's own report usually gives little detail about why it
        // terminated a transfer.
        done.map_err(|not| failure(not, id, verb))
            .inspect_err(|problem| info!(%flow, verb, why = problem.detail, "a request from the control plane failed"))
    }

    /// Starts the push of a non-finite transfer again. The provider's own application sends this request, because neither
    /// API defines one.
    async fn trigger(&self, id: &str, caller: Caller) -> Result<Response, Problem> {
        self.wait_for_cluster_state().await?;
        let message = Some(tokens::random().map_err(Problem::unavailable)?);
        let signal = Signal { message, verb: Verb::Trigger, api: TransferApi::Dps, control_plane: caller.0 };
        self.signal(id, "trigger", signal).await.map(|_| StatusCode::NO_CONTENT.into_response())
    }

    /// Returns the endpoint that the response to a signal for the transfer `id` includes, if any.
    pub(crate) fn own_endpoint(&self, id: &str, done: &SignalOutcome) -> Option<OwnEndpoint> {
        OwnEndpoint::of(&self.config, &flow_id(id), done.token.as_ref(), done.gateway.as_ref())
    }

    async fn read(
        &self,
        id: Option<String>,
        verb: &str,
        message: &Message,
        caller: &Caller,
    ) -> Result<(String, Verb), Problem> {
        let Some(id) = id else {
            message.required(&["messageId"]).map_err(bad_message)?;
            let id = message.required(&["dataFlowId", "processId"]).map_err(bad_message)?;
            let has_endpoint = self.control_planes.has_endpoint(caller.0.as_deref()).await;
            let new = self.dps_transfer(id, verb == "start", message, has_endpoint).await;
            return Ok((id.to_owned(), Verb::Create(message.digest(verb), new.map(Box::new).map_err(InvalidTransfer))));
        };
        let verb = match verb {
            // A push consumer does not use the address in this message, so an invalid address is not an error yet.
            "started" => Verb::Started(self.checked(message, message.data_address().transpose()).await),
            "suspend" => Verb::Suspend,
            "terminate" => Verb::Terminate,
            "completed" => Verb::Completed,
            "status" => Verb::Status,
            "resume" => Verb::Resume(self.checked(message, message.data_address().map_err(bad_message)?.map(Ok)).await),
            _ => return Err(no_such_route()),
        };
        Ok((id, verb))
    }

    async fn checked(
        &self,
        message: &Message,
        address: Option<Result<DataAddress, String>>,
    ) -> Option<Result<RemoteAddress, InvalidTransfer>> {
        let checked = match address? {
            Ok(address) => {
                let renewable = self.renewable(message, &address).await;
                self.builder().remote_address(address).await.map(|address| RemoteAddress { renewable, ..address })
            }
            Err(why) => Err(why),
        };
        Some(checked.map_err(InvalidTransfer))
    }

    async fn dps_transfer(
        &self,
        id: &str,
        provides: bool,
        message: &Message,
        has_endpoint: bool,
    ) -> Result<NewTransfer, String> {
        let no_metadata = || Message { place: "metadata.", ..Message::default() };
        self.builder()
            .new_transfer(TransferRequest {
                api: TransferApi::Dps,
                id,
                profile: message.required(&["profile", "transferType"])?.to_owned(),
                provides,
                dataset: message.required(&["datasetId"])?,
                agreement: message.required(&["agreementId"])?,
                counterparty: message.required(&["counterPartyId"])?,
                participant: message.text(&["participantId"]).ok().flatten(),
                partner_number: message.partner_number()?,
                consumer_did: message.consumer_did(),
                asset_type: None,
                asset: message.object("metadata", "metadata.")?.unwrap_or_else(no_metadata),
                destination: if provides { message.data_address()? } else { None },
                callback: message.text(&["callbackAddress"]).ok().flatten(),
                has_endpoint,
            })
            .await
    }
}

/// Checks that a request uses GET if it only `reads`, and POST otherwise.
pub(crate) fn require_method(method: &Method, reads: bool) -> Result<(), Problem> {
    let wanted = if reads { Method::GET } else { Method::POST };
    if *method == wanted {
        return Ok(());
    }
    Err(Problem::wrong_method(wanted.as_str(), format!("use {wanted} for this request")))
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
