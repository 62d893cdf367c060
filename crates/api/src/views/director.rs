//! Request and response types of the director API.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_director_rules::ServiceRole;
use tenure_document::{base_url::BaseUrl, flow::spec::Span};

/// The directors that a node or director knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DirectorsView {
    /// The known directors. A director lists itself first.
    pub directors: Vec<DirectorView>,
}

/// One known director.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectorView {
    /// The director's base URL.
    pub url: BaseUrl,
    /// Milliseconds since any process last had contact with this director.
    pub heard_ms: u64,
}

impl<'u> FromIterator<(&'u BaseUrl, Duration)> for DirectorsView {
    fn from_iter<I: IntoIterator<Item = (&'u BaseUrl, Duration)>>(all: I) -> DirectorsView {
        let directors =
            all.into_iter().map(|(url, age)| DirectorView { url: url.clone(), heard_ms: age.as_millis() as u64 });
        DirectorsView { directors: directors.collect() }
    }
}

/// The services that a director knows.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdsView {
    /// The services, ordered by name.
    pub ads: Vec<AdView>,
}

/// One service known to a director.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdView {
    /// The service's name.
    pub name: String,
    /// The URL that clients are redirected to. `None` if the director knows the service only from a declared downtime.
    pub url: Option<BaseUrl>,
    /// The path prefixes that the service serves.
    pub serves: Vec<String>,
    /// Whether the service is an origin or a cache. `None` if it serves no path.
    pub role: Option<ServiceRole>,
    /// Whether the service requires a token from its clients.
    pub require_token: bool,
    /// The number of flows that the service holds.
    pub flows: usize,
    /// Milliseconds since a director last received an advertisement from the service.
    pub heard_ms: Option<u64>,
    /// One of `offered`, `withdrawn`, `silent`, `unhealthy` or `downtime`.
    pub state: String,
    /// The reason why clients are not redirected to the service, if it has stopped advertising (`silent`), is
    /// unhealthy or is in a downtime.
    pub detail: Option<String>,
}

/// A request to take a service out of rotation for a period.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DowntimeRequest {
    /// The duration of the downtime, starting now. `0s` ends a downtime.
    #[serde(rename = "for")]
    pub span: Span,
    /// The reason for the downtime, which is shown to clients.
    #[serde(default)]
    pub reason: String,
}
