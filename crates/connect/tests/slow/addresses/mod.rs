//! Tests connection strings against real PostgreSQL servers: certificates, multiple hosts, and unresponsive servers.

mod certificates;
mod hosts;
mod reached;
mod silence;
mod tls;
