//! The `sink` section of a flow document. Each kind of sink is described in a file of its own.

mod conflicts;
mod http;
mod listed;
mod mongodb;
mod mysql;
mod postgres;
mod routes;
mod s3;
mod serve;
mod settings;
mod sql;
mod sqlite;
mod stdout;
mod table;

pub use self::{
    conflicts::{Conflicts, OnConflict},
    http::{BodyLayout, HttpSink},
    listed::{ListedCollection, ListedTable},
    mongodb::{FieldType, MongoDbSink},
    mysql::MySqlSink,
    postgres::{CommitLayout, Postgres},
    routes::{MAX_ROUTES, RouteSelection, RowColumn, TableRoute},
    s3::{
        FileLayout, FilePartition, MAX_FILE_BATCH_BYTES, MIN_FILE_PERIOD, ParquetType, S3Checksum, S3Encryption,
        S3Location, S3Sink,
    },
    serve::Serve,
    settings::{MAX_LINGER_PERIOD, PositionStore, SinkCapabilities, SinkSettings},
    sqlite::{ONE_MACHINE, Sqlite},
    stdout::Stdout,
    table::Table,
};
use super::{ConnectorInfo, Secret, connector::connector_enum};

/// The sinks that only run on a node that states the [cargo feature](crate::features) of the same name. `mongodb` is
/// not listed, because nodes of release 0.5.0 can have it without stating it.
pub(crate) const SINK_FEATURES: &[&str] = &[MySqlSink::INFO.key, S3Sink::INFO.key];

connector_enum! {
    /// The sink that a flow's records are written to. Set exactly one.
    Sink: SinkSettings {
        /// Write rows to a PostgreSQL table. The position is stored in the same transaction.
        Postgres(Postgres),
        /// Write rows to a table in an SQLite file. The position is stored in the same transaction. Several nodes on one
        /// machine may share the file.
        Sqlite(Sqlite),
        /// Print the records to the standard output of the node that runs the flow. Useful for inspecting a feed. No
        /// position is stored.
        Stdout(Stdout),
        /// Write documents to a MongoDB collection. The position is stored in the same transaction.
        #[serde(rename = "mongodb")]
        MongoDb(MongoDbSink),
        /// Write rows to a table in MySQL or MariaDB. The position is stored in the same transaction.
        #[serde(rename = "mysql")]
        MySql(MySqlSink),
        /// Write Parquet files to Amazon S3 or a compatible store. The position is committed with each file.
        S3(S3Sink),
        /// Send the records to a URL in POST requests. Delivery is at least once if the feed can resume.
        Http(HttpSink),
        /// Serve the feed in response to GET requests to `/data/FLOW` on any server. Nothing is stored: the source is opened
        /// for each reader, at the position in the reader's `Last-Event-ID` header.
        Serve(Serve),
    }
}

/// Identifies a database as it is written in a flow document. A secret URL is identified by the name of its environment
/// variable or the path of its file. The URL itself is known only to the node that runs the flow.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Database {
    /// A database file, relative to the working directory.
    Sqlite(String),
    /// A PostgreSQL database, by its connection string.
    Postgres(Secret),
    /// A MongoDB database, by its connection string.
    MongoDb(Secret),
    /// A MySQL or MariaDB database, by its connection string.
    MySql(Secret),
    /// A prefix in an S3 bucket.
    S3(Box<S3Location>),
}

/// The address of a [`Database`].
#[derive(Clone, Copy, Debug)]
pub enum DatabaseAddress<'d> {
    /// An address that may be shown to users.
    Plain(&'d str),
    /// A connection string.
    Secret(&'d Secret),
}

impl Database {
    /// Returns the database at the connection string `url`, whose value is `text`. Unless the scheme names another
    /// database, assumes PostgreSQL, whose connection strings need no scheme.
    pub fn at(url: Secret, text: &str) -> Database {
        match text.split([':', '+']).next() {
            Some("mongodb") => Database::MongoDb(url),
            Some("mysql" | "mariadb") => Database::MySql(url),
            _ => Database::Postgres(url),
        }
    }

    /// Returns the key of the sink that writes to this kind of database.
    pub fn kind(&self) -> &'static str {
        match self {
            Database::Sqlite(_) => Sqlite::INFO.key,
            Database::Postgres(_) => Postgres::INFO.key,
            Database::MongoDb(_) => MongoDbSink::INFO.key,
            Database::MySql(_) => MySqlSink::INFO.key,
            Database::S3(_) => S3Sink::INFO.key,
        }
    }

    /// Returns the address as the document gives it.
    pub fn address(&self) -> DatabaseAddress<'_> {
        match self {
            Database::Sqlite(path) => DatabaseAddress::Plain(path),
            Database::S3(location) => DatabaseAddress::Plain(&location.url),
            Database::Postgres(url) | Database::MongoDb(url) | Database::MySql(url) => DatabaseAddress::Secret(url),
        }
    }
}

impl Sink {
    /// Makes the sink connect to `database`. Returns false if the sink writes to another kind of database.
    pub fn set_database(&mut self, database: Database) -> bool {
        match (self, database) {
            (Sink::Postgres(sink), Database::Postgres(url)) => sink.url = url,
            (Sink::MongoDb(sink), Database::MongoDb(url)) => sink.url = url,
            (Sink::MySql(sink), Database::MySql(url)) => sink.url = url,
            // The URL is no secret, and may differ between the flows of a catalog.
            (Sink::S3(sink), Database::S3(location)) => (sink.access_key, sink.secret_key) = location.keys.unzip(),
            (Sink::Sqlite(sink), Database::Sqlite(path)) => sink.path = path,
            _ => return false,
        }
        true
    }
}
