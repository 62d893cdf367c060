//! Runs PgBouncer as hosted databases use it: each transaction may go to a different server process.

use std::{
    fs,
    net::TcpStream,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::{
    installed::unprivileged,
    port::free_port,
    server::{GUARD_SCRIPT, Postgres},
};

/// Maximum time to wait for PgBouncer to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// A running PgBouncer in transaction mode. It exits when this value is dropped or the test process dies.
#[derive(Debug)]
pub struct PgBouncer {
    _dir: tempfile::TempDir,
    port: u16,
    guard: Child,
}

impl PgBouncer {
    /// Starts a pooler in front of `server`, with a pool of `connections` connections per database.
    ///
    /// # Panics
    ///
    /// If PgBouncer is not installed or fails to start. The message explains what to do.
    pub fn start(server: &Postgres, connections: usize) -> PgBouncer {
        let dir = tempfile::Builder::new().prefix("tenure-pgbouncer-").tempdir().expect("a temporary directory");
        let (port, file) = (free_port(), dir.path().join("pgbouncer.ini"));
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n\
             default_pool_size = {connections}\nmax_client_conn = 500\n",
            server.port()
        );
        fs::write(&file, settings).expect("writing its settings");
        let mut command = Command::new("sh");
        if let Some((uid, gid)) = unprivileged() {
            std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid)).expect("changing the directory's owner");
            command.gid(gid).uid(uid);
        }
        let log = fs::File::create(dir.path().join("log")).expect("the log");
        // Debian installs PgBouncer in `/usr/sbin`, which is not on an ordinary user's `PATH`.
        command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_default()));
        command.env("END_WITH", "TERM");
        command.args(["-c", GUARD_SCRIPT]).arg(dir.path()).args(["pgbouncer", "-q"]).arg(&file);
        command.current_dir("/").process_group(0);
        command.stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
        let guard = command.spawn().expect("sh runs");
        let start = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            let log = || fs::read_to_string(dir.path().join("log")).unwrap_or_default();
            assert!(
                start.elapsed() < STARTUP_TIMEOUT,
                "PgBouncer did not start; is it installed (Debian: apt-get install pgbouncer)? Its log:\n{}",
                log()
            );
            thread::sleep(Duration::from_millis(20));
        }
        PgBouncer { _dir: dir, port, guard }
    }

    /// Converts a direct connection string into one that reaches the same database through this pooler.
    pub fn url(&self, direct: &str) -> String {
        let (_, database) = direct.rsplit_once('/').expect("a connection string with a database");
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        // Closing the guard script's standard input makes it stop PgBouncer.
        drop(self.guard.stdin.take());
        let _ended = self.guard.wait();
    }
}
