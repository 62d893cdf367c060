//! The server's side of WebSocket, HTTP and line-based connections, shared by the mocks of the public feeds.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use futures_util::{SinkExt, StreamExt};
use rcgen::{CertifiedKey, KeyPair};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::{
    accept_hdr_async,
    tungstenite::{
        Message,
        handshake::server::{Request, Response},
    },
};

use super::{
    super::host::{Disconnect, Peer, UpstreamLog, rule},
    Served,
};

/// Maximum time to wait for a line from the client.
const LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of a feed's records that a connection receives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// The mock disconnects after this part.
    First,
    /// The mock keeps the connection open after this part.
    Second,
}

impl Part {
    /// Returns the part for a client that has just logged in. Fails if the client has left the second connection.
    pub(super) fn next(log: &UpstreamLog) -> Result<Part, Disconnect> {
        match log.next(2) {
            Some(1) => Ok(Part::First),
            Some(_) => Ok(Part::Second),
            None => Err(Disconnect::Rule("reconnected without a cause".to_owned())),
        }
    }

    pub(super) fn pick<T>(self, first: T, second: T) -> T {
        if self == Part::First { first } else { second }
    }

    /// Sends the messages, and then closes the WebSocket or keeps it open.
    pub(super) async fn finish(self, mut peer: Peer, messages: impl IntoIterator<Item = Value>) -> Served {
        for message in messages {
            peer.send_json(message).await?;
        }
        if self == Part::First { peer.leave().await } else { peer.stay().await }
    }
}

/// The target and the headers of a request.
#[derive(Default)]
pub(super) struct RequestHead {
    pub(super) target: String,
    headers: HeaderMap,
}

impl RequestHead {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Accepts a WebSocket handshake, and returns the request for the caller to check.
pub(super) async fn accept_websocket(stream: TcpStream) -> Result<(Peer, RequestHead), Disconnect> {
    let mut head = RequestHead::default();
    #[allow(clippy::result_large_err, reason = "the library requires this error type")]
    let keep = |request: &Request, response: Response| {
        head = RequestHead { target: request.uri().to_string(), headers: request.headers().clone() };
        Ok(response)
    };
    let socket = accept_hdr_async(stream, keep).await?;
    Ok((Peer(socket), head))
}

/// Requires the client's next message, of any kind, to arrive within `seconds`.
pub(super) async fn next_message(peer: &mut Peer, seconds: u64) -> Result<Message, Disconnect> {
    let message = timeout(Duration::from_secs(seconds), peer.0.next()).await;
    Ok(message.map_err(|_| Disconnect::Rule(format!("sent nothing for {seconds} s")))?.ok_or(Disconnect::Gone)??)
}

/// Sends a WebSocket ping, and requires the pong within `seconds`.
pub(super) async fn ping(peer: &mut Peer, seconds: u64) -> Served {
    peer.0.send(Message::Ping("alive?".into())).await?;
    let response = next_message(peer, seconds).await?;
    rule(response == Message::Pong("alive?".into()), format!("sent {response:?} instead of a pong"))
}

/// A connection that carries lines of text.
pub(super) struct LinePeer<S>(BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> LinePeer<S> {
    pub(super) fn new(stream: S) -> LinePeer<S> {
        LinePeer(BufReader::new(stream))
    }

    /// Returns the client's next line, including the line break.
    pub(super) async fn line(&mut self) -> Result<String, Disconnect> {
        let mut line = String::new();
        let read = timeout(LINE_TIMEOUT, self.0.read_line(&mut line)).await;
        match read.map_err(|_| Disconnect::Rule("sent no complete line in time".to_owned()))?? {
            0 => Err(Disconnect::Gone),
            _ => Ok(line),
        }
    }

    pub(super) async fn send(&mut self, bytes: impl AsRef<[u8]>) -> Served {
        self.0.write_all(bytes.as_ref()).await?;
        Ok(self.0.flush().await?)
    }

    /// Sends the bytes, and then closes the connection or keeps it open. The client must send nothing more.
    pub(super) async fn finish(mut self, part: Part, bytes: impl AsRef<[u8]>) -> Served {
        self.send(bytes).await?;
        if part == Part::First {
            self.0.shutdown().await?;
        }
        rule(self.0.read_u8().await.is_err(), "sent unexpected data")
    }

    /// Reads an HTTP GET request.
    pub(super) async fn request(&mut self) -> Result<RequestHead, Disconnect> {
        let line = self.line().await?;
        let target = line.strip_prefix("GET ").and_then(|rest| rest.strip_suffix(" HTTP/1.1\r\n"));
        let target = target.ok_or_else(|| Disconnect::Rule(format!("sent the request {line:?}")))?.to_owned();
        let mut headers = HeaderMap::new();
        while let Some((name, value)) = self.line().await?.split_once(':') {
            headers.append(HeaderName::try_from(name)?, HeaderValue::try_from(value.trim())?);
        }
        Ok(RequestHead { target, headers })
    }

    /// Sends a chunked HTTP response that never ends. After the first part, the connection breaks instead.
    pub(super) async fn respond(self, part: Part, content_type: &str, body: &str) -> Served {
        let head = format!("HTTP/1.1 200 OK\r\nContent-Type: {content_type}\r\nTransfer-Encoding: chunked\r\n\r\n");
        self.finish(part, format!("{head}{:x}\r\n{body}\r\n", body.len())).await
    }
}

static IDENTITY: LazyLock<CertifiedKey<KeyPair>> =
    LazyLock::new(|| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate"));

/// Returns the certificate that [`tls_acceptor`] presents, in PEM.
pub(super) fn certificate() -> String {
    IDENTITY.cert.pem()
}

pub(super) fn tls_acceptor() -> TlsAcceptor {
    let key = PrivateKeyDer::try_from(IDENTITY.signing_key.serialize_der()).expect("a key");
    let config = ServerConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![IDENTITY.cert.der().clone()], key);
    TlsAcceptor::from(Arc::new(config.expect("a server")))
}
