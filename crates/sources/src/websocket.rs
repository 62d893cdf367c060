//! The `websocket` source. A record never spans two WebSocket messages.

use std::{
    collections::VecDeque,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{Sink, Stream};
use tenure_codec::compression::max_message_bytes;
use tenure_connector::source::{Chunk, End, Source, SourceSecrets};
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{Document, Hello, Param, Subprotocols, Text, WebSocket, fill, placeholders},
    },
    id::FlowId,
};
use tenure_net::{
    http::{DEFAULT_USER_AGENT, Route, basic_auth},
    redirect::{self, MAX_REDIRECTS},
    socket::FeedSocket,
    tls::{FeedStream, Files, Trust},
    upstreams::ConnectionAttempt,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        error::ProtocolError,
        http::Uri,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use crate::{
    conversation::{Greeting, Script, begin},
    duplex::{DuplexSource, Outgoing},
    frame_limit::FrameLimit,
    handshake::{Handshake, Request, perform},
    placeholders::PlaceholderValues,
    read_to_end::ReadToEnd,
    request::{address, headers, is_secure, place, uri},
};

/// Delay before reconnecting to a server that reported a restart or overload (close code 1012 or 1013).
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// Size of the WebSocket library's read buffer for each connection, in bytes. It is small because a node has many feeds
/// and most are idle. It does not limit the size of a read from the socket, which [`FrameLimit`] performs.
const READ_BUFFER_BYTES: usize = 512;

/// The address and request parameters of a WebSocket, with all placeholders filled in.
pub(crate) struct WebSocketTarget {
    uri: Uri,
    /// The server's address as `host:port`.
    pub(crate) address: String,
    /// The URL as shown in error messages.
    place: Arc<str>,
    headers: Vec<(String, String)>,
    subprotocols: Vec<String>,
    flow: FlowId,
    route: Route,
    /// Why a redirect to another server cannot be followed, if there is a reason.
    needs_own_server: Option<&'static str>,
    max_message: u32,
    is_finite: bool,
}

impl WebSocketTarget {
    pub(crate) fn new(
        document: &Document,
        ws: &WebSocket,
        names: &PlaceholderValues,
        secrets: &SourceSecrets,
    ) -> Result<WebSocketTarget, Reason> {
        let failed = |detail: &dyn std::fmt::Display| {
            Reason::new(Code::SourceFailed, format!("invalid WebSocket URL: {detail}"))
        };
        let uri = uri(document, &ws.url, |name| names.value(name)).map_err(|error| failed(&error))?;
        if !matches!(uri.scheme_str(), Some("ws" | "wss")) {
            return Err(failed(&"it must start with ws:// or wss://"));
        }
        let address = address(&uri).ok_or_else(|| failed(&"it has no host"))?;
        let mut headers = headers(&ws.headers, names, secrets)?;
        for (name, value) in [("User-Agent", Some(DEFAULT_USER_AGENT.to_owned())), ("Authorization", basic_auth(&uri))]
        {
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
        let reach = names.reach(document, &ws.url, &uri)?;
        Ok(WebSocketTarget {
            uri,
            address,
            place: place(document, &ws.url).into(),
            headers,
            subprotocols,
            flow: document.id.clone(),
            route: Route {
                reach,
                files: Files { ca: ws.tls_ca.clone(), certificate: ws.tls_cert.clone(), key: ws.tls_key.clone() },
                proxy: secrets.proxy(document)?,
                is_bulk: false,
            },
            needs_own_server: needs_own_server(document, ws),
            max_message: max_message_bytes(&document.codec),
            is_finite: document.source.finite,
        })
    }

    fn request(&self) -> Request<'_> {
        Request { uri: &self.uri, subprotocols: &self.subprotocols, flow: &self.flow, headers: &self.headers }
    }

    /// Follows a redirect from the server with the address `server`. Another server gets neither the flow's headers nor
    /// its client certificate.
    fn redirect(&mut self, next: Uri, server: Option<IpAddr>) -> Result<(), Reason> {
        if redirect::is_downgrade(&self.uri, &next) {
            return Err(self.failed("redirects from wss to ws, which is not allowed"));
        }
        if !redirect::is_same_server(&self.uri, &next) {
            if let Some(what) = self.needs_own_server {
                return Err(self.failed(&format!(
                    "redirects to another server, but {what} is sent only to the server in the flow's URL; set the URL \
                     to the other server instead"
                )));
            }
            self.route = redirect::route_to_other_server(&self.route, server);
            self.headers = vec![("User-Agent".to_owned(), DEFAULT_USER_AGENT.to_owned())];
        }
        self.address = address(&next).ok_or_else(|| self.failed("redirects to a URL without a host"))?;
        self.uri = next;
        Ok(())
    }

    fn failed(&self, what: &str) -> Reason {
        Reason::new(Code::SourceFailed, format!("{} {what}", self.place))
    }
}

fn needs_own_server(document: &Document, ws: &WebSocket) -> Option<&'static str> {
    let later = ws.keepalive.iter().map(|it| &it.send).chain(ws.answers.iter().map(|rule| &rule.send));
    let messages = ws.hello.iter().flat_map(Hello::texts).chain(later.filter_map(Option::as_deref));
    let mut names = messages.chain(ws.subprotocol.iter().flat_map(Subprotocols::names)).flat_map(placeholders);
    let has_secret_value =
        |name: &str| matches!(document.params.get(name), Some(Param::Login(_) | Param::Text(Text::Secret(_))));
    if names.any(|name| has_secret_value(name) || document.source.saved_names().any(|saved| saved == name)) {
        Some("a message or subprotocol with a secret")
    } else {
        document.source.has_position_in_a_header().then_some("the header with the position")
    }
}

/// Connects, and performs the WebSocket handshake.
pub(crate) async fn open(
    mut target: WebSocketTarget,
    script: Script,
    trust: Trust,
    call: ConnectionAttempt,
) -> Result<Greeting, Reason> {
    for _ in 0..=MAX_REDIRECTS {
        let WebSocketTarget { uri, address, route, place, .. } = &target;
        let (stream, server) = route.open_socket(address, is_secure(uri)).await?;
        let mut stream = FeedSocket::from(stream);
        let next = if is_secure(uri) {
            let mut stream = trust.encrypt(route.files.clone(), address, stream, || call.was_closed()).await?;
            match perform(&mut stream, place, target.request(), &call).await? {
                Handshake::Upgraded(received) => return greet(stream, received, &target, script, call).await,
                Handshake::Redirected(next) => next,
            }
        } else {
            match perform(&mut stream, place, target.request(), &call).await? {
                Handshake::Upgraded(received) => return greet(stream, received, &target, script, call).await,
                Handshake::Redirected(next) => next,
            }
        };
        target.redirect(next, server)?;
    }
    Err(target.failed(&format!("redirects more than {MAX_REDIRECTS} times")))
}

async fn greet<S: FeedStream + 'static>(
    stream: S,
    received: Vec<u8>,
    target: &WebSocketTarget,
    script: Script,
    call: ConnectionAttempt,
) -> Result<Greeting, Reason> {
    let WebSocketTarget { place, max_message, .. } = target;
    let longest = *max_message as usize;
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_message_size(Some(longest))
        .max_frame_size(Some(longest));
    let stream = FrameLimit::new(ReadToEnd::new(stream), &received, longest).map_err(|error| {
        Reason::new(Code::SourceFailed, format!("the WebSocket connection to {place} failed: {error}"))
    })?;
    let socket = WebSocketStream::from_raw_socket(stream, Role::Client, Some(config)).await;
    Ok(begin(
        Socket { socket, place: Arc::clone(place), call, is_finite: target.is_finite, out: VecDeque::new() },
        script,
    ))
}

struct Socket<S> {
    socket: WebSocketStream<FrameLimit<S>>,
    place: Arc<str>,
    call: ConnectionAttempt,
    is_finite: bool,
    /// Messages queued for sending.
    out: VecDeque<Message>,
}

impl<S: FeedStream> Source for Socket<S> {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        if !self.out.is_empty()
            && let Poll::Ready(Err(reason)) = self.poll_flush(cx)
        {
            return Poll::Ready(Err(reason));
        }
        let lone = self.socket.get_mut().poll_lone_message(cx, |bytes| {
            self.call.received_data();
            take(Chunk { bytes, end: End::Record });
        });
        let message = match ready!(lone) {
            Ok(true) => return Poll::Ready(Ok(())),
            Ok(false) => ready!(Pin::new(&mut self.socket).poll_next(cx)),
            Err(error) => Some(Err(Error::Io(error))),
        };
        Poll::Ready(match message {
            Some(Ok(Message::Close(frame))) => {
                // Flush the close reply that the WebSocket library has queued.
                let _gone = Pin::new(&mut self.socket).poll_flush(cx);
                Err(self.closed(frame))
            }
            Some(Ok(message)) => {
                if let Message::Text(_) | Message::Binary(_) = message {
                    self.call.received_data();
                    let end = self.socket.get_mut().delivered().map_or(End::Record, End::Oversized);
                    take(Chunk { bytes: &message.into_data(), end });
                }
                // The WebSocket library replies to pings itself. The pong is sent on the next poll.
                Ok(())
            }
            Some(Err(error)) => Err(self.connection_failed(&error)),
            None => Err(self.closed(None)),
        })
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Send a close frame, because otherwise the server would see a broken connection. Do not wait for the server's
        // reply.
        let _sent = Pin::new(&mut self.socket).poll_close(cx);
        Poll::Ready(())
    }

    fn needs_polling(&self) -> bool {
        true
    }

    fn socket(&mut self) -> Option<&mut FeedSocket> {
        Some(self.socket.get_mut().inner().socket())
    }
}

impl<S: FeedStream> DuplexSource for Socket<S> {
    fn send(&mut self, outgoing: Outgoing) {
        self.out.push_back(match outgoing {
            Outgoing::Text(text) => Message::text(text),
            Outgoing::Ping => Message::Ping(Default::default()),
        });
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        let mut socket = Pin::new(&mut self.socket);
        while !self.out.is_empty() {
            let sent = ready!(socket.as_mut().poll_ready(cx))
                .and_then(|()| self.out.pop_front().map_or(Ok(()), |message| socket.as_mut().start_send(message)));
            if let Err(error) = sent {
                return Poll::Ready(Err(self.connection_failed(&error)));
            }
        }
        let flushed = ready!(socket.poll_flush(cx));
        Poll::Ready(flushed.map_err(|error| self.connection_failed(&error)))
    }

    fn has_messages(&self) -> bool {
        true
    }
}

impl<S> Socket<S> {
    fn closed(&self, frame: Option<CloseFrame>) -> Reason {
        match frame.as_ref().map(|frame| frame.code) {
            Some(CloseCode::Normal) if self.is_finite => {
                return Reason::new(Code::SourceEnded, "the feed has ended").announced();
            }
            Some(CloseCode::Restart | CloseCode::Again) => self.call.was_refused(RESTART_DELAY),
            Some(CloseCode::Policy) => self.call.was_rejected(),
            // The server is shutting down, so it closes all connections, including new ones. Treat this as a lost
            // connection, not as a sign that the flow connects too often.
            Some(CloseCode::Away) => self.call.was_lost(),
            Some(_) | None => self.call.was_closed(),
        }
        let why = frame.map(|frame| format!(" ({} {})", u16::from(frame.code), frame.reason)).unwrap_or_default();
        Reason::new(Code::SourceClosed, format!("{} closed the WebSocket{why}", self.place)).announced()
    }

    fn connection_failed(&self, error: &Error) -> Reason {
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
        // The server has closed the TCP connection, although without a close frame.
        let is_announced = matches!(error, Error::Protocol(ProtocolError::ResetWithoutClosingHandshake));
        Reason {
            is_announced,
            ..Reason::new(code, format!("the WebSocket connection to {} failed: {error}", self.place))
        }
    }
}
