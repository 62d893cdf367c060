//! Advertisements (ads). A service sends them to announce itself to directors.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tenure_document::{
    base_url::{BaseUrl, MAX_URL_BYTES},
    flow::spec::Span,
    id::FlowId,
    moment::Rng,
    token::Token,
};

use crate::{NODE_INSTANCE_PREFIX, Prefix, ServiceRole};

/// Interval at which a service advertises, regardless of its `ttl`. If all directors restart, they know every service
/// again after one interval.
pub const ADVERTISE_INTERVAL: Duration = Duration::from_secs(10);
/// An ad or a director that has not been seen for this long is forgotten. All directors forget it at about the same
/// time, so no tombstones are needed.
pub const RETENTION_PERIOD: Duration = Duration::from_secs(3600);
const TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(600);
pub(super) const MAX_PREFIXES: usize = 1000;
const MAX_TEXT_BYTES: usize = MAX_URL_BYTES;

/// An advertisement. Do not reorder the fields, because the derived `Ord` compares them in the order of declaration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Ad {
    /// When the advertising process started, by its own clock.
    #[serde(default)]
    pub started: u64,
    /// Identifies the advertising process. If it is empty, the URL identifies the process.
    #[serde(default)]
    pub instance: String,
    /// A counter that increases each time the advertisement changes. If the service omits the counter, the director
    /// counts the changes instead.
    #[serde(default)]
    pub generation: u64,
    /// The base URL that clients are redirected to. The requested path is appended to it.
    pub url: BaseUrl,
    /// The path prefixes that the service serves.
    pub serves: BTreeSet<Prefix>,
    /// The flows that the service holds, if it is a Tenure node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub flows: BTreeMap<FlowId, Token>,
    /// How long the service is offered to clients after its last advertisement. Zero means that the service is
    /// unhealthy: it keeps its paths, but is not offered.
    #[serde(default = "default_ttl")]
    pub ttl: Span,
    /// Whether the service is an origin or a cache.
    #[serde(default, skip_serializing_if = "ServiceRole::is_origin")]
    pub role: ServiceRole,
    /// Whether the service requires a token from its clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_token: bool,
}

fn default_ttl() -> Span {
    Span(ADVERTISE_INTERVAL * 3)
}

/// Why an advertisement is not accepted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidAd {
    /// The `ttl` is out of range.
    #[error("ttl: {0} is not between {min} and {max}", min = Span(*TTL_RANGE.start()), max = Span(*TTL_RANGE.end()))]
    Ttl(Span),
    /// `serves` or `instance` exceeds its limit.
    #[error(
        "`serves` may have at most {MAX_PREFIXES} paths, and `instance` may be at most {MAX_TEXT_BYTES} bytes long"
    )]
    TooLarge,
    /// A cache lists flows.
    #[error("a cache cannot hold flows; remove `flows` or `role`")]
    CacheWithFlows,
    /// `generation` is set, but `instance` is not.
    #[error(
        "`generation` requires `instance`, because generations are counted separately for each process; set both or \
         neither"
    )]
    NoInstance,
}

impl Ad {
    /// The fields that a service may send in an advertisement. Unknown fields are ignored only if the advertisement
    /// comes from another director, because directors may run different releases.
    pub const FIELDS: [&str; 9] =
        ["url", "serves", "role", "require_token", "ttl", "instance", "started", "generation", "flows"];

    /// Creates an ad with only the required fields.
    pub fn new(url: BaseUrl, serves: BTreeSet<Prefix>) -> Ad {
        Ad {
            started: 0,
            instance: String::new(),
            generation: 0,
            url,
            serves,
            flows: BTreeMap::new(),
            ttl: default_ttl(),
            role: ServiceRole::Origin,
            require_token: false,
        }
    }

    /// Checks the ad against its limits.
    ///
    /// # Errors
    /// Returns the first problem.
    pub fn check(&self) -> Result<(), InvalidAd> {
        if !TTL_RANGE.contains(&self.ttl.0) && !self.is_unhealthy() {
            return Err(InvalidAd::Ttl(self.ttl));
        }
        if self.serves.len() > MAX_PREFIXES || self.instance.len() > MAX_TEXT_BYTES {
            return Err(InvalidAd::TooLarge);
        }
        if self.role == ServiceRole::Cache && !self.flows.is_empty() {
            return Err(InvalidAd::CacheWithFlows);
        }
        // A restarted service counts `generation` from 1 again, so its new advertisements would look older than its
        // previous ones. The `instance` field is required so that the director can detect the restart.
        if self.generation > 0 && self.instance.is_empty() {
            return Err(InvalidAd::NoInstance);
        }
        Ok(())
    }

    /// Whether the service reports that it cannot serve its paths at the moment.
    pub fn is_unhealthy(&self) -> bool {
        self.ttl.0.is_zero()
    }

    /// Whether the ad offers any path or flow. A service withdraws by sending an ad that offers nothing.
    pub fn offers(&self) -> bool {
        !self.serves.is_empty() || !self.flows.is_empty()
    }

    /// Whether a Tenure node sent the ad.
    pub(super) fn is_of_a_node(&self) -> bool {
        self.serves.is_empty() && self.instance.starts_with(NODE_INSTANCE_PREFIX)
    }

    /// Whether this ad is a service's, and `node` is the ad of a different process that is a node.
    pub(super) fn is_of_a_service_beside(&self, node: &Ad) -> bool {
        !self.serves.is_empty() && node.is_of_a_node() && !self.is_of_the_same_process(node)
    }

    /// Whether `node` must move to another name when this ad arrives under its name. That includes a service's
    /// withdrawal.
    pub(super) fn displaces(&self, node: &Ad) -> bool {
        node.is_of_a_node() && !self.is_of_a_node() && !self.is_of_the_same_process(node)
    }

    pub(super) fn is_of_the_same_process(&self, other: &Ad) -> bool {
        self.instance == other.instance && (!self.instance.is_empty() || self.url == other.url)
    }

    /// Returns a hash that identifies this version of the advertisement. Two directors that both have this version
    /// exchange only the hash.
    pub(super) fn digest(&self) -> u64 {
        Rng::from_seed(0)
            .fork(&format!("{} {} {} {}", self.started, self.generation, self.url, self.instance))
            .next_u64()
    }
}
