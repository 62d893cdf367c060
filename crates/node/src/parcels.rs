//! The two ends of the connection over which nodes pass parcels, and announce their commits to second connections.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use futures_util::future::BoxFuture;
use tenure_control::store_entry::Node;
use tenure_document::{id::NodeName, token::Holder};
use tenure_pipeline::{backlog::ParcelRefusal, pipeline::LiveFeeds};

/// Carries parcels to other nodes.
pub trait ParcelTransport: Send + Sync {
    /// Calls [`ParcelReceiver::receive`] on the node `name`, with `node.holder` and `parcel`. The caller drops the future
    /// after a timeout.
    fn send(&self, name: &NodeName, node: &Node, parcel: Vec<u8>) -> BoxFuture<'static, ParcelOutcome>;

    /// Calls [`ParcelReceiver::follow`] on the node `name`, and returns its response.
    fn announce(
        &self,
        name: &NodeName,
        node: &Node,
        request: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, AnnounceError>>;
}

/// Another node has not responded to an announcement, or has rejected it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct AnnounceError(pub String);

/// The result of sending a parcel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ParcelOutcome {
    /// The receiver has the parcel.
    Accepted,
    /// This attempt has certainly not delivered the parcel, for this reason.
    Refused(String),
    /// The receiver may have the parcel, despite this error.
    Unknown(String),
}

/// Why a [`ParcelReceiver`] has not accepted a parcel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParcelRejection {
    /// The parcel is addressed to another process, such as this node before its restart.
    #[error("another process now has the node's address")]
    OtherProcess,
    /// The node is passing on its own backlogs.
    #[error("the node is shutting down")]
    Leaving,
    /// The node's backlogs have refused the parcel.
    #[error(transparent)]
    Backlogs(#[from] ParcelRefusal),
}

/// Accepts the parcels that are addressed to this process. Clones share the same state.
#[derive(Clone)]
pub struct ParcelReceiver {
    holder: Holder,
    feeds: LiveFeeds,
    is_closed: Arc<AtomicBool>,
}

impl ParcelReceiver {
    /// Creates the receiver of the process `holder`.
    pub fn new(holder: Holder, feeds: LiveFeeds) -> ParcelReceiver {
        ParcelReceiver { holder, feeds, is_closed: Arc::default() }
    }

    /// Adds a parcel for the process `to` to the backlogs. An empty parcel is a probe, which adds nothing.
    ///
    /// # Errors
    /// The parcel was not added, and remains the sender's.
    pub async fn receive(&self, to: Holder, parcel: &[u8]) -> Result<(), ParcelRejection> {
        if to != self.holder {
            return Err(ParcelRejection::OtherProcess);
        }
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(ParcelRejection::Leaving);
        }
        if !parcel.is_empty() {
            self.feeds.backlogs().accept(parcel).await?;
        }
        Ok(())
    }

    /// Passes another node's announcements to this node's second connections. Returns `None` if they are unreadable.
    pub fn follow(&self, request: &[u8]) -> Option<Vec<u8>> {
        self.feeds.follow(request)
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}
