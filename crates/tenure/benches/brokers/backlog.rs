//! Compares how quickly a flow and the broker's native client read a backlog.
//!
//! Both read the same JSON messages and write to the same table, or to a file. The client's time runs from the start of
//! its process to its exit. The flow's time runs from the request that starts it on a running node until the last
//! message is committed. Each run checks that every message arrived exactly once.
//!
//! The baseline has less to do: it loads everything in one transaction and stores no position, and `mosquitto_sub`
//! acknowledges messages before they are stored.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::NamedTempFile;

use crate::{
    broker::Broker,
    harness::{
        self,
        contestants::{BASELINE, CURRENT, Contestant, in_turn},
        nodes::Nodes,
        postgres::SinkDatabase,
        records::{MIN_RECORD_BYTES, Record, Tally},
        results::{Goal, Results},
    },
};

/// The name of the topic, and the ID of the flow.
const NAME: &str = "backlog";
/// The interval for requests to the node. It does not affect the measured time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for checking whether the last message is printed.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of bytes at the end of a node's output to search for the last message, which log lines may follow.
const MAX_TAIL_BYTES: usize = 4096;
const THROUGHPUT: &str = "messages per second";
const NODE_CPU: &str = "node CPU per message (µs)";

type Figures = Vec<(&'static str, f64)>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    Postgres,
    Stdout,
}

pub(crate) struct Backlog<'b> {
    broker: &'b Broker,
    messages: Vec<Vec<u8>>,
}

impl<'b> Backlog<'b> {
    /// Generates the messages, and publishes them if the broker can deliver them more than once.
    pub(crate) fn prepare(broker: &'b Broker) -> Backlog<'b> {
        let default = match broker {
            Broker::Mqtt(_) => 200_000,
            Broker::Nats(_) => 400_000,
            Broker::Kafka(_) => 1_500_000,
        };
        let count = harness::positive("TENURE_BENCH_ROWS", default);
        let backlog = Backlog { broker, messages: (1..=count as u64).map(message).collect() };
        broker.create(NAME);
        if !backlog.needs_session() {
            broker.publish(NAME, &backlog.messages);
            // Warm the broker up, so that the first contestant is not at a disadvantage.
            run(backlog.consumer(Destination::Stdout).stdout(Stdio::null()));
        }
        backlog
    }

    /// Runs all rounds and prints the results.
    pub(crate) async fn compare(&self, destination: Destination, contestant: &Contestant, database: &mut SinkDatabase) {
        let (sink, pipe, goal) = match (destination, self.broker) {
            (Destination::Postgres, _) => ("PostgreSQL", " piped into psql's \\copy", 0.8),
            (Destination::Stdout, Broker::Mqtt(_)) => ("stdout", "", 0.7),
            (Destination::Stdout, Broker::Nats(_)) => ("stdout", "", 1.0),
            (Destination::Stdout, Broker::Kafka(_)) => ("stdout", "", 0.5),
        };
        let title = format!("{} {} messages into {sink}", self.messages.len(), self.broker.name());
        let (rounds, mut results) = (harness::positive("TENURE_BENCH_ROUNDS", 3), Results::default());
        for round in 0..rounds {
            eprintln!("{title}: round {} of {rounds}", round + 1);
            for name in in_turn(&[BASELINE, CURRENT], round) {
                self.broker.clear_sessions();
                database.reset().await;
                database.execute("CREATE TABLE messages (record jsonb)").await;
                let figures = match *name {
                    BASELINE => self.run_baseline(destination, database).await,
                    _ => self.run_node(destination, contestant, database).await,
                };
                results.record(name, &figures);
            }
        }
        let (client, _) = self.broker.consumer(NAME, self.messages.len(), destination);
        let title = format!("{title}, each exactly once; baseline: {client}{pipe}");
        results.print(&title, &[(THROUGHPUT, Goal::MinRatio(goal, BASELINE))]);
    }

    /// Whether the broker keeps messages only for an existing session, so that each run must publish them again.
    fn needs_session(&self) -> bool {
        matches!(self.broker, Broker::Mqtt(_))
    }

    fn consumer(&self, destination: Destination) -> Command {
        self.broker.consumer(NAME, self.messages.len(), destination).1
    }

    async fn run_node(&self, destination: Destination, contestant: &Contestant, database: &SinkDatabase) -> Figures {
        let mut nodes = Nodes::single(contestant, &database.url).await;
        let (api, count) = (nodes.api(), self.messages.len() as f64);
        let mut cpu_before = nodes.cpu_time();
        let mut start = nodes.apply([self.broker.flow(NAME, NAME, destination)].into_iter()).await;
        if self.needs_session() {
            let is_running = async || api.flows().await.is_ok_and(|all| all.values().any(|it| it.state == "running"));
            nodes.until("the flow has a session", POLL_INTERVAL, is_running).await;
            api.tell(NAME, "suspend").await.expect("the flow is suspended");
            self.broker.publish(NAME, &self.messages);
            (cpu_before, start) = (nodes.cpu_time(), Instant::now());
            api.tell(NAME, "resume").await.expect("the flow is resumed");
        }
        let end = self.until_finished(destination, &mut nodes, database).await;
        let (elapsed, cpu) = (end - start, nodes.cpu_time() - cpu_before);
        // Stop the flow before the check, so that no duplicate can arrive after it.
        api.tell(NAME, "suspend").await.expect("the flow is suspended");
        self.check(destination, database, &nodes.fleet.plan_of(0).log).await;
        vec![(THROUGHPUT, count / elapsed.as_secs_f64()), (NODE_CPU, cpu.as_secs_f64() * 1e6 / count)]
    }

    /// Waits until the node has committed or printed the last message, and returns the time at which it did so.
    async fn until_finished(&self, destination: Destination, nodes: &mut Nodes, database: &SinkDatabase) -> Instant {
        match destination {
            Destination::Postgres => {
                until_committed(nodes, self.messages.len()).await;
                let age = "SELECT (extract(epoch FROM now() - max(pg_xact_commit_timestamp(xmin))) * 1e6)::bigint \
                           FROM messages";
                let now = Instant::now();
                now - Duration::from_micros(database.number(age).await)
            }
            Destination::Stdout => {
                let output = File::open(&nodes.fleet.plan_of(0).log).expect("the node's output");
                let last = String::from_utf8_lossy(self.messages.last().expect("a message"));
                let is_printed = async || tail(&output).contains(&*last);
                nodes.until("the last message is printed", OUTPUT_POLL_INTERVAL, is_printed).await;
                Instant::now()
            }
        }
    }

    async fn run_baseline(&self, destination: Destination, database: &SinkDatabase) -> Figures {
        if self.needs_session() {
            // With `-E`, mosquitto_sub exits as soon as it has subscribed.
            run(self.consumer(destination).arg("-E"));
            self.broker.publish(NAME, &self.messages);
        }
        let (mut consumer, file) = (self.consumer(destination), NamedTempFile::new().expect("a temporary file"));
        let start = Instant::now();
        match destination {
            Destination::Postgres => {
                let mut consumer = consumer.stdout(Stdio::piped()).spawn().expect("the client starts");
                let mut psql = database.server.psql_command(&database.url, "\\copy messages FROM pstdin");
                run(psql.stdin(consumer.stdout.take().expect("a pipe")));
                assert!(consumer.wait().expect("the client exits").success(), "the client failed");
            }
            Destination::Stdout => run(consumer.stdout(file.reopen().expect("the temporary file"))),
        }
        let elapsed = start.elapsed();
        self.check(destination, database, file.path()).await;
        vec![(THROUGHPUT, self.messages.len() as f64 / elapsed.as_secs_f64())]
    }

    async fn check(&self, destination: Destination, database: &SinkDatabase, output: &Path) {
        match destination {
            Destination::Postgres => {
                let stored = database.tally("(SELECT 0 AS feed, (record->'seq')::bigint AS seq FROM messages)").await;
                assert_eq!(stored, Tally::of_first(self.messages.len() as u64, 1), "messages were lost or repeated");
            }
            Destination::Stdout => {
                // A node's log lines are in the same file.
                let text = fs::read_to_string(output).expect("the output is readable");
                let printed = text.lines().filter(|line| line.starts_with(r#"{"feed""#)).map(str::as_bytes);
                assert!(printed.eq(self.messages.iter().map(Vec::as_slice)), "the output differs from the messages");
            }
        }
    }
}

/// Returns a JSON message of about 100 bytes.
pub(crate) fn message(seq: u64) -> Vec<u8> {
    let mut json = Vec::new();
    Record::new(0, seq, MIN_RECORD_BYTES).write_json(&mut json);
    json
}

/// Waits until the node has committed `count` records. The metric can be a second late.
pub(crate) async fn until_committed(nodes: &mut Nodes, count: usize) {
    let api = nodes.api();
    let committed = async || api.metric("tenure_records_settled_total").await.expect("the metrics are readable");
    nodes.until("all messages are committed", POLL_INTERVAL, async || committed().await >= Some(count as f64)).await;
}

fn tail(file: &File) -> String {
    let offset = file.metadata().expect("the file's size").len().saturating_sub(MAX_TAIL_BYTES as u64);
    let mut bytes = [0; MAX_TAIL_BYTES];
    let length = file.read_at(&mut bytes, offset).expect("the file is readable");
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

fn run(command: &mut Command) {
    let status = command.status().unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    assert!(status.success(), "{command:?} failed: {status}");
}
