//! The WebSocket opening handshake (RFC 6455, section 4), with the leniency that real servers require.

use hyper::Uri;
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_net::{
    error_response::{ERROR_BODY_TIMEOUT, HttpErrorResponse, MAX_ERROR_BODY_BYTES},
    redirect,
    transcript::{Transmission, report},
    upstreams::ConnectionAttempt,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};
use tungstenite::handshake::{client::generate_key, derive_accept_key};

/// Maximum size of the response headers, in bytes.
const MAX_HEAD_BYTES: usize = 64 * 1024;
/// Maximum number of response headers.
const MAX_HEADERS: usize = 128;

/// The parameters of an upgrade request.
pub(crate) struct Request<'r> {
    pub(crate) uri: &'r Uri,
    /// The flow that makes the request.
    pub(crate) flow: &'r FlowId,
    pub(crate) subprotocols: &'r [String],
    pub(crate) headers: &'r [(String, String)],
}

/// A response to an upgrade request that is not an error.
pub(crate) enum Handshake {
    /// The WebSocket is open. Contains any bytes that arrived after the response.
    Upgraded(Vec<u8>),
    Redirected(Uri),
}

/// Performs the handshake.
pub(crate) async fn perform<S>(
    stream: &mut S,
    place: &str,
    request: Request<'_>,
    call: &ConnectionAttempt,
) -> Result<Handshake, Reason>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let failed = |detail: &dyn std::fmt::Display| {
        Reason::new(Code::SourceFailed, format!("WebSocket handshake with {place} failed: {detail}"))
    };
    let key = generate_key();
    let head = request.text(&key);
    report(Transmission::Request(&head));
    stream.write_all(head.as_bytes()).await.map_err(|error| failed(&error))?;
    stream.flush().await.map_err(|error| failed(&error))?;
    let mut received = Vec::new();
    let end = loop {
        match memchr::memmem::find(&received, b"\r\n\r\n") {
            Some(end) if is_interim(&received) => {
                received.drain(..end + 4);
                continue;
            }
            Some(end) => break end + 4,
            None => (),
        }
        if received.len() > MAX_HEAD_BYTES {
            return Err(failed(&"the response headers are too large"));
        }
        let read = stream.read_buf(&mut received).await;
        if !matches!(read, Ok(1..)) {
            call.was_closed();
        }
        if read.map_err(|error| failed(&error))? == 0 {
            return Err(failed(&"the server closed the connection without a response"));
        }
    };
    let rest = received.split_off(end);
    report(Transmission::Response(&String::from_utf8_lossy(&received)));
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    response.parse(&received).map_err(|error| failed(&error))?;
    let response = UpgradeResponse(response);
    let redirect = response.0.code.zip(response.header("location"));
    if let Some(next) = redirect.and_then(|(status, to)| redirect::websocket_target(request.uri, status, to)) {
        return Ok(Handshake::Redirected(next));
    }
    if response.0.code != Some(101) {
        let rejection = HttpErrorResponse {
            status: response.0.code.unwrap_or_default(),
            phrase: response.0.reason.unwrap_or_default(),
            retry_after: response.header("retry-after"),
            location: response.header("location"),
        };
        rejection.apply_backoff(call, request.flow);
        let description = rejection.describe(response.body(stream, rest).await);
        return Err(Reason::new(
            Code::SourceFailed,
            format!("{place} responded with {description} instead of opening a WebSocket"),
        ));
    }
    call.was_accepted();
    response.check(&key, request.subprotocols).map_err(|error| failed(&error))?;
    Ok(Handshake::Upgraded(rest))
}

/// True for an interim response such as `103 Early Hints`, which is followed by the final response.
fn is_interim(head: &[u8]) -> bool {
    head.split(|byte| *byte == b' ')
        .nth(1)
        .is_some_and(|status| status.starts_with(b"1") && !status.starts_with(b"101"))
}

impl Request<'_> {
    fn text(&self, key: &str) -> String {
        let Request { uri, subprotocols, headers, flow: _ } = self;
        let host = uri.authority().map_or("", |authority| authority.as_str());
        let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let mut text = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}\r\n"
        );
        let offered = subprotocols.join(", ");
        let subprotocol = (!offered.is_empty()).then_some(("Sec-WebSocket-Protocol", offered.as_str())).into_iter();
        let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        for (name, value) in subprotocol.chain(headers) {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        text + "\r\n"
    }
}

struct UpgradeResponse<'h, 'b>(httparse::Response<'h, 'b>);

impl UpgradeResponse<'_, '_> {
    fn header(&self, name: &str) -> Option<&str> {
        let found = self.0.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        std::str::from_utf8(found.value).ok().map(str::trim)
    }

    /// Whether a header's comma-separated list contains `token`. For example, `keep-alive, Upgrade` contains `Upgrade`.
    fn has_token(&self, name: &str, token: &str) -> bool {
        let all = self.0.headers.iter().filter(|header| header.name.eq_ignore_ascii_case(name));
        let mut tokens = all.flat_map(|header| header.value.split(|byte| *byte == b','));
        tokens.any(|found| found.trim_ascii().eq_ignore_ascii_case(token.as_bytes()))
    }

    fn check(&self, key: &str, offered: &[String]) -> Result<(), String> {
        if !self.has_token("upgrade", "websocket") || !self.has_token("connection", "upgrade") {
            return Err("the response lacks the WebSocket upgrade headers; check for a proxy in between".to_owned());
        }
        if self.header("sec-websocket-accept") != Some(&*derive_accept_key(key.as_bytes())) {
            return Err("the response's Sec-WebSocket-Accept header does not match the request".to_owned());
        }
        if let Some(extension) = self.header("sec-websocket-extensions").filter(|it| !it.is_empty()) {
            return Err(format!("the server uses the extension {extension}, which was not offered"));
        }
        match self.header("sec-websocket-protocol") {
            chosen if offered.is_empty() || offered.iter().any(|name| chosen == Some(name)) => Ok(()),
            None => Err(format!("the server does not support the subprotocol {}", offered.join(" or "))),
            Some(chosen) => {
                Err(format!("the server chose the subprotocol {chosen} instead of {}", offered.join(" or ")))
            }
        }
    }

    /// Reads the start of the body of an error response.
    async fn body<S: AsyncRead + Unpin>(&self, stream: &mut S, mut body: Vec<u8>) -> Vec<u8> {
        let length =
            self.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(MAX_ERROR_BODY_BYTES);
        let all = async {
            while body.len() < length.min(MAX_ERROR_BODY_BYTES) {
                if !matches!(stream.read_buf(&mut body).await, Ok(1..)) {
                    break;
                }
            }
        };
        // On a timeout, use whatever has arrived.
        let _late = timeout(ERROR_BODY_TIMEOUT, all).await;
        body
    }
}
