//! What all upstreams here have in common: a port, a book of what they sent, and a memory for who broke their rules.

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

/// Who does not speak in time is gone.
const IN_TIME: Duration = Duration::from_secs(5);

/// Why a connection is over.
pub(crate) enum Over {
    /// The client broke this rule. It is banned.
    Rule(String),
    /// Nobody is there any more.
    Gone,
}

impl<E: std::error::Error> From<E> for Over {
    fn from(_: E) -> Over {
        Over::Gone
    }
}

/// A rule, and whether it was kept.
pub(crate) fn rule(is_kept: bool, what: impl Display) -> Result<(), Over> {
    if is_kept { Ok(()) } else { Err(Over::Rule(what.to_string())) }
}

/// What an upstream has sent, and to whom.
#[derive(Default)]
pub(crate) struct Book {
    sent: AtomicU64,
    pub(crate) connections: AtomicU64,
    pub(crate) readers: AtomicU64,
    broken: Mutex<Vec<String>>,
}

impl Book {
    /// The number of the next record, counted from 1; none if there is to be no other.
    pub(crate) fn next(&self, of: u64) -> Option<u64> {
        let next = self.sent.load(Ordering::Relaxed) + 1;
        (next <= of).then(|| self.sent.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// How many records were sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// The rules that were broken.
    pub(crate) fn broken(&self) -> Vec<String> {
        self.broken.lock().expect("nobody panicked").clone()
    }
}

/// Opens a port where each visitor is served by `serve`, unless one was banned before. Ends with the runtime.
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

/// The client of a WebSocket, as its server sees it.
pub(crate) struct Peer(pub(crate) WebSocketStream<TcpStream>);

impl Peer {
    /// Greets a client that asks for this path.
    pub(crate) async fn greet(stream: TcpStream, path: &str) -> Result<Peer, Over> {
        let mut asked = String::new();
        #[allow(clippy::result_large_err, reason = "the library's type")]
        let see = |request: &Request, response: Response| {
            asked = request.uri().to_string();
            Ok(response)
        };
        let socket = accept_hdr_async(stream, see).await?;
        rule(asked == path, format!("asked for {asked}"))?;
        Ok(Peer(socket))
    }

    /// What the client says next, in time.
    pub(crate) async fn text(&mut self) -> Result<String, Over> {
        loop {
            match timeout(IN_TIME, self.0.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => return Ok(text.to_string()),
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => (),
                Ok(Some(Ok(other))) if !other.is_close() => return Err(Over::Rule(format!("said {other:?}"))),
                Ok(_) => return Err(Over::Gone),
                Err(_) => return Err(Over::Rule("said nothing in time".to_owned())),
            }
        }
    }

    /// The same, which must be JSON.
    pub(crate) async fn json(&mut self) -> Result<Value, Over> {
        let text = self.text().await?;
        serde_json::from_str(&text).map_err(|error| Over::Rule(format!("said {text}: {error}")))
    }

    pub(crate) async fn say(&mut self, what: Value) -> Result<(), Over> {
        Ok(self.0.send(Message::text(what.to_string())).await?)
    }

    /// Says goodbye, and waits until the client has heard it.
    pub(crate) async fn leave(mut self) -> Result<(), Over> {
        self.0.close(Some(CloseFrame { code: CloseCode::Away, reason: "".into() })).await?;
        while self.0.next().await.is_some_and(|said| said.is_ok()) {}
        Ok(())
    }

    /// Stays as long as the client does.
    pub(crate) async fn stay(mut self) -> Result<(), Over> {
        while self.0.next().await.is_some_and(|said| said.is_ok()) {}
        Ok(())
    }
}
