//! Sources, codecs, sinks, and the pipeline between them. Knows `core`; knows nothing of the
//! coordination store or the cluster: a connector cannot write cluster state.
//!
//! ```text
//!   Source --bytes--> Codec --records--> Projection --rows--> Window --batch--> FlowSink
//!                                                              ^                  |
//!                                                              '---- settled -----'
//! ```
//!
//! [`pipeline`] is one ordinary async function per flow, free of any runtime: it awaits only what
//! it is handed. The sinks' group committer ([`sink::committer`]) is a pure machine; the shells
//! beside it only speak SQL.

pub mod access;
mod attempts;
pub mod bounded;
mod certificate;
pub mod codec;
pub mod connectors;
mod dates;
pub mod descriptors;
pub mod disk;
pub mod encoding;
pub mod gauge;
pub mod http;
pub mod keyring;
pub mod memory;
pub mod pem;
pub mod percent;
pub mod pipeline;
pub mod reach;
pub mod record;
pub mod rows;
pub mod secret;
pub mod sink;
pub mod source;
pub mod stop;
mod timestamp;
pub mod unsealing;
pub mod world;
