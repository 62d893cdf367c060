//! Tests of a single flow: pipeline transcripts, sources, and complete runs with real sockets and files.

mod accounting;
mod connectors;
mod conversation;
mod http_data;
mod interruptions;
mod linger;
mod model;
mod pipeline;
mod push;
mod sources;
mod stage;
mod tcp_to_sqlite;
mod upstream;
