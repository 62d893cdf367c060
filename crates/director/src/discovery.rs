//! Resolves `--directors` to director URLs. A URL with a path refers to a discovery document that lists directors.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use serde::Deserialize;
use tenure_api::views::DirectorView;
use tenure_document::base_url::BaseUrl;
use tenure_identity::{http, http::root_cause};
use tokio::{sync::watch, time::sleep};
use tracing::warn;

const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Delay between attempts to read the discovery documents. It applies until each document has been read successfully
/// once.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A discovery document: either Tenure's list of directors or the metadata of a Pelican federation.
#[derive(Deserialize)]
struct Listing {
    directors: Option<Vec<DirectorView>>,
    director_advertise_endpoints: Option<Vec<BaseUrl>>,
    director_endpoint: Option<String>,
}

/// Why a discovery document gives no directors.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The request for the document at this URL has failed, with this cause.
    #[error("cannot read {0}: {1}")]
    Unreadable(BaseUrl, String),
    /// The document at this URL lists no directors.
    #[error("{0} has neither `directors` nor `director_advertise_endpoints`")]
    NoDirectors(BaseUrl),
}

/// Resolves one configured URL to director URLs.
///
/// # Errors
/// Fails if the URL refers to a discovery document that cannot be read or lists no directors.
pub async fn resolve(url: &BaseUrl) -> Result<Vec<BaseUrl>, DiscoveryError> {
    if !url.has_path() {
        return Ok(vec![url.clone()]);
    }
    let read = async {
        let client = http::public().https_only(url.as_str().starts_with("https:")).timeout(READ_TIMEOUT).build()?;
        client.get(url.as_str()).send().await?.error_for_status()?.json().await
    };
    let listing: Listing = read.await.map_err(|error| DiscoveryError::Unreadable(url.clone(), root_cause(&error)))?;
    let ours = listing.directors.into_iter().flatten().map(|director| director.url);
    let mut all: Vec<BaseUrl> = ours.chain(listing.director_advertise_endpoints.into_iter().flatten()).collect();
    all.extend(listing.director_endpoint.filter(|_| all.is_empty()).and_then(|url| BaseUrl::new(&url).ok()));
    if all.is_empty() { Err(DiscoveryError::NoDirectors(url.clone())) } else { Ok(all) }
}

/// Resolves the configured URLs periodically, and publishes the resulting list of directors each time. If a discovery
/// document cannot be read, its last known contents are used.
pub(crate) fn follow(given: Vec<BaseUrl>) -> watch::Receiver<Vec<BaseUrl>> {
    let (sender, receiver) = watch::channel(given.iter().filter(|url| !url.has_path()).cloned().collect());
    tokio::spawn(async move {
        let mut known = BTreeMap::new();
        while !sender.is_closed() {
            for (at, read) in join_all(given.iter().map(resolve)).await.into_iter().enumerate() {
                known.extend(
                    read.map(|urls| (at, urls))
                        .map_err(|why| warn!("cannot refresh the list of directors: {why}; retrying")),
                );
            }
            sender.send_replace(known.values().flatten().cloned().collect());
            sleep(if known.len() < given.len() { RETRY_INTERVAL } else { REFRESH_INTERVAL }).await;
        }
    });
    receiver
}
