//! A TCP proxy between a sink and its server that can cut the connection at a chosen point of a commit.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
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
}

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    cut: Arc<Mutex<Vec<Cut>>>,
}

impl Proxy {
    pub(crate) async fn start(port: u16) -> Proxy {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let proxy = Proxy { address: listener.local_addr().unwrap(), cut: Arc::default() };
        let cut = Arc::clone(&proxy.cut);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                tokio::spawn(forward(client, server, Arc::clone(&cut)));
            }
        });
        proxy
    }

    /// Schedules one cut, for an upcoming batch.
    pub(crate) fn cut_once(&self, cut: Cut) {
        self.cut.lock().unwrap().push(cut);
    }

    /// Returns true if all scheduled cuts have been made.
    pub(crate) fn has_cut(&self) -> bool {
        self.cut.lock().unwrap().is_empty()
    }
}

/// Byte patterns that identify the last message of a batch, for PostgreSQL and for MongoDB.
const LAST_MESSAGE: [&[u8]; 2] = [b"WITH advanced AS (UPDATE tenure_flow_fence", b"commitTransaction"];

async fn forward(mut client: TcpStream, mut server: TcpStream, cut: Arc<Mutex<Vec<Cut>>>) {
    let (mut up, mut down) = (vec![0; 1 << 20], vec![0; 1 << 20]);
    loop {
        tokio::select! {
            read = client.read(&mut up) => {
                let Ok(1..) = read else { return };
                let sent = &up[..read.unwrap()];
                let last = LAST_MESSAGE.iter().any(|last| memchr::memmem::find(sent, last).is_some());
                let where_to = if last { cut.lock().unwrap().pop() } else { None };
                if where_to == Some(Cut::BeforeTheLastMessage) {
                    return;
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
                let Ok(1..) = read else { return };
                if client.write_all(&down[..read.unwrap()]).await.is_err() {
                    return;
                }
            }
        }
    }
}
