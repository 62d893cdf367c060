//! The demo's scenario: start a cluster, apply flows, kill a node, block the database, disconnect all feeds, and check
//! the result.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use miette::{Context, IntoDiagnostic, Result, miette};
use tenure_document::moment::Moment;
use tenure_fleet::{
    balance::{self, RowCounter},
    client::ClusterInfo,
    documents::{self, KEYED_TABLE, TABLE, Way},
    feeds::{FeedPlan, FeedServer, LIVE_SUBSCRIPTION_DELAY},
    fleet::Fleet,
    lock::WriteLock,
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, sleep, timeout},
};

use super::{
    Args, CATCH_UP_TIMEOUT, Victim,
    readiness::{has_ready_standby, is_balanced},
    show::{DemoOutput, NodeRow, kinds_table, number, seconds},
};

/// Maximum time for the three nodes to form a cluster, and for the flows and their standbys to start or recover.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the nodes and the progress are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the list of flows is polled. Listing all flows is expensive in an unoptimised build.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Pause between two steps of the scenario.
const STEP_DELAY: Duration = Duration::from_secs(2);
/// Time from a ready cluster to the first kill if `--seconds` is not given. Further kills follow every `KILL_INTERVAL`.
const FIRST_KILL_DELAY: Duration = Duration::from_secs(5);
const KILL_INTERVAL: Duration = Duration::from_secs(60);
/// How long the database stays blocked.
const BLOCK_PERIOD: Duration = Duration::from_secs(3);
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
            demo.show.event("interrupted before the cluster was ready");
            return Ok(ExitCode::FAILURE);
        }
    };
    tokio::select! {
        result = demo.inject_faults(&server) => result?,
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

/// The state that all steps of the demo share.
struct Demo {
    args: Args,
    show: DemoOutput,
    fleet: Fleet,
    database: PathBuf,
    /// The number of feeds that cannot resume.
    live_feeds: usize,
    /// The time from which `--seconds` counts. `None` until the cluster is ready.
    ready_at: Option<Instant>,
    /// The nodes that were killed, with their roles, for the final summary.
    killed: Vec<String>,
}

impl Demo {
    fn new(args: &Args, dir: &Path) -> Result<Demo> {
        let program = std::env::current_exe().into_diagnostic().wrap_err("cannot find the tenure executable")?;
        Ok(Demo {
            args: args.clone(),
            show: DemoOutput::new(args.seconds.map(Duration::from_secs)),
            fleet: Fleet::new(&program, dir),
            database: dir.join("feeds.db"),
            live_feeds: usize::from(args.feeds) / 2,
            ready_at: None,
            killed: Vec::new(),
        })
    }

    /// Starts the cluster and the feed server, applies the flows, and waits until they and their standbys are ready.
    async fn bring_up(&mut self) -> Result<FeedServer> {
        self.start_nodes().await.into_diagnostic().wrap_err("the cluster failed to start")?;
        let Args { feeds, rate, .. } = self.args;
        let plan = FeedPlan { rate, live_feeds: self.live_feeds, ..FeedPlan::new(feeds.into()) };
        let server = FeedServer::start(&plan).into_diagnostic().wrap_err("cannot start the feed server")?;
        self.show.event(&format!(
            "started a feed server on {}: {feeds} feeds with {rate} records per second each, half TCP and \
             half WebSocket",
            server.address()
        ));
        self.show.event(&format!(
            "{} of the feeds cannot resume: they never replay a record, and take {} ms to accept a subscription",
            self.live_feeds,
            LIVE_SUBSCRIPTION_DELAY.as_millis()
        ));
        self.apply(&server).await?;
        self.wait_until_all_read(&server).await?;
        let took = seconds(server.now().since(Moment(0)));
        self.show.event(&format!("all feeds are being read, {took} after the first record"));
        if self.wait_for_recovery(&server).await? {
            self.show
                .event(&format!("the cluster is ready: all flows run, and {} standbys are ready", self.live_feeds));
        }
        self.table().await;
        self.ready_at = Some(Instant::now());
        Ok(server)
    }

    async fn start_nodes(&mut self) -> std::io::Result<()> {
        self.show.event(&format!("starting three nodes in {}", self.fleet.dir().display()));
        // The demo must not use this machine's cluster secret, with which its nodes would require API tokens.
        let without_secret = [("TENURE_SECRET", ""), ("TENURE_SECRET_FILE", ""), ("TENURE_CONFIG", "/dev/null")];
        let without_secret = without_secret.map(|(name, value)| (name.to_owned(), value.to_owned()));
        for _ in 0..3 {
            let node = self.fleet.plan(&[], &without_secret)?;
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
        let flow = |number: usize| {
            let mut flow = documents::flow(server, number, ways[number % 2], &sink);
            if server.is_live(number) {
                documents::add_backfill(&mut flow, server);
            }
            flow
        };
        let flows: Vec<_> = (0..usize::from(self.args.feeds)).map(flow).collect();
        let applied = self.fleet.api(0).apply(&flows).await.into_diagnostic().wrap_err("cannot apply the flows")?;
        if applied.failed > 0 {
            return Err(miette!(
                "{} of {} flows were rejected: {:?}",
                applied.failed,
                flows.len(),
                applied.first_failure()
            ));
        }
        self.show.event(&format!("applied {} flows that write to {}", flows.len(), self.database.display()));
        Ok(())
    }

    /// Runs the scenario until `--seconds` have passed. The first fault of each kind takes place even if the time is
    /// up before it is over.
    async fn inject_faults(&mut self, server: &FeedServer) -> Result<()> {
        let length = self.args.seconds.map(Duration::from_secs);
        self.watch(server, length.map_or(FIRST_KILL_DELAY, |length| length / 5)).await?;
        let killed = match self.args.kill {
            Victim::Nobody => None,
            victim => Some(self.kill(server, victim).await?),
        };
        self.block_database(server).await?;
        self.hang_up(server).await?;
        let remaining = length.map_or(Duration::MAX, |length| length.saturating_sub(self.elapsed()));
        timeout(remaining, self.restart_and_repeat(server, killed)).await.unwrap_or(Ok(()))
    }

    /// Restarts the killed node. Without `--seconds`, it then repeats the faults with a node of each role in turn. It
    /// returns only on an error.
    async fn restart_and_repeat(&mut self, server: &FeedServer, killed: Option<usize>) -> Result<()> {
        if let Some(node) = killed {
            self.restart(server, node).await?;
        }
        let turns = [Victim::Leader, Victim::Plain, Victim::Coordinator];
        if let Some(from) = turns.iter().position(|victim| *victim == self.args.kill)
            && self.args.seconds.is_none()
        {
            for victim in turns.into_iter().cycle().skip(from + 1) {
                self.watch(server, KILL_INTERVAL).await?;
                self.wait_for_recovery(server).await?;
                let node = self.kill(server, victim).await?;
                self.block_database(server).await?;
                self.restart(server, node).await?;
            }
        }
        self.watch(server, Duration::MAX).await
    }

    /// Kills a node with SIGKILL, and waits until the other nodes have replaced it. Returns the node's index.
    async fn kill(&mut self, server: &FeedServer, victim: Victim) -> Result<usize> {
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
        self.wait_until_all_read(server).await?;
        let gaps = server.report().gaps_between(lost_at, server.now());
        self.show.event(&format!("all feeds are being read again: {gaps}"));
        if self.wait_for_recovery(server).await? {
            let (standbys, took) = (self.live_feeds, seconds(server.now().since(lost_at)));
            self.show.event(&format!("all flows run, and {standbys} standbys are ready again, {took} after the kill"));
        }
        Ok(node)
    }

    /// Holds the database's write lock for `BLOCK_PERIOD`, and waits for the nodes to catch up afterwards.
    async fn block_database(&mut self, server: &FeedServer) -> Result<()> {
        let lock = WriteLock::acquire(&self.database, STARTUP_TIMEOUT).await.into_diagnostic()?;
        let (locked_at, sent_before, stored_before) = (Instant::now(), server.sent(), self.stored());
        self.show.event("blocked the database by taking its write lock");
        self.watch(server, BLOCK_PERIOD).await?;
        let (sent, stored) = (server.sent(), self.stored());
        drop(lock);
        let released_at = Instant::now();
        self.show.event(&format!(
            "released the lock after {}; meanwhile, the feeds sent {} records and the database stored {}",
            seconds(released_at - locked_at),
            number(sent - sent_before),
            number(stored.saturating_sub(stored_before))
        ));
        while self.stored() < sent && released_at.elapsed() < CATCH_UP_TIMEOUT {
            self.poll(server).await?;
        }
        let (stored, took) = (number(self.stored()), seconds(released_at.elapsed()));
        self.show.event(&format!("{took} later, {stored} of {} records are stored", number(server.sent())));
        Ok(())
    }

    /// Closes all connections of the feed server, and waits until the live feeds have filled their gaps.
    async fn hang_up(&mut self, server: &FeedServer) -> Result<()> {
        let (start, lost_at, gaps) = (Instant::now(), server.now(), |demo: &Demo| balance::gaps_sqlite(&demo.database));
        let filled_before = gaps(self).unwrap_or_default().1;
        server.hang_up_all();
        self.show.event("the feed server hung up on everyone, including the standbys");
        self.wait_for_disconnects(server, lost_at, self.args.feeds.into()).await?;
        self.wait_until_all_read(server).await?;
        let filled = loop {
            self.watch(server, RECOVERY_POLL_INTERVAL).await?;
            match gaps(self).map(|(open, filled)| (open, filled.saturating_sub(filled_before))) {
                Some((0, filled)) if filled > 0 || start.elapsed() > STEP_DELAY * 2 => break filled,
                counts if start.elapsed() > STARTUP_TIMEOUT => {
                    let (open, filled) = counts.unwrap_or_default();
                    self.show.event(&format!(
                        "continuing after {}, although {open} gaps are open",
                        seconds(start.elapsed())
                    ));
                    break filled;
                }
                _ => (),
            }
        };
        let took = seconds(start.elapsed());
        self.show.event(&format!("{took} later, the live feeds have filled {filled} gaps from the server's history"));
        Ok(())
    }

    /// Restarts a killed node after a pause, and waits until it has its share of the flows.
    async fn restart(&mut self, server: &FeedServer, node: usize) -> Result<()> {
        self.watch(server, STEP_DELAY).await?;
        let back_at = server.now();
        self.fleet.start(node).into_diagnostic()?;
        self.fleet.ready(node, STARTUP_TIMEOUT).await.into_diagnostic()?;
        self.show.event(&format!("restarted {} with the same name and data directory", self.fleet.name(node)));
        if self.wait_for_recovery(server).await? {
            let gaps = server.report().gaps_between(back_at, server.now());
            self.show.event(&format!("rebalanced the flows, and {} standbys are ready again: {gaps}", self.live_feeds));
        }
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

    /// Waits until each feed has had a reader. While flows are moving, they need not all have one at the same moment.
    async fn wait_until_all_read(&mut self, server: &FeedServer) -> Result<()> {
        let (start, feeds) = (Instant::now(), usize::from(self.args.feeds));
        let mut read = BTreeSet::from_iter(server.ledger().read_now());
        while read.len() < feeds {
            if start.elapsed() > STARTUP_TIMEOUT {
                return Err(miette!("only {} of {feeds} feeds have been read within {STARTUP_TIMEOUT:?}", read.len()));
            }
            self.poll(server).await?;
            read.extend(server.ledger().read_now());
        }
        Ok(())
    }

    /// Waits until the flows are running and balanced, and all standbys are ready. If that takes too long, it reports
    /// what is missing and returns false.
    async fn wait_for_recovery(&mut self, server: &FeedServer) -> Result<bool> {
        let start = Instant::now();
        while let Some(problem) = self.recovery_problem().await {
            if start.elapsed() > STARTUP_TIMEOUT {
                self.show.event(&format!("continuing after {}, although {problem}", seconds(start.elapsed())));
                return Ok(false);
            }
            self.watch(server, RECOVERY_POLL_INTERVAL).await?;
        }
        Ok(true)
    }

    /// Describes why the cluster has not recovered yet, or returns `None` if it has.
    async fn recovery_problem(&mut self) -> Option<String> {
        let (nodes, awake) = (self.fleet.nodes().await.unwrap_or_default(), self.fleet.awake());
        let alive: Vec<&str> = awake.iter().map(|node| self.fleet.name(*node)).collect();
        let Some(node) = awake.first().filter(|_| is_balanced(&nodes, &alive, self.args.feeds.into())) else {
            return Some("the flows are not all running and balanced".to_owned());
        };
        let flows = match self.fleet.api(*node).flows().await {
            Ok(flows) => flows,
            Err(error) => return Some(format!("the flows cannot be listed: {error}")),
        };
        let ready = flows.values().filter(|flow| has_ready_standby(flow, &alive)).count();
        (ready < self.live_feeds).then(|| format!("only {ready} of {} standbys are ready", self.live_feeds))
    }

    /// Checks that no node has exited unexpectedly, updates the progress, and sleeps for one poll interval.
    async fn poll(&mut self, server: &FeedServer) -> Result<()> {
        self.fleet.check().into_diagnostic()?;
        let (read, feeds) = (server.read_now(), self.args.feeds);
        let (sent, stored) = (number(server.sent()), number(self.stored()));
        self.show.progress(self.elapsed(), &format!("{read}/{feeds} feeds read · {sent} sent · {stored} stored"));
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Returns the time since the cluster became ready.
    fn elapsed(&self) -> Duration {
        self.ready_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns the number of rows in the table, without comparing them with the records that were sent.
    fn stored(&self) -> u64 {
        [TABLE, KEYED_TABLE].iter().filter_map(|table| balance::rows_sqlite(&self.database, table)).sum()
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
        server.stop_production();
        self.show.event(&format!("stopped the feeds after {} records", number(server.sent())));
        let at_deadline = self.wait_until_stored(server).await?;
        self.show.finish();
        self.table().await;
        self.fleet.shut_down(SHUTDOWN_TIMEOUT).await.into_diagnostic()?;
        let count = self.count(server)?;
        let missing = count.missing(5);
        // If the sent and stored counts differed at the timeout, keep that result, so that late records count as lost.
        // If they matched, count again to catch duplicates that were written during shutdown.
        let count = if at_deadline.balance().is_even() { count } else { at_deadline };
        let balance = count.balance();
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
        let is_live = |name: &str| server.number(name).is_some_and(|feed| server.is_live(feed));
        self.show.line(&kinds_table(count.balance_of(|name| !is_live(name)), count.balance_of(is_live)));
        // Scripts read the totals from the last five lines.
        self.show.line(&format!("{balance}\nlongest gap {}", seconds(server.report().longest_gap())));
        Ok(if balance.is_even() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Waits until every record that was sent is stored, or until the nodes have neither stored a record nor filled a gap
    /// for `CATCH_UP_TIMEOUT`. On a busy machine, they may be far behind without having lost anything.
    async fn wait_until_stored(&mut self, server: &FeedServer) -> Result<RowCounter> {
        let start = Instant::now();
        let (mut most_done, mut advanced_at) = (0, start);
        loop {
            let (stored, (_, filled)) = (self.stored(), balance::gaps_sqlite(&self.database).unwrap_or_default());
            if stored + u64::from(filled) > most_done {
                (most_done, advanced_at) = (stored + u64::from(filled), Instant::now());
            }
            let late = advanced_at.elapsed() >= CATCH_UP_TIMEOUT;
            // The full comparison is expensive, so run it only once the row count suggests that everything has arrived.
            if late || stored >= server.sent() {
                let count = self.count(server)?;
                let balance = count.balance();
                if late || balance.is_even() {
                    let (stored, took) = (number(balance.stored), seconds(start.elapsed()));
                    self.show.event(&format!("{stored} records are stored, {took} after the feeds stopped"));
                    return Ok(count);
                }
            }
            self.poll(server).await?;
        }
    }

    fn count(&self, server: &FeedServer) -> Result<RowCounter> {
        balance::count_sqlite(&self.database, &[TABLE, KEYED_TABLE], &server.produced()).into_diagnostic()
    }
}

fn roles(cluster: &ClusterInfo, name: &str) -> String {
    let coordinator = (cluster.coordinator.as_deref() == Some(name)).then_some("coordinator");
    let leader = (cluster.leader() == Some(name)).then_some("raft leader");
    coordinator.into_iter().chain(leader).collect::<Vec<_>>().join(" and ")
}
