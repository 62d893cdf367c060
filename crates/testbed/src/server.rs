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
    processes::{children, is_gone},
};

/// How long a server may take to come up or to go down. Generous: test machines are busy.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs its arguments. When standard input closes, the test's process is gone, however it went:
/// then the server is ended, frozen or not, with the signal `END_WITH`, and its directory removed (unless it was told
/// to keep it).
pub(crate) const GUARD: &str = r#"exec 3<&0
"$@" </dev/null &
server=$!
read -r word <&3
kill -${END_WITH:-QUIT} $server 2>/dev/null
kill -CONT $server 2>/dev/null
wait $server
[ "$word" = keep ] || rm -rf "$0""#;

/// What a killed process wrote is in the kernel's hands; only a power cut needs the disk.
const FOR_TESTS: &[&str] = &["shared_buffers=64MB", "fsync=off", "full_page_writes=off"];
/// As people run it: memory and log for large writes, and otherwise PostgreSQL's own settings.
const DURABLE: &[&str] = &["shared_buffers=1GB", "max_wal_size=4GB"];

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
    /// Makes a cluster and starts its server.
    ///
    /// # Panics
    /// If PostgreSQL's programs are not installed, or do not work; the message says what to do. A
    /// test that cannot run its server has not passed.
    pub fn start() -> Postgres {
        let server = Postgres::initialised();
        server.start_again();
        server
    }

    /// The same for measurements: what it has committed is on the disk.
    ///
    /// # Panics
    /// As [`Postgres::start`].
    pub fn start_durable() -> Postgres {
        let mut server = Postgres::initialised();
        server.settings = DURABLE;
        server.start_again();
        server
    }

    /// The same at another address than the loopback one: of a network that the test made. Whoever is
    /// in its `/24` may connect.
    ///
    /// # Panics
    /// As [`Postgres::start`].
    pub fn start_at(address: IpAddr) -> Postgres {
        let mut server = Postgres::initialised();
        server.address = address;
        let file = server.data_dir().join("pg_hba.conf");
        let mut allowed = fs::OpenOptions::new().append(true).open(file).expect("the list of who may connect");
        writeln!(allowed, "host all all {address}/24 trust").expect("writing into the cluster");
        server.start_again();
        server
    }

    /// The same, but it takes encrypted connections only, under that certificate and key (PEM).
    ///
    /// # Panics
    /// As [`Postgres::start`].
    pub fn start_with_tls(certificate: &str, key: &str) -> Postgres {
        let server = Postgres::initialised();
        server.put("server.crt", certificate);
        server.put("server.key", key);
        server.put("pg_hba.conf", "hostssl all all 127.0.0.1/32 trust\n");
        server.put("postgresql.auto.conf", "ssl = on\n");
        server.start_again();
        server
    }

    /// Writes a file of the cluster, such as `pg_hba.conf` or `server.crt`. A running server goes by it
    /// after [`Postgres::reload`].
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn put(&self, name: &str, content: &str) {
        let path = self.data_dir().join(name);
        fs::write(&path, content).expect("writing into the cluster");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("closing the file to others");
        if let Some((uid, gid)) = self.user {
            std::os::unix::fs::chown(&path, Some(uid), Some(gid)).expect("giving the file away");
        }
    }

    /// Has the running server read its files again: settings, who may connect, certificates. Returns
    /// when new connections go by them.
    ///
    /// # Panics
    /// If the server does not run, or lets nobody in any more.
    pub fn reload(&self) {
        // The postmaster reads everything before it takes the next connection.
        let loaded = || self.sql(&self.url(), "SELECT pg_conf_load_time()");
        let before = loaded();
        self.sql(&self.url(), "SELECT pg_reload_conf()");
        self.wait("the server to read its files", || loaded() != before);
    }

    fn initialised() -> Postgres {
        let server = Postgres::empty();
        server.init();
        server
    }

    /// A place for a cluster, and nothing in it.
    pub(crate) fn empty() -> Postgres {
        let bin = programs();
        let user = unprivileged();
        let dir = tempfile::Builder::new().prefix("tenure-pg-").tempdir().expect("a temporary directory");
        if let Some((uid, gid)) = user {
            std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid)).expect("giving the directory away");
        }
        Postgres {
            dir,
            bin,
            address: Ipv4Addr::LOCALHOST.into(),
            port: free_port(),
            user,
            settings: FOR_TESTS,
            guard: Mutex::new(None),
            databases: AtomicU32::new(0),
        }
    }

    /// The connection string of the database `postgres`.
    pub fn url(&self) -> String {
        self.url_of("postgres")
    }

    /// Makes a new empty database and gives its connection string.
    ///
    /// # Panics
    /// If the server does not run.
    pub fn database(&self) -> String {
        // A standby that takes over has those of its former primary.
        let name = format!("test{}_{}", self.port, self.databases.fetch_add(1, Ordering::Relaxed));
        self.sql(&self.url(), &format!("CREATE DATABASE {name}"));
        self.url_of(&name)
    }

    /// Runs SQL and gives the rows as `psql` prints them: a line each, cells parted by `|`.
    ///
    /// # Panics
    /// If the server does not run, or refuses the SQL.
    pub fn sql(&self, url: &str, sql: &str) -> String {
        self.psql(url, sql).unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// The same, and what `psql` complains of if it does.
    ///
    /// # Errors
    /// The connection string, the server or the SQL is not what it should be.
    ///
    /// # Panics
    /// If `psql` cannot be started.
    pub fn psql(&self, url: &str, sql: &str) -> Result<String, String> {
        let mut psql = self.program("psql");
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", url, "-c", sql]);
        let out = psql.output().expect("psql runs");
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if out.status.success() { Ok(said(&out.stdout)) } else { Err(said(&out.stderr)) }
    }

    /// Kills every process of the server with SIGKILL, like a crash of its container.
    pub fn kill9(&self) {
        let processes = self.processes();
        for pid in &processes {
            // It may be gone already.
            let _gone = kill_process(*pid, Signal::KILL);
        }
        self.reap(&processes);
    }

    /// Starts the server again on the same port, with the same data.
    ///
    /// # Panics
    /// If it does not come up.
    pub fn start_again(&self) {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log()).expect("the log");
        let mut guarded = self.as_user(Command::new("sh"));
        guarded.args(["-c", GUARD]).arg(self.dir.path()).arg(self.bin.join("postgres")).arg("-D").arg(self.data_dir());
        guarded.args(["-p", &self.port.to_string()]);
        let listen = format!("listen_addresses={}", self.address);
        let settings = [listen.as_str(), "unix_socket_directories=", "max_connections=300"];
        settings.iter().chain(self.settings).for_each(|setting| {
            guarded.args(["-c", setting]);
        });
        // Ctrl-C in the terminal is for the test: it ends the server in its own order.
        guarded.process_group(0);
        guarded.stdin(Stdio::piped()).stdout(log.try_clone().expect("the log")).stderr(log);
        let child = guarded.spawn().expect("sh runs");
        *self.guard.lock().unwrap_or_else(PoisonError::into_inner) = Some(child);
        self.wait("the server to come up", || self.ready());
    }

    /// Stops the server as an administrator would (open transactions are rolled back, connections
    /// closed) and starts it again.
    ///
    /// # Panics
    /// If it does not come up.
    pub fn restart(&self) {
        self.stop();
        self.start_again();
    }

    /// Stops the server as an administrator would.
    pub fn stop(&self) {
        let processes = self.processes();
        if let Some(postmaster) = processes.first() {
            let _gone = kill_process(*postmaster, Signal::INT);
        }
        self.reap(&processes);
    }

    /// Where its data is.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The port it listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@{}:{}/{database}", self.address, self.port)
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Copies a cluster that `initdb` makes once per process, because copying is faster than running it again.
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
        // The working directory and the home may be closed to that user.
        command.current_dir("/").env("HOME", self.dir.path());
        command
    }

    /// The eighth line of its pid file says `ready` once it takes connections.
    fn ready(&self) -> bool {
        let file = fs::read_to_string(self.data_dir().join("postmaster.pid")).unwrap_or_default();
        file.lines().nth(7).is_some_and(|line| line.trim() == "ready")
    }

    fn postmaster(&self) -> Option<Pid> {
        let file = fs::read_to_string(self.data_dir().join("postmaster.pid")).ok()?;
        Pid::from_raw(file.lines().next()?.trim().parse().ok()?)
    }

    /// The postmaster, then its children; nothing if it does not run.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let running = self.guard.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        let postmaster = self.postmaster().filter(|_| running);
        postmaster.into_iter().chain(postmaster.into_iter().flat_map(children)).collect()
    }

    fn reap(&self, processes: &[Pid]) {
        self.wait("the server to go down", || processes.iter().all(|pid| is_gone(*pid)));
        let Some(mut guard) = self.guard.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        if let Some(mut input) = guard.stdin.take() {
            // A guard that is gone keeps everything, too.
            let _gone = input.write_all(b"keep\n");
        }
        let _status = guard.wait();
        // After a SIGKILL the pid file stays behind and would be read as the next server's.
        let _absent = fs::remove_file(self.data_dir().join("postmaster.pid"));
    }

    pub(crate) fn wait(&self, what: &str, done: impl Fn() -> bool) {
        let start = Instant::now();
        while !done() {
            let log = || fs::read_to_string(self.log()).unwrap_or_default();
            assert!(start.elapsed() < PATIENCE, "waited {PATIENCE:?} for {what}; its log:\n{}", log());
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
    fn what_was_committed_is_there_after_a_kill_and_after_a_restart() {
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
