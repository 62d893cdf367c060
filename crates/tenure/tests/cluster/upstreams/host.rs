//! Shared code for the mock upstreams: a listener, a count of the records sent, and a list of the rules that clients
//! broke.

use std::{
    fmt::Display,
    future::Future,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use futures_util::{SinkExt, StreamExt};
use serde_json::Value;
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_tungstenite::{
    WebSocketStream, accept_hdr_async,
    tungstenite::{
        Message,
        handshake::server::{Request, Response},
        protocol::{CloseFrame, frame::coding::CloseCode},
    },
};

use crate::support::cluster::TIMEOUT;

/// The reason that a connection ended early.
pub(crate) enum Disconnect {
    /// The client broke the given rule of the mock upstream, which now drops all new connections.
    Rule(String),
    /// The client disconnected.
    Gone,
}

impl<E: std::error::Error> From<E> for Disconnect {
    fn from(_: E) -> Disconnect {
        Disconnect::Gone
    }
}

/// Checks a rule of the upstream. If `is_kept` is false, returns a violation with the description `what`.
pub(crate) fn rule(is_kept: bool, what: impl Display) -> Result<(), Disconnect> {
    if is_kept { Ok(()) } else { Err(Disconnect::Rule(what.to_string())) }
}

/// A mock upstream's record of its connections, the records it sent and the rules that clients broke.
#[derive(Default)]
pub(crate) struct UpstreamLog {
    sent: AtomicU64,
    pub(crate) connections: AtomicU64,
    pub(crate) readers: AtomicU64,
    broken: Mutex<Vec<String>>,
}

impl UpstreamLog {
    /// Returns the number of the next record, counting from 1. Returns `None` once the number of records sent has
    /// reached the limit `of`.
    pub(crate) fn next(&self, of: u64) -> Option<u64> {
        let next = self.sent.load(Ordering::Relaxed) + 1;
        (next <= of).then(|| self.sent.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Returns the number of records sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the rules that clients have broken.
    pub(crate) fn broken(&self) -> Vec<String> {
        self.broken.lock().expect("nobody panicked").clone()
    }
}

/// Listens on a free port and runs `serve` for each connection. After any client has broken one of the mock upstream's
/// rules, new connections are dropped. The listener runs until the runtime shuts down.
pub(crate) async fn open<F, V>(serve: F) -> (u16, Arc<UpstreamLog>)
where
    F: Fn(TcpStream, Arc<UpstreamLog>) -> V + Send + 'static,
    V: Future<Output = Result<(), Disconnect>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("its address").port();
    let log = Arc::new(UpstreamLog::default());
    let held = Arc::clone(&log);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            log.connections.fetch_add(1, Ordering::Relaxed);
            if !log.broken().is_empty() {
                continue;
            }
            let (visit, log) = (serve(stream, Arc::clone(&log)), Arc::clone(&log));
            tokio::spawn(async move {
                log.readers.fetch_add(1, Ordering::Relaxed);
                if let Err(Disconnect::Rule(rule)) = visit.await {
                    log.broken.lock().expect("nobody panicked").push(rule);
                }
                log.readers.fetch_sub(1, Ordering::Relaxed);
            });
        }
    });
    (port, held)
}

/// The server's end of a WebSocket connection.
pub(crate) struct Peer(pub(crate) WebSocketStream<TcpStream>);

impl Peer {
    /// Accepts the WebSocket handshake. Fails with an error that blames the client if the client requests any path
    /// other than `path`.
    pub(crate) async fn accept(stream: TcpStream, path: &str) -> Result<Peer, Disconnect> {
        let mut requested = String::new();
        #[allow(clippy::result_large_err, reason = "the library requires this error type")]
        let see = |request: &Request, response: Response| {
            requested = request.uri().to_string();
            Ok(response)
        };
        let socket = accept_hdr_async(stream, see).await?;
        rule(requested == path, format!("requested the path {requested}"))?;
        Ok(Peer(socket))
    }

    /// Returns the client's next text message, which must arrive within `TIMEOUT`.
    pub(crate) async fn text(&mut self) -> Result<String, Disconnect> {
        loop {
            match timeout(TIMEOUT, self.0.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => return Ok(text.to_string()),
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => (),
                Ok(Some(Ok(other))) if !other.is_close() => return Err(Disconnect::Rule(format!("sent {other:?}"))),
                Ok(_) => return Err(Disconnect::Gone),
                Err(_) => return Err(Disconnect::Rule("sent nothing in time".to_owned())),
            }
        }
    }

    /// Returns the client's next text message, which must be valid JSON.
    pub(crate) async fn json(&mut self) -> Result<Value, Disconnect> {
        let text = self.text().await?;
        serde_json::from_str(&text).map_err(|error| Disconnect::Rule(format!("sent {text}: {error}")))
    }

    pub(crate) async fn send_json(&mut self, what: Value) -> Result<(), Disconnect> {
        Ok(self.0.send(Message::text(what.to_string())).await?)
    }

    /// Sends a close frame and waits for the client to close the connection.
    pub(crate) async fn leave(mut self) -> Result<(), Disconnect> {
        self.0.close(Some(CloseFrame { code: CloseCode::Away, reason: "".into() })).await?;
        while self.0.next().await.is_some_and(|message| message.is_ok()) {}
        Ok(())
    }

    /// Keeps the connection open until the client closes it.
    pub(crate) async fn stay(mut self) -> Result<(), Disconnect> {
        while self.0.next().await.is_some_and(|message| message.is_ok()) {}
        Ok(())
    }
}
