//! Advertises a node's flows to every director. The node does this itself, so its flows can be located even when no
//! server is available.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use reqwest::Method;
use tenure_core::{
    director::{Ad, BaseUrl, DirectorSet},
    flow::spec::Span,
    moment::Moment,
};
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tracing::warn;

use super::{client::DirectorClient, discovery, now};
use crate::{
    api::{backend::ApiSettings, director::ADS_PATH, views::DirectorsView},
    config::Config,
    identity::access::AccessRole,
    runtime::{data_dir::random_holder, error::StartError, node::NodeHandle},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node's advertisement stays valid. If the cluster has no quorum, a dead node's flows are not reassigned.
/// Directors then learn that the node is gone only because its advertisement expires.
const AD_TTL: Duration = Duration::from_secs(12);

/// Starts advertising this node, whose API is bound to `api`. Does nothing if no directors are configured.
///
/// # Errors
/// Fails if the node's own address does not form a valid URL.
pub fn start(config: &Config, api: SocketAddr, settings: &ApiSettings, node: NodeHandle) -> Result<(), StartError> {
    if config.directors.is_empty() {
        return Ok(());
    }
    let plain = Ad::new(config.url(api).map_err(StartError)?, BTreeSet::new());
    let advertiser = Advertiser {
        client: Arc::new(DirectorClient::new(config, settings.identity.clone(), AccessRole::Admin)?),
        path: format!("{ADS_PATH}{}", config.name),
        ad: Arc::new(Ad { instance: random_holder().to_string(), ttl: Span(AD_TTL), ..plain }),
        directors: DirectorSet::default(),
        sent: BTreeMap::new(),
        calls: JoinSet::new(),
    };
    tokio::spawn(advertiser.run(node, discovery::follow(config.directors.clone()), settings.directors.clone()));
    Ok(())
}

struct Advertiser {
    client: Arc<DirectorClient>,
    path: String,
    ad: Arc<Ad>,
    directors: DirectorSet,
    sent: BTreeMap<BaseUrl, LastRequest>,
    calls: JoinSet<(BaseUrl, Result<DirectorsView, String>)>,
}

/// The state of the latest request to one director. Each director is tracked separately, so that a hanging request does
/// not delay the others.
#[derive(Default)]
struct LastRequest {
    generation: u64,
    at: Moment,
    is_in_flight: bool,
    has_failed: bool,
}

impl Advertiser {
    async fn run(
        mut self,
        node: NodeHandle,
        configured: watch::Receiver<Vec<BaseUrl>>,
        published: watch::Sender<DirectorsView>,
    ) {
        loop {
            self.collect_responses();
            self.directors.configure(&configured.borrow());
            self.directors.forget(now());
            published.send_replace(self.directors.last_seen(now()).collect());
            // Advertise only after the node has opened a session. This keeps a second process with the same node name
            // from advertising, because that process cannot open a session.
            let started = node.status().borrow().session.map_or(self.ad.started, |session| session.0);
            let flows = node.held_flows().await;
            if (started, &flows) != (self.ad.started, &self.ad.flows) {
                self.ad = Arc::new(Ad { started, flows, generation: self.ad.generation + 1, ..Ad::clone(&self.ad) });
            }
            if started > 0 {
                self.call();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn call(&mut self) {
        self.sent.retain(|url, _| self.directors.urls().any(|known| known == url));
        for director in self.directors.urls() {
            let sent = self.sent.entry(director.clone()).or_default();
            if sent.is_in_flight || sent.generation == self.ad.generation && now().since(sent.at) < AD_TTL / 4 {
                continue;
            }
            (sent.generation, sent.at, sent.is_in_flight) = (self.ad.generation, now(), true);
            let (client, path, ad) = (Arc::clone(&self.client), self.path.clone(), Arc::clone(&self.ad));
            let director = director.clone();
            self.calls.spawn(async move { (director.clone(), client.call(Method::PUT, &director, &path, &ad).await) });
        }
    }

    fn collect_responses(&mut self) {
        while let Some(Ok((director, response))) = self.calls.try_join_next() {
            let sent = self.sent.entry(director.clone()).or_default();
            if let (Err(why), false) = (&response, sent.has_failed) {
                warn!(%director, why, "cannot advertise this node's flows to a director; retrying");
            }
            (sent.is_in_flight, sent.has_failed) = (false, response.is_err());
            for other in response.unwrap_or_default().directors {
                self.directors.learn(other.url, sent.at.before(Duration::from_millis(other.heard_ms)));
            }
        }
    }
}
