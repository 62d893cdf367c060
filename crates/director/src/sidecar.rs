//! `tenure director advertise`: keeps a service advertised while it is healthy, and withdraws it on shutdown.

use std::{collections::BTreeSet, time::Duration};

use tenure_config::AdvertiseConfig;
use tenure_director_rules::Ad;
use tenure_document::flow::spec::Span;
use tenure_system::{error::StartError, random::random_holder, signals::Signals};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::{
    advertise::Advertiser,
    client::{DirectorClient, REQUEST_TIMEOUT},
    clocks::time_of_day,
    health,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait at shutdown for the directors to confirm the withdrawal.
const WITHDRAWAL_TIMEOUT: Duration = REQUEST_TIMEOUT;

/// Advertises the service until the process receives a shutdown signal.
///
/// # Errors
/// Fails if every director rejects the first advertisement or the API token.
pub async fn run(config: AdvertiseConfig) -> Result<(), StartError> {
    let AdvertiseConfig { name, ad, directors, token, health, .. } = config;
    let mut signals = Signals::new()?;
    info!(%name, url = %ad.url, "checking the service's health");
    let (serves, ttl, is_healthy) = (ad.serves.clone(), ad.ttl, health::start(health)?);
    // Start without paths, so that nothing is sent before the service has been healthy once. A withdrawal from a new
    // process would displace a healthy process that has the same name.
    let ad = Ad { instance: random_holder().to_string(), started: time_of_day(), serves: BTreeSet::new(), ..ad };
    let mut advertiser = Advertiser::new(DirectorClient::of_a_service(token)?, directors, name.as_str(), ad);

    let advertise = async {
        loop {
            // An unhealthy service keeps its paths. Otherwise its clients, including their uploads, would be redirected
            // to a service with a shorter prefix.
            advertiser.change(|ad| match *is_healthy.borrow() {
                true => (ad.serves, ad.ttl) = (serves.clone(), ttl),
                false if ad.offers() => ad.ttl = Span(Duration::ZERO),
                false => (),
            });
            advertiser.poll();
            if let Some((director, why)) = advertiser.rejection() {
                return StartError(format!("the director {director} rejects the advertisement of {name}: {why}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        error = advertise => return Err(error),
        () = signals.shutdown_requested() => (),
    }

    advertiser.change(|ad| (ad.serves, ad.ttl) = (BTreeSet::new(), ttl));
    tokio::select! {
        _ = timeout(WITHDRAWAL_TIMEOUT, deliver(&mut advertiser)) => (),
        () = signals.immediate_exit_requested() => (),
    }
    match advertiser.accepted_and_pending() {
        (0, _) if !advertiser.has_been_accepted() => info!(%name, "shutting down; the service was never advertised"),
        (0, _) => warn!(%name, "no director has confirmed the withdrawal; the advertisement expires within {ttl}"),
        (directors, _) => info!(%name, directors, "withdrew the service; shutting down"),
    }
    Ok(())
}

/// Waits until every director has responded to the current advertisement, or has failed to.
async fn deliver(advertiser: &mut Advertiser) {
    advertiser.poll();
    while advertiser.accepted_and_pending().1 > 0 {
        sleep(POLL_INTERVAL / 10).await;
        advertiser.poll();
    }
}
