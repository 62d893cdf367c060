//! Connects to an upstream through an HTTP proxy or a SOCKS5 proxy. The proxy resolves the upstream's host name.

use std::{
    fmt,
    future::ready,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use hyper::{
    Request, StatusCode, Uri,
    header::{HOST, HeaderValue, PROXY_AUTHORIZATION},
};
use hyper_util::{
    client::legacy::connect::proxy::{SocksV5, Tunnel},
    rt::TokioIo,
};
use parking_lot::Mutex;
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{ProxyProtocol, ProxyUrl},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::timeout,
};
use tower::{ServiceExt as _, service_fn};

use crate::{dial::dial_named, reach::Reach};

/// Timeout for connecting to a proxy and opening a tunnel. It is shorter than the timeout for opening a source, so that
/// the error names the proxy.
const PROXY_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of bytes that are kept from the start of a proxy's response. They include the status code.
const STATUS_BYTES: usize = "HTTP/1.1 200".len();

/// The proxy of a source, a sink or the data plane. Its `Display` form names the proxy's address, and never its login.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proxy {
    /// The proxy's address and login.
    pub url: ProxyUrl,
    /// Whether servers in private networks, and in those that the route lists, are reached without the proxy.
    pub is_for_external_only: bool,
}

impl Proxy {
    /// Parses the value of a setting named `proxy`.
    ///
    /// # Errors
    /// Fails with `code` if the URL is invalid. The message does not quote the URL.
    pub fn parse(url: &str, is_for_external_only: bool, code: Code) -> Result<Proxy, Reason> {
        let url = ProxyUrl::parse(url).map_err(|problem| Reason::new(code, format!("the URL in `proxy` {problem}")))?;
        Ok(Proxy { url, is_for_external_only })
    }

    /// True if `http://` requests are sent to the proxy itself instead of through a tunnel. HTTP proxies commonly allow
    /// tunnels only to port 443.
    pub(crate) fn forwards_requests(&self) -> bool {
        self.url.protocol == ProxyProtocol::Http && !self.is_for_external_only
    }

    /// Rewrites a request that has a path and a `Host` header into the form that the proxy forwards.
    pub(crate) fn prepare_request<B>(&self, request: &mut Request<B>) -> Result<(), Reason> {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let invalid = |error| Reason::new(Code::SourceFailed, format!("cannot send the URL to {self}: {error}"));
        *request.uri_mut() = format!("http://{host}{}", request.uri()).parse::<Uri>().map_err(invalid)?;
        if let Some(login) = self.authorization() {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login);
        }
        Ok(())
    }

    /// Connects to the proxy itself.
    pub(crate) async fn dial(&self) -> Result<TcpStream, Reason> {
        let late =
            |_| Reason::new(Code::SourceUnreachable, format!("no connection to {self} within {PROXY_TIMEOUT:?}"));
        // Only the operator can name a proxy.
        timeout(PROXY_TIMEOUT, dial_named(&self.url.address, &self.to_string(), &Reach::anywhere(), false))
            .await
            .map_err(late)?
    }

    /// Opens a tunnel to `host:port`. The first byte that is read from the result is the upstream's first byte.
    pub(crate) async fn tunnel(&self, address: &str) -> Result<TcpStream, Reason> {
        let late = |_| self.failed(Code::SourceUnreachable, address, &format!("no response within {PROXY_TIMEOUT:?}"));
        timeout(PROXY_TIMEOUT, self.open_tunnel(address)).await.map_err(late)?
    }

    /// Returns the error for a proxy that does not accept the flow's login, or the lack of one.
    pub(crate) fn login_refused(&self) -> Reason {
        let status = if self.url.protocol == ProxyProtocol::Http { " (407 Proxy Authentication Required)" } else { "" };
        let detail = match self.url.login {
            Some(_) => format!("{self} did not accept the login{status}; check the user and the password in `proxy`"),
            None => format!("{self} requires a login{status}; add user:password@ to the URL in `proxy`"),
        };
        Reason::new(Code::SourceFailed, detail)
    }

    async fn open_tunnel(&self, address: &str) -> Result<TcpStream, Reason> {
        let invalid = || self.failed(Code::SourceFailed, address, "the address is not a valid host:port");
        let target = target(address).ok_or_else(invalid)?;
        let response = Arc::new(Mutex::new(Vec::new()));
        let mut stream = Some(TokioIo::new(Unbuffered { stream: self.dial().await?, start: Arc::clone(&response) }));
        // The libraries obtain their connection from a connector. This one ignores the URL that it is given.
        let connector = service_fn(move |_: Uri| {
            ready(stream.take().ok_or_else(|| io::Error::other("the connection is already in use")))
        });
        let opened = match self.url.protocol {
            ProxyProtocol::Http => {
                let tunnel =
                    self.authorization().into_iter().fold(Tunnel::new(Uri::default(), connector), Tunnel::with_auth);
                tunnel.oneshot(target).await.map_err(|error| error.to_string())
            }
            ProxyProtocol::Socks5 => {
                let mut socks = SocksV5::new(Uri::default(), connector);
                if let Some((user, password)) = self.url.login.clone() {
                    socks = socks.with_auth(user, password);
                }
                socks.oneshot(target).await.map_err(|error| error.to_string())
            }
        };
        let response = response.lock();
        opened.map(|io| io.into_inner().stream).map_err(|error| self.refusal(address, &response, &error))
    }

    /// Explains why no tunnel was opened. `response` is the start of what the proxy sent, which is more specific than
    /// the library's `error`.
    fn refusal(&self, address: &str, response: &[u8], error: &str) -> Reason {
        let status = response.strip_prefix(b"HTTP/1.").and_then(|rest| StatusCode::from_bytes(rest.get(2..)?).ok());
        let (code, why) = match (self.url.protocol, status, response) {
            // In SOCKS5, 0xff means that no login method is acceptable. 2 selects a password, whose result follows.
            (ProxyProtocol::Http, Some(StatusCode::PROXY_AUTHENTICATION_REQUIRED), _)
            | (ProxyProtocol::Socks5, _, [5, 0xff] | [5, 2] | [5, 2, _, 1..=255]) => return self.login_refused(),
            (ProxyProtocol::Http, Some(status), _) if status.is_client_error() => (
                Code::SourceFailed,
                format!("it responded with {status}; check that it allows CONNECT to this host and port"),
            ),
            (ProxyProtocol::Http, Some(status), _) if status != StatusCode::OK => {
                (Code::SourceUnreachable, format!("it responded with {status}"))
            }
            (_, _, []) => (
                Code::SourceUnreachable,
                "it closed the connection without a response; check the scheme and the port in `proxy`".to_owned(),
            ),
            (ProxyProtocol::Http, Some(_), _) | (ProxyProtocol::Socks5, _, [5, ..]) => {
                (Code::SourceUnreachable, error.to_owned())
            }
            _ => (Code::SourceFailed, "it uses another protocol; check the scheme and the port in `proxy`".to_owned()),
        };
        self.failed(code, address, &why)
    }

    fn failed(&self, code: Code, address: &str, why: &str) -> Reason {
        Reason::new(code, format!("{self} did not connect to {address}: {why}"))
    }

    /// Returns the value of the header `Proxy-Authorization`, if the proxy's URL has a login.
    fn authorization(&self) -> Option<HeaderValue> {
        let (user, password) = self.url.login.as_ref()?;
        let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
        let mut value = HeaderValue::try_from(format!("Basic {encoded}")).expect("Base64 is valid in a header");
        value.set_sensitive(true);
        Some(value)
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the proxy {}", self.url.address)
    }
}

/// Converts `host:port` to a URI, unless the URI would name a different host. An address may come from a catalog's row.
fn target(address: &str) -> Option<Uri> {
    let (host, port) = address.rsplit_once(':')?;
    let host = if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.to_owned() };
    let uri: Uri = format!("{host}:{port}").parse().ok()?;
    (uri.host() == Some(&host) && uri.port().is_some()).then_some(uri)
}

/// A connection that is read one byte at a time. The libraries discard whatever they read beyond the proxy's response,
/// and those bytes would be the start of the feed.
struct Unbuffered {
    stream: TcpStream,
    /// The first [`STATUS_BYTES`] bytes that were read.
    start: Arc<Mutex<Vec<u8>>>,
}

impl AsyncRead for Unbuffered {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut byte = [0];
        let mut read = ReadBuf::new(&mut byte[..buf.remaining().min(1)]);
        std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        buf.put_slice(read.filled());
        let mut start = self.start.lock();
        if start.len() < STATUS_BYTES {
            start.extend_from_slice(read.filled());
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Unbuffered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_address_cannot_inject_a_second_host_or_a_header() {
        let target = |address| target(address).map(|uri| uri.to_string());
        assert_eq!(target("feed.test:80").as_deref(), Some("feed.test:80"));
        assert_eq!(target("::1:80").as_deref(), Some("[::1]:80"));
        for address in ["feed.test@other.test:80", "feed.test\r\nX:80", "feed.test?x:80", "feed.test"] {
            assert_eq!(target(address), None, "{address}");
        }
    }
}
