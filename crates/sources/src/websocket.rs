//! The `websocket` source. A record never spans two WebSocket messages.

use std::{
    net::IpAddr,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use tenure_codec::compression::max_message_bytes;
use tenure_connector::source::{Chunk, Source, SourceSecrets};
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
use tungstenite::{
    Error,
    error::ProtocolError,
    http::Uri,
    protocol::frame::{
        CloseFrame, Frame,
        coding::{CloseCode, Data, OpCode},
    },
};

use crate::{
    bytes::poll_read_at_most,
    conversation::{Greeting, Script, begin},
    duplex::{DuplexSource, Outgoing},
    handshake::{Handshake, Request, perform},
    outbox::Outbox,
    placeholders::PlaceholderValues,
    read_to_end::ReadToEnd,
    request::{address, headers, is_secure, place, uri},
    websocket_frames::{FramePart, FrameReader, PartialMessage, write},
};

/// Delay before reconnecting to a server that reported a restart or overload (close code 1012 or 1013).
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How far a read may go beyond the current frame. A connection keeps these bytes while its flow waits for the sink,
/// and they do not count towards the node's memory limit.
const MAX_READ_AHEAD_BYTES: usize = 4 * 1024;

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
                Handshake::Upgraded(received) => return Ok(greet(stream, received, &target, script, call)),
                Handshake::Redirected(next) => next,
            }
        } else {
            match perform(&mut stream, place, target.request(), &call).await? {
                Handshake::Upgraded(received) => return Ok(greet(stream, received, &target, script, call)),
                Handshake::Redirected(next) => next,
            }
        };
        target.redirect(next, server)?;
    }
    Err(target.failed(&format!("redirects more than {MAX_REDIRECTS} times")))
}

fn greet<S: FeedStream + 'static>(
    stream: S,
    received: Vec<u8>,
    target: &WebSocketTarget,
    script: Script,
    call: ConnectionAttempt,
) -> Greeting {
    let session = SocketSession {
        frames: FrameReader::default(),
        message: PartialMessage::new(target.max_message),
        out: Outbox::default(),
        has_sent_close: false,
        place: Arc::clone(&target.place),
        call,
        is_finite: target.is_finite,
    };
    let unread = Bytes::copy_from_slice(&received);
    begin(Socket { stream: ReadToEnd::new(stream), unread, session }, script)
}

struct Socket<S> {
    stream: S,
    /// The rest of the latest read. Each poll delivers one message, which bounds what decompression can make of it.
    unread: Bytes,
    session: SocketSession,
}

struct SocketSession {
    frames: FrameReader,
    message: PartialMessage,
    /// The frames that are queued for sending.
    out: Outbox,
    has_sent_close: bool,
    place: Arc<str>,
    call: ConnectionAttempt,
    is_finite: bool,
}

impl<S: FeedStream> Source for Socket<S> {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        if !self.session.out.is_empty()
            && let Poll::Ready(Err(reason)) = self.poll_flush(cx)
        {
            return Poll::Ready(Err(reason));
        }
        let Socket { stream, unread, session, .. } = self;
        let rest = if unread.is_empty() {
            let limit = MAX_READ_AHEAD_BYTES.saturating_add(session.frames.remaining() as usize);
            let read = poll_read_at_most(limit, stream, cx, |it| session.receive(it, take).map(Bytes::copy_from_slice));
            ready!(read).unwrap_or_else(|error| Err(session.connection_failed(&error.into())))
        } else {
            session.receive(unread, take).map(|rest| unread.slice_ref(rest))
        };
        if session.has_sent_close {
            let _gone = session.out.poll_send(stream, cx);
        }
        Poll::Ready(rest.map(|rest| *unread = rest))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Without a close frame, the server would see a broken connection. Do not wait for its reply.
        self.session.close(None);
        let _sent = self.session.out.poll_send(&mut self.stream, cx);
        Poll::Ready(())
    }

    fn needs_polling(&self) -> bool {
        true
    }

    fn socket(&mut self) -> Option<&mut FeedSocket> {
        Some(self.stream.socket())
    }
}

impl<S: FeedStream> DuplexSource for Socket<S> {
    fn send(&mut self, outgoing: Outgoing) {
        self.session.send(match outgoing {
            Outgoing::Text(text) => Frame::message(text, OpCode::Data(Data::Text), true),
            Outgoing::Ping => Frame::ping(Bytes::new()),
        });
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        let sent = self.session.out.poll_send(&mut self.stream, cx);
        sent.map_err(|error| self.session.connection_failed(&error.into()))
    }

    fn has_messages(&self) -> bool {
        true
    }
}

impl SocketSession {
    /// Handles `input` up to the end of its first message, and returns the rest. Empty input is the end of the stream.
    fn receive<'a>(&mut self, mut input: &'a [u8], take: &mut dyn FnMut(Chunk<'_>)) -> Result<&'a [u8], Reason> {
        if input.is_empty() {
            return Err(self.connection_failed(&ProtocolError::ResetWithoutClosingHandshake.into()));
        }
        loop {
            match self.frames.next(&mut input, &mut self.out.bytes).map_err(|error| self.connection_failed(&error))? {
                Some(FramePart::Data(piece, false)) => self.message.add(piece, self.frames.remaining(), false, |_| ()),
                Some(FramePart::Data(piece, true)) => {
                    self.call.received_data();
                    self.message.add(piece, 0, true, take);
                    return Ok(input);
                }
                Some(FramePart::Close(payload)) => {
                    let frame = payload.split_first_chunk().map(|(code, reason)| CloseFrame {
                        code: u16::from_be_bytes(*code).into(),
                        reason: String::from_utf8_lossy(reason).into_owned().into(),
                    });
                    self.close(frame.as_ref().map(|frame| frame.code).filter(|code| code.is_allowed()));
                    return Err(self.closed(frame));
                }
                None => return Ok(input),
            }
        }
    }

    fn send(&mut self, frame: Frame) {
        if !self.has_sent_close {
            write(frame, &mut self.out.bytes);
        }
    }

    fn close(&mut self, code: Option<CloseCode>) {
        self.send(Frame::close(code.map(|code| CloseFrame { code, reason: "".into() })));
        self.has_sent_close = true;
    }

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
        let why = frame.map(|frame| format!("{} {}", u16::from(frame.code), frame.reason));
        let why = why.map(|why| format!(" ({})", why.trim_end())).unwrap_or_default();
        Reason::new(Code::SourceClosed, format!("{} closed the WebSocket{why}", self.place)).announced()
    }

    fn connection_failed(&self, error: &Error) -> Reason {
        let code = match error {
            // These errors occur when a server is killed or a load balancer drops the connection.
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) | Error::Io(_) => {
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
