//! The environment of a run: the machines, the network between them, the feeds, the database, and an observer that
//! watches the store.

use std::{
    collections::BTreeSet,
    ffi::CStr,
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use serde_json::{Value, json};
use tenure_document::moment::Rng;
use tenure_fleet::{
    documents,
    feeds::{FeedPlan, FeedServer},
    process::NodePlan,
};
use tenure_sim::{event::Event, executor::Pid, time::Time};
use tenure_system::descriptors::raise_limit;
use tenure_testbed::{network, port::free_address};

use crate::{
    exchange,
    exchange::{Exchange, FEEDS, FIRST_MACHINE, OBSERVER, PACKET_MAX, Place, SINK},
    kernel,
    machine::{Blueprint, Errands, Machine, MachineStatus, ip, join_network},
    record::{Record, seconds},
    sink::Sink,
    switches,
    switches::Switches,
    trouble::Trouble,
    watcher::Watcher,
};

/// The environment variable that passes the database's URL to the nodes.
pub(crate) const PG_URL: &str = "PG_URL";
/// The tmpfs option for the size of a server's disk. It must exceed the 512 MiB that the spool leaves free for the
/// store. Otherwise the servers keep their backlogs only in memory, and lose them when they are killed.
pub(crate) const DISK: &CStr = c"size=896m";
/// How long the cluster may take to come up.
const UP_WITHIN: Duration = Duration::from_secs(90);
/// Ports of machines that have an address of their own.
const API: u16 = 7070;
const PEER: u16 = 7071;

/// The size of the cluster and of its workload, and the seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Size {
    pub(crate) servers: usize,
    pub(crate) workers: usize,
    pub(crate) feeds: usize,
    /// Records per second of each feed.
    pub(crate) rate: f64,
    pub(crate) seed: u64,
}

impl Size {
    /// Returns the capacity of the last worker. It is half of an even share, so that the limit is always reached.
    pub(crate) fn small(&self) -> u64 {
        (self.feeds / (self.servers + self.workers) / 2).max(1) as u64
    }
}

/// The kinds of fault that the test machine supports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Permitted {
    /// Network namespaces are available, which allows partitions, delays and packet loss.
    pub(crate) networks: bool,
    /// Small file systems can be mounted, which allows full disks.
    pub(crate) mounts: bool,
    /// The `LD_PRELOAD` library was built. It injects slow and failing fsyncs and wrong wall clocks, and counts the
    /// writes that fail on a full disk.
    pub(crate) library: bool,
    /// Time namespaces are available, which allows a different boot time.
    pub(crate) boot_times: bool,
    /// A message for each unavailable feature that explains why it is unavailable.
    pub(crate) missing: Vec<String>,
}

impl Permitted {
    /// Moves this process into its own network and mount namespaces, as far as that is permitted. Call this before
    /// starting any thread, because only later threads inherit the namespaces.
    pub(crate) fn take(want_networks: bool) -> Permitted {
        let mut permitted = Permitted::default();
        match own_place(want_networks) {
            Ok(()) => permitted.networks = true,
            Err(error) => permitted.missing.push(format!(
                "no network namespaces ({error}): processes share the loopback interface, so there are no partitions, no delay, no loss, and nobody can tell which process reads"
            )),
        }
        match own_mounts() {
            Ok(()) => permitted.mounts = true,
            Err(error) => permitted.missing.push(format!("no mounts of our own ({error}): no full disk")),
        }
        permitted.boot_times = boot_time_moves();
        if !permitted.boot_times {
            permitted.missing.push("no time namespaces that take effect: boot-time clocks stay as they are".to_owned());
        }
        permitted
    }
}

fn own_place(wanted: bool) -> io::Result<()> {
    if !wanted {
        return Err(io::Error::other("not wanted"));
    }
    // Try on a temporary thread first, so that a partial failure leaves this thread's namespace unchanged.
    thread::scope(|scope| scope.spawn(try_network).join()).map_err(|_| io::Error::other("the attempt panicked"))??;
    network::own()
}

/// Tries everything that a machine's network needs: a namespace, an interface in it, and an address.
fn try_network() -> io::Result<()> {
    network::own()?;
    let name = "try";
    let _gone_with_it = kernel::interface(name)
        .map_err(|error| io::Error::new(error.kind(), format!("no interface by /dev/net/tun: {error}")))?;
    let address = format!("{}/24", exchange::address(OBSERVER));
    ip(&["addr", "add", &address, "dev", name])?;
    ip(&["link", "set", name, "mtu", &PACKET_MAX.to_string(), "up"])
}

/// True if a process can be started in a time namespace, and its boot-time clock really is shifted there.
fn boot_time_moves() -> bool {
    let uptime = |text: &str| text.split_whitespace().next()?.parse::<f64>().ok();
    let ahead = AHEAD.to_string();
    let mut inside = Command::new("unshare");
    inside.args(["--time", "--boottime", &ahead, "--monotonic", &ahead, "--", "cat", "/proc/uptime"]);
    let here = fs::read_to_string("/proc/uptime").ok().as_deref().and_then(uptime);
    let there = inside.output().ok().and_then(|out| uptime(&String::from_utf8_lossy(&out.stdout)));
    // The difference also includes the time that it took to start the process.
    here.zip(there).is_some_and(|(here, there)| (AHEAD..AHEAD + 60.0).contains(&(there - here)))
}

/// The clock offset that [`boot_time_moves`] tries, in seconds.
const AHEAD: f64 = 1_000_000.0;

fn own_mounts() -> io::Result<()> {
    kernel::own_mounts()?;
    // Keep this namespace's mounts from propagating to other namespaces.
    Ok(mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)?)
}

/// How a flow reads its feed, which determines the flow's guarantees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    /// Resumes at its stored position, so no record is lost or duplicated.
    Resumable,
    /// Like `Resumable`, but the feed allows only one reader at a time.
    Strict,
    /// Cannot resume, so records are lost while no node is connected.
    Live,
}

/// The machines, network, feeds, database and observer of a run.
pub(crate) struct Testbed {
    pub(crate) record: Record,
    pub(crate) permitted: Permitted,
    pub(crate) size: Size,
    pub(crate) machines: Vec<Arc<Machine>>,
    pub(crate) exchange: Option<Exchange>,
    pub(crate) feeds: FeedServer,
    pub(crate) sink: Sink,
    pub(crate) watcher: Watcher,
    /// The periods in which a machine's link to the feeds was faulty, so that the feed server saw its actions late.
    pub(crate) feed_trouble: Mutex<Vec<Trouble>>,
    /// How long each restarted process took to serve.
    pub(crate) rejoins: Arc<Mutex<Vec<Duration>>>,
    pub(crate) surprises: Mutex<Vec<String>>,
    pub(crate) excused_ends: AtomicUsize,
    /// The reason why the test itself cannot continue, if there is one.
    pub(crate) broken: Mutex<Option<String>>,
    pub(crate) peaks: Mutex<std::collections::BTreeMap<String, u64>>,
    /// The time of the run at which the feed server's clock was zero.
    pub(crate) feeds_began: Time,
    pids: Arc<AtomicUsize>,
}

impl Testbed {
    /// Starts the network, the database, the feeds, the nodes and the observer. [`Testbed::run_all`] starts the flows.
    pub(crate) async fn start(
        tenure: &Path,
        dir: &Path,
        size: Size,
        permitted: Permitted,
        quiet: bool,
    ) -> io::Result<Testbed> {
        raise_limit();
        let record = Record::new(quiet);
        let mut permitted = permitted;
        let exchange = match permitted.networks {
            true => {
                let exchange = Exchange::new(Rng::from_seed(size.seed).fork("packets"))?;
                join_network(&exchange, "middle", &[OBSERVER, SINK, FEEDS])?;
                Some(exchange)
            }
            false => None,
        };
        let library = match switches::library(dir) {
            Ok(library) => Some(library),
            Err(error) => {
                permitted
                    .missing
                    .push(format!("no interposed library ({error}): disks and wall clocks stay as they are"));
                None
            }
        };
        permitted.library = library.is_some();
        let own = |place| exchange.as_ref().map(|_| exchange::address(place));
        let sink = Sink::start(own(SINK));
        let listen: IpAddr = own(FEEDS).unwrap_or(Ipv4Addr::LOCALHOST).into();
        // The extra feed is for the temporary flow that makes Tenure create its tables.
        let plan = FeedPlan { rate: size.rate, seed: size.seed, address: listen, ..FeedPlan::new(size.feeds + 1) };
        let feeds = FeedServer::start(&plan)?;
        let feeds_began = Time(record.now().0.saturating_sub(feeds.now().0 * 1000));
        let machines = machines(tenure, dir, &size, &permitted, exchange.as_ref(), library.as_deref(), sink.url())?;
        let pids = Arc::new(AtomicUsize::new(1));
        for machine in &machines {
            machine.start(Pid(pids.fetch_add(1, Ordering::Relaxed)), &record)?;
            ready(machine, UP_WITHIN).await?;
            machine.serves();
        }
        let peers =
            machines.iter().filter(|machine| machine.server).map(|machine| machine.peer().to_string()).collect();
        let watcher = Watcher::start(record.clone(), peers);
        Ok(Testbed {
            record,
            permitted,
            size,
            machines,
            exchange,
            feeds,
            sink,
            watcher,
            feed_trouble: Mutex::default(),
            rejoins: Arc::default(),
            surprises: Mutex::default(),
            excused_ends: AtomicUsize::new(0),
            broken: Mutex::default(),
            peaks: Mutex::default(),
            feeds_began,
            pids,
        })
    }

    /// The class of a feed's flow.
    pub(crate) fn class(&self, feed: usize) -> Class {
        match feed % 10 {
            3 | 7 => Class::Strict,
            5 | 8 | 9 => Class::Live,
            _ => Class::Resumable,
        }
    }

    /// Returns the `continuity.mode` of a feed's flow. These feeds are live, and each mode has both transports.
    pub(crate) fn continuity(&self, feed: usize) -> Option<&'static str> {
        match feed % 30 {
            9 | 18 => Some("standby"),
            19 | 28 => Some("overlap"),
            _ => None,
        }
    }

    /// Returns whether a feed's flow has `commits: packed`. The divisor spreads these flows over all classes, modes and
    /// transports. The temporary flow has the option too, so that Tenure creates the tables for it.
    pub(crate) fn is_packed(&self, feed: usize) -> bool {
        feed % 7 >= 4 || feed == self.size.feeds
    }

    /// Returns the feed index and the name of each flow that the test checks.
    pub(crate) fn flows(&self) -> impl Iterator<Item = (usize, &str)> {
        (0..self.size.feeds).map(|feed| (feed, self.feeds.name(feed)))
    }

    /// The flow document for a feed.
    pub(crate) fn document(&self, feed: usize) -> Value {
        let way = if feed.is_multiple_of(2) { documents::Way::Tcp } else { documents::Way::WebSocket };
        let mut document = documents::flow(&self.feeds, feed, way, &documents::postgres(PG_URL));
        if self.is_packed(feed) {
            document["sink"]["postgres"]["commits"] = json!("packed");
        }
        match self.class(feed) {
            Class::Resumable => (),
            Class::Strict => document["source"]["readers"] = json!("one"),
            Class::Live => {
                let source = if way == documents::Way::Tcp { "tcp" } else { "websocket" };
                document["source"][source]["hello"] = json!("SUBSCRIBE {feed} FROM now\n");
                let mode = self.continuity(feed);
                document["codec"]["ndjson"] = match feed % 10 == 9 || mode.is_some() {
                    true => json!({ "position": { "at": "/seq", "order": "increasing" } }),
                    false => json!({}),
                };
                if let Some(mode) = mode {
                    document["continuity"] = json!({ "mode": mode });
                }
            }
        }
        document
    }

    /// Runs a temporary flow so that Tenure creates its tables, and starts auditing the fences. Then applies all flows
    /// and waits until they are running.
    pub(crate) async fn run_all(&self) -> io::Result<()> {
        let api = &self.machines[0].api;
        let first = self.document(self.size.feeds);
        let probe = first["id"].as_str().unwrap_or_default().to_owned();
        api.put(&first).await.map_err(io::Error::other)?;
        let deadline = Instant::now() + UP_WITHIN;
        while !self.sink.has_fences() || !self.runs(&BTreeSet::from([probe.clone()])).await {
            late(deadline, "the first flow does not run")?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        api.call(reqwest::Method::DELETE, &format!("/v1/flows/{probe}"), None).await.map_err(io::Error::other)?;
        self.sink.audit();
        let documents: Vec<Value> = (0..self.size.feeds).map(|feed| self.document(feed)).collect();
        let applied = api.apply(&documents).await.map_err(io::Error::other)?;
        if applied.applied != documents.len() as u64 {
            return Err(io::Error::other(format!("{applied:?}")));
        }
        let all: BTreeSet<String> = self.flows().map(|(_, name)| name.to_owned()).collect();
        while !self.runs(&all).await {
            late(deadline, "not all flows run")?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// True if the first node that responds reports all of `flows` as running.
    pub(crate) async fn runs(&self, flows: &BTreeSet<String>) -> bool {
        self.idle(flows).await.is_some_and(|idle| idle.is_empty())
    }

    /// Returns those of `flows` that are not running, each with its desired state and a description of its actual
    /// state. Returns `None` if no node responds.
    pub(crate) async fn idle(&self, flows: &BTreeSet<String>) -> Option<Vec<(String, String, String)>> {
        for machine in self.machines.iter().filter(|machine| machine.is_awake()) {
            let Ok(known) = machine.api.with_timeout(Duration::from_secs(5)).flows().await else { continue };
            let state = |flow: &String| match known.get(flow) {
                Some(line) if line.desired == "run" && line.state == "running" => None,
                Some(line) => {
                    let reason = line.reason.as_ref().map(|reason| format!(" {reason}")).unwrap_or_default();
                    let node = line.node.as_deref().unwrap_or("nobody");
                    Some((flow.clone(), line.desired.clone(), format!("{} at {node}{reason}", line.state)))
                }
                None => Some((flow.clone(), "absent".to_owned(), "nobody knows it".to_owned())),
            };
            return Some(flows.iter().filter_map(state).collect());
        }
        None
    }

    /// Polls every machine a few times per second. Restarts the processes that have exited, and measures how long they
    /// take to become ready.
    pub(crate) async fn keep(&self) {
        loop {
            for machine in &self.machines {
                if let Err(error) = self.attend(machine) {
                    self.record.note(format!("{}: {error}", machine.name));
                }
            }
            self.weigh();
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    }

    fn attend(&self, machine: &Arc<Machine>) -> io::Result<()> {
        match machine.look(Instant::now() + Duration::from_millis(800))? {
            MachineStatus::Nothing => Ok(()),
            MachineStatus::Ended(pid, status, excuse) => {
                self.record.put(Event::Down(pid));
                let why = excuse.unwrap_or("nobody asked for it");
                self.record.note(format!("{} ended ({status}): {why}", machine.name));
                if excuse.is_some() {
                    self.excused_ends.fetch_add(1, Ordering::Relaxed);
                } else {
                    self.surprises.lock().push(format!(
                        "{} {} ended by itself: {status}",
                        self.record.now(),
                        machine.name
                    ));
                }
                Ok(())
            }
            MachineStatus::Due => self.start_again(machine),
        }
    }

    fn start_again(&self, machine: &Arc<Machine>) -> io::Result<()> {
        let pid = Pid(self.pids.fetch_add(1, Ordering::Relaxed));
        machine.start(pid, &self.record)?;
        let Some(since) = machine.coming() else { return Ok(()) };
        // If the process is killed again before it is ready, the measurement restarts at its next start.
        let (machine, record, rejoins) = (Arc::clone(machine), self.record.clone(), Arc::clone(&self.rejoins));
        tokio::spawn(async move {
            while machine.coming() == Some(since) && since.elapsed() < Duration::from_secs(120) {
                if machine.api.with_timeout(Duration::from_secs(1)).is_ready().await && machine.coming() == Some(since)
                {
                    machine.serves();
                    record.note(format!("{} is back after {}", machine.name, seconds(since.elapsed())));
                    rejoins.lock().push(since.elapsed());
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Ok(())
    }

    /// Updates the peak memory usage of each machine's processes.
    fn weigh(&self) {
        for machine in &self.machines {
            let Some(id) = machine.process_id() else { continue };
            let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
            let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
            let kib = peak.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0);
            let mut peaks = self.peaks.lock();
            let most = peaks.entry(machine.name.clone()).or_default();
            *most = (*most).max(kib * 1024);
        }
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        self.machines.iter().for_each(|machine| machine.end());
    }
}

fn late(deadline: Instant, what: &str) -> io::Result<()> {
    if Instant::now() > deadline { Err(io::Error::other(format!("{what} after {UP_WITHIN:?}"))) } else { Ok(()) }
}

async fn ready(machine: &Machine, within: Duration) -> io::Result<()> {
    let deadline = Instant::now() + within;
    while !machine.api.with_timeout(Duration::from_secs(2)).is_ready().await {
        if let MachineStatus::Ended(_, status, _) = machine.look(Instant::now())? {
            return Err(io::Error::other(format!(
                "{} ended ({status}); see {}",
                machine.name,
                machine.log().display()
            )));
        }
        late(deadline, &format!("{} does not serve", machine.name))?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

fn machines(
    tenure: &Path,
    dir: &Path,
    size: &Size,
    permitted: &Permitted,
    exchange: Option<&Exchange>,
    library: Option<&Path>,
    url: &str,
) -> io::Result<Vec<Arc<Machine>>> {
    let mut peers: Vec<SocketAddr> = Vec::new();
    let mut machines = Vec::new();
    for number in 0..size.servers + size.workers {
        let server = number < size.servers;
        let name = if server { format!("s{}", number + 1) } else { format!("w{}", number + 1 - size.servers) };
        let place = FIRST_MACHINE + number as Place;
        let home = dir.join(&name);
        fs::create_dir_all(&home)?;
        let disk = (server && permitted.mounts).then(|| home.clone());
        if let Some(disk) = &disk {
            mount("tmpfs", disk, "tmpfs", MountFlags::empty(), Some(DISK))
                .map_err(|error| io::Error::other(format!("cannot mount a small file system ({DISK:?}): {error}")))?;
        }
        let (api, peer) = match exchange {
            Some(_) => {
                let address = exchange::address(place);
                (SocketAddr::from((address, API)), SocketAddr::from((address, PEER)))
            }
            None => (free_address(), free_address()),
        };
        let switches = Switches::new(dir.join(format!("{name}.switches")))?;
        let mut env = vec![(PG_URL.to_owned(), url.to_owned())];
        env.extend(library.into_iter().flat_map(|library| switches.environment(library)));
        let starter = dir.join(format!("{name}.bin"));
        fs::create_dir_all(&starter)?;
        std::os::unix::fs::symlink(tenure, starter.join("tenure"))?;
        let mut extra = vec!["--role".to_owned(), if server { "all" } else { "worker" }.to_owned()];
        if exchange.is_some() {
            extra.push("--insecure".to_owned());
        }
        let is_last = number + 1 == size.servers + size.workers;
        let capacity = (!server && is_last).then(|| size.small());
        extra.extend(capacity.into_iter().flat_map(|most| ["--capacity".to_owned(), most.to_string()]));
        let plan = NodePlan {
            program: starter.join("start"),
            dir: None,
            name: name.clone(),
            data: home.join("data"),
            log: dir.join(format!("{name}.log")),
            api,
            peer,
            join: peers.clone(),
            extra,
            env,
        };
        if server {
            peers.push(peer);
        }
        let joining = exchange.cloned();
        let errands = Errands::new(&name, move || match joining {
            Some(exchange) => {
                network::own()?;
                join_network(&exchange, "way", &[place])
            }
            None => Ok(()),
        })?;
        machines.push(Arc::new(Machine::new(
            Blueprint { name, place, server, capacity, plan, disk },
            errands,
            switches,
        )));
    }
    Ok(machines)
}
