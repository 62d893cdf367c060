//! A scenario in which the leader can connect to the other servers, but they cannot connect to it.

use super::{Checked, Deployment, ensure};

/// A node's last renewal may be a second old, and its session stays confirmed for 3.5 seconds after that renewal.
const TAKEOVER_MS: u64 = 2_500;
const WATCH_MS: u64 = 6_000;

pub(super) fn blocks_the_leader(deployment: &mut Deployment) -> Checked {
    let count = if deployment.dice.chance(70) { 3 } else { 5 };
    let places = deployment.cluster_of(count)?;
    deployment.wait_for("heals", "there is no leader", |now| now.leader().is_some())?;
    let blocked = deployment.leader().unwrap_or_default();
    deployment.network.set_firewalled(Some(blocked));
    let has_successor = |now: &Deployment| {
        let mut others = now.servers.iter().filter(|server| server.place != blocked).filter_map(|it| it.status());
        others.any(|status| status.leader == Some(status.id) && status.has_quorum)
    };
    ensure(deployment.run_until(TAKEOVER_MS, has_successor), "reachable", "the leader keeps its leadership")?;
    let is_deposed = deployment.run_until(WATCH_MS, |now| !has_successor(now));
    ensure(!is_deposed, "reachable", "the next leader loses its leadership")?;
    deployment.network.set_firewalled(None);
    deployment.wait_for("heals", "the former leader does not rejoin", |now| now.is_one_cluster(&places))
}
