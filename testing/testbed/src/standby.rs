//! PostgreSQL standbys and faults: replicating a server, failing over to the standby, and freezing a server.

use rustix::process::{Signal, kill_process};

use crate::{processes::wait_until_frozen, server::Postgres};

impl Postgres {
    /// Creates a hot standby: a separate server that replicates this one and serves read queries. Returns once it is
    /// streaming, which takes about two seconds.
    ///
    /// # Panics
    ///
    /// If this server is not running, or the standby fails to start.
    pub fn standby(&self) -> Postgres {
        let standby = Postgres::empty();
        let mut copy = standby.program("pg_basebackup");
        copy.args(["-R", "-X", "stream", "-c", "fast", "--no-sync", "-d", &self.url(), "-D"]).arg(standby.data_dir());
        let out = copy.output().expect("pg_basebackup runs");
        assert!(out.status.success(), "pg_basebackup: {}", String::from_utf8_lossy(&out.stderr));
        standby.start_again();
        let streams = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
        standby.wait("the standby to start replicating", || standby.sql(&standby.url(), streams) == "1");
        standby
    }

    /// Sets `synchronous_standby_names`, and returns once commits wait for those standbys.
    ///
    /// # Panics
    ///
    /// If the server is not running.
    pub fn require_standbys(&self, names: &str) {
        self.sql(&self.url(), &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
        self.sql(&self.url(), "SELECT pg_reload_conf()");
        self.wait("the setting to be read", || self.sql(&self.url(), "SHOW synchronous_standby_names") == names);
        // The setting takes effect only once PostgreSQL's checkpointer process has read it. Force a checkpoint, because
        // the checkpointer reloads its settings before each one.
        self.sql(&self.url(), "CHECKPOINT");
    }

    /// Waits until this standby has replayed everything that `primary` has committed so far.
    ///
    /// # Panics
    ///
    /// If either server is not running, or the standby does not catch up in time.
    pub fn catch_up_with(&self, primary: &Postgres) {
        let end = primary.sql(&primary.url(), "SELECT pg_current_wal_flush_lsn()");
        let has_it = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        self.wait("the standby to catch up", || self.sql(&self.url(), &has_it) == "t");
    }

    /// Disconnects this standby from its primary. Anything committed on the primary from now on is lost in a failover.
    ///
    /// # Panics
    ///
    /// If the standby is not running.
    pub fn stop_following(&self) {
        self.sql(&self.url(), "ALTER SYSTEM SET primary_conninfo = ''");
        self.sql(&self.url(), "SELECT pg_reload_conf()");
        let follows = "SELECT count(*) FROM pg_stat_wal_receiver";
        self.wait("the standby to stop replicating", || self.sql(&self.url(), follows) == "0");
    }

    /// Promotes this standby so that it accepts writes. The former primary is left alone: the caller can stop it,
    /// freeze it, or keep two primaries.
    ///
    /// # Panics
    ///
    /// If this server is not a running standby.
    pub fn promote(&self) {
        assert_eq!(self.sql(&self.url(), "SELECT pg_promote()"), "t", "the standby was not promoted");
    }

    /// Freezes all the server's processes to simulate a hang. The kernel still accepts connections and acknowledges
    /// data, but nothing responds. End the freeze with [`Postgres::thaw`] or [`Postgres::kill9`].
    pub fn freeze(&self) {
        self.signal_all(Signal::STOP);
        // Signal again, to catch processes that the postmaster forked just before it was stopped.
        self.signal_all(Signal::STOP);
    }

    /// Resumes a frozen server.
    pub fn thaw(&self) {
        self.signal_all(Signal::CONT);
    }

    fn signal_all(&self, signal: Signal) {
        for pid in self.processes() {
            // The process may have just exited.
            let _gone = kill_process(pid, signal);
            if signal == Signal::STOP {
                wait_until_frozen(pid.as_raw_pid().cast_unsigned());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{ErrorKind, Read, Write},
        net::TcpStream,
        time::Duration,
    };

    use super::*;

    #[test]
    fn a_standby_replicates_its_primary_and_accepts_writes_after_promotion() {
        let primary = Postgres::start();
        let standby = primary.standby();
        primary.sql(&primary.url(), "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
        standby.catch_up_with(&primary);
        standby.stop_following();
        primary.sql(&primary.url(), "INSERT INTO t VALUES (2)");
        standby.promote();
        standby.sql(&standby.url(), "INSERT INTO t VALUES (3)");
        assert_eq!(standby.sql(&standby.url(), "SELECT n FROM t"), "1\n3");
        assert_eq!(primary.sql(&primary.url(), "SELECT n FROM t"), "1\n2");
    }

    #[test]
    fn a_frozen_server_accepts_connections_but_responds_only_after_it_is_thawed() {
        let server = Postgres::start();
        server.freeze();
        let mut client = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
        // This is an `SSLRequest`, to which the server responds with a single byte.
        client.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let silence = client.read(&mut [0]).unwrap_err();
        assert!(matches!(silence.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{silence}");
        server.thaw();
        client.set_read_timeout(None).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 1);
    }
}
