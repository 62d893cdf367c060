//! The demo's scenario: start a cluster, apply flows, kill and restart nodes, and check the result.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use miette::{Context, IntoDiagnostic, Result, miette};
use tenure_core::moment::Moment;
use tenure_fleet::{
    balance::{self, Balance, RowCounter},
    client::ClusterInfo,
    documents::{self, TABLE, Way},
    feeds::{FeedPlan, FeedServer},
    fleet::Fleet,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep},
};

use super::{
    Args, CATCH_UP_TIMEOUT, Victim,
    show::{DemoOutput, NodeRow, number, seconds},
};

/// Maximum time for the three nodes to form a cluster, and for the flows to start running.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the nodes and the progress are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause between two steps of the scenario.
const STEP_DELAY: Duration = Duration::from_secs(2);
/// Time until the first node is killed if `--seconds` is not given. Further kills follow every `KILL_INTERVAL`.
const FIRST_KILL_DELAY: Duration = Duration::from_secs(15);
const KILL_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time for the nodes to shut down at the end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

/// Runs the demo in `dir`, which must exist.
pub(super) async fn run(args: &Args, dir: &Path) -> Result<ExitCode> {
    let mut interrupts = Interrupts::new().into_diagnostic()?;
    let mut demo = Demo::new(args, dir)?;
    if cfg!(debug_assertions) {
        demo.show.line("This is an unoptimised build, so it is slower than `cargo run --release -- demo`.");
    }
    let server = tokio::select! {
        server = demo.bring_up() => server?,
        () = interrupts.stop() => {
            demo.show.event("interrupted before all flows were running");
            return Ok(ExitCode::FAILURE);
        }
    };
    let length = args.seconds.map_or(Duration::MAX, Duration::from_secs).saturating_sub(since_start(&server));
    tokio::select! {
        failed = demo.kill_nodes(&server) => failed?,
        () = sleep(length) => {}
        () = interrupts.stop() => demo.show.event("interrupted; stopping the feeds and checking the data"),
    }
    tokio::select! {
        code = demo.close(&server) => code,
        () = interrupts.stop() => {
            demo.show.event("interrupted again; exiting without checking the data");
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Listens for Ctrl-C and SIGTERM.
struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupts {
    fn new() -> std::io::Result<Interrupts> {
        Ok(Interrupts { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    async fn stop(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

fn since_start(server: &FeedServer) -> Duration {
    server.now().since(Moment(0))
}

/// The state that all steps of the demo share.
struct Demo {
    args: Args,
    show: DemoOutput,
    fleet: Fleet,
    database: PathBuf,
    /// The nodes that were killed, with their roles, for the final summary.
    killed: Vec<String>,
}

impl Demo {
    fn new(args: &Args, dir: &Path) -> Result<Demo> {
        let program = std::env::current_exe().into_diagnostic().wrap_err("cannot find the tenure executable")?;
        Ok(Demo {
            args: args.clone(),
            show: DemoOutput::new(args.seconds.map(Duration::from_secs)),
            fleet: Fleet::new(&program, dir).into_diagnostic()?,
            database: dir.join("feeds.db"),
            killed: Vec::new(),
        })
    }

    /// Starts the cluster and the feed server, applies the flows, and waits until all of them are running.
    async fn bring_up(&mut self) -> Result<FeedServer> {
        self.start_nodes().await.into_diagnostic().wrap_err("the cluster failed to start")?;
        let Args { feeds, rate, .. } = self.args;
        let plan = FeedPlan { rate, ..FeedPlan::new(feeds.into()) };
        let server = FeedServer::start(&plan).into_diagnostic().wrap_err("cannot start the feed server")?;
        self.show.event(&format!(
            "started a feed server on {}: {feeds} feeds with {rate} records per second each, half TCP and \
             half WebSocket",
            server.address()
        ));
        self.apply(&server).await?;
        self.wait_until_all_read(&server, STARTUP_TIMEOUT).await?;
        let took = seconds(since_start(&server));
        self.show.event(&format!("all feeds are being read, {took} after the first record"));
        self.even(&server).await?;
        self.table().await;
        Ok(server)
    }

    async fn start_nodes(&mut self) -> std::io::Result<()> {
        self.show.event(&format!("starting three nodes in {}", self.fleet.dir().display()));
        for _ in 0..3 {
            let node = self.fleet.plan(&[], &[])?;
            self.fleet.start(node)?;
            if node == 0 {
                // Wait for the first node, because the others join it.
                self.fleet.ready(node, STARTUP_TIMEOUT).await?;
            }
        }
        for node in self.fleet.all() {
            self.fleet.ready(node, STARTUP_TIMEOUT).await?;
            let (id, api) =
                (self.fleet.process(node).map_or(0, |process| process.id()), self.fleet.api(node).address());
            self.show.event(&format!("{} is ready: process {id}, http://{api}", self.fleet.name(node)));
        }
        self.fleet.voters(3, STARTUP_TIMEOUT).await
    }

    async fn apply(&mut self, server: &FeedServer) -> Result<()> {
        let sink = documents::sqlite(&self.database);
        let ways = [Way::Tcp, Way::WebSocket];
        let flow = |number: usize| documents::flow(server, number, ways[number % 2], &sink);
        let flows: Vec<_> = (0..usize::from(self.args.feeds)).map(flow).collect();
        let applied = self.fleet.api(0).apply(&flows).await.into_diagnostic().wrap_err("cannot apply the flows")?;
        if applied.failed > 0 {
            return Err(miette!(
                "{} of {} flows were rejected: {:?}",
                applied.failed,
                flows.len(),
                applied.outcomes.first()
            ));
        }
        self.show.event(&format!("applied {} flows that write to {}", flows.len(), self.database.display()));
        Ok(())
    }

    /// Kills and restarts nodes on schedule. It returns only on an error; the caller cancels it when the demo ends.
    async fn kill_nodes(&mut self, server: &FeedServer) -> Result<()> {
        let first = self.args.seconds.map_or(FIRST_KILL_DELAY, |seconds| Duration::from_secs(seconds) / 3);
        self.watch(server, first.saturating_sub(since_start(server)).max(STEP_DELAY)).await?;
        let turns = [Victim::Leader, Victim::Plain, Victim::Coordinator];
        let from = turns.iter().position(|victim| *victim == self.args.kill);
        if let Some(from) = from {
            self.kill_and_restart(server, self.args.kill).await?;
            // With `--seconds`, kill only one node. Otherwise, keep killing a node of each role in turn.
            let further = if self.args.seconds.is_some() { 0 } else { usize::MAX };
            for victim in turns.iter().cycle().skip(from + 1).take(further) {
                self.watch(server, KILL_INTERVAL).await?;
                self.kill_and_restart(server, *victim).await?;
            }
        }
        self.watch(server, Duration::MAX).await
    }

    /// Kills a node with SIGKILL, waits for its flows to fail over, and restarts it.
    async fn kill_and_restart(&mut self, server: &FeedServer, victim: Victim) -> Result<()> {
        let Some(cluster) = self.fleet.cluster().await else {
            return Err(miette!("no node is responding"));
        };
        let node = self.pick(victim, &cluster);
        let (name, roles) = (self.fleet.name(node).to_owned(), roles(&cluster, self.fleet.name(node)));
        let rows = self.rows().await;
        let flows = rows.iter().find(|row| row.name == name).map_or(0, |row| row.flows);
        let id = self.fleet.process(node).map_or(0, |process| process.id());
        let part = if roles.is_empty() { "neither coordinator nor raft leader" } else { &roles };
        let lost_at = server.now();
        self.fleet.kill(node).into_diagnostic()?;
        self.show.event(&format!("sent SIGKILL to {name} (process {id}): {part}, {flows} flows"));
        self.killed.push(format!("{name} ({part})"));

        self.wait_for_disconnects(server, lost_at, flows as usize).await?;
        self.wait_until_all_read(server, STARTUP_TIMEOUT).await?;
        let gaps = server.report().gaps_between(lost_at, server.now());
        self.show.event(&format!("all feeds are being read again: {gaps}"));
        self.watch(server, STEP_DELAY).await?;

        let back_at = server.now();
        self.fleet.start(node).into_diagnostic()?;
        self.fleet.ready(node, STARTUP_TIMEOUT).await.into_diagnostic()?;
        self.show.event(&format!("restarted {name} with the same name and data directory"));
        self.even(server).await?;
        let gaps = server.report().gaps_between(back_at, server.now());
        self.show.event(&format!("rebalanced the flows, one handover at a time: {gaps}"));
        self.table().await;
        Ok(())
    }

    fn pick(&self, victim: Victim, cluster: &ClusterInfo) -> usize {
        let leader = cluster.leader().and_then(|name| self.fleet.number(name));
        let coordinator = cluster.coordinator.as_deref().and_then(|name| self.fleet.number(name));
        let plain = self.fleet.all().rev().find(|node| Some(*node) != leader && Some(*node) != coordinator);
        let picked = match victim {
            Victim::Leader => leader,
            Victim::Coordinator => coordinator,
            Victim::Plain | Victim::Nobody => plain,
        };
        picked.or(plain).unwrap_or(0)
    }

    /// Shows progress for the given time, without changing anything.
    async fn watch(&mut self, server: &FeedServer, time: Duration) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < time {
            self.poll(server).await?;
        }
        Ok(())
    }

    /// Waits until the feed server has seen `count` clients disconnect. The wait is short, because the kernel closes a
    /// killed process's sockets immediately.
    async fn wait_for_disconnects(&mut self, server: &FeedServer, since: Moment, count: usize) -> Result<()> {
        let start = Instant::now();
        while server.ledger().left_between(since, Moment(u64::MAX)).len() < count && start.elapsed() < STEP_DELAY {
            self.poll(server).await?;
        }
        Ok(())
    }

    async fn wait_until_all_read(&mut self, server: &FeedServer, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        while server.read_now() < usize::from(self.args.feeds) {
            if start.elapsed() > timeout {
                let read = server.read_now();
                return Err(miette!("only {read} of {} feeds are being read after {timeout:?}", self.args.feeds));
            }
            self.poll(server).await?;
        }
        Ok(())
    }

    /// Waits until all flows are running and the nodes' flow counts differ by at most one.
    async fn even(&mut self, server: &FeedServer) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < STARTUP_TIMEOUT {
            self.poll(server).await?;
            let rows = self.rows().await;
            let running = || rows.iter().map(|row| row.running);
            let even = running().max().unwrap_or(0) <= running().min().unwrap_or(0) + 1;
            if even && running().sum::<u64>() == u64::from(self.args.feeds) {
                return Ok(());
            }
        }
        self.show.event(&format!("the flows are still not balanced after {STARTUP_TIMEOUT:?}"));
        Ok(())
    }

    /// Checks that no node has exited unexpectedly, updates the progress, and sleeps for one poll interval.
    async fn poll(&mut self, server: &FeedServer) -> Result<()> {
        self.fleet.check().into_diagnostic()?;
        let stored = balance::rows_sqlite(&self.database, TABLE).unwrap_or(0);
        let (read, feeds) = (server.read_now(), self.args.feeds);
        let (sent, stored) = (number(server.sent()), number(stored));
        self.show.progress(since_start(server), &format!("{read}/{feeds} feeds read · {sent} sent · {stored} stored"));
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn rows(&mut self) -> Vec<NodeRow> {
        let (nodes, cluster) = (self.fleet.nodes().await.unwrap_or_default(), self.fleet.cluster().await);
        let awake = self.fleet.awake();
        let row = |number: usize| {
            let name = self.fleet.name(number).to_owned();
            let node = nodes.iter().find(|node| node.name == name);
            let state = match node {
                _ if !awake.contains(&number) => "killed",
                Some(node) => &node.state,
                None => "unknown",
            };
            NodeRow {
                state: state.to_owned(),
                flows: node.map_or(0, |node| node.flows),
                running: node.map_or(0, |node| node.running),
                roles: cluster.as_ref().map(|cluster| roles(cluster, &name)).unwrap_or_default(),
                name,
            }
        };
        self.fleet.all().map(row).collect()
    }

    async fn table(&mut self) {
        let rows = self.rows().await;
        self.show.table(&rows);
    }

    /// Stops the feeds, waits for the remaining records to be stored, shuts the nodes down and prints the summary.
    async fn close(&mut self, server: &FeedServer) -> Result<ExitCode> {
        self.show.finish();
        server.stop_production();
        self.show.event(&format!("stopped the feeds after {} records", number(server.sent())));
        let at_deadline = self.wait_until_stored(server).await?;
        self.table().await;
        self.fleet.shut_down(SHUTDOWN_TIMEOUT).await.into_diagnostic()?;
        let count = self.count(server)?;
        let missing = count.missing(5);
        // If the sent and stored counts differed at the timeout, keep that result, so that late records count as lost.
        // If they matched, count again to catch duplicates that were written during shutdown.
        let balance = if at_deadline.is_even() { count.balance() } else { at_deadline };
        let killed = if self.killed.is_empty() { "none".to_owned() } else { self.killed.join(", then ") };
        self.show.event(&format!("all nodes have shut down; killed during the demo: {killed}"));
        if self.args.keep {
            self.show.line(&format!("          database, data and logs are kept in {}", self.fleet.dir().display()));
        }
        if !balance.is_even() {
            let place = self.fleet.dir().display();
            self.show.line(&format!(
                "the stored records do not match those sent; database, data and logs are kept in {place}"
            ));
            self.show.line(&format!(
                "{} stored rows were never sent; first missing records: {missing:?}",
                balance.unexpected
            ));
        }
        self.show.line(&format!("{balance}\nlongest gap {}", seconds(server.report().longest_gap())));
        Ok(if balance.is_even() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Waits until every record that was sent is stored, or until `CATCH_UP_TIMEOUT` has passed.
    async fn wait_until_stored(&mut self, server: &FeedServer) -> Result<Balance> {
        let start = Instant::now();
        loop {
            let late = start.elapsed() >= CATCH_UP_TIMEOUT;
            let rows = balance::rows_sqlite(&self.database, TABLE).unwrap_or(0);
            // The full comparison is expensive, so run it only once the row count suggests that everything has arrived.
            if late || rows >= server.sent() {
                let balance = self.count(server)?.balance();
                if late || balance.is_even() {
                    let (stored, took) = (number(balance.stored), seconds(start.elapsed()));
                    self.show.event(&format!("{stored} records are stored, {took} after the feeds stopped"));
                    return Ok(balance);
                }
            }
            self.fleet.check().into_diagnostic()?;
            sleep(POLL_INTERVAL).await;
        }
    }

    fn count(&self, server: &FeedServer) -> Result<RowCounter> {
        balance::count_sqlite(&self.database, TABLE, &server.produced()).into_diagnostic()
    }
}

fn roles(cluster: &ClusterInfo, name: &str) -> String {
    let coordinator = (cluster.coordinator.as_deref() == Some(name)).then_some("coordinator");
    let leader = (cluster.leader() == Some(name)).then_some("raft leader");
    coordinator.into_iter().chain(leader).collect::<Vec<_>>().join(" and ")
}
