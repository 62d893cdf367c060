//! A PostgreSQL server.

use std::{
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    installed::{programs, unprivileged},
    port::free_port,
    processes::{children, is_gone, wait_until_frozen},
};

/// Maximum time to wait for a server to start or shut down. It is generous because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A shell script that runs a server and stops it when the script's standard input closes. That happens whenever the
/// test process exits, even if it is killed. The script sends the signal named by `END_WITH`, and resumes the server in
/// case it is frozen. It then removes the server's directory, unless it has read the line `keep`.
pub(crate) const GUARD_SCRIPT: &str = r#"exec 3<&0
"$@" </dev/null &
server=$!
read -r word <&3
kill -${END_WITH:-QUIT} $server 2>/dev/null
kill -CONT $server 2>/dev/null
wait $server
[ "$word" = keep ] || rm -rf "$0""#;

/// Fast settings for tests. `fsync` is off because data written by a killed process is safe in the kernel; only a power
/// cut would lose it.
const TEST_SETTINGS: &[&str] = &["shared_buffers=64MB", "fsync=off", "full_page_writes=off"];
/// Production-like settings: more memory and WAL space for large writes, and PostgreSQL's defaults otherwise.
const DURABLE_SETTINGS: &[&str] = &["shared_buffers=1GB", "max_wal_size=4GB"];

/// A running PostgreSQL server with an empty database cluster of its own.
#[derive(Debug)]
pub struct Postgres {
    dir: tempfile::TempDir,
    bin: PathBuf,
    address: IpAddr,
    port: u16,
    user: Option<(u32, u32)>,
    settings: &'static [&'static str],
    guard: Mutex<Option<Child>>,
    databases: AtomicU32,
}

impl Postgres {
    /// Creates a database cluster and starts its server.
    ///
    /// # Panics
    ///
    /// If PostgreSQL's programs are not installed or do not work. The message explains what to do. A test that cannot
    /// run its server must fail rather than be skipped.
    pub fn start() -> Postgres {
        let server = Postgres::initialised();
        server.start_again();
        server
    }

    /// Starts a server for benchmarks, which flushes commits to disk.
    ///
    /// # Panics
    ///
    /// See [`Postgres::start`].
    pub fn start_durable() -> Postgres {
        let mut server = Postgres::initialised();
        server.settings = DURABLE_SETTINGS;
        server.start_again();
        server
    }

    /// Starts a server with PostgreSQL's default settings for memory, WAL and durability.
    ///
    /// # Panics
    ///
    /// See [`Postgres::start`].
    pub fn start_with_defaults() -> Postgres {
        let mut server = Postgres::initialised();
        server.settings = &[];
        server.start_again();
        server
    }

    /// Starts a server with `max_connections = 60`, like a small hosted database.
    ///
    /// # Panics
    ///
    /// See [`Postgres::start`].
    pub fn start_small() -> Postgres {
        let mut server = Postgres::initialised();
        server.settings = &["max_connections=60", "fsync=off"];
        server.start_again();
        server
    }

    /// Starts a server that listens on `address`, in a network that the test created, instead of on loopback. Any
    /// client in the same `/24` may connect.
    ///
    /// # Panics
    ///
    /// See [`Postgres::start`].
    pub fn start_at(address: IpAddr) -> Postgres {
        let mut server = Postgres::initialised();
        server.address = address;
        let file = server.data_dir().join("pg_hba.conf");
        let mut allowed = fs::OpenOptions::new().append(true).open(file).expect("opening pg_hba.conf");
        writeln!(allowed, "host all all {address}/24 trust").expect("writing a file in the data directory");
        server.start_again();
        server
    }

    /// Starts a server that accepts only TLS connections, with the given certificate and key in PEM.
    ///
    /// # Panics
    ///
    /// See [`Postgres::start`].
    pub fn start_with_tls(certificate: &str, key: &str) -> Postgres {
        let server = Postgres::initialised();
        server.put("server.crt", certificate);
        server.put("server.key", key);
        server.put("pg_hba.conf", "hostssl all all 127.0.0.1/32 trust\n");
        server.put("postgresql.auto.conf", "ssl = on\n");
        server.start_again();
        server
    }

    /// Writes a file in the data directory, such as `pg_hba.conf` or `server.crt`. A running server uses it after
    /// [`Postgres::reload`].
    ///
    /// # Panics
    ///
    /// If the file cannot be written.
    pub fn put(&self, name: &str, content: &str) {
        let path = self.data_dir().join(name);
        fs::write(&path, content).expect("writing a file in the data directory");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("restricting the file's permissions");
        if let Some((uid, gid)) = self.user {
            std::os::unix::fs::chown(&path, Some(uid), Some(gid)).expect("changing the file's owner");
        }
    }

    /// Makes the running server reload its settings, `pg_hba.conf` and certificates. Returns once they apply to new
    /// connections.
    ///
    /// # Panics
    ///
    /// If the server is not running, or no longer accepts connections.
    pub fn reload(&self) {
        // Poll the load time over new connections. The postmaster accepts no connection while it is reloading, so a
        // changed load time means that the reload has finished.
        let loaded = || self.sql(&self.url(), "SELECT pg_conf_load_time()");
        let before = loaded();
        self.sql(&self.url(), "SELECT pg_reload_conf()");
        self.wait("the server to reload its configuration", || loaded() != before);
    }

    fn initialised() -> Postgres {
        let server = Postgres::empty();
        server.init();
        server
    }

    /// Reserves a directory and a port for a server, without creating a database cluster.
    pub(crate) fn empty() -> Postgres {
        let bin = programs();
        let user = unprivileged();
        let dir = tempfile::Builder::new().prefix("tenure-pg-").tempdir().expect("a temporary directory");
        if let Some((uid, gid)) = user {
            std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid)).expect("changing the directory's owner");
        }
        Postgres {
            dir,
            bin,
            address: Ipv4Addr::LOCALHOST.into(),
            port: free_port(),
            user,
            settings: TEST_SETTINGS,
            guard: Mutex::new(None),
            databases: AtomicU32::new(0),
        }
    }

    /// Returns the connection string of the database `postgres`.
    pub fn url(&self) -> String {
        self.url_of("postgres")
    }

    /// Creates an empty database and returns its connection string.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn database(&self) -> String {
        // Include the port to keep the name unique. A promoted standby already has the databases that were created on
        // its former primary.
        let name = format!("test{}_{}", self.port, self.databases.fetch_add(1, Ordering::Relaxed));
        self.sql(&self.url(), &format!("CREATE DATABASE {name}"));
        self.url_of(&name)
    }

    /// Runs SQL and returns the rows as `psql` prints them: one per line, with columns separated by `|`.
    ///
    /// # Panics
    ///
    /// If the server is not running or the SQL fails.
    pub fn sql(&self, url: &str, sql: &str) -> String {
        self.psql(url, sql).unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Runs SQL and returns the rows as `psql` prints them. Unlike [`Postgres::sql`], this returns an error if the SQL
    /// fails.
    ///
    /// # Errors
    ///
    /// Returns the error output of `psql` if it cannot connect or the SQL fails.
    ///
    /// # Panics
    ///
    /// If `psql` cannot be started.
    pub fn psql(&self, url: &str, sql: &str) -> Result<String, String> {
        let out = self.psql_command(url, sql).output().expect("psql runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if out.status.success() { Ok(text(&out.stdout)) } else { Err(text(&out.stderr)) }
    }

    /// Returns the command that [`Postgres::psql`] runs, so that the caller can redirect its input or output.
    pub fn psql_command(&self, url: &str, sql: &str) -> Command {
        let mut psql = self.program("psql");
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", url, "-c", sql]);
        psql
    }

    /// Loads the output of `pg_dump` with the given options into a new database, and returns its URL. Statements that
    /// fail are skipped, which is the default of `psql`.
    ///
    /// # Panics
    ///
    /// If the dump fails or `psql` cannot connect.
    pub fn restored_copy(&self, url: &str, options: &[&str]) -> String {
        let copy = self.database();
        let mut dump = self.program("pg_dump");
        let mut dump = dump.args(["-d", url]).args(options).stdout(Stdio::piped()).spawn().expect("pg_dump starts");
        let script = dump.stdout.take().expect("a pipe");
        let out = self.program("psql").args(["-Xq", "-d", &copy]).stdin(script).output().expect("psql runs");
        assert!(dump.wait().expect("pg_dump ends").success(), "pg_dump {options:?} failed");
        assert!(out.status.success(), "psql: {}", String::from_utf8_lossy(&out.stderr));
        copy
    }

    /// Kills every process of the server with SIGKILL, like a crash of its container.
    pub fn kill9(&self) {
        // A process that the postmaster forks after the list was made would keep the next server from starting.
        if let Some(postmaster) = self.processes().first().filter(|pid| kill_process(**pid, Signal::STOP).is_ok()) {
            wait_until_frozen(postmaster.as_raw_pid().cast_unsigned());
        }
        let processes = self.processes();
        for pid in &processes {
            // The process may already have exited.
            let _gone = kill_process(*pid, Signal::KILL);
        }
        self.reap(&processes);
    }

    /// Starts the server again on the same port, with the same data.
    ///
    /// # Panics
    ///
    /// If the server fails to start.
    pub fn start_again(&self) {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log()).expect("the log");
        let mut guarded = self.as_user(Command::new("sh"));
        guarded
            .args(["-c", GUARD_SCRIPT])
            .arg(self.dir.path())
            .arg(self.bin.join("postgres"))
            .arg("-D")
            .arg(self.data_dir());
        guarded.args(["-p", &self.port.to_string()]);
        let listen = format!("listen_addresses={}", self.address);
        let settings = [listen.as_str(), "unix_socket_directories=", "max_connections=300"];
        settings.iter().chain(self.settings).for_each(|setting| {
            guarded.args(["-c", setting]);
        });
        // Use a separate process group, so that Ctrl-C in the terminal reaches only the test, which then stops the
        // server itself.
        guarded.process_group(0);
        guarded.stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
        let child = guarded.spawn().expect("sh runs");
        *self.guard.lock().unwrap_or_else(PoisonError::into_inner) = Some(child);
        self.wait("the server to come up", || self.ready());
    }

    /// Stops the server with a fast shutdown, which rolls back open transactions and closes connections, and starts it
    /// again.
    ///
    /// # Panics
    ///
    /// If the server fails to start.
    pub fn restart(&self) {
        self.stop();
        self.start_again();
    }

    /// Stops the server with a fast shutdown (SIGINT), as an administrator would.
    pub fn stop(&self) {
        let processes = self.processes();
        if let Some(postmaster) = processes.first() {
            let _gone = kill_process(*postmaster, Signal::INT);
        }
        self.reap(&processes);
    }

    /// Returns the server's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the port that the server listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the process ID of the postmaster, which is the parent of the server's other processes.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn pid(&self) -> u32 {
        self.postmaster().expect("the server is running").as_raw_nonzero().get().cast_unsigned()
    }

    fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@{}:{}/{database}", self.address, self.port)
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Creates the database cluster by copying a template. `initdb` runs only once per process, because copying is
    /// faster.
    fn init(&self) {
        static TEMPLATE: OnceLock<Vec<u8>> = OnceLock::new();
        let archive = TEMPLATE.get_or_init(|| {
            let template = Postgres::empty();
            template.initdb();
            let packed = Command::new("tar").args(["-cf", "-", "data"]).current_dir(template.dir.path()).output();
            packed.ok().filter(|packed| packed.status.success()).expect("tar packs the cluster").stdout
        });
        let mut tar = self.as_user(Command::new("tar"));
        let mut tar =
            tar.args(["-xf", "-", "-C"]).arg(self.dir.path()).stdin(Stdio::piped()).spawn().expect("tar runs");
        let written = tar.stdin.take().expect("its input").write_all(archive);
        assert!(tar.wait().is_ok_and(|status| status.success()) && written.is_ok(), "tar unpacks the cluster");
    }

    fn initdb(&self) {
        let mut initdb = self.program("initdb");
        initdb.arg("-D").arg(self.data_dir());
        initdb.args(["-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]);
        let out = initdb.output().expect("initdb runs");
        assert!(out.status.success(), "initdb: {}", String::from_utf8_lossy(&out.stderr));
    }

    pub(crate) fn program(&self, name: &str) -> Command {
        self.as_user(Command::new(self.bin.join(name)))
    }

    fn as_user(&self, mut command: Command) -> Command {
        if let Some((uid, gid)) = self.user {
            command.gid(gid).uid(uid);
        }
        // The `postgres` user may not have access to the current working directory or home directory.
        command.current_dir("/").env("HOME", self.dir.path());
        command
    }

    /// Whether the server accepts connections, which the eighth line of `postmaster.pid` reports as `ready`.
    fn ready(&self) -> bool {
        let file = fs::read_to_string(self.data_dir().join("postmaster.pid")).unwrap_or_default();
        file.lines().nth(7).is_some_and(|line| line.trim() == "ready")
    }

    fn postmaster(&self) -> Option<Pid> {
        let file = fs::read_to_string(self.data_dir().join("postmaster.pid")).ok()?;
        Pid::from_raw(file.lines().next()?.trim().parse().ok()?)
    }

    /// Returns the postmaster followed by its children, or an empty list if the server is not running.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let running = self.guard.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        let postmaster = self.postmaster().filter(|_| running);
        postmaster.into_iter().chain(postmaster.into_iter().flat_map(children)).collect()
    }

    fn reap(&self, processes: &[Pid]) {
        self.wait("the server to go down", || processes.iter().all(|pid| is_gone(*pid)));
        let Some(mut guard) = self.guard.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        if let Some(mut input) = guard.stdin.take() {
            // Ignore a failed write. It means that the guard script has already exited, and so can no longer remove the
            // server's directory.
            let _gone = input.write_all(b"keep\n");
        }
        let _status = guard.wait();
        // Remove the PID file. It stays behind after a SIGKILL, and would be mistaken for the next server's PID file.
        let _absent = fs::remove_file(self.data_dir().join("postmaster.pid"));
    }

    pub(crate) fn wait(&self, what: &str, done: impl Fn() -> bool) {
        let start = Instant::now();
        while !done() {
            if start.elapsed() >= TIMEOUT {
                // CI's summary repeats only the first line of a panic.
                let log = fs::read_to_string(self.log()).unwrap_or_default();
                let cause = log.lines().rfind(|line| line.contains("FATAL")).or(log.lines().last()).unwrap_or_default();
                panic!("timed out after {TIMEOUT:?} waiting for {what}: {cause}\nthe server's log:\n{log}");
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.kill9();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committed_rows_survive_a_kill_and_a_restart() {
        let server = Postgres::start();
        let url = server.database();
        server.sql(&url, "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
        server.kill9();
        server.start_again();
        assert_eq!(server.sql(&url, "SELECT n FROM t"), "1");
        server.restart();
        assert_eq!(server.sql(&url, "SELECT n, 'x' FROM t"), "1|x");
        let (data, postmaster) = (server.data_dir(), server.postmaster().unwrap());
        drop(server);
        assert!(!data.exists());
        assert!(is_gone(postmaster));
    }
}
