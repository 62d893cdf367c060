//! A MongoDB server.

mod documentdb;
mod wire;

use std::{
    fs,
    io::{self, Write},
    net::TcpStream,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal};

pub use self::documentdb::DocumentDb;
use self::wire::{BOOLEAN, STRING};
use crate::{
    port::free_port,
    processes::{children, send_signal},
    server::GUARD_SCRIPT,
};

/// The environment variable that holds the path of `mongod`.
const VARIABLE: &str = "TENURE_MONGOD";
/// Maximum time to wait for the server to start or respond. It is generous because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running `mongod` without any data or users. It exits when this value is dropped or the test process dies.
#[derive(Debug)]
pub struct MongoDb {
    dir: tempfile::TempDir,
    port: u16,
    launch: Command,
    guard: Child,
}

impl MongoDb {
    /// Starts a replica set with one member, and waits until it accepts writes.
    ///
    /// # Panics
    ///
    /// See [`MongoDb::start`].
    pub fn replica_set() -> MongoDb {
        MongoDb::start(&["--replSet", "rs0"]).initiated()
    }

    /// Starts a replica set like [`MongoDb::replica_set`], but without the preloaded library.
    ///
    /// # Panics
    ///
    /// See [`MongoDb::start`].
    pub fn for_benchmark() -> MongoDb {
        MongoDb::start_with(&["--replSet", "rs0"], |_, _| ()).initiated()
    }

    /// Initiates the replica set of a server that was started with `--replSet`, and waits until it accepts writes.
    ///
    /// # Panics
    ///
    /// See [`MongoDb::start`].
    #[must_use]
    pub fn initiated(self) -> MongoDb {
        const IS_PRIMARY: &[u8] = b"isWritablePrimary\0\x01";
        self.command("replSetInitiate").expect("mongod answers");
        self.wait(|| {
            self.command("hello").is_ok_and(|response| response.windows(IS_PRIMARY.len()).any(|it| it == IS_PRIMARY))
        });
        self
    }

    /// Starts a server with additional arguments; without any, it is a standalone server. Test commands are enabled, so
    /// fail points can be set. A preloaded library disables `sched_yield`, so that other tests cannot starve it.
    ///
    /// # Panics
    ///
    /// If `mongod` or `cc` is not installed, or the server fails to start. The message explains what to do.
    pub fn start(arguments: &[&str]) -> MongoDb {
        MongoDb::start_with(arguments, disable_yielding)
    }

    fn start_with(arguments: &[&str], adjust: fn(&mut Command, &Path)) -> MongoDb {
        let program = std::env::var_os(VARIABLE);
        let program = program.unwrap_or_else(|| {
            panic!("set {VARIABLE} to the path of mongod; `cargo xtask mongodb` installs it and prints the path")
        });
        let dir = tempfile::Builder::new().prefix("tenure-mongodb-").tempdir().expect("a temporary directory");
        let (port, mut command) = (free_port(), Command::new("sh"));
        command.env("END_WITH", "KILL").args(["-c", GUARD_SCRIPT]).arg(dir.path()).arg(program);
        // The server rejects a transaction that changes more than a fraction of its cache, and some tests write tens of
        // megabytes at once.
        command.args(["--dbpath", ".", "--logpath", "log", "--nounixsocket", "--wiredTigerCacheSizeGB", "1"]);
        command.args(["--bind_ip", "127.0.0.1", "--port", &port.to_string()]);
        command.args(["--setParameter", "enableTestCommands=1"]).args(arguments);
        command.stdout(Stdio::null());
        adjust(&mut command, dir.path());
        let guard = command.current_dir(&dir).process_group(0).stdin(Stdio::piped()).spawn().expect("sh runs");
        let server = MongoDb { dir, port, launch: command, guard };
        server.wait(|| server.command("hello").is_ok());
        server
    }

    fn wait(&self, is_up: impl Fn() -> bool) {
        let start = Instant::now();
        while !is_up() {
            let log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            assert!(start.elapsed() < TIMEOUT, "mongod did not start; its log:\n{}", log());
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Sends the command `{ NAME: true, $db: "admin" }` and returns the raw response.
    fn command(&self, name: &str) -> io::Result<Vec<u8>> {
        exchange(self.port, &wire::document(&[(BOOLEAN, name, &[1]), (STRING, "$db", &wire::string("admin"))]))
    }

    /// Sends the server a signal.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn signal(&self, signal: Signal) {
        send_signal(children(Pid::from_child(&self.guard))[0], signal);
    }

    /// Kills the server, and keeps its data.
    pub fn kill(&mut self) {
        self.guard.stdin.take().expect("mongod is running").write_all(b"keep\n").expect("the guard script reads");
        self.guard.wait().expect("the guard script exits");
    }

    /// Starts the server again after [`MongoDb::kill`].
    pub fn resume(&mut self) {
        self.guard = self.launch.spawn().expect("sh runs");
        self.wait(|| self.command("hello").is_ok());
    }

    /// Returns the server's process ID.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn pid(&self) -> u32 {
        children(Pid::from_child(&self.guard))[0].as_raw_nonzero().get().cast_unsigned()
    }

    /// Returns the loopback port that the server listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the server's connection string.
    pub fn url(&self) -> String {
        format!("mongodb://127.0.0.1:{}", self.port)
    }
}

impl Drop for MongoDb {
    fn drop(&mut self) {
        // `wait` closes the guard script's standard input, which makes it stop the server.
        let _ended = self.guard.wait();
    }
}

/// Makes `sched_yield` return immediately in the server, by preloading a library that is built in `dir`.
///
/// The `mongod` from conda-forge yields the CPU very often, and Linux then gives its turn to any other process that can
/// run. Next to the other tests, the server would get about 1% of a core, and simple commands would time out.
fn disable_yielding(server: &mut Command, dir: &Path) {
    let (source, library) = (dir.join("no_yield.c"), dir.join("no_yield.so"));
    fs::write(&source, "int sched_yield(void) { return 0; }\n").expect("the directory is writable");
    let status = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(status.expect("the C compiler `cc` is installed").success(), "cannot compile {}", source.display());
    server.env("LD_PRELOAD", library);
}

/// Sends a command on a new connection, and returns the response message.
fn exchange(port: u16, command: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&wire::message(None, command))?;
    wire::read_message(&mut stream)
}
