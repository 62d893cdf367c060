//! Servers for tests: real databases and brokers, a feed server and a fault proxy. Nothing here is in the product.
//!
//! Each real server runs in a temporary directory and on a free loopback port. It exits when the value that started it
//! is dropped, and also when the test process is killed.

mod acceptor;
pub mod browser;
#[cfg(any(feature = "kafka", feature = "mqtt", feature = "mysql", feature = "nats"))]
pub mod certificates;
#[cfg(any(feature = "kafka", feature = "mqtt", feature = "mysql", feature = "nats", feature = "s3"))]
mod daemon;
pub mod dynamodb;
pub mod feed;
mod installed;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod live_feeds;
pub mod manual;
#[cfg(feature = "s3")]
pub mod minio;
pub mod mongodb;
#[cfg(feature = "mqtt")]
pub mod mosquitto;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "nats")]
pub mod nats;
pub mod network;
pub mod pooler;
pub mod port;
pub mod processes;
pub mod proxy;
#[cfg(feature = "kafka")]
pub mod scripted;
pub mod server;
pub mod size;
mod standby;
pub mod this_binary;
#[cfg(any(feature = "mysql", feature = "s3"))]
mod tool;
pub mod upstream;
