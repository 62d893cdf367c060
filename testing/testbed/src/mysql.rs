//! A real MySQL or MariaDB server, which tests inspect with the server's own client. All methods panic on failure.

use std::{
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use rustix::process::{Signal, geteuid};

use crate::{daemon::Daemon, port::free_port, tool};

/// Settings that make a server small and fast. A killed process loses nothing with them.
const TEST_SETTINGS: [&str; 4] =
    ["--innodb-flush-method=nosync", "--sync-binlog=0", "--performance-schema=OFF", "--innodb-use-native-aio=0"];

/// The product that a server runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MySqlFlavour {
    /// Oracle's MySQL.
    MySql,
    /// MariaDB.
    MariaDb,
}

/// A running server. Its user `tenure` has the password `secret`, and no global privilege.
#[derive(Debug)]
pub struct MySqlServer {
    /// The product.
    pub flavour: MySqlFlavour,
    /// The loopback port.
    pub port: u16,
    daemon: Daemon,
    databases: AtomicU32,
}

impl MySqlFlavour {
    fn program(self, mysql: &str, mariadb: &str) -> String {
        if self == MySqlFlavour::MySql {
            tool::installed("TENURE_MYSQL_BIN", "mysql", mysql)
        } else {
            mariadb.to_owned()
        }
    }
}

impl MySqlServer {
    /// Starts a server with fast settings and the given options.
    pub fn start(flavour: MySqlFlavour, options: &[&str]) -> MySqlServer {
        MySqlServer::start_durable(flavour, &[&TEST_SETTINGS, options].concat())
    }

    /// Starts a server with its default settings and the given options.
    pub fn start_durable(flavour: MySqlFlavour, options: &[&str]) -> MySqlServer {
        let (install, own) = match flavour {
            MySqlFlavour::MySql => ("--initialize-insecure", "--mysqlx=OFF"),
            MySqlFlavour::MariaDb => ("--auth-root-authentication-method=normal --skip-test-db", ""),
        };
        let (port, user) = (free_port(), if geteuid().is_root() { "--user=root" } else { "" });
        // At its start, a server deletes the temporary tables of any other server that has the same `tmpdir`.
        let common = format!(r#"--no-defaults --datadir="$PWD/data" --tmpdir="$PWD" {user}"#);
        let script = format!(
            r#"[ -d data ] || "$0" {common} {install} >install.log 2>&1 || exec cat install.log
            server=$1; shift; exec "$server" {common} {own} --bind-address=127.0.0.1 --port={port} --socket="$PWD/socket" "$@""#
        );
        let programs = [flavour.program("mysqld", "mariadb-install-db"), flavour.program("mysqld", "mariadbd")];
        let daemon = Daemon::new("mysql", &[&["sh", "-c", &script, &programs[0], &programs[1]], options].concat());
        let server = MySqlServer { flavour, port, daemon, databases: AtomicU32::new(0) };
        server.resume();
        server.sql("mysql", "SET sql_log_bin = 0; CREATE USER tenure IDENTIFIED BY 'secret'");
        server
    }

    /// Creates an empty database that belongs to the user `tenure`, and returns its name.
    pub fn database(&self) -> String {
        let name = format!("d{}", self.databases.fetch_add(1, Ordering::Relaxed));
        self.sql("mysql", &format!("CREATE DATABASE {name}; GRANT ALL ON {name}.* TO tenure"));
        name
    }

    /// Returns the connection string of the user `tenure`.
    pub fn url(&self, database: &str) -> String {
        format!("mysql://tenure:secret@127.0.0.1:{}/{database}", self.port)
    }

    /// Returns the command for the server's own client. It logs in as `root`, and prints tab-separated values.
    pub fn client(&self, database: &str) -> Command {
        let mut client = Command::new(self.flavour.program("mysql", "mariadb"));
        client.args(["--no-defaults", "--user=root", "--batch", "--raw", "--skip-column-names", "--unbuffered"]);
        client
            .args(["--default-character-set=utf8mb4", "--socket"])
            .arg(self.daemon.dir().join("socket"))
            .arg(database);
        client
    }

    /// Runs statements as `root`, and returns their output.
    ///
    /// # Errors
    /// Returns the client's message if a statement fails.
    pub fn try_sql(&self, database: &str, sql: &str) -> Result<String, String> {
        tool::run(&mut self.client(database), sql)
    }

    /// Like [`MySqlServer::try_sql`], for statements that must succeed.
    pub fn sql(&self, database: &str, sql: &str) -> String {
        self.try_sql(database, sql).unwrap_or_else(|error| panic!("{sql:.500}: {error}"))
    }

    /// Kills the server, and keeps its data.
    pub fn kill(&self) {
        self.daemon.stop(Signal::KILL);
    }

    /// Starts the server again after [`MySqlServer::kill`].
    pub fn resume(&self) {
        self.daemon.spawn();
        self.daemon.wait_for_log("ready for connections");
    }

    /// Freezes the server's process, or lets it continue.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.daemon.signal(if is_frozen { Signal::STOP } else { Signal::CONT });
    }

    /// Returns the server's process ID.
    pub fn pid(&self) -> u32 {
        self.daemon.pid().expect("the server is running").as_raw_pid().cast_unsigned()
    }
}
