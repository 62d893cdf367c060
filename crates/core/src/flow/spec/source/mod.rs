//! The `source` section of a flow document. Each kind of source is described in a file of its own.

mod compression;
mod exec;
mod http;
mod ingest;
mod proxy;
mod section;
mod settings;
mod tcp;
mod websocket;

pub use self::{
    compression::Compression,
    exec::Exec,
    http::HttpSource,
    ingest::{Ingest, IngestSignature, IngestSignatureEncoding},
    proxy::{ProxyProtocol, ProxyUrl},
    section::Readers,
    settings::{FeedEnd, SourceCapabilities, SourceSettings},
    tcp::Tcp,
    websocket::{Subprotocols, WebSocket},
};
use super::ConnectorInfo;

section::define_sources! {
    /// Read the feed from a TCP connection, with or without TLS, that Tenure opens.
    tcp: Tcp(Tcp),
    /// Read the feed from a WebSocket that Tenure opens. The end of a message also ends a record.
    websocket: WebSocket(WebSocket),
    /// Read the feed from the response to an HTTP request: an event stream, a stream of lines, a file, or a URL that is
    /// polled.
    http: Http(HttpSource),
    /// Receive records in POST requests to `/data/FLOW` on any server. The response is sent once the records are
    /// stored.
    ingest: Ingest(Ingest),
    /// Read the feed from the standard output of a command that the operator has configured in `tenure.toml`.
    exec: Exec(Exec),
}
