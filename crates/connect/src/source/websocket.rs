//! A WebSocket. The end of a message ends a record.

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
        spec::{Document, WebSocket},
    },
    id::FlowId,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        http::Uri,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use super::{
    Chunk, End, Source,
    conversation::{Line, Names, Said, Script, begin, max_line},
    dial::dial,
    handshake::{Request, shake},
    request::{address, headers, is_secure, shown, uri},
    secrets::Secrets,
    tls::{Files, Trust},
    upstreams::Call,
};

/// Messages up to this size are taken in even where `max_line` is less, so that a record that is
/// too long is kept aside like any other bad record, and does not end its connection.
const MESSAGE_MIN: usize = 16 * 1024 * 1024;
/// A server that restarts, or that is overloaded, says so and wants to be called again after a while.
const PAUSE: Duration = Duration::from_secs(5);
/// What a connection holds for reading. Feeds are many and mostly idle.
const READ_BUFFER: usize = 4 * 1024;

/// Where a WebSocket is, and how it is asked for; everything filled in.
pub(super) struct Invitation {
    uri: Uri,
    /// `host:port`.
    pub(super) address: String,
    /// Its URL for people: before anything was filled in, and without its parameters. A reason is shown to everybody.
    place: Arc<str>,
    headers: Vec<(String, String)>,
    subprotocol: Option<String>,
    flow: FlowId,
    files: Files,
    max_line: u32,
    is_finite: bool,
}

impl Invitation {
    pub(super) fn new(
        document: &Document,
        ws: &WebSocket,
        names: &Names,
        secrets: &Secrets,
    ) -> Result<Invitation, Reason> {
        let failed =
            |detail: &dyn std::fmt::Display| Reason::new(Code::SourceFailed, format!("the WebSocket's url: {detail}"));
        let uri = uri(document, &ws.url, |name| names.value(name)).map_err(|error| failed(&error))?;
        if !matches!(uri.scheme_str(), Some("ws" | "wss")) {
            return Err(failed(&"it must start with ws:// or wss://"));
        }
        let address = address(&uri).ok_or_else(|| failed(&"it names no host"))?;
        Ok(Invitation {
            uri,
            address,
            place: shown(&ws.url).into(),
            headers: headers(&ws.headers, names, secrets)?,
            subprotocol: ws.subprotocol.clone(),
            flow: document.id.clone(),
            files: Files { ca: ws.tls_ca.clone(), certificate: ws.tls_cert.clone(), key: ws.tls_key.clone() },
            max_line: max_line(&document.codec),
            is_finite: document.source.finite,
        })
    }
}

/// Connects, shakes hands, and says what there is to say.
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
    let Invitation { uri, place, headers, subprotocol, flow, max_line, .. } = invitation;
    let host = uri.authority().map_or("", |authority| authority.as_str());
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    let request = Request { host, path: &path, subprotocol: subprotocol.as_deref(), flow, headers };
    let came = shake(&mut stream, place, request, &call).await?;
    let longest = MESSAGE_MIN.max(*max_line as usize);
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER)
        .write_buffer_size(0)
        .max_message_size(Some(longest))
        .max_frame_size(Some(longest));
    let socket = WebSocketStream::from_partially_read(stream, came, Role::Client, Some(config)).await;
    begin(
        Socket { socket, place: Arc::clone(place), call, is_finite: invitation.is_finite, out: VecDeque::new() },
        script,
    )
    .await
}

struct Socket<S> {
    socket: WebSocketStream<S>,
    place: Arc<str>,
    call: Call,
    is_finite: bool,
    /// What was said and has not left yet.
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
                // The answer to it waits in the protocol's machine.
                let _gone = Pin::new(&mut self.socket).poll_flush(cx);
                Err(self.closed(frame))
            }
            Some(Ok(message)) => {
                if let Message::Text(_) | Message::Binary(_) = message {
                    self.call.hears();
                    take(Chunk { bytes: &message.into_data(), end: End::Record });
                }
                // A ping was answered by the protocol's own machine; the answer leaves with the next poll.
                Ok(())
            }
            Some(Err(error)) => Err(self.broke(&error)),
            None => Err(self.closed(None)),
        })
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Without it the server takes this for a broken connection. Nobody waits for its answer.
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
            Some(CloseCode::Normal) if self.is_finite => return Reason::new(Code::SourceEnded, "the feed is over"),
            Some(CloseCode::Restart | CloseCode::Again) => self.call.was_refused(PAUSE),
            Some(CloseCode::Policy) => self.call.was_rejected(),
            // It closes all, however young they are.
            Some(CloseCode::Away) => self.call.was_lost(),
            Some(_) | None => self.call.was_closed(),
        }
        let why = frame.map(|frame| format!(" ({} {})", u16::from(frame.code), frame.reason)).unwrap_or_default();
        Reason::new(Code::SourceClosed, format!("{} closed the WebSocket{why}", self.place))
    }

    fn broke(&self, error: &Error) -> Reason {
        let (code, hint) = match error {
            Error::Io(_) | Error::ConnectionClosed | Error::AlreadyClosed => {
                self.call.was_closed();
                (Code::SourceClosed, "")
            }
            Error::Capacity(_) => (Code::SourceFailed, "; raise the codec's max_line if such messages are meant"),
            _ => (Code::SourceFailed, ""),
        };
        Reason::new(code, format!("the WebSocket of {} broke: {error}{hint}", self.place))
    }
}
