//! The `websocket` source. The end of a message also ends a record.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{Sink, Stream};
use tenure_core::{
    flow::{
        Reason,
        reason::Code,
        spec::{Document, MESSAGE_MAX_DEFAULT, Subprotocols, WebSocket, fill},
    },
    id::FlowId,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        error::ProtocolError,
        http::Uri,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use super::{
    Chunk, End, Source,
    conversation::{Line, Names, Said, Script, begin},
    dial::dial,
    frame_limit::FrameLimit,
    handshake::{Request, shake},
    request::{address, headers, is_secure, shown, uri},
    secrets::SourceSecrets,
    tls::{Files, Trust},
    upstreams::Call,
};
use crate::http::{AGENT, basic};

/// Delay before reconnecting to a server that reported a restart or overload (close code 1012 or 1013).
const PAUSE: Duration = Duration::from_secs(5);
/// Size of each connection's read buffer, in bytes. It is small because a node has many feeds and most are idle.
const READ_BUFFER: usize = 4 * 1024;

/// The address and request parameters of a WebSocket, with all placeholders filled in.
pub(super) struct Invitation {
    uri: Uri,
    /// The server's address as `host:port`.
    pub(super) address: String,
    /// The URL as shown in messages: with placeholders unfilled and without its query, because any API user can read
    /// reasons.
    place: Arc<str>,
    headers: Vec<(String, String)>,
    subprotocols: Vec<String>,
    flow: FlowId,
    files: Files,
    max_message: u32,
    is_finite: bool,
}

impl Invitation {
    pub(super) fn new(
        document: &Document,
        ws: &WebSocket,
        names: &Names,
        secrets: &SourceSecrets,
    ) -> Result<Invitation, Reason> {
        let failed = |detail: &dyn std::fmt::Display| {
            Reason::new(Code::SourceFailed, format!("invalid WebSocket URL: {detail}"))
        };
        let uri = uri(document, &ws.url, |name| names.value(name)).map_err(|error| failed(&error))?;
        if !matches!(uri.scheme_str(), Some("ws" | "wss")) {
            return Err(failed(&"it must start with ws:// or wss://"));
        }
        let address = address(&uri).ok_or_else(|| failed(&"it has no host"))?;
        let mut headers = headers(&ws.headers, names, secrets)?;
        for (name, value) in [("User-Agent", Some(AGENT.to_owned())), ("Authorization", basic(&uri))] {
            if !headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name)) {
                headers.extend(value.map(|value| (name.to_owned(), value)));
            }
        }
        let subprotocols = ws.subprotocol.iter().flat_map(Subprotocols::names);
        let subprotocols: Vec<String> = subprotocols.map(|name| fill(name, |name| names.value(name))).collect();
        if subprotocols.iter().any(|name| !name.bytes().all(|b| b.is_ascii_graphic() && b != b',')) {
            let detail = "a parameter in `subprotocol` contains a space, a comma or a non-ASCII character";
            return Err(Reason::new(Code::SourceFailed, detail));
        }
        Ok(Invitation {
            uri,
            address,
            place: shown(&ws.url).into(),
            headers,
            subprotocols,
            flow: document.id.clone(),
            files: Files { ca: ws.tls_ca.clone(), certificate: ws.tls_cert.clone(), key: ws.tls_key.clone() },
            // A message may contain many lines, so it may be larger than one record.
            max_message: document.codec.max_record().max(MESSAGE_MAX_DEFAULT),
            is_finite: document.source.finite,
        })
    }
}

/// Connects, performs the WebSocket handshake, and runs the `hello` steps.
pub(super) async fn open(
    invitation: Invitation,
    script: Script,
    trust: Trust,
    call: Call,
) -> Result<Box<dyn Source>, Reason> {
    let Invitation { uri, address, files, .. } = &invitation;
    let stream = dial(address).await?;
    if is_secure(uri) {
        let stream = trust.encrypt(files.clone(), address, stream, || call.was_closed()).await?;
        greet(stream, &invitation, script, call).await
    } else {
        greet(stream, &invitation, script, call).await
    }
}

async fn greet<S>(mut stream: S, invitation: &Invitation, script: Script, call: Call) -> Result<Box<dyn Source>, Reason>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Invitation { uri, place, headers, subprotocols, flow, max_message, .. } = invitation;
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    let request = Request { host, path: &path, subprotocols, flow, headers };
    let came = shake(&mut stream, place, request, &call).await?;
    let longest = *max_message as usize;
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER)
        .write_buffer_size(0)
        .max_message_size(Some(longest))
        .max_frame_size(Some(longest));
    let stream = FrameLimit::new(stream, &came, longest).map_err(|error| {
        Reason::new(Code::SourceFailed, format!("the WebSocket connection to {place} failed: {error}"))
    })?;
    let socket = WebSocketStream::from_raw_socket(stream, Role::Client, Some(config)).await;
    begin(
        Socket { socket, place: Arc::clone(place), call, is_finite: invitation.is_finite, out: VecDeque::new() },
        script,
    )
    .await
}

struct Socket<S> {
    socket: WebSocketStream<FrameLimit<S>>,
    place: Arc<str>,
    call: Call,
    is_finite: bool,
    /// Messages queued for sending.
    out: VecDeque<Message>,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Source for Socket<S> {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        if !self.out.is_empty()
            && let Poll::Ready(Err(reason)) = self.poll_said(cx)
        {
            return Poll::Ready(Err(reason));
        }
        let message = ready!(Pin::new(&mut self.socket).poll_next(cx));
        Poll::Ready(match message {
            Some(Ok(Message::Close(frame))) => {
                // Flush the close reply that the WebSocket library has queued.
                let _gone = Pin::new(&mut self.socket).poll_flush(cx);
                Err(self.closed(frame))
            }
            Some(Ok(message)) => {
                if let Message::Text(_) | Message::Binary(_) = message {
                    self.call.hears();
                    let end = self.socket.get_mut().delivered().map_or(End::Record, End::Oversized);
                    take(Chunk { bytes: &message.into_data(), end });
                }
                // The WebSocket library replies to pings itself. The pong is sent on the next poll.
                Ok(())
            }
            Some(Err(error)) => Err(self.broke(&error)),
            None => Err(self.closed(None)),
        })
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Send a close frame, or the server sees a broken connection. Do not wait for its reply.
        let _said = Pin::new(&mut self.socket).poll_close(cx);
        Poll::Ready(())
    }

    fn is_waited_for(&self) -> bool {
        true
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Line for Socket<S> {
    fn say(&mut self, said: Said) {
        self.out.push_back(match said {
            Said::Text(text) => Message::text(text),
            Said::Ping => Message::Ping(Default::default()),
        });
    }

    fn poll_said(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        let mut socket = Pin::new(&mut self.socket);
        while !self.out.is_empty() {
            let sent = ready!(socket.as_mut().poll_ready(cx))
                .and_then(|()| self.out.pop_front().map_or(Ok(()), |message| socket.as_mut().start_send(message)));
            if let Err(error) = sent {
                return Poll::Ready(Err(self.broke(&error)));
            }
        }
        let flushed = ready!(socket.poll_flush(cx));
        Poll::Ready(flushed.map_err(|error| self.broke(&error)))
    }
}

impl<S> Socket<S> {
    fn closed(&self, frame: Option<CloseFrame>) -> Reason {
        match frame.as_ref().map(|frame| frame.code) {
            Some(CloseCode::Normal) if self.is_finite => return Reason::new(Code::SourceEnded, "the feed has ended"),
            Some(CloseCode::Restart | CloseCode::Again) => self.call.was_refused(PAUSE),
            Some(CloseCode::Policy) => self.call.was_rejected(),
            // A server that is going away closes all connections, even new ones, so this is not a refusal.
            Some(CloseCode::Away) => self.call.was_lost(),
            Some(_) | None => self.call.was_closed(),
        }
        let why = frame.map(|frame| format!(" ({} {})", u16::from(frame.code), frame.reason)).unwrap_or_default();
        Reason::new(Code::SourceClosed, format!("{} closed the WebSocket{why}", self.place))
    }

    fn broke(&self, error: &Error) -> Reason {
        let code = match error {
            // These errors occur when a server is killed or a load balancer drops the connection.
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake)
            | Error::Io(_)
            | Error::ConnectionClosed
            | Error::AlreadyClosed => {
                self.call.was_closed();
                Code::SourceClosed
            }
            _ => Code::SourceFailed,
        };
        Reason::new(code, format!("the WebSocket connection to {} failed: {error}", self.place))
    }
}
