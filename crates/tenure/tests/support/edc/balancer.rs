//! A TCP load balancer without health checks.

use std::net::{Ipv4Addr, SocketAddr};

use tenure_testbed::port::free_port;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

/// Passes each connection to the next of `backends` that accepts it. Listens on all addresses of the sandbox, which are
/// loopback addresses, and returns the port.
pub(super) async fn start(backends: Vec<SocketAddr>) -> u16 {
    let port = free_port();
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await.expect("the port is free");
    tokio::spawn(async move {
        let mut backends = backends;
        while let Ok((client, _)) = listener.accept().await {
            backends.rotate_left(1);
            tokio::spawn(forward(client, backends.clone()));
        }
    });
    port
}

async fn forward(mut client: TcpStream, backends: Vec<SocketAddr>) {
    for backend in backends {
        if let Ok(mut server) = TcpStream::connect(backend).await {
            let _or_is_closed = client.set_nodelay(true).and(server.set_nodelay(true));
            let _or_broke = copy_bidirectional(&mut client, &mut server).await;
            return;
        }
    }
}
