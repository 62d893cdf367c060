//! A MongoDB server.

use std::{
    fs,
    net::TcpStream,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::{port::free_port, server::GUARD};

/// Names the program.
const VARIABLE: &str = "TENURE_MONGOD";
/// How long it may take to come up. Generous: test machines are busy.
const PATIENCE: Duration = Duration::from_secs(60);

/// A running `mongod` without any data or user. It ends when this is dropped, or the test's process is gone.
#[derive(Debug)]
pub struct MongoDb {
    dir: tempfile::TempDir,
    port: u16,
    guard: Child,
}

impl MongoDb {
    /// Starts one.
    ///
    /// # Panics
    /// If it is not installed, or does not come up; the message says what to do.
    pub fn start() -> MongoDb {
        let program = std::env::var_os(VARIABLE);
        let program = program
            .unwrap_or_else(|| panic!("{VARIABLE} names mongod; `cargo xtask mongodb` installs it and says where"));
        let dir = tempfile::Builder::new().prefix("tenure-mongodb-").tempdir().expect("a temporary directory");
        let (port, mut command) = (free_port(), Command::new("sh"));
        command.env("END_WITH", "KILL").args(["-c", GUARD]).arg(dir.path()).arg(program);
        command.args(["--dbpath", ".", "--logpath", "log", "--nounixsocket", "--wiredTigerCacheSizeGB", "0.25"]);
        command.args(["--bind_ip", "127.0.0.1", "--port", &port.to_string()]);
        let guard = command.current_dir(&dir).process_group(0).stdin(Stdio::piped()).spawn().expect("sh runs");
        let (server, start) = (MongoDb { dir, port, guard }, Instant::now());
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            let log = || fs::read_to_string(server.dir.path().join("log")).unwrap_or_default();
            assert!(start.elapsed() < PATIENCE, "mongod did not come up. It said:\n{}", log());
            thread::sleep(Duration::from_millis(20));
        }
        server
    }

    /// Where it answers.
    pub fn url(&self) -> String {
        format!("mongodb://127.0.0.1:{}", self.port)
    }
}

impl Drop for MongoDb {
    fn drop(&mut self) {
        // Waiting closes the guard's input, at which it ends the server.
        let _ended = self.guard.wait();
    }
}
