//! The thin shell: asks a sink for facts, and changes nothing but what the audit trail needs.

#[cfg(feature = "mongodb")]
mod mongodb;
mod postgres;
mod questions;
mod sqlite;
mod trail;

use std::{fmt, time::Duration};

use tenure_core::flow::{Reason, reason::Code, spec::Database};

use super::{
    fence::Fences,
    finding::Finding,
    moment::SinkFacts,
    target::{CheckedSink, CheckedTable},
    trail::TrailSummary,
};

pub use trail::{install, remove};

/// Why a sink could not be asked. Nothing was found out, and nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Trouble {
    /// There is no such file, table, column, or secret.
    Missing(String),
    /// It does not answer.
    Unreachable(String),
    /// It refuses, or did not answer in time.
    Refused(String),
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Trouble::Missing(what) | Trouble::Unreachable(what) | Trouble::Refused(what)) = self;
        f.write_str(what)
    }
}

impl From<Reason> for Trouble {
    fn from(reason: Reason) -> Trouble {
        let detail = reason.detail.to_string();
        match reason.code {
            Code::SecretMissing => Trouble::Missing(detail),
            Code::SinkUnreachable => Trouble::Unreachable(detail),
            _ => Trouble::Refused(detail),
        }
    }
}

/// A sink, open for questions.
pub enum OpenSink {
    /// A database file.
    Sqlite(sqlite::File),
    /// A connection to a server.
    Postgres(Box<postgres::OpenServer>),
    /// A client of a replica set.
    #[cfg(feature = "mongodb")]
    MongoDb(mongodb::OpenMongoDb),
}

impl OpenSink {
    /// Opens it for reading only. No statement may take longer than `limit`.
    ///
    /// # Errors
    /// It is not there, or does not answer.
    pub async fn open(database: &Database, limit: Duration) -> Result<OpenSink, Trouble> {
        Ok(match database {
            Database::Sqlite(path) => OpenSink::Sqlite(sqlite::File::open(path, limit)?),
            Database::Postgres(url) => OpenSink::Postgres(Box::new(postgres::OpenServer::open(url, limit).await?)),
            #[cfg(feature = "mongodb")]
            Database::MongoDb(url) => OpenSink::MongoDb(mongodb::OpenMongoDb::open(url, limit).await?),
            #[cfg(not(feature = "mongodb"))]
            Database::MongoDb(_) => return Err(tenure_connect::sink::without_mongodb().into()),
        })
    }

    /// What it is called, without a secret.
    pub fn name(&self) -> String {
        match self {
            OpenSink::Sqlite(file) => file.name(),
            OpenSink::Postgres(server) => server.name(),
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(database) => database.name(),
        }
    }

    /// Everything about the target at one moment: one snapshot.
    ///
    /// # Errors
    /// It does not answer, or lacks a column that was named.
    pub async fn moment(&self, target: &CheckedSink) -> Result<SinkFacts, Trouble> {
        match self {
            OpenSink::Sqlite(file) => file.moment(target),
            OpenSink::Postgres(server) => server.moment(target).await,
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(database) => Box::pin(database.moment(target)).await,
        }
    }

    /// Checks that the tables are there that only the person knows of. A document's table comes with
    /// the first claim; a name that somebody typed must be right.
    ///
    /// # Errors
    /// One is not there, or the sink does not answer.
    pub async fn check_tables(&self, target: &CheckedSink) -> Result<(), Trouble> {
        for CheckedTable { name, .. } in target.tables.iter().filter(|_| !target.documented) {
            let there = match self {
                OpenSink::Sqlite(file) => file.has(name),
                OpenSink::Postgres(server) => server.has(name).await,
                #[cfg(feature = "mongodb")]
                OpenSink::MongoDb(database) => database.has(name).await,
            }?;
            if !there {
                return Err(Trouble::Missing(format!("{} has no table {name}; look at `--table`", self.name())));
            }
        }
        Ok(())
    }

    /// The fence rows alone; none if there is no such table.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn fences(&self) -> Result<Option<Fences>, Trouble> {
        match self {
            OpenSink::Sqlite(file) => file.fences(),
            OpenSink::Postgres(server) => server.fences().await,
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(database) => Box::pin(database.fences()).await,
        }
    }

    /// Reads the audit trail and judges it, in one snapshot with the fence rows. In PostgreSQL, the
    /// target's rows are held against it, too.
    ///
    /// # Errors
    /// There is no trail, or the sink does not answer.
    pub async fn audit(&self, target: &CheckedSink) -> Result<(TrailSummary, Vec<Finding>), Trouble> {
        match self {
            OpenSink::Sqlite(file) => file.audit(),
            OpenSink::Postgres(server) => server.audit(target).await,
            #[cfg(feature = "mongodb")]
            OpenSink::MongoDb(_) => Err(no_triggers()),
        }
    }
}

/// Runs a script of [`install`] or [`remove`].
///
/// # Errors
/// The sink does not answer, or refuses; then nothing was changed.
pub async fn run(database: &Database, script: &str) -> Result<(), Trouble> {
    match database {
        Database::Sqlite(path) => sqlite::run(path, script),
        Database::Postgres(url) => postgres::run(url, script).await,
        Database::MongoDb(_) => Err(no_triggers()),
    }
}

fn no_triggers() -> Trouble {
    Trouble::Refused("an audit trail needs triggers, and MongoDB has none; `--watch` follows its fences".to_owned())
}

fn no_trail(name: &str) -> Trouble {
    Trouble::Missing(format!(
        "{name} has no {}; begin one with `tenure verify --install-audit --apply`",
        super::trail::AUDIT
    ))
}
