//! Opens TCP connections, with keepalive probes to detect a dead peer.

use std::{net::SocketAddr, time::Duration};

use rustix::net::sockopt;
use tenure_document::flow::{Reason, reason::Code};
use tenure_system::{descriptors, tcp};
use tokio::net::TcpStream;

use crate::{attempts::first_success, reach::Reach};

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(15);
/// Interval between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of unanswered keepalive probes after which the connection is closed.
const MAX_KEEPALIVE_PROBES: u32 = 3;

/// Delay before the next address of a host is tried while the previous attempt is still pending (RFC 8305).
pub(crate) const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to `host:port`, using the first of its addresses within `reach` that accepts. `is_encrypted` is true if the
/// connection will use TLS.
pub async fn dial(address: &str, reach: &Reach, is_encrypted: bool) -> Result<TcpStream, Reason> {
    dial_named(address, address, reach, is_encrypted).await
}

/// Connects like [`dial`]. Errors refer to the server as `name`.
pub(crate) async fn dial_named(
    address: &str,
    name: &str,
    reach: &Reach,
    is_encrypted: bool,
) -> Result<TcpStream, Reason> {
    let unreachable = |error: &dyn std::fmt::Display| {
        Reason::new(Code::SourceUnreachable, format!("cannot connect to {name}: {error}"))
    };
    let addresses = reach.addresses(address, is_encrypted).await.map_err(|error| unreachable(&error))?;
    let stream = any_of(addresses).await.map_err(|errors| match errors.into_iter().next() {
        Some(DialError::NoDescriptors(reason)) => reason,
        Some(DialError::Failed(error)) => unreachable(&error),
        None => unreachable(&"the host name resolves to no address"),
    })?;
    // Disable Nagle's algorithm. The only outgoing messages are small ones, such as the `hello` and pongs, and the
    // upstream is waiting for them.
    stream.set_nodelay(true).map_err(|error| unreachable(&error))?;
    keep_alive(&stream).map_err(|error| unreachable(&error))?;
    Ok(stream)
}

/// Why a connection attempt failed: this node is out of file descriptors, or the connect call failed.
enum DialError {
    NoDescriptors(Reason),
    Failed(std::io::Error),
}

async fn any_of(addresses: Vec<SocketAddr>) -> Result<TcpStream, Vec<DialError>> {
    let attempts = addresses.into_iter().map(|address| async move {
        descriptors::room().map_err(DialError::NoDescriptors)?;
        tcp::connect(address).await.map_err(DialError::Failed)
    });
    first_success(attempts, CONNECTION_ATTEMPT_DELAY).await
}

/// Enables TCP keepalive. Without probes, a half-open connection is indistinguishable from an idle feed.
fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_DELAY)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, MAX_KEEPALIVE_PROBES)?;
    // Linux sends no probes while data is unacknowledged, and retransmits for 15 minutes instead. Limit that time too.
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(
        stream,
        (KEEPALIVE_DELAY + KEEPALIVE_INTERVAL * MAX_KEEPALIVE_PROBES).as_millis() as u32,
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_has_tcp_keepalive_that_detects_a_dead_peer_in_30_seconds() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = dial(&listener.local_addr().unwrap().to_string(), &Reach::anywhere(), false).await.unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        let found_dead = sockopt::tcp_keepidle(&stream).unwrap()
            + sockopt::tcp_keepintvl(&stream).unwrap() * sockopt::tcp_keepcnt(&stream).unwrap();
        assert_eq!(found_dead, Duration::from_secs(30));
        assert!(stream.nodelay().unwrap());
        #[cfg(target_os = "linux")]
        assert_eq!(
            sockopt::tcp_user_timeout(&stream).unwrap(),
            30_000,
            "the timeout also applies with unacknowledged data"
        );
    }

    /// Returns a listener that never responds to new connections, because its backlog is full.
    async fn silent() -> (std::net::TcpListener, Vec<TcpStream>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let (address, mut waiting) = (listener.local_addr().unwrap(), Vec::new());
        while let Ok(Ok(stream)) = tokio::time::timeout(Duration::from_millis(100), TcpStream::connect(address)).await {
            waiting.push(stream);
        }
        (listener, waiting)
    }

    #[tokio::test]
    async fn an_unresponsive_address_does_not_block_connecting_to_the_next_address() {
        let (silent, _waiting) = silent().await;
        let alive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = [&silent, &alive].map(|listener| listener.local_addr().unwrap());
        let found = tokio::time::timeout(Duration::from_secs(20), any_of(addresses.into())).await;
        let Ok(Ok(stream)) = found else { panic!("no address accepted the connection") };
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
    }
}
