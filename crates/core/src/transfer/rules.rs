//! The rules for handling a request from a control plane. The server repeatedly reads the flow's records, decides what
//! to do and commits, until it can respond.
//!
//! The message ID is stored with each change, so a retry can detect that the request has already taken effect. This one
//! mechanism handles concurrent requests, leader elections and lost responses.

use super::{
    FoundTransfer, Transfer,
    TransferState::{self, Completed, Prepared, Started, Suspended, Terminated},
    profile::PushAddress,
};
use crate::{
    director::BaseUrl,
    flow::{
        Document,
        spec::{HasSecrets, Secret, Sink},
    },
    id::Revision,
    lifecycle::Records,
    record::{Desired, Flow},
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
}

/// The operation that a request asks for.
///
/// Some variants can hold a validation error. The error is ignored if the request is a retry of one that succeeded.
/// Such a retry must succeed too, even if a later change to settings or names has made the request invalid.
#[derive(Clone, Debug)]
pub enum Verb {
    /// Create the transfer, in response to a `prepare` or `start` message. The first field is the digest of the
    /// message's content.
    Create(String, Result<Box<NewTransfer>, String>),
    /// The provider has started sending.
    Started,
    /// Suspend the transfer.
    Suspend,
    /// Resume the transfer, optionally to a new address.
    Resume(Option<Result<PushAddress, String>>),
    /// Stop the transfer permanently.
    Terminate,
    /// The other party in the transfer has sent all of its data.
    Completed,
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
    let found = match (records.map(FoundTransfer::of), &signal.verb) {
        (Some(Some(found)), _) => found,
        (None, Verb::Create(digest, new)) => {
            return Ok(created(signal, digest, *new.clone().map_err(Denial::Invalid)?));
        }
        (Some(None), Verb::Create(..)) => return Err(Denial::Taken),
        (_, _) => return Err(Denial::Unknown),
    };
    let known = found.transfer.responses.iter().find(|(message, _)| Some(message) == signal.message.as_ref());
    let desired = found.desired();
    let next = match (&signal.verb, known, desired) {
        (Verb::Status, ..) => return Ok(SignalDecision::Respond(found.reached())),
        (Verb::Create(digest, _), ..) if *digest != found.transfer.digest => return Err(Denial::Taken),
        (_, Some((_, state)), _) => return Ok(respond(found, *state)),
        (Verb::Create(..), _, Prepared | Started | Suspended) => {
            return Ok(SignalDecision::Respond(first_state(&found.flow.document)));
        }
        (Verb::Started, _, Prepared | Started | Suspended) | (Verb::Resume(_), _, Started | Suspended) => Started,
        (Verb::Suspend, _, Started | Suspended) => Suspended,
        (Verb::Terminate, _, Prepared | Started | Suspended | Terminated) => Terminated,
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
    let is_stop = !matches!(state, Prepared | Started);
    if is_stop && found.reached() != found.desired() { SignalDecision::Wait } else { SignalDecision::Respond(state) }
}

fn first_state(document: &Document) -> TransferState {
    if document.source.ingest.is_some() { Prepared } else { Started }
}

fn created(
    signal: &Signal,
    digest: &str,
    NewTransfer { id, profile, callback, document }: NewTransfer,
) -> SignalDecision {
    let (digest, reached) = (digest.to_owned(), first_state(&document));
    let responses = signal.message.iter().map(|message| (message.clone(), reached)).collect();
    let transfer = Transfer { id, profile, digest, callback, reached, since: Revision(0), notified: false, responses };
    SignalDecision::Commit(Box::new(Flow { transfer: Some(Box::new(transfer)), ..Flow::new(document) }))
}

/// Returns the flow's store record with the request applied. The message ID is recorded even if nothing else changes.
/// Without the ID, a delayed retry would look like a new request and could change the transfer's state.
fn changed(found: FoundTransfer<'_>, signal: &Signal, next: TransferState) -> Result<Flow, Denial> {
    let (mut flow, mut transfer) = (Flow { requested_node: None, ..found.flow.clone() }, found.transfer.clone());
    if next != found.desired() {
        (flow.desired, transfer.reached) = match next {
            Prepared | Started => (Desired::Run, next),
            Suspended => (Desired::Suspended, found.reached()),
            Completed | Terminated => (Desired::Terminated, found.reached()),
        };
        (flow.completed, flow.force) = (next == Completed, false);
        (transfer.since, transfer.notified) = (found.at, next.is_final());
    }
    // The sink's address can change only if Tenure is the transfer's provider. If Tenure is the consumer, the operator
    // defines the sink.
    if let (Verb::Resume(Some(address)), Started) = (&signal.verb, first_state(&flow.document)) {
        let sink = address.clone().and_then(|address| address.sink_in(&transfer.profile));
        flow.document.sink = Sink::Http(sink.map_err(Denial::Invalid)?);
    }
    transfer.responses.extend(signal.message.iter().map(|message| (message.clone(), next)));
    if transfer.responses.len() > MAX_REMEMBERED_MESSAGES {
        transfer.responses.remove(1);
    }
    Ok(Flow { transfer: Some(Box::new(transfer)), ..flow })
}

impl HasSecrets for Signal {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        match &mut self.verb {
            Verb::Create(_, Ok(new)) => new.document.change_secrets(change),
            Verb::Resume(Some(Ok(address))) => address.sink.change_secrets(change),
            _ => (),
        }
    }
}
