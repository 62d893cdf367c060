//! What a service says of itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::RangeInclusive,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::Prefix;
use crate::{flow::spec::Span, id::FlowId, moment::Dice, token::Token};

/// How often a service calls, whatever its `ttl`: directors that have all restarted wait for one such round.
pub const ADVERTISE_EVERY: Duration = Duration::from_secs(10);
const TTLS: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(600);
const PREFIXES_MAX: usize = 1000;
const TEXT_MAX: usize = 1024;

/// An advertisement. The order of its fields is the order of ads.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Ad {
    /// When its process began, by that process's clock.
    #[serde(default)]
    pub started: u64,
    /// Which process; without one, the URL stands for it.
    #[serde(default)]
    pub instance: String,
    /// Rises with each change; without one, the director counts.
    #[serde(default)]
    pub generation: u64,
    /// Where clients are sent: this, then the path that they asked for.
    pub url: BaseUrl,
    /// The paths that it has, with all below them.
    pub serves: BTreeSet<Prefix>,
    /// The flows that a node of Tenure holds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub flows: BTreeMap<FlowId, Token>,
    /// How long it is offered after its last call.
    #[serde(default = "usual_ttl")]
    pub ttl: Span,
}

fn usual_ttl() -> Span {
    Span(ADVERTISE_EVERY * 3)
}

impl Ad {
    /// What services may write. Between directors other fields are passed over, so that releases can differ.
    pub const FIELDS: [&str; 7] = ["url", "serves", "ttl", "instance", "started", "generation", "flows"];

    /// One that says no more than it must.
    pub fn new(url: BaseUrl, serves: BTreeSet<Prefix>) -> Ad {
        Ad { started: 0, instance: String::new(), generation: 0, url, serves, flows: BTreeMap::new(), ttl: usual_ttl() }
    }

    /// Checks its limits.
    ///
    /// # Errors
    /// The field, and what would be right.
    pub fn check(&self) -> Result<(), String> {
        if !TTLS.contains(&self.ttl.0) {
            return Err(format!("ttl: {} is not within {} to {}", self.ttl, Span(*TTLS.start()), Span(*TTLS.end())));
        }
        if self.serves.len() > PREFIXES_MAX || self.instance.len() > TEXT_MAX {
            return Err(format!("serves takes up to {PREFIXES_MAX} paths, instance up to {TEXT_MAX} bytes"));
        }
        // Else a restarted service would count from 1 again, and be older than itself.
        if self.generation > 0 && self.instance.is_empty() {
            return Err("generation counts within one process: give instance, too, or neither".to_owned());
        }
        Ok(())
    }

    /// False if it has withdrawn.
    pub fn offers(&self) -> bool {
        !self.serves.is_empty() || !self.flows.is_empty()
    }

    pub(super) fn is_of_the_same_process(&self, other: &Ad) -> bool {
        self.instance == other.instance && (!self.instance.is_empty() || self.url == other.url)
    }

    /// Stands for it between directors that both have it.
    pub(super) fn digest(&self) -> u64 {
        Dice::from_seed(0).fork(&format!("{} {} {} {}", self.started, self.generation, self.url, self.instance)).roll()
    }
}

/// `http://` or `https://`, a host, and perhaps a path: a path can be appended, and it fits into a header.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct BaseUrl(String);

impl BaseUrl {
    /// Reads one. Scheme and host get small letters, and a last `/` goes.
    ///
    /// # Errors
    /// What would be right.
    pub fn new(text: &str) -> Result<BaseUrl, String> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or_default();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let scheme = scheme.to_ascii_lowercase();
        let is_plain = rest.bytes().all(|b| b.is_ascii_graphic() && !b"?#<>\"\\".contains(&b)) && !host.contains('@');
        if !matches!(&*scheme, "http" | "https") || host.is_empty() || !is_plain || text.len() > TEXT_MAX {
            return Err(format!("{text:?} is no URL such as https://HOST:PORT, without a user, a query or spaces"));
        }
        Ok(BaseUrl(format!("{scheme}://{}{}", host.to_ascii_lowercase(), path.trim_end_matches('/'))))
    }

    /// As text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// True if something follows the host.
    pub fn has_path(&self) -> bool {
        self.0.matches('/').count() > 2
    }

    pub(super) fn is_below(&self, other: &BaseUrl) -> bool {
        super::prefix::is_below(&self.0, &other.0)
    }
}

impl TryFrom<String> for BaseUrl {
    type Error = String;

    fn try_from(text: String) -> Result<BaseUrl, String> {
        BaseUrl::new(&text)
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
