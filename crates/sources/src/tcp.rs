//! The `tcp` source, with or without TLS.

use std::{
    io,
    task::{Context, Poll, ready},
};

use tenure_connector::source::{Chunk, End, Source};
use tenure_document::flow::{Reason, reason::Code, spec::Tcp};
use tenure_net::{
    http::Route,
    proxy::Proxy,
    reach::Reach,
    socket::FeedSocket,
    tls::{FeedStream, Files, Trust},
    upstreams::ConnectionAttempt,
};

use crate::{
    bytes::poll_read,
    conversation::{Greeting, Script, begin},
    duplex::{DuplexSource, Outgoing},
    outbox::Outbox,
    read_to_end::ReadToEnd,
};

/// Returns how the source reaches its server.
pub(crate) fn route(tcp: &Tcp, reach: Reach, proxy: Option<Proxy>) -> Route {
    let files = Files { ca: tcp.tls_ca.clone(), certificate: tcp.tls_cert.clone(), key: tcp.tls_key.clone() };
    Route { reach, files, proxy, is_bulk: false }
}

/// Connects, and performs the TLS handshake if configured.
pub(crate) async fn open(
    tcp: &Tcp,
    route: Route,
    script: Script,
    trust: Trust,
    call: ConnectionAttempt,
) -> Result<Greeting, Reason> {
    let stream = FeedSocket::from(route.open_socket(&tcp.address, tcp.tls).await?.0);
    if !tcp.tls {
        return Ok(begin(
            Connection { stream: ReadToEnd::new(stream), call, close: End::Closed, out: Outbox::default() },
            script,
        ));
    }
    // A TLS session is large, and plain connections should not reserve memory for one.
    Box::pin(async move {
        let stream = trust.encrypt(route.files, &tcp.address, stream, || call.was_closed()).await?;
        Ok(begin(
            Connection { stream: ReadToEnd::new(stream), call, close: End::Record, out: Outbox::default() },
            script,
        ))
    })
    .await
}

struct Connection<S> {
    stream: S,
    call: ConnectionAttempt,
    /// How to treat the end of the stream. With TLS, the end always counts as a clean close, because the read fails if
    /// the peer disconnects without sending `close_notify`.
    close: End,
    out: Outbox,
}

impl<S: FeedStream> Source for Connection<S> {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        if !self.out.is_empty()
            && let Poll::Ready(Err(reason)) = self.poll_flush(cx)
        {
            return Poll::Ready(Err(reason));
        }
        let Connection { stream, call, close, .. } = self;
        let close = *close;
        let read = ready!(poll_read(stream, cx, |bytes| {
            if !bytes.is_empty() {
                call.received_data();
            }
            take(Chunk { bytes, end: if bytes.is_empty() { close } else { End::Open } });
            bytes.len()
        }));
        if !matches!(read, Ok(1..)) {
            self.call.was_closed();
        }
        Poll::Ready(match read {
            Ok(0) => {
                Err(Reason::new(Code::SourceClosed, format!("{} closed the connection", self.call.address()))
                    .announced())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(connection_failed(self.call.address(), &error)),
        })
    }

    fn socket(&mut self) -> Option<&mut FeedSocket> {
        Some(self.stream.socket())
    }
}

impl<S: FeedStream> DuplexSource for Connection<S> {
    fn send(&mut self, outgoing: Outgoing) {
        if let Outgoing::Text(text) = outgoing {
            self.out.bytes.extend_from_slice(text.as_bytes());
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        self.out.poll_send(&mut self.stream, cx).map_err(|error| connection_failed(self.call.address(), &error))
    }
}

pub(crate) fn connection_failed(address: &str, error: &io::Error) -> Reason {
    let hint = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::AlertReceived(rustls::AlertDescription::CertificateRequired)) => {
            "; the server requires a client certificate: set tls_cert"
        }
        Some(rustls::Error::AlertReceived(
            rustls::AlertDescription::BadCertificate | rustls::AlertDescription::UnknownCA,
        )) => "; the server did not accept the client certificate: check tls_cert",
        _ => "",
    };
    Reason::new(Code::SourceClosed, format!("the connection to {address} failed: {error}{hint}"))
}
