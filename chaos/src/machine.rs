//! A machine of the test cluster. It runs one `tenure` process at a time, and has a data directory, and a disk and a
//! clock into which faults can be injected. A thread in the machine's own network namespace starts the processes.

use std::{
    collections::BTreeMap,
    fs, io,
    io::Write,
    net::SocketAddr,
    os::unix::{fs::PermissionsExt, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    sync::mpsc,
    thread,
    time::Instant,
};

use parking_lot::Mutex;
use rustix::{
    mount::{MountFlags, mount_remount},
    process::Signal,
};
use tenure_document::{id::NodeName, token::Holder};
use tenure_fleet::{
    client::Api,
    process::{NodePlan, NodeProcess},
};
use tenure_sim::{event::Event, executor::Pid, time::Time};

use crate::{
    exchange,
    exchange::{Exchange, PACKET_MAX, Place},
    kernel,
    record::Record,
    switches::Switches,
    testbed::DISK,
};

type Errand = Box<dyn FnOnce() + Send>;

/// The message that a process prints before it aborts because of a fatal error.
const LAST_WORDS: &str = "this node cannot continue";

/// The name of the file that is used to fill a disk.
pub(crate) const FILLER: &str = "filler";

/// The free space that a disk has just before it is filled.
const FILLER_BYTES: u64 = 16 * 1024 * 1024;

/// The default rate limit of `tenure up` for starting flows.
pub(crate) const STARTS_PER_SECOND: u32 = 500;

/// A thread that runs closures. Processes that it starts inherit its network namespace, and end when the thread ends.
pub(crate) struct Errands(mpsc::Sender<Errand>);

impl Errands {
    /// Starts the thread, and waits until it has run the setup function `first`.
    pub(crate) fn new(name: &str, first: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<Errands> {
        let (errands, todo) = mpsc::channel::<Errand>();
        let (told, ready) = mpsc::channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let done = first();
            let went_well = done.is_ok();
            // The send fails only if the caller is gone, in which case no closures will arrive either.
            let _heard = told.send(done);
            if went_well {
                todo.into_iter().for_each(|errand| errand());
            }
        })?;
        ready.recv().map_err(io::Error::other)??;
        Ok(Errands(errands))
    }

    /// Runs a closure on the thread, and waits for its result.
    pub(crate) fn run<T: Send + 'static>(&self, what: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (told, answer) = mpsc::channel();
        let errand = move || {
            let _heard = told.send(what());
        };
        self.0.send(Box::new(errand)).map_err(|_| io::Error::other("the machine's thread has ended"))?;
        answer.recv().map_err(io::Error::other)
    }
}

/// Creates an interface with these addresses in this thread's network namespace, and connects it to the router.
pub(crate) fn join_network(exchange: &Exchange, name: &str, places: &[Place]) -> io::Result<()> {
    let end = kernel::interface(name)?;
    ip(&["link", "set", "lo", "up"])?;
    ip(&["link", "set", name, "mtu", &PACKET_MAX.to_string(), "up"])?;
    for place in places {
        ip(&["addr", "add", &format!("{}/24", exchange::address(*place)), "dev", name])?;
    }
    exchange.connect(places, end)
}

/// Runs iproute2's `ip` command.
pub(crate) fn ip(arguments: &[&str]) -> io::Result<()> {
    let out = Command::new("ip").args(arguments).output();
    let out = out.map_err(|error| io::Error::new(error.kind(), format!("ip: {error}")))?;
    let said = String::from_utf8_lossy(&out.stderr);
    if out.status.success() { Ok(()) } else { Err(io::Error::other(format!("ip {}: {said}", arguments.join(" ")))) }
}

/// The configuration of a machine.
#[derive(Clone, Debug)]
pub(crate) struct Blueprint {
    /// The name of its node.
    pub(crate) name: String,
    /// The machine's address in the test network. It is used only if network namespaces are available.
    pub(crate) place: Place,
    /// True if the node is a server, which helps to keep the store.
    pub(crate) server: bool,
    /// The maximum number of flows on the node. `None` means no limit.
    pub(crate) capacity: Option<u64>,
    /// How its node is started.
    pub(crate) plan: NodePlan,
    /// The mount point of the machine's small file system, which the test can fill. `None` if there is no such mount.
    pub(crate) disk: Option<PathBuf>,
}

/// A machine of the test cluster, which runs one `tenure` process at a time.
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) place: Place,
    pub(crate) server: bool,
    pub(crate) api: Api,
    pub(crate) switches: Switches,
    pub(crate) disk: Option<PathBuf>,
    capacity: Option<u64>,
    plan: NodePlan,
    errands: Errands,
    life: Mutex<Life>,
}

/// The state of the machine's current process, and the settings for its next start.
#[derive(Default)]
struct Life {
    process: Option<(Pid, NodeProcess)>,
    frozen: bool,
    /// The earliest time of the next start. `None` if no start is scheduled.
    start_at: Option<Instant>,
    /// The reasons for which the current process may exit.
    excuses: Excuses,
    /// The description of the active disk fault, if any. It also excuses the exit of a process that starts meanwhile.
    spoilt: Option<&'static str>,
    /// The start time of the process. `None` once the process has become ready.
    started: Option<Instant>,
    /// The offset of the boot-time clock for the next start, in seconds.
    boot_ahead: i64,
}

/// The reasons for which a process may exit. Each reason allows only certain exit statuses.
#[derive(Clone, Copy, Default)]
struct Excuses {
    /// True if the process was sent SIGTERM.
    asked: bool,
    /// A current or past disk fault: the time until which it excuses an exit (`None` while the fault is active), and
    /// its description.
    disk: Option<(Option<Instant>, &'static str)>,
}

impl Excuses {
    /// Returns the reason why this exit is acceptable, or `None` if the exit is a violation.
    fn of(&self, status: ExitStatus, now: Instant, has_served: bool, last_words: &str) -> Option<&'static str> {
        let by = |signal: Signal| status.signal() == Some(signal.as_raw());
        // SIGTERM kills a process that has not installed its signal handler yet.
        let obeyed = status.success() || (!has_served && by(Signal::TERM));
        if self.asked && obeyed {
            return Some("it was asked to end");
        }
        let (until, why) = self.disk?;
        let gave_up = by(Signal::ABORT) && last_words.contains(LAST_WORDS);
        // A process that cannot start on a faulty disk exits with an error code, which is harmless.
        let stayed_down = !has_served && status.code().is_some_and(|code| code != 0);
        (until.is_none_or(|until| now < until) && (gave_up || stayed_down)).then_some(why)
    }
}

/// The result of polling a machine.
pub(crate) enum MachineStatus {
    /// Nothing has changed.
    Nothing,
    /// The process has exited without being killed. The last field is the reason why that is acceptable, if there is
    /// one.
    Ended(Pid, ExitStatus, Option<&'static str>),
    /// No process is running, and the next one is due to start.
    Due,
}

impl Machine {
    /// A machine without a process.
    pub(crate) fn new(blueprint: Blueprint, errands: Errands, switches: Switches) -> Machine {
        let Blueprint { name, place, server, capacity, plan, disk } = blueprint;
        let life = Mutex::new(Life { start_at: Some(Instant::now()), ..Life::default() });
        Machine { api: Api::at(plan.api), name, place, server, switches, disk, capacity, plan, errands, life }
    }

    /// Returns the address at which other nodes reach this node.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.plan.peer
    }

    /// Returns the path of the node's log.
    pub(crate) fn log(&self) -> &Path {
        &self.plan.log
    }

    /// Starts its process.
    pub(crate) fn start(&self, pid: Pid, record: &Record) -> io::Result<()> {
        let mut life = self.life.lock();
        let plan = self.plan.clone();
        write_starter(&plan.program, life.boot_ahead)?;
        let process = self.errands.run(move || plan.start())??;
        let node = NodeName::new(&self.name).map_err(io::Error::other)?;
        record.put(Event::Up { pid, node, holder: Holder(0), capacity: self.capacity, pace: STARTS_PER_SECOND });
        life.process = Some((pid, process));
        life.excuses = Excuses { disk: life.spoilt.map(|why| (None, why)), asked: false };
        life.frozen = false;
        life.start_at = None;
        life.started = Some(Instant::now());
        Ok(())
    }

    /// Sends SIGKILL, and schedules a restart at `again`. Returns false if there was no process or it had already
    /// exited. Such a process is left in place, so that [`Machine::look`] can still check why it exited.
    pub(crate) fn kill(&self, again: Instant, record: &Record) -> io::Result<bool> {
        let mut life = self.life.lock();
        life.start_at = Some(again);
        let Some((pid, process)) = &mut life.process else { return Ok(false) };
        if process.exit_status()?.is_some() {
            return Ok(false);
        }
        process.kill()?;
        record.put(Event::Down(*pid));
        life.process = None;
        Ok(true)
    }

    /// Sends SIGTERM, and schedules a restart after the exit, but not before `again`. Returns false if there was no
    /// process.
    pub(crate) fn ask_to_end(&self, again: Instant) -> io::Result<bool> {
        let mut life = self.life.lock();
        life.start_at = Some(again);
        life.excuses.asked = life.process.is_some();
        let Some((_, process)) = life.process.as_mut() else { return Ok(false) };
        process.signal(Signal::TERM)?;
        Ok(true)
    }

    /// Sends SIGSTOP or SIGCONT. Returns false if there was no process, or if it was already in the requested state.
    pub(crate) fn freeze(&self, frozen: bool, record: &Record) -> io::Result<bool> {
        let mut life = self.life.lock();
        if life.frozen == frozen || life.process.is_none() {
            return Ok(false);
        }
        life.frozen = frozen;
        let Some((pid, process)) = life.process.as_mut() else { return Ok(false) };
        let pid = *pid;
        // Record the events before SIGSTOP and after SIGCONT, so that the recorded period covers the entire freeze.
        if frozen {
            record.put(Event::Frozen(pid));
            process.signal(Signal::STOP)?;
            return Ok(true);
        }
        process.signal(Signal::CONT)?;
        record.put(Event::Thawed { pid, clock_stood: false });
        Ok(true)
    }

    /// Records the start of a disk fault, which allows the process to exit.
    pub(crate) fn spoil_disk(&self, why: &'static str) {
        let mut life = self.life.lock();
        life.spoilt = Some(why);
        life.excuses.disk = Some((None, why));
    }

    /// Records the end of a disk fault. The current process may still exit because of the fault before `until`.
    pub(crate) fn mend_disk(&self, until: Instant) {
        let mut life = self.life.lock();
        if let (Some(why), Some(disk)) = (life.spoilt.take(), &mut life.excuses.disk) {
            *disk = (Some(until), why);
        }
    }

    /// Sets the offset of the boot-time clock, in seconds. It takes effect at the next start.
    pub(crate) fn boot_ahead(&self, seconds: i64) {
        self.life.lock().boot_ahead = seconds;
    }

    /// Polls the process. If it has exited, schedules a restart no earlier than `again`.
    pub(crate) fn look(&self, again: Instant) -> io::Result<MachineStatus> {
        let mut life = self.life.lock();
        let now = Instant::now();
        let (excuses, has_served) = (life.excuses, life.started.is_none());
        let Some((pid, process)) = &mut life.process else {
            let due = life.start_at.is_some_and(|at| now >= at);
            return Ok(if due { MachineStatus::Due } else { MachineStatus::Nothing });
        };
        let Some(status) = process.exit_status()? else { return Ok(MachineStatus::Nothing) };
        let excuse = excuses.of(status, now, has_served, &self.plan.last_words(20));
        let seen = MachineStatus::Ended(*pid, status, excuse);
        life.process = None;
        life.start_at = Some(life.start_at.unwrap_or(again).max(again));
        Ok(seen)
    }

    /// Returns the operating system's ID of the process, if there is one.
    pub(crate) fn process_id(&self) -> Option<u32> {
        self.life.lock().process.as_ref().map(|(_, process)| process.id())
    }

    /// Returns the ID by which the recorded events identify the current process.
    pub(crate) fn pid(&self) -> Option<Pid> {
        self.life.lock().process.as_ref().map(|(pid, _)| *pid)
    }

    /// True if its process runs and is not frozen.
    pub(crate) fn is_awake(&self) -> bool {
        let life = self.life.lock();
        life.process.is_some() && !life.frozen
    }

    /// Returns the start time of the process, or `None` once [`Machine::serves`] has marked the process as ready.
    pub(crate) fn coming(&self) -> Option<Instant> {
        self.life.lock().started
    }

    /// Marks the process as ready to serve requests.
    pub(crate) fn serves(&self) {
        self.life.lock().started = None;
    }

    /// Kills the process, and cancels any scheduled restart.
    pub(crate) fn end(&self) {
        let mut life = self.life.lock();
        life.start_at = None;
        // Dropping a process kills it and waits.
        life.process = None;
    }

    /// Fills its disk, if it is one that can be filled.
    pub(crate) fn fill_disk(&self) -> io::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        // Filling a disk of the usual size would keep the test from observing the cluster for seconds.
        let space = rustix::fs::statvfs(disk)?;
        let used = (space.f_blocks - space.f_bfree) * space.f_frsize;
        mount_remount(disk, MountFlags::empty(), format!("size={}", used + FILLER_BYTES))?;
        let mut filler = fs::File::create(disk.join(FILLER))?;
        let block = vec![7; 64 * 1024];
        // Fill the disk completely: write large blocks first, and then single pages.
        for size in [block.len(), 4096] {
            while filler.write_all(&block[..size]).is_ok() {}
        }
        Ok(())
    }

    /// Restores the disk's size, and deletes the file that fills it.
    pub(crate) fn free_disk(&self) -> io::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        mount_remount(disk, MountFlags::empty(), DISK)?;
        match fs::remove_file(disk.join(FILLER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Writes the shell script that starts `tenure`. If `boot_ahead` is not zero, the script uses a time namespace to shift
/// the boot-time and monotonic clocks.
fn write_starter(program: &Path, boot_ahead: i64) -> io::Result<()> {
    let tenure = program.with_file_name("tenure");
    let before = match boot_ahead {
        0 => String::new(),
        ahead => format!("unshare --time --boottime {ahead} --monotonic {ahead} -- "),
    };
    fs::write(program, format!("#!/bin/sh\nexec {before}{} \"$@\"\n", tenure.display()))?;
    fs::set_permissions(program, fs::Permissions::from_mode(0o755))
}

/// The start and exit time of each process, by node name.
#[derive(Default)]
pub(crate) struct Lives(pub(crate) BTreeMap<String, Vec<(Pid, Time, Option<Time>)>>);

impl Lives {
    /// Collects the times from the events of a finished run.
    pub(crate) fn of(lines: &[(Time, Event)]) -> Lives {
        let mut lives = Lives::default();
        let mut names: BTreeMap<Pid, String> = BTreeMap::new();
        for (at, event) in lines {
            match event {
                Event::Up { pid, node, .. } => {
                    names.insert(*pid, node.to_string());
                    lives.0.entry(node.to_string()).or_default().push((*pid, *at, None));
                }
                Event::Down(pid) => {
                    let of = names.get(pid).and_then(|name| lives.0.get_mut(name));
                    if let Some(life) = of.and_then(|all| all.iter_mut().find(|life| life.0 == *pid)) {
                        life.2 = Some(*at);
                    }
                }
                _ => (),
            }
        }
        lives
    }

    /// Returns the process that ran the node at the given time, or `None` if the node was down.
    pub(crate) fn at(&self, node: &str, time: Time) -> Option<Pid> {
        let lives = self.0.get(node)?;
        let there = |life: &&(Pid, Time, Option<Time>)| life.1 <= time && life.2.is_none_or(|down| time <= down);
        lives.iter().rev().find(there).map(|life| life.0)
    }

    /// Returns the exit time of the process that preceded `pid` on the same machine.
    pub(crate) fn before(&self, pid: Pid) -> Option<Time> {
        let of = |lives: &Vec<(Pid, Time, Option<Time>)>| {
            let place = lives.iter().position(|life| life.0 == pid)?;
            lives.get(place.checked_sub(1)?)?.2
        };
        self.0.values().find_map(of)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const CODE_0: i32 = 0;
    const CODE_1: i32 = 1 << 8;
    const SIGABRT: i32 = 6;
    const SIGTERM: i32 = 15;
    const WORDS: &str = "tenure: the disk; this node cannot continue and is aborting";

    fn excused(excuses: Excuses, status: i32, has_served: bool, words: &str) -> bool {
        excuses.of(ExitStatus::from_raw(status), Instant::now(), has_served, words).is_some()
    }

    /// Returns a machine whose program exits immediately with an error.
    fn broken(dir: &Path) -> Machine {
        std::os::unix::fs::symlink("/bin/false", dir.join("tenure")).unwrap();
        let (name, nowhere) = ("s1".to_owned(), SocketAddr::from(([127, 0, 0, 1], 1)));
        let plan = NodePlan {
            program: dir.join("start"),
            dir: None,
            name: name.clone(),
            data: dir.join("data"),
            log: dir.join("log"),
            api: nowhere,
            peer: nowhere,
            join: Vec::new(),
            extra: Vec::new(),
            env: Vec::new(),
        };
        let blueprint = Blueprint { name, place: 11, server: true, capacity: None, plan, disk: None };
        let errands = Errands::new("s1", || Ok(())).unwrap();
        Machine::new(blueprint, errands, Switches::new(dir.join("switches")).unwrap())
    }

    #[test]
    fn a_crash_is_detected_even_if_it_happens_just_before_the_process_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let (machine, record) = (broken(dir.path()), Record::new(true));
        // Retry, because the start can fail briefly while another test is spawning a process.
        assert!((0..100).any(|_| machine.start(Pid(1), &record).is_ok()));
        let state = format!("/proc/{}/stat", machine.process_id().unwrap());
        let deadline = Instant::now() + Duration::from_secs(30);
        while !fs::read_to_string(&state).unwrap().contains(") Z ") {
            assert!(Instant::now() < deadline, "it ends");
            thread::sleep(Duration::from_millis(1));
        }
        assert!(!machine.kill(Instant::now(), &record).unwrap(), "there was nothing to kill");
        assert!(matches!(machine.look(Instant::now()).unwrap(), MachineStatus::Ended(Pid(1), _, None)));
    }

    #[test]
    fn a_clean_process_exit_is_accepted_only_after_a_shutdown_request() {
        let asked = Excuses { asked: true, disk: None };
        assert!(excused(asked, CODE_0, true, ""));
        assert!(!excused(asked, CODE_1, true, ""));
        assert!(!excused(asked, SIGABRT, true, WORDS), "a crash while it ends is a crash");
        assert!(!excused(asked, SIGTERM, true, "") && excused(asked, SIGTERM, false, ""));
        assert!(!excused(Excuses::default(), CODE_0, true, ""), "nobody asked for it");
    }

    #[test]
    fn a_node_that_aborts_during_a_disk_fault_must_log_a_fatal_error() {
        let now = Instant::now();
        let spoilt = |until| Excuses { asked: false, disk: Some((until, "full")) };
        assert!(excused(spoilt(None), SIGABRT, true, WORDS));
        assert!(!excused(spoilt(None), SIGABRT, true, "without a word"));
        assert!(!excused(spoilt(None), CODE_0, true, WORDS) && !excused(spoilt(None), CODE_1, true, ""));
        assert!(excused(spoilt(None), CODE_1, false, ""), "it cannot come up");
        assert!(excused(spoilt(Some(now + Duration::from_secs(60))), SIGABRT, true, WORDS));
        assert!(!excused(spoilt(Some(now)), SIGABRT, true, WORDS), "long over");
    }
}
