//! Opens a TCP connection that never has the same socket at both ends.

use std::io;

use tokio::net::{TcpStream, ToSocketAddrs};

/// Connects like [`TcpStream::connect`], but fails if the socket reaches itself.
///
/// If nothing listens on a local port in the ephemeral range, the kernel can give that very port to the new socket. The
/// socket would then read its own messages, and keep the server from starting.
pub async fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    refuse_own_socket(TcpStream::connect(address).await?)
}

fn refuse_own_socket(stream: TcpStream) -> io::Result<TcpStream> {
    let own = stream.local_addr()?;
    // A connection that the server has already reset has no peer. Its first read reports that.
    if stream.peer_addr().is_ok_and(|peer| peer == own) {
        // An ordinary close would occupy the port for another minute.
        stream.set_zero_linger()?;
        return Err(rustix::io::Errno::CONNREFUSED.into());
    }
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn a_socket_that_reaches_itself_is_refused_and_frees_its_port() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        let error = refuse_own_socket(socket.connect(address).await.unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);

        let _server = TcpListener::bind(address).await.unwrap();
        assert_eq!(connect(address).await.unwrap().peer_addr().unwrap(), address);
    }
}
