//! A server that follows another one, and what happens to the two: a failover, and a server that is there
//! and does not answer.

use rustix::process::{Signal, kill_process};

use crate::server::Postgres;

impl Postgres {
    /// Makes a hot standby of this server: a server of its own that follows it and answers questions.
    /// Returns when it streams. Takes about two seconds.
    ///
    /// # Panics
    /// If this server does not run, or the copy does not come up.
    pub fn standby(&self) -> Postgres {
        let standby = Postgres::empty();
        let mut copy = standby.program("pg_basebackup");
        copy.args(["-R", "-X", "stream", "-c", "fast", "--no-sync", "-d", &self.url(), "-D"]).arg(standby.data_dir());
        let out = copy.output().expect("pg_basebackup runs");
        assert!(out.status.success(), "pg_basebackup: {}", String::from_utf8_lossy(&out.stderr));
        standby.start_again();
        let streams = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
        standby.wait("the standby to follow", || standby.sql(&standby.url(), streams) == "1");
        standby
    }

    /// Sets `synchronous_standby_names`, and returns once commits wait for those standbys.
    ///
    /// # Panics
    /// If the server does not run.
    pub fn require_standbys(&self, names: &str) {
        self.sql(&self.url(), &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
        self.sql(&self.url(), "SELECT pg_reload_conf()");
        self.wait("the setting to be read", || self.sql(&self.url(), "SHOW synchronous_standby_names") == names);
        // Commits heed the setting only after the checkpointer has read it, which it does before a new checkpoint.
        self.sql(&self.url(), "CHECKPOINT");
    }

    /// On a standby: waits until it has everything that the other server has committed by now.
    ///
    /// # Panics
    /// If one of them does not run, or it does not get there.
    pub fn catch_up_with(&self, primary: &Postgres) {
        let end = primary.sql(&primary.url(), "SELECT pg_current_wal_flush_lsn()");
        let has_it = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        self.wait("the standby to catch up", || self.sql(&self.url(), &has_it) == "t");
    }

    /// On a standby: hears nothing more of its primary. What is committed there from now on is lost in a
    /// failover.
    ///
    /// # Panics
    /// If it does not run.
    pub fn stop_following(&self) {
        self.sql(&self.url(), "ALTER SYSTEM SET primary_conninfo = ''");
        self.sql(&self.url(), "SELECT pg_reload_conf()");
        let follows = "SELECT count(*) FROM pg_stat_wal_receiver";
        self.wait("the standby to stop following", || self.sql(&self.url(), follows) == "0");
    }

    /// Makes a standby a server that takes writes. What becomes of its former primary is the caller's
    /// business: stop it, freeze it, or have two.
    ///
    /// # Panics
    /// If it is no running standby.
    pub fn promote(&self) {
        assert_eq!(self.sql(&self.url(), "SELECT pg_promote()"), "t", "the standby was not promoted");
    }

    /// Stops all processes where they are, like a machine that hangs: the kernel goes on accepting
    /// connections and acknowledging data, and nobody answers. [`Postgres::thaw`] ends it;
    /// [`Postgres::kill9`] works, too.
    pub fn freeze(&self) {
        self.tell_all(Signal::STOP);
        // Whom the postmaster started just before it stood still.
        self.tell_all(Signal::STOP);
    }

    /// Lets a frozen server go on as if nothing had been.
    pub fn thaw(&self) {
        self.tell_all(Signal::CONT);
    }

    fn tell_all(&self, signal: Signal) {
        for pid in self.processes() {
            // A session may have ended in this moment.
            let _gone = kill_process(pid, signal);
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
    fn a_standby_has_what_its_primary_had_and_takes_over() {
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
    fn a_frozen_server_accepts_and_answers_when_it_is_thawed() {
        let server = Postgres::start();
        server.freeze();
        let mut client = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
        // "Do you speak TLS?", to which the answer is one letter.
        client.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let silence = client.read(&mut [0]).unwrap_err();
        assert!(matches!(silence.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{silence}");
        server.thaw();
        client.set_read_timeout(None).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 1);
    }
}
