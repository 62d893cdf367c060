//! A TCP proxy between a sink and its server that can cut the connection at a chosen point of a commit.

#![cfg_attr(not(all(feature = "mysql", feature = "s3")), allow(dead_code, reason = "optional sinks use the rest"))]

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Notify,
};

/// The point at which the proxy cuts the connection.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cut {
    /// The last message of a batch does not reach the server.
    BeforeTheLastMessage,
    /// The last message reaches the server, but the response does not reach the client.
    BeforeTheResponse,
    /// The last message reaches the server, and the server never notices that the client has disconnected.
    LeavingAZombie,
    /// The last byte of the last message is held back until [`Proxy::thaw`], as if the client were frozen.
    Freezing,
}

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    cut: Arc<Mutex<Vec<Cut>>>,
    thawed: Arc<Notify>,
}

impl Proxy {
    pub(crate) async fn start(port: u16) -> Proxy {
        Proxy::rewriting(port, |_| ()).await
    }

    /// Starts a proxy that passes each piece of a response through `rewrite`.
    pub(crate) async fn rewriting(port: u16, rewrite: fn(&mut [u8])) -> Proxy {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let proxy = Proxy { address: listener.local_addr().unwrap(), cut: Arc::default(), thawed: Arc::default() };
        let shared = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                tokio::spawn(forward(client, server, shared.clone(), rewrite));
            }
        });
        proxy
    }

    /// Schedules one cut, for an upcoming batch.
    pub(crate) fn cut_once(&self, cut: Cut) {
        self.cut.lock().unwrap().push(cut);
    }

    pub(crate) fn thaw(&self) {
        self.thawed.notify_one();
    }

    /// Returns true if all scheduled cuts have been made.
    pub(crate) fn has_cut(&self) -> bool {
        self.cut.lock().unwrap().is_empty()
    }
}

/// Byte patterns that identify the last message of a batch, for PostgreSQL, MongoDB, MySQL and a Parquet file.
const LAST_MESSAGE: [&[u8]; 4] =
    [b"WITH advanced AS (UPDATE tenure_flow_fence", b"commitTransaction", b"\x03COMMIT", b"\0\0PAR1"];

async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    Proxy { cut, thawed, .. }: Proxy,
    rewrite: fn(&mut [u8]),
) {
    let (mut up, mut down) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    loop {
        tokio::select! {
            read = client.read(&mut up) => {
                let Ok(1..) = read else { return };
                let mut sent = &up[..read.unwrap()];
                let last = LAST_MESSAGE.iter().any(|last| memchr::memmem::find(sent, last).is_some());
                let where_to = if last { cut.lock().unwrap().pop() } else { None };
                if where_to == Some(Cut::BeforeTheLastMessage) {
                    return;
                }
                if where_to == Some(Cut::Freezing) {
                    server.write_all(sent.split_off(..sent.len() - 1).unwrap()).await.unwrap();
                    thawed.notified().await;
                }
                if server.write_all(sent).await.is_err() {
                    return;
                }
                if where_to == Some(Cut::LeavingAZombie) {
                    drop(client);
                    // Keep the server's connection open until the server closes it.
                    while matches!(server.read(&mut down).await, Ok(1..)) {}
                    return;
                }
                if where_to == Some(Cut::BeforeTheResponse) {
                    // Wait for the server's response, which means that it has committed, and discard it.
                    let _response = server.read(&mut down).await;
                    return;
                }
            }
            read = server.read(&mut down) => {
                let Ok(length @ 1..) = read else { return };
                rewrite(&mut down[..length]);
                if client.write_all(&down[..length]).await.is_err() {
                    return;
                }
            }
        }
    }
}
