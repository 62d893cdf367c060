//! Keeps a server with the wrong secret out of a running cluster.
//!
//! The database does not know the cluster's secret, so it cannot reject such a server. Without this check, the server
//! could open the store and report that it is ready, although it cannot reach other nodes or decrypt sealed secrets. A
//! rolling deployment would then replace all the working servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tenure_control::session::Timing;
use tenure_document::moment::Moment;
use tenure_node::runtime::clock;
use tenure_store::TimeoutScale;
use tenure_store_embedded::{Probed, Transport, probe};
use tenure_store_journal::{ServerLease, driver::Driver, lease_tags};
use tokio::time::sleep;
use tracing::Level;

use super::waiting::WaitReporter;

/// Timeout for probing another server. It limits how long a dead server can delay startup.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until no live server rejects this server's connections. A server counts as live while it keeps renewing leases
/// in the database.
pub(super) async fn wait_until_accepted(
    driver: &Arc<dyn Driver>,
    transport: &dyn Transport,
    own_addr: &str,
    timing: &Timing,
    waiting: &mut WaitReporter,
) {
    let mut rejections = Rejections::default();
    loop {
        let reason = match lease_tags(Arc::clone(driver), TimeoutScale::new(timing.rpc_timeout)).await {
            Ok(servers) => {
                let others = servers.into_iter().filter(|(server, _)| server.addr != own_addr);
                let probes = others.map(|(server, tags)| async move {
                    let probed = probe(transport, &server.addr, PROBE_TIMEOUT).await;
                    Observation { server, tags, probed }
                });
                let observations = join_all(probes).await;
                let now = clock::now();
                rejections.update(observations, now);
                let Some(reason) = rejections.reason_to_wait(now, timing.ttl) else { return };
                reason
            }
            Err(failed) => format!("cannot read the list of servers from the store: {failed}; retrying"),
        };
        waiting.report(Level::WARN, &reason);
        sleep(RETRY_INTERVAL).await;
    }
}

/// The result of checking one of the servers that are listed in the database's lease rows. `tags` holds the tags of its
/// lease rows, which change with every renewal. `probed` is its response to a connection attempt.
struct Observation {
    server: ServerLease,
    tags: BTreeSet<u64>,
    probed: Probed,
}

/// The other servers that reject this server's connections.
#[derive(Default)]
struct Rejections(BTreeMap<ServerLease, Rejection>);

struct Rejection {
    why: String,
    tags: BTreeSet<u64>,
    /// The last time that this server saw the rejecting server renew a lease. Until a renewal is seen, this is the time
    /// of the first rejection.
    since: Moment,
    /// True once the rejecting server has been seen to renew a lease. Until then, its lease rows may be stale, and its
    /// address may now belong to another process.
    is_renewing: bool,
}

impl Rejections {
    fn update(&mut self, observations: Vec<Observation>, now: Moment) {
        let mut before = std::mem::take(&mut self.0);
        for Observation { server, tags, probed } in observations {
            let earlier = before.remove(&server).map(|earlier| match tags.is_subset(&earlier.tags) {
                true => earlier,
                false => Rejection { tags: tags.clone(), since: now, is_renewing: true, ..earlier },
            });
            let rejection = match (probed, earlier) {
                (Probed::Rejected(why), Some(earlier)) => Some(Rejection { why, ..earlier }),
                (Probed::Rejected(why), None) => Some(Rejection { why, tags, since: now, is_renewing: false }),
                // The probe got no response. If the probed server rejected an earlier probe and has been seen to renew
                // a lease, keep that rejection. Otherwise a mere timeout would let the local server start.
                (Probed::Silent(_), earlier) => earlier.filter(|earlier| earlier.is_renewing),
                (Probed::Member(_) | Probed::Newcomer, _) => None,
            };
            self.0.extend(rejection.map(|rejection| (server, rejection)));
        }
    }

    /// Returns the reason why this server may not open the store yet, or `None` if it may. A rejection by another
    /// server is ignored once that server's lease rows have not changed for the duration `ttl`.
    fn reason_to_wait(&self, now: Moment, ttl: Duration) -> Option<String> {
        let current = self.0.iter().filter(|(_, rejection)| now.since(rejection.since) < ttl);
        let (ServerLease { addr, name }, Rejection { why, is_renewing, .. }) =
            current.min_by_key(|(_, rejection)| !rejection.is_renewing)?;
        Some(match is_renewing {
            true => format!(
                "this server's secret differs from that of the running server {name} at {addr} ({why}), so \
                 this server will not open the store. Start it with the cluster's secret; to change the \
                 secret, first give every node both the new and the old one (TENURE_SECRET=\"NEW OLD\")"
            ),
            false => format!(
                "{addr} rejects this server ({why}); waiting up to {ttl:?} to see whether server {name} is \
                 still running at that address"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a series of probes of another server, and returns after each one whether startup must keep waiting.
    /// Each step is (time in seconds, tag of that server's lease row, probe result).
    fn waits<const N: usize>(steps: [(u64, u64, Probed); N]) -> [bool; N] {
        let (begin, mut rejections) = (clock::now(), Rejections::default());
        steps.map(|(second, tag, probed)| {
            let now = begin.after(Duration::from_secs(second));
            let server = ServerLease { addr: "old:7071".to_owned(), name: "old".to_owned() };
            rejections.update(vec![Observation { server, tags: BTreeSet::from([tag]), probed }], now);
            rejections.reason_to_wait(now, Duration::from_secs(5)).is_some()
        })
    }

    fn rejected() -> Probed {
        Probed::Rejected("its secret differs from this node's".to_owned())
    }

    fn silent() -> Probed {
        Probed::Silent("timed out".to_owned())
    }

    #[test]
    fn stale_lease_rows_do_not_block_startup() {
        assert_eq!(waits([(0, 1, silent())]), [false]);
        assert_eq!(waits([(0, 1, rejected()), (4, 1, rejected()), (5, 1, rejected())]), [true, true, false]);
    }

    #[test]
    fn a_server_cannot_start_while_another_running_server_rejects_its_cluster_secret() {
        let steps = [(0, 1, rejected()), (9, 2, rejected()), (20, 3, silent()), (25, 3, silent())];
        assert_eq!(waits(steps), [true, true, true, false]);
        assert_eq!(waits([(0, 1, rejected()), (1, 2, rejected()), (2, 3, Probed::Member(7))]), [true, true, false]);
    }
}
