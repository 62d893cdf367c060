//! Sends one advertisement to every director, and repeats it. Nodes and `tenure director advertise` both use this.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use reqwest::Method;
use tenure_api::{director::ADS_PATH, views::DirectorsView};
use tenure_director_rules::{ADVERTISE_INTERVAL, Ad, DirectorSet};
use tenure_document::{base_url::BaseUrl, moment::Moment};
use tokio::{sync::watch, task::JoinSet};
use tracing::{info, warn};

use crate::{
    client::{DirectorClient, DirectorError},
    clocks::now,
    discovery,
};

/// Maximum delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Finds directors and advertises to them. It uses the configured directors, those in the configured discovery
/// documents, and those that any director lists in its response.
pub(crate) struct Advertiser {
    client: Arc<DirectorClient>,
    name: String,
    /// The current advertisement. It is not sent while its `generation` is 0.
    ad: Arc<Ad>,
    /// The time between two requests to a director that has accepted the advertisement.
    interval: Duration,
    configured: watch::Receiver<Vec<BaseUrl>>,
    directors: DirectorSet,
    sent: BTreeMap<BaseUrl, LastRequest>,
    calls: JoinSet<(BaseUrl, Result<DirectorsView, DirectorError>)>,
    has_been_accepted: bool,
}

/// The state of the latest request to one director. Each director is tracked separately, so that a hanging request does
/// not delay the others.
#[derive(Default)]
struct LastRequest {
    generation: u64,
    at: Moment,
    is_in_flight: bool,
    /// The result of the latest request that has ended.
    result: Option<Result<(), DirectorError>>,
}

impl Advertiser {
    /// Starts to resolve `directors`. Nothing is sent before the first call of [`Advertiser::change`].
    pub(crate) fn new(client: DirectorClient, directors: Vec<BaseUrl>, name: &str, ad: Ad) -> Advertiser {
        Advertiser {
            client: Arc::new(client),
            name: name.to_owned(),
            interval: ADVERTISE_INTERVAL.min(ad.ttl.0 / 4),
            ad: Arc::new(Ad { generation: 0, ..ad }),
            configured: discovery::follow(directors),
            directors: DirectorSet::default(),
            sent: BTreeMap::new(),
            calls: JoinSet::new(),
            has_been_accepted: false,
        }
    }

    /// Changes the advertisement. If it differs from the previous one, the next poll sends it to every director.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Ad)) {
        let mut ad = Ad::clone(&self.ad);
        change(&mut ad);
        if ad != *self.ad {
            self.ad = Arc::new(Ad { generation: ad.generation + 1, ..ad });
        }
    }

    /// Processes the responses that have arrived, and starts the requests that are due. Call this at least once a
    /// second.
    pub(crate) fn poll(&mut self) {
        self.collect_responses();
        self.directors.configure(&self.configured.borrow());
        self.directors.forget(now());
        if self.ad.generation > 0 {
            self.call();
        }
    }

    /// Returns the directors that other directors have reported.
    pub(crate) fn directors(&self) -> DirectorsView {
        self.directors.last_seen(now()).collect()
    }

    /// Returns how many directors have accepted the current advertisement, and how many have yet to respond to it.
    pub(crate) fn accepted_and_pending(&self) -> (usize, usize) {
        let ended = || self.sent.values().filter(|it| it.generation == self.ad.generation && !it.is_in_flight);
        (ended().filter(|it| it.result == Some(Ok(()))).count(), self.sent.len() - ended().count())
    }

    /// Returns whether any director has ever accepted an advertisement from this process.
    pub(crate) fn has_been_accepted(&self) -> bool {
        self.has_been_accepted
    }

    /// Returns an error if no director has ever accepted the advertisement, and all of them have rejected it for a
    /// reason that a retry does not remove.
    pub(crate) fn rejection(&self) -> Option<(&BaseUrl, &DirectorError)> {
        let errors = self.sent.iter().map(|(director, sent)| {
            let error = sent.result.as_ref()?.as_ref().err()?;
            error.is_permanent.then_some((director, error))
        });
        errors.collect::<Option<Vec<_>>>()?.pop().filter(|_| !self.has_been_accepted)
    }

    fn call(&mut self) {
        self.sent.retain(|url, sent| sent.is_in_flight || self.directors.urls().any(|known| known == url));
        let interval = self.interval;
        for director in self.directors.urls() {
            let sent = self.sent.entry(director.clone()).or_default();
            let delay = if sent.result == Some(Ok(())) { interval } else { interval.min(RETRY_DELAY) };
            if sent.is_in_flight || sent.generation == self.ad.generation && now().since(sent.at) < delay {
                continue;
            }
            (sent.generation, sent.at, sent.is_in_flight) = (self.ad.generation, now(), true);
            let (client, path, ad) =
                (Arc::clone(&self.client), format!("{ADS_PATH}{}", self.name), Arc::clone(&self.ad));
            let director = director.clone();
            self.calls.spawn(async move { (director.clone(), client.call(Method::PUT, &director, &path, &ad).await) });
        }
    }

    fn collect_responses(&mut self) {
        while let Some(Ok((director, response))) = self.calls.try_join_next() {
            let sent = self.sent.entry(director.clone()).or_default();
            let result = response.map(|view| {
                for other in view.directors {
                    self.directors.learn(other.url, sent.at.before(Duration::from_millis(other.heard_ms)));
                }
            });
            if sent.result.as_ref() != Some(&result) {
                match &result {
                    Ok(()) => info!(name = %self.name, %director, "a director has accepted the advertisement"),
                    Err(why) => warn!(name = %self.name, %director, %why, "cannot advertise to a director; retrying"),
                }
            }
            self.has_been_accepted |= result.is_ok();
            (sent.is_in_flight, sent.result) = (false, Some(result));
        }
    }
}
