//! The one way out for HTTP: resolve, judge the address, dial that address, TLS, one request. No redirect is followed and
//! no proxy is asked, since either would lead to an address that nobody has judged.

use std::{
    fmt,
    future::poll_fn,
    net::IpAddr,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8};
use http_body_util::Full;
use hyper::{
    HeaderMap, Request, Response, Uri,
    body::{Body as _, Incoming},
    client::conn::http1,
    header::{CONNECTION, CONTENT_ENCODING, HOST, HeaderName, HeaderValue, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tenure_core::flow::{Reason, reason::Code};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    reach::Reach,
    source::{
        dial::dial_where,
        tls::{Files, Trust},
    },
};

/// What a connection reads at once, and the longest head of an answer. Feeds are many.
const BUFFER_MAX: usize = 64 * 1024;

/// The `User-Agent` of requests that name none.
pub(crate) const AGENT: &str = concat!("tenure/", env!("CARGO_PKG_VERSION"));

/// Calls web services. How long that may take is the caller's to say.
#[derive(Clone)]
pub struct HttpClient {
    pub(crate) reach: Reach,
    pub(crate) trust: Trust,
}

/// The body of an answer, as it comes. Dropping it closes the connection.
pub struct HttpBody {
    body: Incoming,
    /// Who answered.
    pub(crate) server: IpAddr,
    _connection: JoinSet<hyper::Result<()>>,
}

impl HttpClient {
    /// A client that calls nobody outside of `reach`.
    pub fn new(reach: Reach) -> HttpClient {
        HttpClient { reach, trust: Trust::default() }
    }

    /// Sends a request to its absolute URL. `tls_ca` is a PEM file with authorities to trust beside the system's.
    ///
    /// # Errors
    /// No answer has begun; why, naming the host and nothing else of the URL.
    pub async fn send(&self, request: Request<Bytes>, tls_ca: Option<&str>) -> Result<Response<HttpBody>, String> {
        let files = Files { ca: tls_ca.map(str::to_owned), ..Files::default() };
        self.send_with(request, files, None).await.map_err(|reason| reason.detail)
    }

    /// The same with a certificate of one's own, with timeouts, and with a source's reasons.
    pub(crate) async fn send_with(
        &self,
        mut request: Request<Bytes>,
        files: Files,
        timeouts: Option<Timeouts>,
    ) -> Result<Response<HttpBody>, Reason> {
        let to = addressed(&mut request)?;
        request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        let Destination { address, is_encrypted } = &to;
        let failed = |code, error: &dyn fmt::Display| Reason::new(code, format!("{address}: {error}"));
        let Timeouts { connect, response } =
            timeouts.unwrap_or(Timeouts { connect: Duration::MAX, response: Duration::MAX });
        let not_connected = |_| failed(Code::SourceUnreachable, &format_args!("no connection within {connect:?}"));
        let stream = timeout(connect, self.dial(&to)).await.map_err(not_connected)??;
        let server = stream.peer_addr().map_err(|error| failed(Code::SourceClosed, &error))?.ip();
        let answer = if *is_encrypted {
            let encrypted = timeout(connect, self.trust.encrypt(files, address, stream, || ())).await;
            timeout(response, exchange(encrypted.map_err(not_connected)??, request, server)).await
        } else {
            timeout(response, exchange(stream, request, server)).await
        };
        let fix = "for a long poll or a slow stream, raise `source.http.response_timeout`";
        let no_response =
            |_| failed(Code::SourceUnreachable, &format_args!("connected, but no response within {response:?}; {fix}"));
        let answer = answer.map_err(no_response)?;
        answer.map_err(|error| failed(if error.is_parse() { Code::SourceFailed } else { Code::SourceClosed }, &error))
    }

    pub(crate) async fn dial(&self, to: &Destination) -> Result<TcpStream, Reason> {
        dial_where(&to.address, |ip| self.reach.allows(ip, to.is_encrypted)).await
    }
}

/// How long the steps of a request may take.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// To connect, and again for the TLS handshake.
    pub(crate) connect: Duration,
    /// From then until the response headers have arrived.
    pub(crate) response: Duration,
}

/// Where a request goes.
pub(crate) struct Destination {
    /// `host:port`.
    pub(crate) address: String,
    pub(crate) is_encrypted: bool,
}

/// Takes the server out of a request's absolute URL, and leaves the request as it is sent.
pub(crate) fn addressed(request: &mut Request<Bytes>) -> Result<Destination, Reason> {
    let unusable = || Reason::new(Code::SourceFailed, "the URL must start with http:// or https://, and name a host");
    let uri = request.uri().clone();
    let (host, is_encrypted) = match (uri.host(), uri.scheme_str()) {
        (Some(host), Some(scheme @ ("http" | "https"))) => (host, scheme == "https"),
        _ => return Err(unusable()),
    };
    let address = format!("{host}:{}", uri.port_u16().unwrap_or(if is_encrypted { 443 } else { 80 }));
    let named = HeaderValue::from_str(if uri.port().is_some() { &address } else { host });
    request.headers_mut().insert(HOST, named.map_err(|_| unusable())?);
    request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(AGENT));
    let target = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
    *request.uri_mut() = target.parse().map_err(|_| unusable())?;

    Ok(Destination { address, is_encrypted })
}

/// Of a name that comes twice the last value counts.
pub(crate) fn header_map(all: impl Iterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<HeaderMap, Reason> {
    let mut headers = HeaderMap::new();
    for (name, value) in all {
        let (name, value) = (name.as_ref(), HeaderValue::from_bytes(value.as_ref().as_bytes()));
        let unfit = || Reason::new(Code::SourceFailed, format!("the header {name} would hold a control character"));
        headers.insert(HeaderName::try_from(name).map_err(|_| unfit())?, value.map_err(|_| unfit())?);
    }
    Ok(headers)
}

/// The encoding that a `Content-Type` names, unless that is UTF-8 or unknown.
pub fn charset(content_type: &str) -> Option<&'static Encoding> {
    let mut parameters = content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let (_, label) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"))?;
    Encoding::for_label_no_replacement(label.trim().trim_matches('"').as_bytes()).filter(|it| *it != UTF_8)
}

/// The content coding of a body, if it has one. Tenure unpacks none.
pub(crate) fn content_coding(headers: &HeaderMap) -> Option<String> {
    let values = headers.get_all(CONTENT_ENCODING).into_iter().filter_map(|value| value.to_str().ok());
    let mut codings = values.flat_map(|value| value.split(',')).map(|coding| coding.trim().to_ascii_lowercase());
    // Some servers say that there is none, or name their character set here.
    codings.find(|coding| !["", "identity", "none", "utf-8", "utf8"].contains(&coding.as_str()))
}

/// The authorization of `user:password@` in a URL.
pub(crate) fn basic(uri: &Uri) -> Option<String> {
    let (user, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let pair: Vec<u8> = percent_decode_str(user).chain((!user.contains(':')).then_some(b':')).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(pair)))
}

async fn exchange<S>(stream: S, request: Request<Bytes>, server: IpAddr) -> hyper::Result<Response<HttpBody>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, driver) = http1::Builder::new().max_buf_size(BUFFER_MAX).handshake(TokioIo::new(stream)).await?;
    let mut connection = JoinSet::new();
    connection.spawn(driver);
    let answer = sender.send_request(request.map(Full::new)).await?;
    Ok(answer.map(|body| HttpBody { body, server, _connection: connection }))
}

impl HttpBody {
    /// The next bytes; none at the end.
    ///
    /// # Errors
    /// The connection ended before the body did.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, String>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose();
        let frame = frame.map_err(|error| format!("the answer broke off: {error}"))?;
        // Trailers are no bytes.
        Poll::Ready(Ok(frame.map(|frame| frame.into_data().unwrap_or_default())))
    }

    /// What has come within that time, until it is so much.
    pub(crate) async fn beginning(&mut self, most: usize, within: Duration) -> Vec<u8> {
        let (mut said, until) = (Vec::new(), Instant::now() + within);
        while said.len() < most
            && let Ok(Ok(Some(more))) = timeout_at(until, self.next()).await
        {
            said.extend(more);
        }
        said
    }
}
