//! A scenario in which the leader can connect to the other servers, but they cannot connect to it.

use super::{Checked, Deployment, ensure};

/// A node's last renewal may be a second old, and its session stays confirmed for 3.5 seconds after that renewal.
const TAKEOVER_MS: u64 = 2_500;
const WATCH_MS: u64 = 6_000;
const NOT_REJOINED: &str = "the former leader does not rejoin";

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
    // Among five servers, the blocked one is removed. It then exits, and its platform starts it again.
    let has_exited = |now: &Deployment| now.servers[blocked].fatal().is_some();
    deployment.wait_for("heals", NOT_REJOINED, |now| now.is_one_cluster(&places) || count == 5 && has_exited(now))?;
    if has_exited(deployment) {
        deployment.kill(blocked);
        deployment.start(blocked, deployment.addrs(&deployment.running()));
    }
    deployment.wait_for("heals", NOT_REJOINED, |now| now.is_one_cluster(&places))
}
