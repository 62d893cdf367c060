//! A TCP proxy that delays data without limiting throughput, like a long network link.
//!
//! Connections are served by threads, because Tokio's timers would add up to a millisecond in each direction.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use tenure_testbed::port::free_port;
use tokio::{net::TcpListener, task::JoinHandle};

/// Maximum number of bytes in one read.
const MAX_CHUNK_BYTES: usize = 64 * 1024;
/// Maximum number of reads in flight in one direction. It is far more than a connection sends in one round trip.
const MAX_CHUNKS_IN_FLIGHT: usize = 4096;

/// A proxy in front of a loopback port. It stops accepting connections when dropped.
pub(crate) struct Proxy {
    port: u16,
    upstream_port: u16,
    /// The delay in each direction, in microseconds.
    delay: Arc<AtomicU64>,
    acceptor: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy that adds no delay yet.
    pub(crate) async fn start(upstream_port: u16) -> Proxy {
        let (port, delay) = (free_port(), Arc::new(AtomicU64::new(0)));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.expect("the proxy listens");
        let acceptor = tokio::spawn(accept(listener, upstream_port, delay.clone()));
        Proxy { port, upstream_port, delay, acceptor }
    }

    /// Changes a URL of the upstream so that it points to the proxy.
    pub(crate) fn url(&self, upstream: &str) -> String {
        upstream.replacen(&format!(":{}/", self.upstream_port), &format!(":{}/", self.port), 1)
    }

    /// Sets the time that the proxy adds to a round trip, also for open connections.
    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.delay.store(round_trip.as_micros() as u64 / 2, Ordering::Relaxed);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn accept(listener: TcpListener, upstream_port: u16, delay: Arc<AtomicU64>) {
    loop {
        let client = listener.accept().await.and_then(|(client, _)| client.into_std()).expect("the proxy accepts");
        let upstream = TcpStream::connect((Ipv4Addr::LOCALHOST, upstream_port)).expect("the upstream accepts");
        let [client, upstream] = [client, upstream].map(|stream| {
            stream.set_nonblocking(false).and_then(|()| stream.set_nodelay(true)).expect("the socket is configured");
            Arc::new(stream)
        });
        forward(client.clone(), upstream.clone(), delay.clone());
        forward(upstream, client, delay.clone());
    }
}

/// Forwards one direction of a connection until either side closes. One thread reads while the other one waits, so the
/// delays of successive chunks overlap.
fn forward(from: Arc<TcpStream>, to: Arc<TcpStream>, delay: Arc<AtomicU64>) {
    let (sender, in_flight) = mpsc::sync_channel(MAX_CHUNKS_IN_FLIGHT);
    thread::spawn(move || {
        let mut buffer = vec![0; MAX_CHUNK_BYTES];
        while let Ok(length @ 1..) = from.as_ref().read(&mut buffer) {
            let arrival = Instant::now() + Duration::from_micros(delay.load(Ordering::Relaxed));
            if sender.send((arrival, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (arrival, chunk) in in_flight {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            if to.as_ref().write_all(&chunk).is_err() {
                break;
            }
        }
        // This also ends the thread that reads in the other direction. It fails only if the socket is already closed.
        let _closed = to.shutdown(Shutdown::Both);
    });
}
