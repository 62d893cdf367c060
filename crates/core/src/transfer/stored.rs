//! The stored form of a transfer.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{director::BaseUrl, id::Revision};

/// The states of a transfer, as defined by the Data Plane Signaling protocol. Only the states that apply to a
/// synchronous data plane are included.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TransferState {
    /// A consumer is ready to receive data, and has not yet been told that the provider has started.
    Prepared,
    /// Data is flowing.
    Started,
    /// The transfer is suspended, and no data flows.
    Suspended,
    /// All data has been transferred. This state is final.
    Completed,
    /// The transfer was stopped permanently. This state is final.
    Terminated,
}

/// The data about a transfer that is kept in its flow's store entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transfer {
    /// The transfer's ID as given by the control plane.
    pub id: String,
    /// The name of the transfer's profile.
    pub profile: String,
    /// The digest of the message that created the transfer. It excludes the message ID, because a restarted control
    /// plane sends the same content under a new ID.
    pub digest: String,
    /// The URL for notifications, from the message that created the transfer.
    pub callback: Option<BaseUrl>,
    /// The transfer's state before the latest requested state change. If the transfer is running, this is its current
    /// state.
    pub reached: TransferState,
    /// The revision at which the latest state change was requested. The change counts as complete only when the flow
    /// has a stop record with a later revision.
    pub since: Revision,
    /// True if the control plane knows that the transfer has ended, or if Tenure has given up trying to notify it.
    pub notified: bool,
    /// The ID of each remembered control plane message, and the transfer state that was sent in response. Only the
    /// first message and the last few messages are remembered.
    #[serde(rename = "answered")]
    pub responses: Vec<(String, TransferState)>,
}

impl TransferState {
    /// True if the state can never change again.
    pub fn is_final(self) -> bool {
        matches!(self, TransferState::Completed | TransferState::Terminated)
    }
}

impl fmt::Display for TransferState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_uppercase())
    }
}
