//! Allocates ports that will still be free when a server restarts.

use std::net::SocketAddr;

/// Returns a loopback address that neither an outgoing connection nor another test takes while its server is down.
///
/// # Panics
///
/// If all such ports are in use.
pub fn free_address() -> SocketAddr {
    tenure_fleet::ports::free_address().expect("a free loopback port")
}

/// Returns the port of a [`free_address`].
pub fn free_port() -> u16 {
    free_address().port()
}
