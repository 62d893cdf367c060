//! Connection strings against the real thing: certificates, several hosts, and servers that say nothing.

mod certificates;
mod hosts;
mod reached;
mod silence;
mod tls;
