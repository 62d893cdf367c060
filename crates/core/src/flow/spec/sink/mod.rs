//! The `sink` section of a flow document. Each kind of sink is described in a file of its own.

mod http;
mod mongodb;
mod postgres;
mod serve;
mod settings;
mod sqlite;
mod stdout;
mod table;

pub use self::{
    http::{BodyLayout, HttpSink},
    mongodb::{FieldType, MongoDbSink},
    postgres::Postgres,
    serve::Serve,
    settings::{Database, MAX_LINGER_PERIOD, PositionStore, SinkCapabilities, SinkSettings},
    sqlite::{ONE_MACHINE, Sqlite},
    stdout::Stdout,
    table::{OnConflict, Table},
};
use super::{ConnectorInfo, connector::connector_enum};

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
        /// Send the records to a URL in POST requests. Delivery is at least once if the feed can resume.
        Http(HttpSink),
        /// Serve the feed in response to GET requests to `/data/FLOW` on any server. Nothing is stored: the source is opened
        /// for each reader, at the position in the reader's `Last-Event-ID` header.
        Serve(Serve),
    }
}
