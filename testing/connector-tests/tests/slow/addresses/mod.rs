//! Tests connection strings against real PostgreSQL servers: certificates, multiple hosts, and unresponsive servers.

mod certificates;
mod hosts;
mod client;
mod silence;
mod tls;
