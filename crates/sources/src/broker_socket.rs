//! A buffered connection to a message broker, with or without TLS or a WebSocket. An idle connection has no buffers.
//!
//! The broker sources use libraries that only encode and decode a protocol, instead of complete clients. The sources
//! therefore share the node's TLS settings and connection limits, start no threads, and limit how much a faulty broker
//! can make them buffer.

#![cfg_attr(not(feature = "mqtt"), allow(dead_code, reason = "only MQTT uses all of these methods"))]

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::BytesMut;
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::{dial::dial, http::DEFAULT_USER_AGENT, reach::Reach, tls::Files};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Sleep, sleep},
};

use crate::{
    broker::{BrokerOpening, failed},
    broker_data::InvalidBrokerData,
    bytes::poll_read,
    handshake::{Handshake, Request, perform},
    outbox::Outbox,
    tcp::connection_failed,
    tunnel::WebSocketTunnel,
};

/// How long to wait for the broker to close the connection after the last packet.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes that may wait to be sent. Only a broker that sends without reading reaches it.
const MAX_UNSENT_BYTES: usize = 1024 * 1024;

trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for S {}

pub(crate) struct BrokerSocket {
    stream: Box<dyn ByteStream>,
    /// The broker's `host:port`.
    pub(crate) address: String,
    #[cfg(feature = "kafka")]
    pub(crate) peer: std::net::SocketAddr,
    /// The bytes that have been received but not decoded.
    pub(crate) input: BytesMut,
    output: Outbox,
    tunnel: Option<Box<WebSocketTunnel>>,
    close_timer: Option<Pin<Box<Sleep>>>,
}

impl BrokerSocket {
    pub(crate) async fn connect(address: &str, reach: &Reach) -> Result<BrokerSocket, Reason> {
        let stream = dial(address, reach, false).await?;
        Ok(BrokerSocket {
            #[cfg(feature = "kafka")]
            peer: stream.peer_addr().map_err(|error| Reason::new(Code::SourceClosed, format!("{address}: {error}")))?,
            stream: Box::new(stream),
            address: address.to_owned(),
            input: BytesMut::new(),
            output: Outbox::default(),
            tunnel: None,
            close_timer: None,
        })
    }

    /// Performs the TLS handshake. Undecoded input is discarded, because it was not authenticated.
    /// The files are the source's `tls_ca`, `tls_cert` and `tls_key`.
    pub(crate) async fn encrypt(
        self,
        opening: &BrokerOpening,
        files: [&Option<String>; 3],
    ) -> Result<BrokerSocket, Reason> {
        let [ca, certificate, key] = files.map(Clone::clone);
        let files = Files { ca, certificate, key };
        let stream = opening.trust.encrypt(files, &self.address, self.stream, || opening.call.was_closed()).await?;
        Ok(BrokerSocket { stream, input: BytesMut::new(), ..self })
    }

    /// Opens the WebSocket at `url`, which carries all further bytes.
    pub(crate) async fn upgrade(
        &mut self,
        opening: &BrokerOpening,
        url: &str,
        subprotocol: &str,
    ) -> Result<(), Reason> {
        let uri = url.parse().map_err(|error| failed(format!("invalid WebSocket URL: {error}")))?;
        let (subprotocols, headers) = ([subprotocol.to_owned()], [("User-Agent".into(), DEFAULT_USER_AGENT.into())]);
        let request = Request { uri: &uri, flow: &opening.spec.id, subprotocols: &subprotocols, headers: &headers };
        let Handshake::Upgraded(received) = perform(&mut self.stream, &self.address, request, &opening.call).await?
        else {
            return Err(failed(format!("{} responded with a redirect; set `url` to the broker itself", self.address)));
        };
        let tunnel = self.tunnel.insert(Box::default());
        tunnel.receive(&received, &mut self.input, &mut self.output.bytes).map_err(|why| self.invalid_frame(&why))
    }

    fn invalid_frame(&self, why: &InvalidBrokerData) -> Reason {
        failed(format!("{} sent an invalid WebSocket frame: {why}", self.address))
    }

    /// Queues bytes for [`BrokerSocket::flush`].
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        match self.tunnel {
            Some(_) if bytes.is_empty() => (),
            Some(_) => WebSocketTunnel::send(bytes, &mut self.output.bytes),
            None => self.output.bytes.extend_from_slice(bytes),
        }
    }

    /// Sends as much as the connection accepts. The task is woken when it accepts more.
    pub(crate) fn flush(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        if !self.output.is_empty()
            && let Poll::Ready(sent) = self.output.poll_send(&mut self.stream, cx)
        {
            // A TLS alert that is waiting to be read explains the failure better than a broken pipe does.
            sent.map_err(|error| match poll_read(&mut self.stream, cx, |_| ()) {
                Poll::Ready(Err(cause)) => connection_failed(&self.address, &cause),
                _ => connection_failed(&self.address, &error),
            })?;
        }
        if self.output.bytes.len() > MAX_UNSENT_BYTES {
            return Err(failed(format!("{} has stopped reading from the connection", self.address)));
        }
        Ok(())
    }

    /// Sends the queued bytes, and adds the result of one read to `input`.
    pub(crate) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        self.flush(cx)?;
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        let read = match &mut self.tunnel {
            Some(tunnel) if tunnel.has_closed() => Poll::Ready(Ok(Ok(0))),
            Some(tunnel) => poll_read(&mut self.stream, cx, |bytes| {
                tunnel.receive(bytes, &mut self.input, &mut self.output.bytes).map(|()| bytes.len())
            }),
            None => poll_read(&mut self.stream, cx, |bytes| {
                self.input.extend_from_slice(bytes);
                Ok(bytes.len())
            }),
        };
        Poll::Ready(match ready!(read) {
            Ok(Ok(0)) => {
                Err(Reason::new(Code::SourceClosed, format!("{} closed the connection", self.address)).announced())
            }
            Ok(Ok(_)) => Ok(()),
            Ok(Err(why)) => Err(self.invalid_frame(&why)),
            Err(error) => Err(connection_failed(&self.address, &error)),
        })
    }

    /// Sends the `last` packet, and discards the input until the broker closes the connection. Closing a socket that has
    /// unread input resets the connection, and the broker could then miss the last acknowledgements. Some protocols
    /// have no packet that makes the broker close, and need `shuts_down`.
    pub(crate) fn poll_close(&mut self, cx: &mut Context<'_>, last: &[u8], shuts_down: bool) -> Poll<()> {
        if self.close_timer.is_none() {
            self.send(last);
        }
        let timer = self.close_timer.get_or_insert_with(|| Box::pin(sleep(CLOSE_TIMEOUT)));
        if timer.as_mut().poll(cx).is_ready() || self.flush(cx).is_err() {
            return Poll::Ready(());
        }
        if shuts_down && self.output.is_empty() && ready!(Pin::new(&mut self.stream).poll_shutdown(cx)).is_err() {
            return Poll::Ready(());
        }
        while let Ok(1..) = ready!(poll_read(&mut self.stream, cx, <[u8]>::len)) {}
        Poll::Ready(())
    }
}
