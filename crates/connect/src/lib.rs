//! Sources, codecs, sinks, and the pipeline that connects them.
//!
//! This crate depends on `core`, but not on the coordination store or the cluster, so a connector cannot write cluster
//! state.
//!
//! ```text
//!   Source --bytes--> Codec --records--> Projection --rows--> Window --batch--> FlowSink
//!                                                              ^                  |
//!                                                              '--- committed ----'
//! ```
//!
//! [`pipeline`] runs each flow as one ordinary async function. It does not depend on a runtime, because it only awaits
//! futures that are passed to it. The group committer for sinks ([`sink::committer`]) is a pure state machine, and the
//! database drivers around it only execute SQL.

pub mod access;
mod attempts;
pub mod bounded;
mod certificate;
pub mod codec;
pub mod compression;
pub mod connectors;
mod dates;
pub mod descriptors;
pub mod disk;
pub mod encoding;
pub mod gauge;
pub mod http;
pub mod keyring;
pub mod latency;
pub mod net;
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
