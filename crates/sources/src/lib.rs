//! The sources, which read the bytes of a feed from its upstream. [`opener`] opens the source that a flow names.

mod admission;
mod answered;
mod broker;
#[cfg(any(feature = "kafka", feature = "mqtt", feature = "nats"))]
pub mod broker_data;
mod broker_opener;
pub mod broker_rules;
#[cfg(any(feature = "kafka", feature = "mqtt", feature = "nats"))]
mod broker_socket;
mod bytes;
mod conversation;
mod conversion;
mod decompressed;
mod duplex;
mod events;
pub mod exec;
mod handshake;
mod http;
pub mod ingest;
#[cfg(feature = "kafka")]
pub mod kafka;
mod login;
#[cfg(feature = "mqtt")]
pub mod mqtt;
#[cfg(feature = "nats")]
pub mod nats;
pub mod opener;
mod outbox;
pub mod paging;
mod placeholders;
mod reach;
mod read_ahead;
mod registry;
mod request;
mod saved;
mod read_to_end;
mod spawner;
mod tcp;
#[cfg(any(feature = "kafka", feature = "mqtt", feature = "nats"))]
pub mod tunnel;
mod websocket;
mod websocket_frames;
