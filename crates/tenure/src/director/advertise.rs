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
    api::{backend::ApiSettings, director::ADS, views::DirectorsView},
    config::Config,
    identity::access::AccessRole,
    runtime::{data_dir::draw_holder, error::StartError, node::NodeHandle},
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a node's advertisement stays valid. Without a quorum a dead node's flows are not reassigned, so only this
/// expiry reveals that the node is gone.
const TTL: Duration = Duration::from_secs(12);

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
        path: format!("{ADS}{}", config.name),
        ad: Arc::new(Ad { instance: draw_holder().to_string(), ttl: Span(TTL), ..plain }),
        directors: DirectorSet::default(),
        told: BTreeMap::new(),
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
    told: BTreeMap<BaseUrl, Told>,
    calls: JoinSet<(BaseUrl, Result<DirectorsView, String>)>,
}

/// The state of the latest request to one director. Each director is tracked separately, so that a hanging request does
/// not delay the others.
#[derive(Default)]
struct Told {
    generation: u64,
    at: Moment,
    is_under_way: bool,
    has_failed: bool,
}

impl Advertiser {
    async fn run(
        mut self,
        node: NodeHandle,
        configured: watch::Receiver<Vec<BaseUrl>>,
        shown: watch::Sender<DirectorsView>,
    ) {
        loop {
            self.take_answers();
            self.directors.configure(&configured.borrow());
            self.directors.forget(now());
            shown.send_replace(self.directors.heard(now()).collect());
            // Advertise only with a session. A second process with this node's name gets none, and so never advertises.
            let started = node.status().borrow().session.map_or(self.ad.started, |session| session.0);
            let flows = node.held_flows().await;
            if (started, &flows) != (self.ad.started, &self.ad.flows) {
                self.ad = Arc::new(Ad { started, flows, generation: self.ad.generation + 1, ..Ad::clone(&self.ad) });
            }
            if started > 0 {
                self.call();
            }
            sleep(LOOK_EVERY).await;
        }
    }

    fn call(&mut self) {
        self.told.retain(|url, _| self.directors.urls().any(|known| known == url));
        for director in self.directors.urls() {
            let told = self.told.entry(director.clone()).or_default();
            if told.is_under_way || told.generation == self.ad.generation && now().since(told.at) < TTL / 4 {
                continue;
            }
            (told.generation, told.at, told.is_under_way) = (self.ad.generation, now(), true);
            let (client, path, ad) = (Arc::clone(&self.client), self.path.clone(), Arc::clone(&self.ad));
            let director = director.clone();
            self.calls.spawn(async move { (director.clone(), client.call(Method::PUT, &director, &path, &ad).await) });
        }
    }

    fn take_answers(&mut self) {
        while let Some(Ok((director, answer))) = self.calls.try_join_next() {
            let told = self.told.entry(director.clone()).or_default();
            if let (Err(why), false) = (&answer, told.has_failed) {
                warn!(%director, why, "cannot advertise this node's flows to a director; retrying");
            }
            (told.is_under_way, told.has_failed) = (false, answer.is_err());
            for other in answer.unwrap_or_default().directors {
                self.directors.learn(other.url, told.at.before(Duration::from_millis(other.heard_ms)));
            }
        }
    }
}
