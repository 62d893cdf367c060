//! Disturbs endless push transfers on two replicas, and reports what the source and the receiver see.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use tenure_testbed::server::Postgres;
use tokio::time::sleep;

use crate::{
    harness::{self, results::Spread},
    replicas::{Payload, Product, Replicas},
    rig::endpoints::Endpoints,
    support::cluster::{TIMEOUT, until},
};

/// A file that is never released, and so does not end during the benchmark.
const ENDLESS_FILE: Payload = Payload::File(1 << 40);
/// A transfer counts as delivering if its receiver gets data in a window of this length.
const DELIVERY_WINDOW: Duration = Duration::from_secs(2);

pub(crate) async fn measure(dir: &Path, postgres: &Postgres, endpoints: &Endpoints) {
    let (count, period) = (harness::positive("TENURE_BENCH_FLOWS", 5), harness::period(10));
    println!("\n== two replicas on one PostgreSQL database, with {count} endless push transfers for each line");
    for (title, label, product, payload) in [
        ("EDC 0.15.1, HttpData-PUSH", "edc", Product::Edc, ENDLESS_FILE),
        ("Tenure, HttpData-PUSH", "file", Product::Tenure, ENDLESS_FILE),
        ("Tenure, a record profile", "records", Product::Tenure, Payload::Records),
    ] {
        println!("{title}");
        // Each line gets new replicas, because EDC keeps running some of the transfers of the previous line.
        let start = async || {
            let replicas = Replicas::start(product, 2, dir, postgres, endpoints).await;
            Trial { replicas, endpoints, payload, count, period }
        };
        let line = |what: &str, outcome: String| println!("  {what:<30} {outcome}");
        line("terminate at the owner", start().await.terminate(&format!("{label}-owner"), |owner| owner).await);
        line(
            "terminate at the other replica",
            start().await.terminate(&format!("{label}-other"), |owner| 1 - owner).await,
        );
        // The outcome varies, because a replica of EDC may die while it has locked a transfer's row.
        for kill in 0..harness::positive("TENURE_BENCH_KILLS", 3) {
            line("the owner is killed", start().await.kill_owner(&format!("{label}-kill{kill}")).await);
        }
        line("a third replica starts", start().await.add_replica(&format!("{label}-add")).await);
    }
}

struct Trial<'b> {
    replicas: Replicas<'b>,
    endpoints: &'b Endpoints,
    payload: Payload,
    count: usize,
    /// The time between a disturbance and the observation.
    period: Duration,
}

impl Trial<'_> {
    /// Starts the transfers, lets them run for a while, and returns the name and the owner of each.
    async fn running(&mut self, prefix: &str) -> Vec<(String, usize)> {
        let names = Vec::from_iter((0..self.count).map(|number| format!("{prefix}-{number}")));
        for (number, name) in names.iter().enumerate() {
            self.replicas.push(number % 2, name, self.payload).await;
        }
        for name in &names {
            until(&format!("{name} delivers"), TIMEOUT, async || self.endpoints.bytes(name) > 0).await;
        }
        sleep(self.period).await;
        let mut transfers = Vec::new();
        for name in names {
            let owner = self.replicas.owner(&name).await;
            transfers.push((name, owner));
        }
        transfers
    }

    async fn terminate(mut self, prefix: &str, choose: fn(usize) -> usize) -> String {
        let transfers = self.running(prefix).await;
        let mut accepted = 0;
        for (name, owner) in &transfers {
            match self.replicas.terminate(choose(*owner), name).await {
                Ok(()) => accepted += 1,
                Err(response) => eprintln!("  the request to terminate {name} was refused: {response}"),
            }
        }
        sleep(self.period).await;
        let since = Instant::now();
        sleep(DELIVERY_WINDOW).await;
        let delivering = transfers.iter().filter(|(name, _)| self.has_delivered_since(name, since)).count();
        format!("{accepted} of {} are accepted; {delivering} still deliver {:?} later", self.count, self.period)
    }

    async fn kill_owner(mut self, prefix: &str) -> String {
        let mut transfers = self.running(prefix).await;
        let owned_by_first = transfers.iter().filter(|(_, owner)| *owner == 0).count();
        let victim = usize::from(owned_by_first * 2 < self.count);
        transfers.retain(|(_, owner)| *owner == victim);
        self.replicas.kill(victim);
        let (killed_at, mut seconds, mut from_start) = (Instant::now(), Vec::new(), 0);
        for (name, _) in &transfers {
            let next = || self.endpoints.reads(name).into_iter().find(|read| read.at > killed_at);
            until(&format!("{name} is taken over"), TIMEOUT, async || next().is_some()).await;
            let read = next().expect("a request");
            seconds.push((read.at - killed_at).as_secs_f64());
            from_start += usize::from(read.from == 0);
        }
        let (seconds, moved) = (Spread::of(&seconds), transfers.len());
        format!("the source is requested again after {seconds} s; {from_start} of {moved} start from the beginning")
    }

    async fn add_replica(mut self, prefix: &str) -> String {
        let transfers = self.running(prefix).await;
        let added_at = Instant::now();
        self.replicas.add().await;
        sleep(self.period).await;
        let since = Instant::now();
        sleep(DELIVERY_WINDOW).await;
        let (mut restarted, mut from_start) = (0, 0);
        for (name, _) in &transfers {
            let reads = Vec::from_iter(self.endpoints.reads(name).into_iter().filter(|read| read.at > added_at));
            restarted += usize::from(!reads.is_empty());
            from_start += usize::from(reads.iter().any(|read| read.from == 0));
        }
        let is_doubled = |name: &str| self.endpoints.reads(name).iter().filter(|read| read.sent_at > since).count() > 1;
        let twice = transfers.iter().filter(|(name, _)| is_doubled(name)).count();
        format!("{restarted} of {} are requested again, {from_start} from the beginning; {twice} run twice", self.count)
    }

    fn has_delivered_since(&self, name: &str, since: Instant) -> bool {
        self.endpoints.deliveries(name).iter().any(|delivery| delivery.at > since)
    }
}
