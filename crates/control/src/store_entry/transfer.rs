//! The stored form of a transfer.

use std::fmt;

use serde::{Deserialize, Serialize};
use tenure_document::{
    base_url::BaseUrl,
    flow::{Reason, reason::Code, spec::Sink},
    id::Revision,
};

use super::{Desired, Flow};

/// The states of a transfer, as defined by the Data Plane Signaling protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TransferState {
    /// A consumer has accepted the transfer, and will notify the control plane when it is ready to receive data.
    Preparing,
    /// A consumer is ready to receive data, and has not yet been told that the provider has started.
    Prepared,
    /// A provider has accepted the transfer, and will notify the control plane when the transfer's flow runs.
    Starting,
    /// Data is flowing.
    Started,
    /// The transfer is suspended, and no data flows.
    Suspended,
    /// All data has been transferred. This state is final.
    Completed,
    /// The transfer was stopped permanently. This state is final.
    Terminated,
}

/// The API through which a control plane manages a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferApi {
    /// Data Plane Signaling.
    #[default]
    Dps,
    /// EDC's older signalling API. Its messages have no IDs, and it resumes a transfer by starting it again.
    Legacy,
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
    /// The API through which the transfer was created. Notifications use the same API.
    #[serde(default, skip_serializing_if = "is_default")]
    pub api: TransferApi,
    /// The ID of the control plane that created the transfer, if its credentials identified it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub control_plane: Option<String>,
    /// True for the consumer of a pull transfer. Its flow stays suspended until the provider has started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pulls: bool,
    /// True while the control plane is waiting for the notification that the transfer is prepared or started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_start_unreported: bool,
    /// The error with which the transfer's flow kept failing, if it did so for too long.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure: Option<Reason>,
    /// True until the control plane has been notified of `failure`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_failure_unreported: bool,
    /// Present if the servers' gateways serve this pull transfer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gateway: Option<Gateway>,
    /// Present for the consumer of a pull transfer, if its control plane has named both participants.
    #[serde(default, skip_serializing_if = "is_default")]
    pub renewal: Option<TokenRenewal>,
    /// True if the transfer stays started after its flow has completed, so that the provider can trigger the push again.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_non_finite: bool,
}

/// How the consumer of a pull transfer renews its access token. The tokens are in the flow's document.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenRenewal {
    /// The issuer and the audience of a request for a new token.
    pub participants: Participants,
    /// True if an address without a refresh token is rejected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_required: bool,
    /// Present if the token in the provider's latest address is renewed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub grant: Option<TokenGrant>,
}

/// The facts about a renewable token that are not secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenGrant {
    /// The digest of the tokens that came with the provider's address.
    pub digest: String,
    /// The lifetime of the current access token.
    pub lifetime_seconds: u64,
    /// True if the provider expects the form of a request in the URL's query, as Tractus-X does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_form_in_query: bool,
    /// The error of the latest request for a new token, if that failed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure: Option<Reason>,
}

/// How the gateways serve a pull transfer. They send each request of the consumer to the flow's `http` source.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Gateway {
    /// The parts of the consumer's request that reach the source.
    pub forwarded: Forwarded,
    /// True if the consumer gets the source's errors and all its headers.
    pub is_transparent: bool,
    /// Present if the consumer's tokens expire. Only the consumer named here may renew them.
    pub renewal: Option<Participants>,
    /// True if the tokens and their address have the form of the Catena-X standard CX-0018. This requires `renewal`.
    #[serde(skip_serializing_if = "is_default")]
    pub is_catena_x: bool,
}

/// The decentralised identifiers (DIDs) of the two sides of a transfer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Participants {
    /// The provider, which is the audience of a request for a new token. The older API does not name the provider, so
    /// the consumer's DID takes its place, as in Tractus-X.
    pub provider: String,
    /// The consumer, which signs that request.
    pub consumer: String,
}

/// The parts of a consumer's request that an asset allows it to choose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Forwarded {
    /// The path below the gateway's URL.
    pub path: bool,
    /// The query.
    pub query: bool,
    /// The method.
    pub method: bool,
    /// The body.
    pub body: bool,
}

/// Shows that a server's gateway may be serving transfers. It is attached to the lease of the server's session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GatewayRecord {
    /// The server knows of every stop up to this revision.
    pub seen: Revision,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Flow {
    /// True if this flow belongs to a transfer that ends by itself. Its control plane waits for that end.
    pub fn is_finite_transfer(&self) -> bool {
        self.transfer.is_some() && self.document.source.finite && !matches!(self.document.sink, Sink::Serve(_))
    }

    /// True if this flow is not retried after `reason`. Each retry of an upload would send the entire asset again.
    pub fn gives_up_after(&self, reason: &Reason) -> bool {
        self.fails_at_once(reason) && self.document.is_upload()
    }

    /// True if this flow's transfer fails at once because of `reason`. A consumer that is refused by its provider may
    /// still get a new token, or be resumed.
    pub fn fails_at_once(&self, reason: &Reason) -> bool {
        let pulls = self.transfer.as_ref().is_some_and(|transfer| transfer.pulls);
        let may_get_access = pulls && reason.code == Code::SourceFailed && matches!(reason.status, Some(401 | 403));
        self.is_finite_transfer() && reason.is_final_refusal() && !may_get_access
    }

    /// Returns the remedy for a reason of a transfer's flow, if that of an ordinary flow does not apply.
    pub fn transfer_remedy(&self, reason: &Reason) -> Option<&'static str> {
        let transfer = self.transfer.as_ref()?;
        Some(match reason.code {
            Code::Completed if transfer.is_non_finite => {
                "No action is needed. The transfer is still started, and a POST request to `/v1/dataflows/TRANSFER/trigger` \
                 on the `dps.listen` port sends its asset again."
            }
            Code::Completed => "No action is needed. To get the data again, the consumer must request a new transfer.",
            Code::NoReader if transfer.gateway.is_some() => {
                "No action is needed unless the detail names a failure. The consumer reads through the gateway."
            }
            _ if self.desired == Desired::Terminated && transfer.failure.as_ref() == Some(reason) => {
                "The transfer has failed, and is not retried. Fix the cause, and have the consumer request a new transfer."
            }
            _ if self.gives_up_after(reason) => {
                "The flow does not retry after this response. Fix the cause and run `tenure flow restart ID`, or terminate \
                 the transfer through the control plane."
            }
            _ => return None,
        })
    }

    /// Returns how the gateways serve this flow, if it belongs to a transfer that they serve.
    pub fn gateway(&self) -> Option<&Gateway> {
        self.transfer.as_ref()?.gateway.as_ref()
    }

    /// Returns the facts about this flow's access token, if it consumes a pull transfer and renews that token.
    pub fn token_grant(&self) -> Option<&TokenGrant> {
        self.transfer.as_ref()?.renewal.as_ref()?.grant.as_ref()
    }
}

impl TransferState {
    /// True if the control plane has been told to wait for a notification.
    pub fn is_pending(self) -> bool {
        matches!(self, TransferState::Preparing | TransferState::Starting)
    }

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
