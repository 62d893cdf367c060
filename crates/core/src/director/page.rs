//! What directors say to each other.

use serde::{Deserialize, Serialize};

use super::{Ad, BaseUrl, Downtime};
use crate::id::ServiceName;

/// What is new?
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Question {
    /// The id of the caller, by which it knows itself under any name.
    pub who: u64,
    /// Where it is reached.
    pub url: BaseUrl,
    /// What it has already.
    pub after: Option<Bookmark>,
}

/// How far a director's changes are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bookmark {
    /// Whose numbers these are.
    pub of: u64,
    /// The last change of an ad.
    pub ads: u64,
    /// The last change of a downtime.
    pub downtimes: u64,
}

/// The answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SyncPage {
    /// The own URL of the director that answers.
    pub url: BaseUrl,
    /// For the next question.
    pub upto: Bookmark,
    /// Whether it knows every service.
    pub is_settled: bool,
    /// The ads that changed, or were heard again.
    pub ads: Vec<PageEntry>,
    /// All downtimes, if one has changed.
    pub downtimes: Vec<Downtime>,
    /// The directors that it knows, and how many milliseconds ago each was heard.
    pub directors: Vec<(BaseUrl, u64)>,
}

/// A service, its ad's digest, how many milliseconds ago it was heard, and the ad if that has changed. Without names,
/// because nearly all bytes between directors are these.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PageEntry(pub ServiceName, pub u64, pub u64, pub Option<Ad>);
