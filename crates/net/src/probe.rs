//! Finds out whether a server is reachable, without opening a connection that its program could see.
//!
//! A second connection could replace a feed's only one, or count against a rate limit. On Linux, the probe therefore
//! delays the last packet of the TCP handshake, and sends a reset instead. Load balancers check their servers like this.

use std::{io, net::SocketAddr, time::Duration};

use rustix::{
    io::Errno,
    net::{AddressFamily, SocketType, connect, socket, sockopt},
};
use tenure_document::flow::{Reason, reason::Code};
use tokio::task::spawn_blocking;

use crate::{attempts::first_success, dial::CONNECTION_ATTEMPT_DELAY, reach::Reach};

/// The timeout for one address. It allows for one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// Maximum number of a host's addresses that are tried. Each attempt occupies a thread.
const MAX_ADDRESSES: usize = 4;

/// Fails unless `host:port` accepts connections at one of its addresses within `reach`.
pub async fn probe(address: &str, reach: &Reach, is_encrypted: bool) -> Result<(), Reason> {
    let unreachable = |error: &dyn std::fmt::Display| {
        Reason::new(Code::SourceUnreachable, format!("cannot connect to {address}: {error}"))
    };
    let mut addresses = reach.addresses(address, is_encrypted).await.map_err(|error| unreachable(&error))?;
    addresses.truncate(MAX_ADDRESSES);
    // The kernel completes the handshake after 200 ms, so the reset must not wait for a busy runtime.
    let attempts = addresses.into_iter().map(|address| async move { spawn_blocking(move || knock(address)).await? });
    first_success(attempts, CONNECTION_ATTEMPT_DELAY).await.map_err(|errors| match errors.first() {
        Some(error) => unreachable(error),
        None => unreachable(&"the host name resolves to no address"),
    })
}

fn knock(address: SocketAddr) -> io::Result<()> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket(family, SocketType::STREAM, None)?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(PROBE_TIMEOUT))?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_quickack(&socket, false)?;
    match rustix::io::retry_on_intr(|| connect(&socket, &address)) {
        Ok(()) | Err(Errno::ISCONN) => Ok(()),
        Err(Errno::INPROGRESS | Errno::ALREADY) => Err(io::ErrorKind::TimedOut.into()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_server_does_not_accept_a_connection_from_a_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(probe(&address.to_string(), &Reach::anywhere(), false).await, Ok(()));
        let client = TcpStream::connect(address).unwrap();
        assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn a_probe_fails_if_the_port_is_closed_or_the_address_is_not_allowed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let error =
            probe(&listener.local_addr().unwrap().to_string(), &Reach::public_and(&[]), false).await.unwrap_err();
        assert!(error.detail.contains("outside the allowed networks"), "{error}");
        // The client's port is in use, but nothing listens on it.
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let error = probe(&client.local_addr().unwrap().to_string(), &Reach::anywhere(), false).await.unwrap_err();
        assert!(error.code == Code::SourceUnreachable && error.detail.contains("refused"), "{error}");
    }
}
