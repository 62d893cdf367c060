//! How a server is reached, and the steps that open a connection to it.

use std::{fmt, io, net::IpAddr, time::Duration};

use bytes::Bytes;
use hyper::body::Body;
use tenure_document::{
    flow::{Reason, reason::Code},
    host::Host,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};

use super::{connection::Connection, destination::Destination, request_body::BoxError};
use crate::{
    dial::dial,
    names,
    proxy::Proxy,
    reach::Reach,
    tls::{Files, Trust},
};

/// Timeout for finding out whether a server is internal, before it is reached through the proxy instead.
const INTERNAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings that apply to a connection as a whole. Requests share a connection only if their routes are equal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The addresses that the client may connect to.
    pub reach: Reach,
    /// The additional certificate authorities and the client certificate.
    pub files: Files,
    /// The proxy to connect through.
    pub proxy: Option<Proxy>,
    /// Whether bodies are copied for throughput, rather than with as little memory as possible.
    pub is_bulk: bool,
}

impl Route {
    /// Creates a route without a proxy or a client certificate. `tls_ca` is a PEM file with CA certificates to trust
    /// in addition to the system's.
    pub fn direct(reach: Reach, tls_ca: Option<String>) -> Route {
        Route { reach, files: Files { ca: tls_ca, ..Files::default() }, proxy: None, is_bulk: false }
    }

    /// Opens a connection. `limit` applies to connecting, and again to the TLS handshake.
    pub(super) async fn connect<B, S>(
        &self,
        trust: &Trust,
        to: &Destination,
        limit: Duration,
        wrap: impl FnOnce(TcpStream) -> io::Result<S>,
    ) -> Result<Connection<B>, Reason>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let late = |_| Reason {
            is_timeout: true,
            ..self.failed(Code::SourceUnreachable, to, &format_args!("no connection within {limit:?}"))
        };
        let (stream, server) = timeout(limit, self.dial(to, self.forwarder(to).is_some())).await.map_err(late)??;
        let stream = wrap(stream).map_err(|error| self.failed(Code::SourceClosed, to, &error))?;
        let connection = if to.is_encrypted {
            let encrypted = timeout(limit, trust.encrypt(self.files.clone(), &to.address, stream, || ())).await;
            Connection::over(encrypted.map_err(late)??, server, self.is_bulk).await
        } else {
            Connection::over(stream, server, self.is_bulk).await
        };
        connection.map_err(|error| self.failed(Code::SourceClosed, to, &error))
    }

    /// Returns the proxy if it forwards the requests for `to` itself, instead of opening a tunnel.
    pub(super) fn forwarder(&self, to: &Destination) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|proxy| proxy.forwards_requests() && !to.is_encrypted)
    }

    /// Describes a failure. The message names the host, but no other part of the URL.
    pub(super) fn failed(&self, code: Code, to: &Destination, error: &dyn fmt::Display) -> Reason {
        match &self.proxy {
            Some(proxy) => Reason::new(code, format!("{} (through {proxy}): {error}", to.address)),
            None => Reason::new(code, format!("{}: {error}", to.address)),
        }
    }

    /// Opens a TCP connection to `host:port` for a protocol that no proxy forwards. Also returns the server's IP
    /// address, if it is known.
    pub async fn open_socket(&self, address: &str, is_encrypted: bool) -> Result<(TcpStream, Option<IpAddr>), Reason> {
        self.dial(&Destination { address: address.to_owned(), is_encrypted }, false).await
    }

    /// Returns the proxy, unless the server is reached without it. In a network that requires a proxy, external names
    /// often do not resolve.
    async fn proxy_for(&self, to: &Destination) -> Option<&Proxy> {
        let proxy = self.proxy.as_ref()?;
        if !proxy.is_for_external_only {
            return Some(proxy);
        }
        // Only an internal server may be reached without TLS. A failed lookup must not show its credentials to the proxy.
        if !to.is_encrypted {
            return None;
        }
        let found = timeout(INTERNAL_LOOKUP_TIMEOUT, Box::pin(names::addresses(&to.address))).await;
        let mut found = found.into_iter().flatten().flatten();
        (!found.any(|address| self.reach.is_internal(address.ip()))).then_some(proxy)
    }

    /// Opens a TCP connection if the destination is allowed. Also returns the server's IP address, if it is known.
    async fn dial(&self, to: &Destination, is_forwarded: bool) -> Result<(TcpStream, Option<IpAddr>), Reason> {
        let Some(proxy) = self.proxy_for(to).await else {
            let stream = dial(&to.address, &self.reach, to.is_encrypted).await?;
            let server = stream.peer_addr().map_err(|error| self.failed(Code::SourceClosed, to, &error))?.ip();
            return Ok((stream, Some(server)));
        };
        if !self.reach.allows_unresolved(&Host::new(&to.address), to.is_encrypted) {
            let detail = format!(
                "cannot connect to {} through {proxy}: the address may be outside the allowed networks; with `reach`, after \
                 a redirect to another server, or for a row's host that is not approved, it must be public and use TLS",
                to.address
            );
            return Err(Reason::new(Code::SourceUnreachable, detail));
        }
        let stream = match is_forwarded {
            true => Box::pin(proxy.dial()).await?,
            false => Box::pin(proxy.tunnel(&to.address)).await?,
        };
        Ok((stream, to.host().parse().ok()))
    }
}
