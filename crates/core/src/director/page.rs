//! The messages with which directors synchronise.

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
    /// The bookmark of the changes that the caller already has.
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
    /// All downtimes if any has changed, and otherwise none.
    pub downtimes: Vec<Downtime>,
    /// The directors known to the responder, each with the time since it was last seen, in milliseconds.
    pub directors: Vec<(BaseUrl, u64)>,
}

/// A service's name, its ad's digest, the time since the ad was last received in milliseconds, and the ad itself if it
/// has changed. This is a tuple without field names, because these entries make up nearly all traffic between
/// directors.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PageEntry(pub ServiceName, pub u64, pub u64, pub Option<Ad>);
