//! Real servers for tests. Nothing here is part of the product.
//!
//! A server lives in a temporary directory and on a free loopback port. It ends with the value
//! that started it, and also when the test's process is killed.

pub mod browser;
pub mod dynamodb;
mod installed;
pub mod mongodb;
pub mod network;
pub mod pooler;
pub mod port;
mod processes;
pub mod server;
pub mod size;
mod standby;
pub mod this_binary;
