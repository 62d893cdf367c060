//! The accept loop of the servers that run inside the test process.

use std::{
    net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

/// Serves each connection on its own thread. Dropping it closes the port, but not the open connections.
#[derive(Debug)]
pub(crate) struct Acceptor {
    pub(crate) address: SocketAddr,
    connections: Arc<AtomicUsize>,
}

impl Acceptor {
    /// Calls `serve` with each connection and its index, starting at 0.
    pub(crate) fn start(at: impl ToSocketAddrs, serve: impl Fn(TcpStream, usize) + Send + Sync + 'static) -> Acceptor {
        let listener = TcpListener::bind(at).expect("a free port");
        let acceptor = Acceptor { address: listener.local_addr().expect("its address"), connections: Arc::default() };
        let (connections, serve) = (Arc::downgrade(&acceptor.connections), Arc::new(serve));
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Some(number) = connections.upgrade().map(|it| it.fetch_add(1, Ordering::SeqCst)) else { return };
                let serve = Arc::clone(&serve);
                thread::spawn(move || serve(stream, number));
            }
        });
        acceptor
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        // Wake the accepting thread, which exits because its counter is gone.
        self.connections = Arc::default();
        drop(TcpStream::connect(self.address));
    }
}
