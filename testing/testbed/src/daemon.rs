//! Runs a server process that can be stopped and started again with the same data.

use std::{
    fs,
    io::Write,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal};

use crate::{
    processes::{children, is_gone, send_signal},
    server::GUARD_SCRIPT,
};

/// Maximum time to wait for a server to start, respond or shut down. It is generous because test machines are busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server's directory and process. The process is killed when this value is dropped or the test process dies.
#[derive(Debug)]
pub(crate) struct Daemon {
    name: &'static str,
    command_line: Vec<String>,
    dir: tempfile::TempDir,
    guard: Mutex<Option<Child>>,
}

impl Daemon {
    /// Creates the working directory for `command_line`, but does not start the server.
    pub(crate) fn new(name: &'static str, command_line: &[&str]) -> Daemon {
        let dir = tempfile::Builder::new().prefix(&format!("tenure-{name}-")).tempdir().expect("a temporary directory");
        let command_line = command_line.iter().map(|word| (*word).to_owned()).collect();
        Daemon { name, command_line, dir, guard: Mutex::new(None) }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Writes a file into the server's directory.
    pub(crate) fn write(&self, name: &str, content: &str) {
        fs::write(self.dir().join(name), content).expect("writing into the server's directory");
    }

    /// Starts the server with an empty log, and does not wait for it.
    pub(crate) fn spawn(&self) {
        let mut guard = self.guard();
        assert!(guard.is_none(), "{} is already running", self.name);
        let log = fs::File::create(self.dir().join("log")).expect("the log");
        let mut command = Command::new("sh");
        // Debian installs servers in `/usr/sbin`, which is not on an ordinary user's `PATH`.
        command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_default()));
        command.env("END_WITH", "KILL").args(["-c", GUARD_SCRIPT]).arg(self.dir()).args(&self.command_line);
        command.stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
        *guard = Some(command.current_dir(self.dir()).process_group(0).spawn().expect("sh runs"));
    }

    /// Waits until the server has logged `text`. Fails at once if the server has logged something else and exited.
    pub(crate) fn wait_for_log(&self, text: &str) {
        self.wait("start", || {
            let log = self.log();
            assert!(
                log.is_empty() || self.pid().is_some(),
                "{} exited; if it is not installed, run `cargo xtask test --install`. Its log:\n{}",
                self.name,
                self.log()
            );
            log.contains(text)
        });
    }

    /// Polls `is_done` until it returns true. `action` completes the failure message "the server did not ...".
    pub(crate) fn wait(&self, action: &str, mut is_done: impl FnMut() -> bool) {
        let start = Instant::now();
        while !is_done() {
            assert!(start.elapsed() < TIMEOUT, "{} did not {action}; its log:\n{}", self.name, self.log());
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends the server `signal` and waits until it has exited. The directory is kept.
    pub(crate) fn stop(&self, signal: Signal) {
        self.signal(signal);
        self.wait("shut down", || self.pid().is_none());
        let mut guard = self.guard().take().expect("the server was started");
        guard.stdin.take().expect("a pipe").write_all(b"keep\n").expect("the guard script reads its input");
        guard.wait().expect("the guard script exits");
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = self.pid().unwrap_or_else(|| panic!("{} is not running; its log:\n{}", self.name, self.log()));
        send_signal(pid, signal);
    }

    /// Returns the server's process ID, if the server is running.
    pub(crate) fn pid(&self) -> Option<Pid> {
        let guard = Pid::from_child(self.guard().as_ref()?);
        children(guard).into_iter().find(|pid| !is_gone(*pid))
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir().join("log")).unwrap_or_default()).into_owned()
    }

    fn guard(&self) -> MutexGuard<'_, Option<Child>> {
        self.guard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // `wait` closes the guard script's standard input, which makes it stop the server.
        let _ended = self.guard().take().map(|mut guard| guard.wait());
    }
}
