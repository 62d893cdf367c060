//! Measures what a flow costs while its broker has no messages for it.
//!
//! The flows write to one PostgreSQL table, and connect without TLS. Each has stored one message before it becomes
//! idle. A figure per flow is the increase over a node that runs one such flow, so one-off costs are not included.

use std::{fs, time::Duration};

use tokio::time::sleep;

use crate::{
    backlog::{Destination, message, until_committed},
    broker::Broker,
    harness::{
        self,
        contestants::{CURRENT, Contestant},
        nodes::Nodes,
        postgres::SinkDatabase,
        records,
        results::{Goal, Results},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MEMORY: &str = "memory per flow (KiB)";
const THREADS: &str = "threads per flow";

/// The resources that the node's process holds.
struct Usage {
    memory_kib: f64,
    threads: f64,
    files: f64,
}

impl Usage {
    fn of(nodes: &mut Nodes) -> Usage {
        let pid = nodes.fleet.process(0).expect("the node is running").id();
        let count = |dir| fs::read_dir(format!("/proc/{pid}/{dir}")).expect("/proc is readable").count() as f64;
        Usage { memory_kib: nodes.memory_kib(0), threads: count("task"), files: count("fd") }
    }
}

pub(crate) async fn measure(broker: &Broker, contestant: &Contestant, database: &mut SinkDatabase) {
    // The default is longer than the ten seconds for which Tokio keeps an idle blocking thread.
    let period = harness::period(12);
    for (run, flows) in harness::sizes("TENURE_BENCH_FLOWS", &[100, 1000]).into_iter().enumerate() {
        let title = format!("{flows} idle {} flows", broker.name());
        eprintln!("{title}");
        broker.clear_sessions();
        database.reset().await;
        let mut nodes = Nodes::single(contestant, &database.url).await;
        add_flows(&mut nodes, broker, &format!("first-{run}"), 0, 1).await;
        let before = Usage::of(&mut nodes);
        add_flows(&mut nodes, broker, &format!("idle-{run}"), 1, flows + 1).await;
        let cpu_before = nodes.cpu_time();
        sleep(period).await;
        let (after, cpu) = (Usage::of(&mut nodes), nodes.cpu_time() - cpu_before);
        let states = nodes.api().flows().await.expect("the flows are listed");
        assert!(states.values().all(|flow| flow.state == "running"), "some idle flows have stopped running");
        let figures = [
            (MEMORY, (after.memory_kib - before.memory_kib) / flows as f64),
            (THREADS, (after.threads - before.threads).max(0.0) / flows as f64),
            ("open files per flow", (after.files - before.files) / flows as f64),
            ("node memory (MiB)", after.memory_kib / 1024.0),
            ("node threads", after.threads),
            ("node CPU (per cent of one core)", cpu.div_duration_f64(period) * 100.0),
        ];
        let mut results = Results::default();
        results.record(CURRENT, &figures);
        results.print(&title, &[(MEMORY, Goal::Max(100.0)), (THREADS, Goal::Max(0.0))]);
    }
}

/// Increases the number of flows from `existing` to `total`, and waits until each new flow has stored one message.
async fn add_flows(nodes: &mut Nodes, broker: &Broker, topic: &str, existing: usize, total: usize) {
    broker.create(topic);
    nodes.apply((existing..total).map(|flow| broker.flow(&records::name(flow), topic, Destination::Postgres))).await;
    let api = nodes.api();
    let running = async || api.flows().await.map_or(0, |all| all.values().filter(|it| it.state == "running").count());
    nodes.until("all flows are running", POLL_INTERVAL, async || running().await == total).await;
    broker.publish(topic, &[message(1)]);
    until_committed(nodes, total).await;
}
