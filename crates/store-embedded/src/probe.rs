//! Finds out what is listening at a peer address.

use std::{io, time::Duration};

use crate::{
    formation::Introduction,
    frame::{self, MAX_HANDSHAKE_BYTES},
    handshake::{Handshake, Welcome, describe, is_rejection},
    transport::{LinkPurpose, Stream, Transport},
};

/// The result of probing a peer address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Probed {
    /// A server of the cluster with this ID.
    Member(u128),
    /// A server that is waiting to bootstrap or join a cluster.
    Newcomer,
    /// Something is listening, but does not accept this process: it has another secret, for example.
    Rejected(String),
    /// Nothing responded: a timeout, a refused connection, or a name that does not resolve.
    Silent(String),
}

/// Connects to `addr` and reports what is listening there. It changes nothing at the other end.
pub async fn probe(transport: &dyn Transport, addr: &str, timeout: Duration) -> Probed {
    match greet(transport, addr, timeout).await {
        Ok(Greeting::Member { cluster, .. }) => Probed::Member(cluster),
        Ok(Greeting::Newcomer(_)) => Probed::Newcomer,
        Err(error) => Probed::from_error(&error),
    }
}

impl Probed {
    pub(crate) fn from_error(error: &io::Error) -> Probed {
        if is_rejection(error) { Probed::Rejected(describe(error)) } else { Probed::Silent(describe(error)) }
    }
}

/// A server's response to a handshake from a process that has not joined a cluster yet.
pub(crate) enum Greeting {
    /// The server belongs to a cluster, and the connection is open for store requests.
    Member {
        cluster: u128,
        stream: Box<dyn Stream>,
    },
    Newcomer(Introduction),
}

pub(crate) async fn greet(transport: &dyn Transport, addr: &str, timeout: Duration) -> io::Result<Greeting> {
    let exchange = async {
        let mut stream = transport.connect(addr, LinkPurpose::Store).await?;
        Handshake::of_newcomer().send(&mut stream).await?;
        match frame::receive(&mut stream, MAX_HANDSHAKE_BYTES).await? {
            Welcome { cluster: Welcome::NO_CLUSTER, .. } => {
                frame::receive(&mut stream, MAX_HANDSHAKE_BYTES).await.map(Greeting::Newcomer)
            }
            Welcome { cluster, .. } => Ok(Greeting::Member { cluster, stream }),
        }
    };
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {timeout:?}"));
    tokio::time::timeout(timeout, exchange).await.map_err(timed_out)?
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;
    use crate::transport::TcpTransport;

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        (listener, addr)
    }

    /// Probes a server that sends these bytes and closes the connection.
    async fn responding(response: &[u8]) -> Probed {
        let (listener, addr) = listen().await;
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _hello: Handshake = frame::receive(&mut stream, MAX_HANDSHAKE_BYTES).await.unwrap();
            stream.write_all(response).await.unwrap();
        };
        tokio::join!(probe(&TcpTransport, &addr, TIMEOUT), server).0
    }

    #[tokio::test]
    async fn a_probe_distinguishes_a_cluster_member_from_a_new_server() {
        let welcome = |cluster| frame::encode(&Welcome { cluster, refused: None }).unwrap();
        assert_eq!(responding(&welcome(7)).await, Probed::Member(7));
        let card = frame::encode(&Introduction { id: 1, backs: None }).unwrap();
        assert_eq!(responding(&[welcome(Welcome::NO_CLUSTER), card].concat()).await, Probed::Newcomer);
    }

    #[tokio::test]
    async fn a_probe_treats_an_empty_or_garbled_response_as_a_rejection() {
        for response in [&b""[..], b"HTTP/1.1 400 Bad Request", b"\x15\x03\x03\x00\x02\x02\x0a"] {
            let probed = responding(response).await;
            assert!(matches!(probed, Probed::Rejected(_)), "{response:?}: {probed:?}");
        }
    }

    #[tokio::test]
    async fn a_probe_treats_a_timeout_or_a_refused_connection_as_no_response() {
        let (listener, addr) = listen().await;
        let timed_out = probe(&TcpTransport, &addr, Duration::from_millis(50)).await;
        assert_eq!(timed_out, Probed::Silent("no response within 50ms".to_owned()));
        drop(listener);
        assert_eq!(probe(&TcpTransport, &addr, TIMEOUT).await, Probed::Silent("connection refused".to_owned()));
    }
}
