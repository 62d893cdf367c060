//! What directors answer.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_core::{director::BaseUrl, flow::spec::Span};

/// The directors that somebody knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DirectorsView {
    /// A director names itself first.
    pub directors: Vec<DirectorView>,
}

/// One of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectorView {
    /// Where it answers.
    pub url: BaseUrl,
    /// How long ago anybody heard it.
    #[serde(default)]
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
    /// By name.
    pub ads: Vec<AdView>,
}

/// One of them.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdView {
    /// Its name.
    pub name: String,
    /// Where clients are sent; none if only its downtime is known.
    pub url: Option<BaseUrl>,
    /// Its paths.
    pub serves: Vec<String>,
    /// How many flows it holds.
    pub flows: usize,
    /// How long ago a director heard it.
    pub heard_ms: Option<u64>,
    /// `offered`, `withdrawn`, `silent` or `downtime`.
    pub state: String,
    /// Why it is not offered.
    pub detail: Option<String>,
}

/// What people say to take a service out.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DowntimeRequest {
    /// For how long from now; `0s` ends it.
    #[serde(rename = "for")]
    pub span: Span,
    /// Clients are told.
    #[serde(default)]
    pub reason: String,
}
