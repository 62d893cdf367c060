//! What the store keeps of a transfer.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{director::BaseUrl, id::Revision};

/// The states of the protocol that a synchronous data plane has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TransferState {
    /// A consumer takes data, and has not been told that it comes.
    Prepared,
    /// Data flows.
    Started,
    /// None does.
    Suspended,
    /// All of it has. Final.
    Completed,
    /// No more will. Final.
    Terminated,
}

/// What a flow's record has of its transfer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// As the control plane spells it.
    pub id: String,
    /// The name of its profile.
    pub profile: String,
    /// Of the message that made it, without its id: a restarted control plane says the same under a new one.
    pub digest: String,
    /// Where that message wanted to be notified.
    pub callback: Option<BaseUrl>,
    /// The state that was reached when the desired one was asked for; while it runs, its state.
    pub reached: TransferState,
    /// Only a stop record of a later revision than this answers what is desired.
    pub since: Revision,
    /// The control plane knows of its end, or is told no more.
    pub notified: bool,
    /// The first message and the latest, each with the state that it was answered with.
    pub answered: Vec<(String, TransferState)>,
}

impl TransferState {
    /// True if it never changes.
    pub fn is_final(self) -> bool {
        matches!(self, TransferState::Completed | TransferState::Terminated)
    }
}

impl fmt::Display for TransferState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_uppercase())
    }
}
