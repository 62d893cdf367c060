//! The I/O layer of `tenure verify`. It reads facts from a sink, and writes only to install or remove the audit trail.

#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
mod postgres;
mod queries;
#[cfg(feature = "s3")]
mod s3;
mod sqlite;
mod trail;

use std::{fmt, time::Duration};

use tenure_document::flow::{Reason, reason::Code, spec::Database};
use tenure_sinks::built;
pub use trail::{install, remove};

use crate::{
    fence::Fences,
    finding::Finding,
    moment::SinkFacts,
    target::{CheckedSink, CheckedTable},
    trail::TrailSummary,
};

/// The reason why a sink could not be queried. Nothing was checked, and nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VerifyError {
    /// A file, table, column or secret does not exist.
    Missing(String),
    /// The sink cannot be reached.
    Unreachable(String),
    /// The sink rejected the query, or the query timed out.
    Refused(String),
}

impl fmt::Display for VerifyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (VerifyError::Missing(what) | VerifyError::Unreachable(what) | VerifyError::Refused(what)) = self;
        f.write_str(what)
    }
}

impl From<Reason> for VerifyError {
    fn from(reason: Reason) -> VerifyError {
        let detail = reason.detail.to_string();
        match reason.code {
            Code::SecretMissing => VerifyError::Missing(detail),
            Code::SinkUnreachable => VerifyError::Unreachable(detail),
            _ => VerifyError::Refused(detail),
        }
    }
}

/// A sink that has been opened for queries.
pub enum OpenSink {
    /// A SQLite database file.
    Sqlite(sqlite::File),
    /// A connection to a PostgreSQL server.
    Postgres(Box<postgres::OpenServer>),
    /// A client of a MongoDB replica set.
    #[cfg(feature = "mongodb")]
    MongoDb(mongodb::OpenMongoDb),
    /// A prefix in an S3 bucket.
    #[cfg(feature = "s3")]
    S3(s3::OpenS3),
    /// A MySQL or MariaDB database.
    #[cfg(feature = "mysql")]
    MySql(mysql::OpenMySql),
}

impl OpenSink {
    /// Opens a sink read-only. `limit` is the timeout for each statement.
    ///
    /// # Errors
    /// The sink does not exist or cannot be reached.
    pub async fn open(database: &Database, limit: Duration) -> Result<OpenSink, VerifyError> {
        Ok(match database {
            Database::Sqlite(path) => OpenSink::Sqlite(sqlite::File::open(path, limit)?),
            Database::Postgres(url) => OpenSink::Postgres(Box::new(postgres::OpenServer::open(url, limit).await?)),
            #[cfg(feature = "mongodb")]
            Database::MongoDb(url) => OpenSink::MongoDb(mongodb::OpenMongoDb::open(url, limit).await?),
            #[cfg(feature = "mysql")]
            Database::MySql(url) => OpenSink::MySql(mysql::OpenMySql::open(url, limit).await?),
            #[cfg(feature = "s3")]
            Database::S3(location) => OpenSink::S3(s3::OpenS3::open(location, limit)?),
            #[allow(unreachable_patterns, reason = "a build with all features can open every database")]
            other => return Err(built::not_built(other.kind()).into()),
        })
    }

    /// Returns the sink's display name, which contains no secrets.
    pub fn name(&self) -> String {
        match self {
            OpenSink::Sqlite(file) => file.name(),
            OpenSink::Postgres(server) => server.name(),
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(database) => database.name(),
            #[cfg(feature = "s3")]
            OpenSink::S3(database) => database.name(),
            #[cfg(feature = "mysql")]
            OpenSink::MySql(database) => database.name(),
        }
    }

    /// Reads all facts about the target from a single snapshot.
    ///
    /// # Errors
    /// The sink does not respond, or lacks a column that was specified.
    pub async fn read_facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        match self {
            OpenSink::Sqlite(file) => file.read_facts(target),
            OpenSink::Postgres(server) => server.read_facts(target).await,
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(database) => Box::pin(database.read_facts(target)).await,
            #[cfg(feature = "s3")]
            OpenSink::S3(database) => Box::pin(database.read_facts(target)).await,
            #[cfg(feature = "mysql")]
            OpenSink::MySql(database) => Box::pin(database.read_facts(target)).await,
        }
    }

    /// Checks that the tables named on the command line exist. Tables taken from a flow document are not checked,
    /// because they are only created when the flow first claims the sink.
    ///
    /// # Errors
    /// A table does not exist, or the sink does not respond.
    pub async fn check_tables(&self, target: &CheckedSink) -> Result<(), VerifyError> {
        for CheckedTable { name, .. } in target.tables.iter().filter(|_| !target.documented) {
            let exists = match self {
                OpenSink::Sqlite(file) => file.has(name),
                OpenSink::Postgres(server) => server.has(name).await,
                #[cfg(feature = "mongodb")]
                OpenSink::MongoDb(database) => database.has(name).await,
                #[cfg(feature = "s3")]
                OpenSink::S3(database) => database.has(name).await,
                #[cfg(feature = "mysql")]
                OpenSink::MySql(database) => database.has(name).await,
            }?;
            if !exists {
                return Err(VerifyError::Missing(format!("{} has no table {name}; check `--table`", self.name())));
            }
        }
        Ok(())
    }

    /// Reads only the fence rows. Returns `None` if the fence table does not exist.
    ///
    /// # Errors
    /// The sink does not respond.
    pub async fn fences(&self) -> Result<Option<Fences>, VerifyError> {
        match self {
            OpenSink::Sqlite(file) => file.fences(),
            OpenSink::Postgres(server) => server.fences().await,
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(database) => Box::pin(database.fences()).await,
            #[cfg(feature = "s3")]
            OpenSink::S3(database) => Box::pin(database.fences()).await,
            #[cfg(feature = "mysql")]
            OpenSink::MySql(database) => Box::pin(database.fences()).await,
        }
    }

    /// Reads and checks the audit trail, in the same snapshot as the fence rows. In PostgreSQL, the target's rows are
    /// also compared with the trail.
    ///
    /// # Errors
    /// The sink has no audit trail, or does not respond.
    pub async fn audit(&self, target: &CheckedSink) -> Result<(TrailSummary, Vec<Finding>), VerifyError> {
        match self {
            OpenSink::Sqlite(file) => file.audit(),
            OpenSink::Postgres(server) => server.audit(target).await,
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(_) => Err(no_triggers(&self.name())),
            #[cfg(feature = "s3")]
            OpenSink::S3(_) => Err(no_triggers(&self.name())),
            #[cfg(feature = "mysql")]
            OpenSink::MySql(_) => Err(no_triggers(&self.name())),
        }
    }
}

/// Runs a script returned by [`install`] or [`remove`].
///
/// # Errors
/// The sink does not respond or rejects the script. Nothing was changed in that case.
pub async fn run(database: &Database, script: &str) -> Result<(), VerifyError> {
    match database {
        Database::Sqlite(path) => sqlite::run(path, script),
        Database::Postgres(url) => postgres::run(url, script).await,
        other => Err(no_triggers(other.kind())),
    }
}

fn no_triggers(sink: &str) -> VerifyError {
    VerifyError::Refused(format!(
        "{sink}: an audit trail requires triggers, which Tenure provides only for PostgreSQL and SQLite; use \
         `--watch` to monitor the fences instead"
    ))
}

fn no_trail(name: &str) -> VerifyError {
    VerifyError::Missing(format!(
        "{name} has no {} table; start an audit trail with `tenure verify --install-audit --apply`",
        crate::trail::AUDIT_TABLE
    ))
}
