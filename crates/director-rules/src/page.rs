//! The messages that directors exchange to synchronise their state.

use serde::{Deserialize, Serialize};
use tenure_document::base_url::BaseUrl;

use crate::{Downtime, ads::PageEntry};

/// A request for the changes that the caller has not seen yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectorSyncRequest {
    /// The ID of the calling director. A director uses it to detect that it has called itself, whichever host name it
    /// used.
    pub who: u64,
    /// The URL at which the caller can be reached.
    pub url: BaseUrl,
    /// The position in the responder's sequence of changes up to which the caller is already up to date.
    pub after: Option<Bookmark>,
}

/// A position in one director's sequence of changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bookmark {
    /// The ID of the director whose sequence of changes this position refers to.
    pub of: u64,
    /// The sequence number of the last change to an advertisement.
    pub ads: u64,
    /// The sequence number of the last change to a downtime (a period for which a service is out of rotation).
    pub downtimes: u64,
}

/// The response to a sync request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SyncPage {
    /// The URL of the responding director.
    pub url: BaseUrl,
    /// The position in the responder's sequence of changes that this response reaches. The caller sends it with the
    /// next request.
    pub upto: Bookmark,
    /// Whether the responding director has finished warming up after its start, and therefore knows every service.
    pub is_settled: bool,
    /// The advertisements that changed or were refreshed.
    pub ads: Vec<PageEntry>,
    /// All downtimes if any of them has changed, and otherwise empty. A downtime is a period for which an operator
    /// takes a service out of rotation.
    pub downtimes: Vec<Downtime>,
    /// The directors known to the responder, each with the time since it was last seen, in milliseconds.
    pub directors: Vec<(BaseUrl, u64)>,
}
