//! Advertises a node's flows to every director. The node does this itself, so its flows can be located even when no
//! server is available.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use tenure_api::{ApiSettings, views::DirectorsView};
use tenure_config::Config;
use tenure_connector::world::World;
use tenure_director_rules::{Ad, NODE_INSTANCE_PREFIX};
use tenure_document::flow::spec::Span;
use tenure_identity::access::AccessRole;
use tenure_node::runtime::node::NodeHandle;
use tenure_system::{error::StartError, random::random_holder};
use tokio::{sync::watch, time::sleep};

use crate::{advertise::Advertiser, client::DirectorClient};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node's advertisement stays valid. If the cluster has no quorum, a dead node's flows are not reassigned.
/// Directors then learn that the node is gone only because its advertisement expires.
const AD_TTL: Duration = Duration::from_secs(12);

/// Starts advertising this node, whose API is bound to `api`. Does nothing if no directors are configured.
///
/// # Errors
/// Fails if the node's own address does not form a valid URL.
pub fn start(
    config: &Config,
    api: SocketAddr,
    settings: &ApiSettings,
    node: NodeHandle,
    world: &dyn World,
) -> Result<(), StartError> {
    if config.directors.is_empty() {
        return Ok(());
    }
    let plain = Ad::new(config.url(api)?, BTreeSet::new());
    let ad = Ad { instance: format!("{NODE_INSTANCE_PREFIX}{}", random_holder()), ttl: Span(AD_TTL), ..plain };
    let client = DirectorClient::new(config, settings.identity.clone(), AccessRole::Admin)?;
    let advertiser = Advertiser::new(client, config.directors.clone(), config.name.as_str(), ad);
    world.spawn(Box::pin(run(advertiser, node, settings.directors.clone())));
    Ok(())
}

async fn run(mut advertiser: Advertiser, node: NodeHandle, published: watch::Sender<DirectorsView>) {
    let mut started = None;
    loop {
        // Advertise only after the node has opened a session. This keeps a second process with the same node name
        // from advertising, because that process cannot open a session.
        started = node.status().borrow().session.map(|session| session.0).or(started);
        if let Some(started) = started {
            let flows = node.held_flows().await;
            advertiser.change(|ad| (ad.started, ad.flows) = (started, flows));
        }
        advertiser.poll();
        published.send_replace(advertiser.directors());
        sleep(POLL_INTERVAL).await;
    }
}
