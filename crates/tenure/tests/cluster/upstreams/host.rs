//! Shared code for the mock upstreams: a listener, a count of the records sent, and a list of the rules that clients
//! broke.

use std::{
    fmt::Display,
    future::Future,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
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

/// Maximum time to wait for the client's next message.
const IN_TIME: Duration = Duration::from_secs(5);

/// The reason that a connection ended early.
pub(crate) enum Over {
    /// The client broke the given rule, and is banned.
    Rule(String),
    /// The client disconnected.
    Gone,
}

impl<E: std::error::Error> From<E> for Over {
    fn from(_: E) -> Over {
        Over::Gone
    }
}

/// Returns a rule violation described by `what` unless `is_kept` is true.
pub(crate) fn rule(is_kept: bool, what: impl Display) -> Result<(), Over> {
    if is_kept { Ok(()) } else { Err(Over::Rule(what.to_string())) }
}

/// A mock upstream's record of its connections, the records it sent and the rules that clients broke.
#[derive(Default)]
pub(crate) struct Book {
    sent: AtomicU64,
    pub(crate) connections: AtomicU64,
    pub(crate) readers: AtomicU64,
    broken: Mutex<Vec<String>>,
}

impl Book {
    /// Returns the number of the next record, counting from 1, or `None` once `of` records have been sent.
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

/// Listens on a free port and runs `serve` for each connection. Once a rule has been broken, new connections are
/// dropped. The listener runs until the runtime shuts down.
pub(crate) async fn open<F, V>(serve: F) -> (u16, Arc<Book>)
where
    F: Fn(TcpStream, Arc<Book>) -> V + Send + 'static,
    V: Future<Output = Result<(), Over>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("its address").port();
    let book = Arc::new(Book::default());
    let held = Arc::clone(&book);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            book.connections.fetch_add(1, Ordering::Relaxed);
            if !book.broken().is_empty() {
                continue;
            }
            let (visit, book) = (serve(stream, Arc::clone(&book)), Arc::clone(&book));
            tokio::spawn(async move {
                book.readers.fetch_add(1, Ordering::Relaxed);
                if let Err(Over::Rule(rule)) = visit.await {
                    book.broken.lock().expect("nobody panicked").push(rule);
                }
                book.readers.fetch_sub(1, Ordering::Relaxed);
            });
        }
    });
    (port, held)
}

/// The server's end of a WebSocket connection.
pub(crate) struct Peer(pub(crate) WebSocketStream<TcpStream>);

impl Peer {
    /// Accepts the WebSocket handshake. Requesting any path other than `path` breaks a rule.
    pub(crate) async fn greet(stream: TcpStream, path: &str) -> Result<Peer, Over> {
        let mut asked = String::new();
        #[allow(clippy::result_large_err, reason = "the library requires this error type")]
        let see = |request: &Request, response: Response| {
            asked = request.uri().to_string();
            Ok(response)
        };
        let socket = accept_hdr_async(stream, see).await?;
        rule(asked == path, format!("requested the path {asked}"))?;
        Ok(Peer(socket))
    }

    /// Returns the client's next text message, which must arrive within `READ_TIMEOUT`.
    pub(crate) async fn text(&mut self) -> Result<String, Over> {
        loop {
            match timeout(IN_TIME, self.0.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => return Ok(text.to_string()),
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => (),
                Ok(Some(Ok(other))) if !other.is_close() => return Err(Over::Rule(format!("sent {other:?}"))),
                Ok(_) => return Err(Over::Gone),
                Err(_) => return Err(Over::Rule("sent nothing in time".to_owned())),
            }
        }
    }

    /// Returns the client's next text message, which must be valid JSON.
    pub(crate) async fn json(&mut self) -> Result<Value, Over> {
        let text = self.text().await?;
        serde_json::from_str(&text).map_err(|error| Over::Rule(format!("sent {text}: {error}")))
    }

    pub(crate) async fn say(&mut self, what: Value) -> Result<(), Over> {
        Ok(self.0.send(Message::text(what.to_string())).await?)
    }

    /// Sends a close frame and waits for the client to close the connection.
    pub(crate) async fn leave(mut self) -> Result<(), Over> {
        self.0.close(Some(CloseFrame { code: CloseCode::Away, reason: "".into() })).await?;
        while self.0.next().await.is_some_and(|said| said.is_ok()) {}
        Ok(())
    }

    /// Keeps the connection open until the client closes it.
    pub(crate) async fn stay(mut self) -> Result<(), Over> {
        while self.0.next().await.is_some_and(|said| said.is_ok()) {}
        Ok(())
    }
}
