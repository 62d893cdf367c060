//! Runs nodes as real processes that can be started, killed, frozen and shut down by process ID. They never outlive
//! their parent.

use std::{
    ffi::OsString,
    fs::File,
    io,
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};
use tokio::time::{Instant, sleep};

/// The launch configuration of a node process, used for every start.
#[derive(Clone, Debug)]
pub struct NodePlan {
    /// The `tenure` executable.
    pub program: PathBuf,
    /// The working directory, or `None` to inherit the current one.
    pub dir: Option<PathBuf>,
    /// The node's name in the cluster.
    pub name: String,
    /// The node's data directory.
    pub data: PathBuf,
    /// The file that receives the node's output. Each start appends to it.
    pub log: PathBuf,
    /// The address that the node's API listens on.
    pub api: SocketAddr,
    /// The address at which other nodes reach this node.
    pub peer: SocketAddr,
    /// The peer addresses of the nodes to join. If this is empty, the node bootstraps a new cluster.
    pub join: Vec<SocketAddr>,
    /// Additional arguments for `tenure up`.
    pub extra: Vec<String>,
    /// Environment variables to set in addition to the inherited ones.
    pub env: Vec<(String, String)>,
}

impl NodePlan {
    /// Returns the command-line arguments, starting with `up`.
    fn arguments(&self) -> Vec<OsString> {
        let mut all: Vec<OsString> = vec!["up".into(), "--data".into(), self.data.clone().into()];
        let mut option = |name: &str, value: String| all.extend([name.into(), value.into()]);
        option("--name", self.name.clone());
        option("--api", self.api.to_string());
        option("--peer", self.peer.to_string());
        self.join.iter().for_each(|peer| option("--join", peer.to_string()));
        all.extend(self.extra.iter().map(OsString::from));
        all
    }

    /// Starts the node. The process is killed when the calling thread exits, so call this from a thread that lives as
    /// long as the node should, never from a short-lived helper thread.
    pub fn start(&self) -> io::Result<NodeProcess> {
        self.start_with(self.arguments())
    }

    /// Starts the `tenure` executable with the given arguments instead of `up`, for example to run a director. As with
    /// `start`, the process is killed when the calling thread exits.
    pub fn start_with(&self, arguments: Vec<OsString>) -> io::Result<NodeProcess> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.program);
        command
            .args(["demo", "--child-of", &std::process::id().to_string(), "--"])
            .args(arguments)
            .envs(self.env.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group, so that Ctrl-C in the terminal does not reach the nodes. This process then
            // shuts them down in the order that it chooses.
            .process_group(0);
        if let Some(dir) = &self.dir {
            command.current_dir(dir);
        }
        let child = command.spawn().map_err(|e| spawn_error(&self.program, e))?;
        Ok(NodeProcess { child, exit_status: None })
    }

    /// Returns the last lines of the node's output, with long lines truncated, for use in error messages.
    pub fn last_words(&self, lines: usize) -> String {
        let text =
            std::fs::read(&self.log).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
        let all: Vec<String> = text.lines().map(|line| line.chars().take(300).collect()).collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

fn spawn_error(program: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot start {}: {error}", program.display()))
}

/// One run of a node. Dropping it kills the process and waits for it to exit.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    exit_status: Option<ExitStatus>,
}

impl NodeProcess {
    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status, if the process has exited.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        if self.exit_status.is_none() {
            self.exit_status = self.child.try_wait()?;
        }
        Ok(self.exit_status)
    }

    /// Sends a signal. Does nothing if the process has exited, because its ID may have been reused.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.exit_status()?.is_none()
            && let Some(pid) = i32::try_from(self.id()).ok().and_then(Pid::from_raw)
        {
            kill_process(pid, signal)?;
        }
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has been reaped.
    pub fn kill(&mut self) -> io::Result<()> {
        self.signal(Signal::KILL)?;
        self.exit_status = Some(self.child.wait()?);
        Ok(())
    }

    /// Waits for the process to exit. Returns `None` if it is still running after `timeout`.
    pub async fn end_within(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + timeout;
        while self.exit_status()?.is_none() && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
        Ok(self.exit_status)
    }

    /// Returns the resident set size in bytes, or `None` if the process has exited.
    pub fn memory(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kib| kib * 1024)
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // SIGKILL also works on a frozen process. An error cannot be reported from `drop`.
        let _gone = self.kill();
    }
}

/// Arranges for this process to be killed when its parent dies, then executes `tenure` with the given arguments.
/// Returns only on failure. This function runs in the child process that [`NodePlan::start`] spawns.
pub fn become_child_of(parent: u32, arguments: &[OsString]) -> io::Result<ExitCode> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // Check that the parent is still alive. If it died before the parent-death signal was set above, this process would
    // never receive the signal.
    if getppid().map(|pid| pid.as_raw_nonzero().get() as u32) != Some(parent) {
        return Ok(ExitCode::FAILURE);
    }
    Err(Command::new(std::env::current_exe()?).args(arguments).exec())
}
