//! Tests of a single flow: pipeline transcripts, sources, and complete runs with real sockets and files.

mod accounting;
mod acks;
mod answers;
mod backlogs;
mod connectors;
mod conversation;
mod file_periods;
mod http_data;
mod interruptions;
mod linger;
mod live_stage;
mod logins;
mod model;
mod overlaps;
mod pipeline;
mod push;
mod redirects;
mod slow_uploads;
mod sources;
mod stage;
mod tcp_to_sqlite;
mod text_codecs;
mod times;
mod upstream;
mod warm_readers;
mod wire;
