//! Benchmarks the `mqtt`, `nats` and `kafka` sources against real brokers on this machine.
//!
//! ```console
//! $ cargo xtask bench brokers
//! ```
//!
//! | Part | What is measured | Baseline |
//! | --- | --- | --- |
//! | `postgres` | One flow stores a backlog in a `jsonb` column. | `mosquitto_sub`, `nats` or `kcat` into `\copy` |
//! | `stdout` | One flow prints a backlog to a file. | `mosquitto_sub`, nats-py or `kcat` |
//! | `idle` | The threads, memory and CPU time of flows without messages. | None |
//!
//! These environment variables apply, as do `TENURE_TEST_PROGRAM` and `TENURE_BENCH_SINK_OPTIONS` from
//! `harness/mod.rs`. Lists are separated by commas.
//!
//! | Variable | Meaning | Default |
//! | --- | --- | --- |
//! | `TENURE_BENCH_PARTS` | The parts to run. | `postgres,stdout,idle` |
//! | `TENURE_BENCH_SOURCES` | The sources to measure. | `mqtt,nats,kafka` |
//! | `TENURE_BENCH_ROUNDS` | The number of rounds for each backlog. The part `idle` runs once. | 3 |
//! | `TENURE_BENCH_ROWS` | The messages in a backlog. | 200,000 for MQTT, 400,000 for NATS, 1,500,000 for Kafka |
//! | `TENURE_BENCH_FLOWS` | The numbers of idle flows. | `100,1000` |
//! | `TENURE_BENCH_SECONDS` | The time for which the flows are idle. | 12 |
//! | `TENURE_KAFKA` | Kafka's class path. | Installed by `cargo xtask bench` |
//! | `TENURE_NATS_CLI` | The `nats` program. | Built with Go by `cargo xtask bench` |
//! | `TENURE_NATS_PYTHON` | A Python interpreter that has nats-py. | Installed by `cargo xtask bench` |

#[path = "../harness/mod.rs"]
mod harness;
mod backlog;
mod broker;
mod idle;

use std::env;

use tenure_system::descriptors::raise_limit;
use tenure_testbed::server::Postgres;

use crate::{
    backlog::{Backlog, Destination},
    broker::Broker,
    harness::{contestants::Contestant, postgres::SinkDatabase},
};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if !harness::is_requested() {
        return;
    }
    let parts = chosen("TENURE_BENCH_PARTS", &["postgres", "stdout", "idle"]);
    let sources = chosen("TENURE_BENCH_SOURCES", &["mqtt", "nats", "kafka"]);
    let contestant = Contestant::current();
    println!("{} is {}", contestant.name, contestant.program.display());
    // The brokers inherit the limit on open files, and need a socket for each flow.
    raise_limit();
    let server = Postgres::start_durable();
    // Commit timestamps give the exact end of a run, without queries that would slow the run down.
    server.sql(&server.url(), "ALTER SYSTEM SET track_commit_timestamp = on");
    server.restart();
    let mut database = SinkDatabase::new(server).await;
    for source in sources {
        let broker = Broker::start(source);
        let mut backlog = None;
        for (part, destination) in [("postgres", Destination::Postgres), ("stdout", Destination::Stdout)] {
            if parts.contains(&part) {
                let backlog = backlog.get_or_insert_with(|| Backlog::prepare(&broker));
                backlog.compare(destination, &contestant, &mut database).await;
            }
        }
        if parts.contains(&"idle") {
            idle::measure(&broker, &contestant, &mut database).await;
        }
    }
}

/// Returns the names that an environment variable lists, or all `known` names if the variable is not set.
fn chosen(variable: &str, known: &[&'static str]) -> Vec<&'static str> {
    let Ok(text) = env::var(variable) else { return known.to_vec() };
    let names: Option<_> = text.split(',').map(|name| known.iter().copied().find(|it| *it == name.trim())).collect();
    names.unwrap_or_else(|| panic!("{variable} must list some of {}, not {text:?}", known.join(",")))
}
