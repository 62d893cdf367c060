//! The rules for handling a request from a control plane. The server repeatedly reads the flow's records, decides what
//! to do and commits, until it can respond.
//!
//! The message ID is stored with each change, so a retry can detect that the request has already taken effect. This one
//! mechanism handles concurrent requests, leader elections and lost responses.

use tenure_document::{
    base_url::BaseUrl,
    flow::{
        Document,
        spec::{HasSecrets, HttpSink, HttpSource, Secret, Sink},
    },
    id::Revision,
};

use super::{
    FoundTransfer, InvalidTransfer, Transfer, TransferApi,
    TransferState::{self, Completed, Prepared, Preparing, Started, Starting, Suspended, Terminated},
    address::RemoteAddress,
    gateway::Gateway,
    profile::{AnswerWhen, NO_ADDRESS, POSITION_HEADER, validated},
    renewal::{RenewableToken, TokenRenewal, TokenSecrets},
};
use crate::{
    lifecycle::Records,
    store_entry::{Desired, Flow},
};

/// Maximum number of message IDs remembered per transfer.
const MAX_REMEMBERED_MESSAGES: usize = 8;

/// One request from a control plane.
#[derive(Clone, Debug)]
pub struct Signal {
    /// The message ID, which is the same in every retry. `None` if the message has no ID.
    pub message: Option<String>,
    /// The requested operation.
    pub verb: Verb,
    /// The API that the request used.
    pub api: TransferApi,
    /// The ID of the control plane that sent the request, if its credentials identify it.
    pub control_plane: Option<String>,
}

/// The operation that a request asks for.
///
/// Some variants can hold a validation error. The error is ignored if the request is a retry of one that succeeded.
/// Such a retry must succeed too, even if a later change to settings or names has made the request invalid.
#[derive(Clone, Debug)]
pub enum Verb {
    /// Create the transfer, in response to a `prepare` or `start` message. The first field is the digest of the
    /// message's content.
    Create(String, Result<Box<NewTransfer>, InvalidTransfer>),
    /// The provider has started. For a pull transfer, the message has the address to read from.
    Started(Option<Result<RemoteAddress, InvalidTransfer>>),
    /// Suspend the transfer.
    Suspend,
    /// Resume the transfer, optionally to a new address.
    Resume(Option<Result<RemoteAddress, InvalidTransfer>>),
    /// Stop the transfer permanently.
    Terminate,
    /// The other party in the transfer has sent all of its data.
    Completed,
    /// Send the asset of a non-finite transfer again, from its start. The request needs a message ID.
    Trigger,
    /// Report the transfer's state without changing it.
    Status,
}

/// The data needed to create a transfer.
#[derive(Clone, Debug)]
pub struct NewTransfer {
    /// The transfer's ID as given by the control plane; see [`Transfer::id`].
    pub id: String,
    /// The name of the transfer's profile.
    pub profile: String,
    /// The URL for notifications; see [`Transfer::callback`].
    pub callback: Option<BaseUrl>,
    /// The document of the transfer's flow.
    pub document: Document,
    /// True for the consumer of a pull transfer.
    pub pulls: bool,
    /// When the control plane is told that the transfer is prepared or started.
    pub answer: AnswerWhen,
    /// See [`Transfer::gateway`].
    pub gateway: Option<Gateway>,
    /// See [`Transfer::renewal`].
    pub renewal: Option<TokenRenewal>,
    /// See [`Transfer::is_non_finite`].
    pub is_non_finite: bool,
}

/// The next step in handling a request from a control plane.
#[derive(Clone, PartialEq, Debug)]
pub enum SignalDecision {
    /// Replace the flow's store record with this one, and then decide again.
    Commit(Box<Flow>),
    /// Wait, because the transfer's flow is still stopping.
    Wait,
    /// Respond with success and this state.
    Respond(TransferState),
}

/// Why a request is permanently rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Denial {
    /// There is no such transfer.
    Unknown,
    /// Another flow or transfer already has the ID.
    Taken,
    /// The request is not allowed in this state.
    NotIn(TransferState),
    /// The message is invalid.
    Invalid(String),
}

/// Decides how to handle a request, based on one read of its flow's records.
///
/// # Errors
/// Returns the reason if the request is rejected.
pub fn decide(records: Option<Records<'_>>, signal: &Signal) -> Result<SignalDecision, Denial> {
    // A control plane must not see or change the transfers of another control plane.
    let is_foreign = |found: &FoundTransfer<'_>| {
        found.transfer.control_plane.as_ref().zip(signal.control_plane.as_ref()).is_some_and(|(its, ours)| its != ours)
    };
    let found = match (records.map(|it| FoundTransfer::of(it).filter(|it| !is_foreign(it))), &signal.verb) {
        (Some(Some(found)), _) => found,
        (None, Verb::Create(digest, new)) => {
            return Ok(created(signal, digest, *new.clone().map_err(|error| Denial::Invalid(error.0))?));
        }
        (Some(None), Verb::Create(..)) => return Err(Denial::Taken),
        (_, _) => return Err(Denial::Unknown),
    };
    let known = found.transfer.responses.iter().find(|(message, _)| Some(message) == signal.message.as_ref());
    let (desired, is_legacy) = (found.desired(), signal.api == TransferApi::Legacy);
    let next = match (&signal.verb, known, desired) {
        (Verb::Status, ..) => return Ok(SignalDecision::Respond(found.reached())),
        (Verb::Create(digest, _), ..) if *digest != found.transfer.digest => return Err(Denial::Taken),
        (_, Some((_, state)), _) => return Ok(respond(found, *state)),
        (Verb::Create(..), _, Suspended) if is_legacy => Started,
        // The older API has no message IDs, so this may be a retry that arrives after a short transfer has already
        // ended. The control plane learns of the end from the notification.
        (Verb::Create(..), _, Completed | Terminated) if is_legacy && !found.transfer.notified => {
            return Ok(SignalDecision::Respond(Started));
        }
        (Verb::Create(..), _, Preparing | Prepared | Starting | Started | Suspended) => {
            return Ok(SignalDecision::Respond(first_state(&found.flow.document, found.transfer)));
        }
        (Verb::Started(_), _, Prepared | Starting | Started | Suspended)
        | (Verb::Resume(_), _, Started | Suspended) => Started,
        (Verb::Trigger, _, Started) if found.transfer.is_non_finite => Started,
        (Verb::Trigger, _, Started) => {
            return Err(Denial::Invalid("only the push of an asset with isNonFinite can be triggered".to_owned()));
        }
        (Verb::Suspend, _, Started | Suspended) => Suspended,
        // With the older API, a control plane also terminates every transfer that has completed.
        (Verb::Terminate, _, Completed) if is_legacy => Completed,
        (Verb::Terminate, _, Preparing | Prepared | Starting | Started | Suspended | Terminated) => Terminated,
        (Verb::Completed, _, Started | Completed) => Completed,
        _ => return Err(Denial::NotIn(desired)),
    };
    let flow = changed(found, signal, next)?;
    Ok(if desired.is_final() || flow == *found.flow {
        respond(found, next)
    } else {
        SignalDecision::Commit(Box::new(flow))
    })
}

/// Decides whether to respond to the control plane now or to wait. The response to a stop request waits until the
/// transfer has stopped, or until a later request cancels the stop.
fn respond(found: FoundTransfer<'_>, state: TransferState) -> SignalDecision {
    let is_stop = matches!(state, Suspended | Completed | Terminated);
    if is_stop && found.reached() != found.desired() { SignalDecision::Wait } else { SignalDecision::Respond(state) }
}

/// Returns the state with which to respond to the request that creates a transfer.
fn first_state(document: &Document, transfer: &Transfer) -> TransferState {
    match (transfer.pulls || document.source.capabilities().is_pushed, transfer.is_start_unreported) {
        (true, true) => Preparing,
        (true, false) => Prepared,
        (false, true) => Starting,
        (false, false) => Started,
    }
}

fn created(signal: &Signal, digest: &str, new: NewTransfer) -> SignalDecision {
    let NewTransfer { id, profile, callback, document, pulls, answer, gateway, renewal, is_non_finite } = new;
    let mut transfer = Transfer {
        id,
        profile,
        digest: digest.to_owned(),
        callback,
        reached: Started,
        since: Revision(0),
        notified: false,
        responses: Vec::new(),
        api: signal.api,
        control_plane: signal.control_plane.clone(),
        pulls,
        is_start_unreported: answer == AnswerWhen::Running,
        failure: None,
        is_failure_unreported: false,
        gateway,
        renewal,
        is_non_finite,
    };
    transfer.reached = first_state(&document, &transfer);
    transfer.responses.extend(signal.message.iter().map(|message| (message.clone(), transfer.reached)));
    let desired = if pulls { Desired::Suspended } else { Desired::Run };
    SignalDecision::Commit(Box::new(Flow { transfer: Some(Box::new(transfer)), desired, ..Flow::new(document) }))
}

/// Returns the flow's store record with the request applied. The message ID is recorded even if nothing else changes.
/// Without the ID, a delayed retry would look like a new request and could change the transfer's state.
fn changed(found: FoundTransfer<'_>, signal: &Signal, next: TransferState) -> Result<Flow, Denial> {
    let (mut flow, mut transfer) = (Flow { requested_node: None, ..found.flow.clone() }, found.transfer.clone());
    let is_triggered = matches!(signal.verb, Verb::Trigger);
    flow.restarts += u64::from(is_triggered);
    if next != found.desired() || is_triggered {
        transfer.is_non_finite &= !next.is_final();
        (flow.desired, transfer.reached) = match next {
            Preparing | Prepared | Starting | Started => (Desired::Run, next),
            Suspended => (Desired::Suspended, found.reached()),
            Completed | Terminated => (Desired::Terminated, found.reached()),
        };
        (flow.completed, flow.force) = (next == Completed, false);
        (transfer.since, transfer.notified) = (found.at, next.is_final());
        // The control plane has moved on, so notifications about the earlier state are obsolete.
        (transfer.is_start_unreported, transfer.failure, transfer.is_failure_unreported) = (false, None, false);
    }
    set_address(&mut flow, &mut transfer, &signal.verb).map_err(|error| Denial::Invalid(error.0))?;
    transfer.responses.extend(signal.message.iter().map(|message| (message.clone(), next)));
    if transfer.responses.len() > MAX_REMEMBERED_MESSAGES {
        transfer.responses.remove(1);
    }
    Ok(Flow { transfer: Some(Box::new(transfer)), ..flow })
}

/// Applies the address in a `started` or `resume` message, if this side of the transfer is the one that connects. The
/// other side ignores the address, which is its own.
fn set_address(flow: &mut Flow, transfer: &mut Transfer, verb: &Verb) -> Result<(), InvalidTransfer> {
    let checked = |address: &Result<RemoteAddress, InvalidTransfer>| address.clone()?.in_profile(&transfer.profile);
    let pushes = !transfer.pulls
        && !flow.document.source.capabilities().is_pushed
        && matches!(flow.document.sink, Sink::Http(_));
    match verb {
        Verb::Resume(Some(address)) if pushes => {
            let mut sink = checked(address)?.sink;
            // If the consumer has named no object, the asset has.
            if let (Some(new), Sink::Http(HttpSink { s3: Some(old), .. })) = (&mut sink.s3, &flow.document.sink)
                && new.name.is_empty()
            {
                new.name.clone_from(&old.name);
            }
            flow.document.sink = Sink::Http(sink);
            validated(Document::clone(&flow.document))?;
        }
        Verb::Started(Some(address)) | Verb::Resume(Some(address)) if transfer.pulls => {
            let RemoteAddress { source, renewable, .. } = checked(address)?;
            let HttpSource { url, path, method, mut headers, tls_ca, reach, proxy, .. } = source;
            let current = TokenSecrets::of(&flow.document);
            let http = flow.document.source.get_mut::<HttpSource>();
            let http = http.ok_or_else(|| InvalidTransfer("a pull transfer requires an http source".to_owned()))?;
            headers.extend(http.headers.remove_entry(POSITION_HEADER));
            *http = HttpSource { url, path, method, headers, tls_ca, reach, proxy, ..std::mem::take(http) };
            if let Some(renewal) = &mut transfer.renewal {
                let offered = renewable.map(|token| token?.in_profile(&transfer.profile)).transpose()?;
                set_token(&mut flow.document, renewal, current, offered)?;
            }
            validated(Document::clone(&flow.document))?;
        }
        Verb::Started(None) if transfer.pulls && flow.document.source.url() == Some(NO_ADDRESS) => {
            return Err(InvalidTransfer(
                "dataAddress is missing, and the transfer profile has no `pull.url` to use instead".to_owned(),
            ));
        }
        _ => (),
    }
    Ok(())
}

/// Stores the renewable token that an address has `offered`. `current` has the flow's secrets from before that address.
fn set_token(
    document: &mut Document,
    renewal: &mut TokenRenewal,
    current: Option<TokenSecrets>,
    offered: Option<RenewableToken>,
) -> Result<(), InvalidTransfer> {
    match (offered, current.zip(renewal.grant.as_ref())) {
        // The control plane repeats an address whose refresh token may have been rotated since.
        (Some(offered), Some((current, grant))) if offered.grant.digest == grant.digest => current.put(document),
        (Some(offered), _) => {
            offered.secrets.put(document);
            renewal.grant = Some(offered.grant);
        }
        (None, _) if renewal.is_required => {
            return Err(InvalidTransfer(
                "dataAddress has no property refreshToken, which the transfer profile requires".to_owned(),
            ));
        }
        (None, _) => {
            TokenSecrets::remove(document);
            renewal.grant = None;
        }
    }
    Ok(())
}

impl HasSecrets for Signal {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        match &mut self.verb {
            Verb::Create(_, Ok(new)) => new.document.change_secrets(change),
            Verb::Started(Some(Ok(address))) | Verb::Resume(Some(Ok(address))) => address.change_secrets(change),
            _ => (),
        }
    }
}
