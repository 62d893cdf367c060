//! Installs the servers for the `mysql` and `s3` sinks that Debian does not package.

use crate::{
    conda, debian,
    steps::{Failed, program_dir},
};

/// Programs from conda-forge that are installed together.
pub(crate) struct SinkPrograms {
    /// The xtask command that installs them, and their directory in `target`.
    pub(crate) task: &'static str,
    pub(crate) title: &'static str,
    /// The environment variable that names their directory. Set it to use an existing installation.
    pub(crate) variable: &'static str,
    /// The text in the names of the tests that need them.
    pub(crate) tests: &'static str,
    packages: &'static [&'static str],
}

pub(crate) const MYSQL: SinkPrograms = SinkPrograms {
    task: "mysql",
    title: "MySQL",
    variable: "TENURE_MYSQL_BIN",
    tests: "on_mysql",
    packages: &["mysql-server=9", "mysql-client=9"],
};
pub(crate) const MINIO: SinkPrograms = SinkPrograms {
    task: "minio",
    title: "MinIO and DuckDB",
    variable: "TENURE_MINIO_BIN",
    tests: "s3",
    packages: &["minio-server>=2025", "duckdb-cli=1.5"],
};

impl SinkPrograms {
    /// Returns the directory of the programs, if they are installed.
    pub(crate) fn installed(&self) -> Option<String> {
        let dir = program_dir(&format!("{}/bin", self.task)).canonicalize().ok();
        let dir = dir.filter(|dir| dir.join(self.task).exists());
        std::env::var(self.variable).ok().or(dir.map(|dir| dir.to_string_lossy().into_owned()))
    }

    /// Returns the directory of the programs, and installs them if necessary.
    pub(crate) fn install(&self) -> Result<String, Failed> {
        if self.installed().is_none() {
            conda::install(self.title, self.packages, &program_dir(self.task), self.variable)?;
        }
        self.installed().ok_or_else(|| Failed(format!("installed {}, but cannot find the programs", self.title)))
    }

    /// Installs the programs, and prints the variable that points to them.
    pub(crate) fn print(&self) -> Result<(), Failed> {
        self.install().map(|dir| println!("{}={dir}", self.variable))
    }
}

/// Installs all servers, and returns the environment variables that point to them.
pub(crate) fn for_benchmark() -> Result<Vec<(String, String)>, Failed> {
    debian::require(debian::MARIADB)?;
    [MYSQL, MINIO].iter().map(|programs| Ok((programs.variable.to_owned(), programs.install()?))).collect()
}
