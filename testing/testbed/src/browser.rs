//! Headless Chromium, for testing web pages as a user sees them.

use std::{
    fs,
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::server::GUARD_SCRIPT;

/// Maximum time to wait for the browser to start. It is generous because test machines are busy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The names under which distributions install the browser.
const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// A running browser with its own profile. It can only reach this machine, and exits when this value is dropped or the
/// test process dies.
#[derive(Debug)]
pub struct Chromium {
    port: u16,
    path: String,
    guard: Child,
}

impl Chromium {
    /// Starts a browser, which takes about a second.
    ///
    /// # Panics
    ///
    /// If Chromium is not installed or fails to start.
    pub fn start() -> Chromium {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let program = PROGRAMS.iter().find(|name| std::env::split_paths(&path).any(|dir| dir.join(name).exists()));
        let program = program.expect("Chromium is installed (Debian: apt-get install chromium)");
        // Do not delete the profile directory on drop, because the browser writes to it until it exits. `GUARD_SCRIPT`,
        // which runs the browser, deletes the directory afterwards.
        let profile = tempfile::Builder::new().prefix("tenure-browser-").tempdir().expect("a directory").keep();
        let log = fs::File::create(profile.join("log")).expect("the log");
        let mut command = Command::new("sh");
        command.env("END_WITH", "TERM").args(["-c", GUARD_SCRIPT]).arg(&profile).arg(program);
        command.args(["--headless=new", "--disable-gpu", "--no-first-run", "--disable-background-networking"]);
        // The sandbox requires privileges that containers do not grant, and the browser only loads our own pages.
        command.args(["--no-sandbox", "--disable-dev-shm-usage", "--remote-debugging-port=0"]);
        command.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
        command.arg(format!("--user-data-dir={}", profile.display())).arg("about:blank");
        command.process_group(0).stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
        let guard = command.spawn().expect("sh runs");
        let (port, path) = listening(&profile);
        Chromium { port, path, guard }
    }

    /// Returns the address of the browser's debugging port.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    /// Returns the WebSocket URL of the browser's DevTools Protocol endpoint.
    pub fn endpoint(&self) -> String {
        format!("ws://{}{}", self.address(), self.path)
    }
}

/// Waits until the browser has written the port and path of its DevTools endpoint, and returns them.
fn listening(profile: &Path) -> (u16, String) {
    let start = Instant::now();
    loop {
        let contents = fs::read_to_string(profile.join("DevToolsActivePort")).unwrap_or_default();
        if let Some((port, path)) = contents.split_once('\n').filter(|(_, path)| path.starts_with('/')) {
            return (port.parse().expect("a port"), path.trim().to_owned());
        }
        let log = || fs::read_to_string(profile.join("log")).unwrap_or_default();
        assert!(start.elapsed() < STARTUP_TIMEOUT, "the browser did not start; its log:\n{}", log());
        thread::sleep(Duration::from_millis(20));
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        // The browser runs under `GUARD_SCRIPT`. Closing the script's standard input makes it stop the browser.
        drop(self.guard.stdin.take());
        let _ended = self.guard.wait();
    }
}
