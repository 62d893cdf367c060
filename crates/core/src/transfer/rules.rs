//! What a control plane's call does. A server reads, decides and commits until it has an answer; a race, an election and
//! a lost answer are one case, in which the call finds itself by its message's id.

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

/// So many messages are remembered.
const ANSWERED_MAX: usize = 8;

/// One call.
#[derive(Clone, Debug)]
pub struct Signal {
    /// What its repeats have in common; none if the message has no id.
    pub message: Option<String>,
    /// What it wants.
    pub verb: Verb,
}

/// What a call wants. What is wrong with a message counts only if it is no repeat: settings and names may have changed.
#[derive(Clone, Debug)]
pub enum Verb {
    /// `prepare` or `start`, with the digest of its content.
    Create(String, Result<Box<NewTransfer>, String>),
    /// The provider has begun.
    Started,
    /// Stop for now.
    Suspend,
    /// Go on, perhaps to another address.
    Resume(Option<Result<PushAddress, String>>),
    /// Stop for good.
    Terminate,
    /// The other side has sent everything.
    Completed,
    /// Change nothing.
    Status,
}

/// What a transfer is made of.
#[derive(Clone, Debug)]
pub struct NewTransfer {
    /// See [`Transfer::id`].
    pub id: String,
    /// The name of its profile.
    pub profile: String,
    /// See [`Transfer::callback`].
    pub callback: Option<BaseUrl>,
    /// Its flow.
    pub document: Document,
}

/// What to do next.
#[derive(Clone, PartialEq, Debug)]
pub enum SignalDecision {
    /// Write this over what was read, and look again.
    Commit(Box<Flow>),
    /// A stop is under way.
    Wait,
    /// Success.
    Answer(TransferState),
}

/// Why a call is refused, for good.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Denial {
    /// There is no such transfer.
    Unknown,
    /// Something else has the id.
    Taken,
    /// The call does not fit that state.
    NotIn(TransferState),
    /// The message is wrong.
    Invalid(String),
}

/// Decides on a call, by one read of its flow's records.
///
/// # Errors
/// Why it is refused.
pub fn decide(records: Option<Records<'_>>, signal: &Signal) -> Result<SignalDecision, Denial> {
    let found = match (records.map(FoundTransfer::of), &signal.verb) {
        (Some(Some(found)), _) => found,
        (None, Verb::Create(digest, new)) => {
            return Ok(created(signal, digest, *new.clone().map_err(Denial::Invalid)?));
        }
        (Some(None), Verb::Create(..)) => return Err(Denial::Taken),
        (_, _) => return Err(Denial::Unknown),
    };
    let known = found.transfer.answered.iter().find(|(message, _)| Some(message) == signal.message.as_ref());
    let desired = found.desired();
    let next = match (&signal.verb, known, desired) {
        (Verb::Status, ..) => return Ok(SignalDecision::Answer(found.reached())),
        (Verb::Create(digest, _), ..) if *digest != found.transfer.digest => return Err(Denial::Taken),
        (_, Some((_, state)), _) => return Ok(answer(found, *state)),
        (Verb::Create(..), _, Prepared | Started | Suspended) => {
            return Ok(SignalDecision::Answer(first_state(&found.flow.document)));
        }
        (Verb::Started, _, Prepared | Started | Suspended) | (Verb::Resume(_), _, Started | Suspended) => Started,
        (Verb::Suspend, _, Started | Suspended) => Suspended,
        (Verb::Terminate, _, Prepared | Started | Suspended | Terminated) => Terminated,
        (Verb::Completed, _, Started | Completed) => Completed,
        _ => return Err(Denial::NotIn(desired)),
    };
    let flow = changed(found, signal, next)?;
    Ok(if desired.is_final() || flow == *found.flow {
        answer(found, next)
    } else {
        SignalDecision::Commit(Box::new(flow))
    })
}

/// A stop is answered when it is true, or when the control plane has taken it back.
fn answer(found: FoundTransfer<'_>, state: TransferState) -> SignalDecision {
    let is_stop = !matches!(state, Prepared | Started);
    if is_stop && found.reached() != found.desired() { SignalDecision::Wait } else { SignalDecision::Answer(state) }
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
    let answered = signal.message.iter().map(|message| (message.clone(), reached)).collect();
    let transfer = Transfer { id, profile, digest, callback, reached, since: Revision(0), notified: false, answered };
    SignalDecision::Commit(Box::new(Flow { transfer: Some(Box::new(transfer)), ..Flow::new(document) }))
}

/// A message that changes nothing is remembered, too: its late repeat would.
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
    // A consumer's sink is its operator's.
    if let (Verb::Resume(Some(address)), Started) = (&signal.verb, first_state(&flow.document)) {
        let sink = address.clone().and_then(|address| address.sink_in(&transfer.profile));
        flow.document.sink = Sink::Http(sink.map_err(Denial::Invalid)?);
    }
    transfer.answered.extend(signal.message.iter().map(|message| (message.clone(), next)));
    if transfer.answered.len() > ANSWERED_MAX {
        transfer.answered.remove(1);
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
