//! A TCP connection that notices when its other end is gone.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use rustix::net::sockopt;
use tenure_core::flow::{Reason, reason::Code};
use tokio::net::TcpStream;

use super::names;
use crate::{attempts::first_of, descriptors};

/// A silent connection is asked for a sign of life after this long, ...
const PROBE_AFTER: Duration = Duration::from_secs(15);
/// ... and again after this long, ...
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// ... and given up after so many questions without an answer.
const PROBES: u32 = 3;

/// The next of a name's addresses is tried when the one before has not answered for so long (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to `host:port`, at whichever of its addresses answers.
pub(super) async fn dial(address: &str) -> Result<TcpStream, Reason> {
    dial_where(address, |_| true).await
}

/// The same, at those of its addresses that are allowed.
pub(crate) async fn dial_where(address: &str, is_allowed: impl Fn(IpAddr) -> bool) -> Result<TcpStream, Reason> {
    let unreachable = |error: &dyn std::fmt::Display| {
        Reason::new(Code::SourceUnreachable, format!("cannot connect to {address}: {error}"))
    };
    let addresses = names::addresses(address).await.map_err(|error| unreachable(&error))?;
    let (addresses, refused): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|it| is_allowed(it.ip()));
    if addresses.is_empty() && !refused.is_empty() {
        return Err(unreachable(&"it is outside of the networks that may be called"));
    }
    let stream = any_of(addresses).await.map_err(|refusals| match refusals.into_iter().next() {
        Some(Refusal::NoRoom(reason)) => reason,
        Some(Refusal::Failed(error)) => unreachable(&error),
        None => unreachable(&"the name has no address"),
    })?;
    // What is sent is a hello or a pong: small, and waited for.
    stream.set_nodelay(true).map_err(|error| unreachable(&error))?;
    keep_alive(&stream).map_err(|error| unreachable(&error))?;
    Ok(stream)
}

/// Why there is no connection: because of this node, or of the other end.
enum Refusal {
    NoRoom(Reason),
    Failed(std::io::Error),
}

async fn any_of(addresses: Vec<SocketAddr>) -> Result<TcpStream, Vec<Refusal>> {
    let attempts = addresses.into_iter().map(|address| async move {
        descriptors::room().map_err(Refusal::NoRoom)?;
        TcpStream::connect(address).await.map_err(Refusal::Failed)
    });
    first_of(attempts, HEAD_START).await
}

/// A half-open connection says nothing for ever, like a quiet feed. Only probes tell them apart.
fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_EVERY)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    // While something that was sent is not acknowledged, Linux does not ask but sends it again, for 15 minutes.
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, (PROBE_AFTER + PROBE_EVERY * PROBES).as_millis() as u32)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_asks_a_silent_peer_for_a_sign_of_life() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = dial(&listener.local_addr().unwrap().to_string()).await.unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        let found_dead = sockopt::tcp_keepidle(&stream).unwrap()
            + sockopt::tcp_keepintvl(&stream).unwrap() * sockopt::tcp_keepcnt(&stream).unwrap();
        assert_eq!(found_dead, Duration::from_secs(30));
        assert!(stream.nodelay().unwrap());
        #[cfg(target_os = "linux")]
        assert_eq!(sockopt::tcp_user_timeout(&stream).unwrap(), 30_000, "also while something was sent");
    }

    /// An address that answers nothing at all: its queue is full.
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
    async fn an_address_that_does_not_answer_is_not_waited_for() {
        let (silent, _waiting) = silent().await;
        let alive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = [&silent, &alive].map(|listener| listener.local_addr().unwrap());
        let found = tokio::time::timeout(Duration::from_secs(20), any_of(addresses.into())).await;
        let Ok(Ok(stream)) = found else { panic!("nobody answered") };
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
    }
}
