//! Processes of release 0.5.0 and of this one work together for as long as an upgrade takes.

mod command_line;
#[cfg(all(
    feature = "kafka",
    feature = "mongodb",
    feature = "mqtt",
    feature = "mysql",
    feature = "nats",
    feature = "s3"
))]
mod connectors;
mod credentials;
mod hosts;
mod idle_flows;
mod operator;
mod problems;
mod pulls;
mod rollback;
mod round_trip;
mod upgrade;

use tenure_fleet::feeds::FeedPlan;

use crate::support::cluster::{Bed, program, released};

const VERSION: &str = "0.5.0";
const OLD: usize = 0;
const NEW: usize = 1;

/// Starts a cluster of the servers [`OLD`] and [`NEW`].
async fn mixed_cluster() -> Bed {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
    for program in [released(VERSION), program()] {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).program = program;
        bed.start(node).await;
    }
    bed
}
