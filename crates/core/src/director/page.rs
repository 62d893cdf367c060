//! The messages that directors exchange to synchronise their state.

use serde::{Deserialize, Serialize};

use super::{Ad, BaseUrl, Downtime};
use crate::id::ServiceName;

/// A request for the changes that the caller has not seen yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectorSyncRequest {
    /// The caller's ID, which lets a director recognise its own request under any host name.
    pub who: u64,
    /// The URL at which the caller can be reached.
    pub url: BaseUrl,
    /// A bookmark that shows which changes the caller already has.
    pub after: Option<Bookmark>,
}

/// A position in one director's sequence of changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bookmark {
    /// The ID of the director that issued this bookmark.
    pub of: u64,
    /// The sequence number of the last change to an ad.
    pub ads: u64,
    /// The sequence number of the last change to a downtime.
    pub downtimes: u64,
}

/// The response to a sync request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SyncPage {
    /// The URL of the responding director.
    pub url: BaseUrl,
    /// The bookmark to send with the next request.
    pub upto: Bookmark,
    /// Whether the responding director has finished its warm-up, and so knows every service.
    pub is_settled: bool,
    /// The ads that changed or were refreshed.
    pub ads: Vec<PageEntry>,
    /// The complete list of downtimes if any downtime has changed. Otherwise empty.
    pub downtimes: Vec<Downtime>,
    /// The directors known to the responder, each with the time since it was last seen, in milliseconds.
    pub directors: Vec<(BaseUrl, u64)>,
}

/// One ad in a sync response: the service's name, the ad's digest, the milliseconds since the ad was last received, and
/// the ad itself if it has changed. These entries make up nearly all traffic between directors, so they are sent as
/// tuples, without field names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PageEntry(pub ServiceName, pub u64, pub u64, pub Option<Ad>);
